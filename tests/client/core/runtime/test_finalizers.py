"""A finalizer frees what a collected object has left behind, but only in the process that owns it."""

import asyncio

import pytest

from shardkv.client.core.runtime import forks
from shardkv.client.core.runtime.finalizers import call_when_collected
from tests.sim.environment.virtual_time import in_virtual_time


class Owner:
    pass


@pytest.mark.parametrize("is_needed", [False, True])
@pytest.mark.parametrize("has_forked", [False, True])
@in_virtual_time
async def test_a_needed_clean_up_runs_unless_the_process_is_a_forked_child(monkeypatch, is_needed, has_forked):
    owner, cleaned = Owner(), asyncio.Event()
    call_when_collected(owner, asyncio.get_running_loop(), cleaned.set, lambda: is_needed)
    await asyncio.sleep(1)
    assert not cleaned.is_set()
    with monkeypatch.context() as child:
        child.setattr(forks, "generation", forks.generation + has_forked)
        del owner
    await asyncio.sleep(1)
    assert cleaned.is_set() == (is_needed and not has_forked)
