"""The controllers' feature level: that of a new cluster, and the rise to the minimum level under any fault."""

import asyncio
import contextlib
from random import Random

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AdminRefused, ControllerUnavailable
from shardkv.shardctrler.features import LEVEL, MIN_LEVEL
from shardkv.wire.kv import features
from tests.helpers.cases import cases
from tests.shardctrler.older_controllers import controllers_supporting, founded_by_an_earlier_release
from tests.sim.processes import CONTROLLER
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world

TURNS, UPGRADED = 12, 3  # After the third step, all controllers report that they support the level.


async def split_again_and_again(world: World, rng: Random) -> None:
    while True:
        with contextlib.suppress(AdminRefused, ControllerUnavailable):
            key = b"%04d" % rng.randrange(10_000)
            shard = (await world.controller.query(None, 20.0)).lookup(key).id
            request = pb.AdminRequest(split=pb.SplitShard(shard=shard, key=key), user="ada")
            await world.controller.admin(request, 20.0)
        await asyncio.sleep(rng.random())


async def settled_levels(world: World) -> set[int]:
    await asyncio.sleep(5)
    return {process.controller.machine.level for process in world.of(CONTROLLER) if process.server}


@in_world(groups=(), controllers=3)
async def test_a_new_cluster_begins_at_the_newest_level(world: World) -> None:
    assert await settled_levels(world) == {LEVEL}


def test_a_new_cluster_waits_for_an_absent_controller_only_until_a_group_joins() -> None:
    levels = {3: MIN_LEVEL}

    @in_world(groups=(), controllers=3, replicas=1)
    async def scenario(world: World) -> None:
        assert await settled_levels(world) == {MIN_LEVEL}
        await world.crash_all()
        for process in world.of(CONTROLLER)[:2]:
            await world.start(process)
        await world.start_group(1)
        assert await settled_levels(world) == {MIN_LEVEL}, "it may be about to start with the previous release"
        await world.join(1)
        await world.clerk().put("a", "1")
        assert await settled_levels(world) == {LEVEL}
        assert world.of(1)[0].group.machine.level == features.LEVEL

    with controllers_supporting(levels):
        scenario()


@controllers_supporting({3: MIN_LEVEL})
@in_world(groups=(1,), controllers=3, replicas=1)
async def test_a_new_cluster_with_a_controller_of_the_previous_release_stays_at_the_minimum_level(
    world: World,
) -> None:
    await world.clerk().put("a", "1")
    assert await settled_levels(world) == {MIN_LEVEL}
    assert world.of(1)[0].group.machine.level == features.MIN_LEVEL


@founded_by_an_earlier_release(level=0)
def test_controllers_below_the_minimum_level_accept_no_change_until_no_member_is_older() -> None:
    levels = {3: MIN_LEVEL - 1}

    @in_world(groups=(), controllers=3, replicas=1)
    async def scenario(world: World) -> None:
        assert await settled_levels(world) == {0}
        with pytest.raises(ControllerUnavailable, match="ctl-3:1 runs an older version"):
            await world.controller.admin(pb.AdminRequest(split=pb.SplitShard(shard=1, key=b"\1")), 2.0)
        assert (await world.config()).num == 1
        status = await Console(world).type("status")
        assert "accepts no changes until its feature level rises: the replica at ctl-3:1" in status.stdout

        world.kill(world.processes["ctl-3:1"])
        await world.split(1, b"\1")
        assert await settled_levels(world) == {MIN_LEVEL}
        with pytest.raises(AdminRefused) as refused:
            await world.controller.admin(pb.AdminRequest(level=LEVEL), 60.0)
        assert refused.value.kind == "BadRequest"

    with controllers_supporting(levels):
        scenario()


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(3), fast=1))
@founded_by_an_earlier_release(level=0)
def test_controllers_agree_while_the_level_rises_amid_crashes_and_new_members(seed: int) -> None:
    levels = dict.fromkeys(range(1, 4 + TURNS), 0)

    # Snapshots are frequent, so that replicas come to the new level by the log and by a snapshot.
    @in_world(groups=(), controllers=3, seed=seed, compact_bytes=2000)
    async def scenario(world: World) -> None:
        rng = Random(seed)
        splitting = asyncio.create_task(split_again_and_again(world, rng))
        for turn in range(TURNS):
            if turn == UPGRADED:
                levels.clear()
            process, what = rng.choice(world.of(CONTROLLER)), rng.random()
            if what < 0.3:
                await world.replace_disk(process, 60.0)
            elif what < 0.8:
                world.kill(process)
                await asyncio.sleep(3 * rng.random())
                await world.start(process)
            await asyncio.sleep(4 * rng.random())
        await asyncio.sleep(20.0)
        splitting.cancel()
        await asyncio.gather(splitting, return_exceptions=True)
        assert await settled_levels(world) == {MIN_LEVEL}
        machines = [process.controller.machine for process in world.of(CONTROLLER)]
        assert len({machine.applied for machine in machines}) == 1
        assert len({machine.dump() for machine in machines}) == 1
        users = [change.user for change in machines[0].changes_since(0, 10_000, for_people=True)]
        assert set(users[1:]) == {"ada"}, "no change was made below the minimum level"

    with controllers_supporting(levels):
        scenario()
