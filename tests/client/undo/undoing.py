"""Helpers for the tests of `undo` in a simulated cluster, whose clocks are far from this machine's."""

import asyncio

from tests.server.retained_changes import retain
from tests.server.retained_transactions import begin
from tests.sim.faults.clocks import set_clocks_right
from tests.sim.world import in_world

one_group = in_world(groups=(1,), controllers=1, replicas=1, shards=1)


async def now(world):
    """A time that lies strictly between the writes before and after the call."""
    await asyncio.sleep(0.01)
    seconds = (await world.leader(1)).group.cluster_time.now_ms() / 1000
    await asyncio.sleep(0.01)
    return seconds


async def retaining(world, **values):
    await retain(world, b"")
    clerk = world.clerk()
    for key, value in values.items():
        await clerk.put(key, value)
    return clerk


async def stored(clerk):
    return {key.decode(): value.decode() async for key, value in clerk.scan()}


def outcomes(result):
    return {outcome: b" ".join(keys).decode() for outcome, keys in result.keys.items() if keys}


async def begin_with_equal_clocks(world):
    """Like `retained_transactions.begin`, but `now` then holds for every group."""
    await set_clocks_right(world)
    return await begin(world)
