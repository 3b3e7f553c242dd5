"""The check of timeouts finds the calls that are late, unless their process was paused."""

import asyncio

import pytest

from shardkv.client.core.deadlines import DeadlineSweeper
from shardkv.client.errors import ShardKVError
from tests.sim.workloads.timeouts import LateCall, checking_timeouts
from tests.sim.world import World, in_world


async def put(clerk) -> None:
    await clerk.put("key", "value")


async def scan(clerk) -> None:
    async for _ in clerk.scan():
        pass


def call_a_dead_group(call, pause_seconds: float = 0.0) -> None:
    @in_world(groups=[1], controllers=1, replicas=1, shards=1)
    @checking_timeouts()
    async def scenario(world: World) -> None:
        clerk = world.clerk(1.0)
        host = world.host_of(clerk)
        world.kill(world.of(1)[0])
        task = asyncio.create_task(call(clerk), context=host.context)
        await asyncio.sleep(0.9)
        host.block(pause_seconds)
        with pytest.raises(ShardKVError):
            await task

    scenario()


@pytest.mark.parametrize(("call", "name"), [(put, "put"), (scan, "Operation")])
def test_a_call_that_never_ends_is_found(call, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    call_a_dead_group(call)
    monkeypatch.setattr(DeadlineSweeper, "_sweep", lambda self: None)
    with pytest.raises(LateCall, match=f"{name}.* has outlasted its timeout of 1.00 s"):
        call_a_dead_group(call)


def test_a_pause_of_the_caller_does_not_make_its_call_late() -> None:
    call_a_dead_group(put, pause_seconds=5.0)
