"""A `copy.copy` of a clerk shares its connections, which stay open until one is closed or all are dropped."""

import asyncio
import copy
import subprocess
import sys
from functools import partial
from unittest.mock import patch

import pytest

from shardkv import AsyncShardClerk, ClerkClosed, ShardClerk
from shardkv.client._sync import driver
from shardkv.testing import ThrowawayCluster
from tests.client.both_clerks import both_clerks, done
from tests.client.one_group import OneGroup
from tests.sim.environment.virtual_time import in_virtual_time


@pytest.fixture
def new_clerk():
    with patch.object(driver, "TcpDialer", lambda **_: OneGroup()):
        yield lambda: ShardClerk(["c:1"])


@both_clerks
def test_dropping_a_copy_leaves_the_original_open(run_scenario):
    @run_scenario
    async def scenario(group, clerk):
        await done(copy.copy(clerk).put("a", "1"))
        await done(copy.copy(copy.copy(clerk)).put("b", "2"))
        await done(copy.copy(clerk.namespace("n/")).put("c", b"3"))
        await done(copy.copy(clerk).namespace("n/").put("d", b"4"))
        assert [await done(clerk.get(key)) for key in ("a", "b", "n/c", "n/d")] == [b"1", b"2", b"3", b"4"]


@both_clerks
@pytest.mark.parametrize("closes_copy", [False, True])
def test_closing_a_clerk_or_its_copy_closes_both(run_scenario, closes_copy):
    @run_scenario
    async def scenario(group, clerk):
        closed, other = (copy.copy(clerk), clerk) if closes_copy else (clerk, copy.copy(clerk))
        await done(closed.close())
        with pytest.raises(ClerkClosed):
            await done(other.get("a"))


def test_a_copy_outlives_the_original_and_closes_the_core_when_it_is_dropped(new_clerk):
    clerk = copy.copy(new_clerk())
    assert clerk.incr("n") == 1
    core = clerk._core
    # After this call, the background thread has finished the callback that refers to the clerk.
    driver.LoopCall(driver.background_loop(), partial(asyncio.sleep, 0)).start().result()
    with patch.object(driver, "LoopCall", wraps=driver.LoopCall) as loop_call:
        del clerk
    assert loop_call.call_args.args[1] == core.close


def test_a_copy_is_reset_by_a_fork_and_then_closes_the_core_that_it_opens(new_clerk):
    with new_clerk() as clerk, new_clerk() as other:
        copied = copy.copy(clerk)
        assert any(each is copied for each in driver._drivers.values())
        with patch.object(copied, "_last_core", other._core), patch.object(copied, "_start_closing") as close:
            copied.__del__()
        close.assert_called_once()


@in_virtual_time
async def test_a_copy_of_an_async_clerk_outlives_the_original():
    async with copy.copy(AsyncShardClerk(["c:1"], dialer=OneGroup())) as clerk:
        assert await clerk.incr("n") == 1


def test_a_copy_that_is_made_during_a_wake_up_wakes_the_thread_itself(new_clerk):
    with new_clerk() as clerk:
        with patch.object(clerk, "_woken", True):
            other = copy.copy(clerk)
        assert not other._woken and other.incr("n") == 1


FORK = """
import copy, os, signal, sys
from shardkv import ShardClerk
clerk = ShardClerk([sys.argv[1]])
other = copy.copy(clerk)
other.incr("n")
if os.fork() == 0:
    signal.alarm(30)
    copy.copy(clerk).incr("n")
    other.incr("n")
    del other
    clerk.incr("n")
    os._exit(0)
os.wait()
print(other.incr("n"))
"""


@pytest.mark.processes
def test_copies_work_in_a_forked_child():
    with ThrowawayCluster() as cluster:
        command = [sys.executable, "-c", FORK, cluster.controllers[0]]
        assert subprocess.check_output(command, text=True, timeout=60) == "5\n"
