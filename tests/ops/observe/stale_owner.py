"""Brings a cluster into a state in which version 0.11 could leave two groups serving a shard."""

import asyncio

import pytest

from shardkv.shardctrler import shardctrler_pb2 as ctl
from tests.mutants import recoveries
from tests.sim.world import World

INTACT = {b"1/%02d" % number: bytes([number]) * 100_000 for number in range(20)}  # These are in shard 1.


async def leave_a_stale_owner(world: World) -> int:
    """Let group 1 serve shard 1 after it has left, while the shard begins empty at the group that is returned.

    The world must have three groups with one shard each.
    """
    world.invariants._check_shards = lambda *_: None
    await world.wait_for_levels()
    clerk = world.clerk()
    for key, value in INTACT.items():
        await clerk.put(key, value)
    await world.controller.admin(ctl.AdminRequest(set_move_rate={"bytes_per_second": 100_000}), 60)
    await world.leave(1)
    await asyncio.sleep(1)
    target = (await world.config()).by_id[1].gid
    world.wipe_group(target)
    for process in world.of(1):
        world.kill(process, power=False)
    with pytest.MonkeyPatch.context() as patch:
        recoveries.a_loss_ignores_silent_departed_groups(patch)
        shown = await world.controller.rebuild((), True, "", 30.0, [target])
        assert "done" in await world.controller.rebuild((), True, shown["plan"], 30.0, [target])
    await asyncio.sleep(10)
    for process in world.of(1):
        await world.start(process)
    await asyncio.sleep(5)
    return (await world.config()).by_id[1].gid
