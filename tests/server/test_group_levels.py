"""A group reaches the minimum level by itself, begins at its cluster's, and goes higher only on request."""

import asyncio
from functools import partial
from unittest import mock

import pytest

from shardkv.client.errors import ShardKVError
from shardkv.server.feature_levels import CALLS_FROM_MIN_LEVEL
from shardkv.server.group import GroupServer
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.kv.features import LEVEL, MIN_LEVEL
from shardkv.wire.status import ReplicaStatus
from tests.helpers.cases import cases
from tests.server.feature_levels import join_as_old_group, request_level, settled_levels, supporting
from tests.shardctrler.older_controllers import founded_by_an_earlier_release
from tests.sim.faults.disasters import Survivor
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world

in_empty_world = partial(in_world, groups=(), controllers=1, shards=1)


def members_supporting(levels):
    """Make the replicas report the levels that this dict has for their ids, whenever they are asked."""
    status = GroupServer.status

    def patched_status(self, *args):
        return status(self, *args) | ReplicaStatus(knows_level=levels.get(self.replica.id, LEVEL))

    return mock.patch.object(GroupServer, "status", patched_status)


def running_levels(world, gid=1):
    return {process.group.machine.level for process in world.of(gid) if process.server}


async def stop_old_group(world, level):
    """Create group 1 at this level with one key, and stop all processes."""
    with supporting(level):
        await world.join(1)
        await world.clerk().put("old", "value")
        assert await settled_levels(world) == {level}
    await world.crash_all()


@in_empty_world()
async def test_a_new_group_of_a_new_cluster_has_the_newest_level_before_it_serves(world: World) -> None:
    await world.join(1)
    await world.clerk().put("a", "1")
    assert (await world.leader(1)).group.machine.level == LEVEL


@in_empty_world()
async def test_a_new_group_is_not_held_back_by_a_dead_member(world: World) -> None:
    await world.start_group(1)
    world.kill(world.of(1)[2])
    await world.join(1)
    await world.clerk().put("a", "1")
    assert (await world.leader(1)).group.machine.level == LEVEL


@in_empty_world()
async def test_a_group_stays_at_the_minimum_level_until_it_joins(world: World) -> None:
    await world.start_group(1)
    assert await settled_levels(world) == {MIN_LEVEL}
    await world.join(1)
    assert await settled_levels(world) == {LEVEL}


@in_empty_world()
async def test_a_new_group_with_a_member_of_the_previous_release_serves_at_the_minimum_level(
    world: World,
) -> None:
    with members_supporting({3: MIN_LEVEL}):
        await world.join(1)
        await world.clerk().put("a", "1")
        assert await settled_levels(world) == {MIN_LEVEL}


@founded_by_an_earlier_release()
@in_world(groups=(1,), controllers=1, shards=2)
async def test_a_new_group_or_disk_of_an_upgraded_cluster_stays_at_the_minimum_level(world: World) -> None:
    await world.join(2)
    await world.replace_disk(world.of(1)[0], 60.0)
    await world.settle()
    assert await settled_levels(world) == running_levels(world, 2) == {MIN_LEVEL}


@in_empty_world()
async def test_new_controllers_do_not_raise_the_groups_that_they_take_over(world: World) -> None:
    with supporting(MIN_LEVEL):
        await world.join(1)
        await world.clerk().put("key", "value")
    await world.lose_group(0)
    assert (await Console(world).type("admin", "rebuild-map", "--yes")).exit_code == 0
    await world.settle()
    assert await settled_levels(world) == {MIN_LEVEL}


@pytest.mark.parametrize("level", cases([4, 0, 12], fast=1))
def test_an_old_group_rises_to_the_minimum_level_although_a_member_is_dead(level: int) -> None:
    @in_empty_world()
    async def scenario(world: World) -> None:
        await stop_old_group(world, level)
        dead = world.of(1)[2]
        for process in world.processes.values():
            if process is not dead:
                await world.start(process)
        clerk = world.clerk()
        await clerk.put("new", "value", ttl=0.5)
        assert (await world.leader(1)).group.machine.level == MIN_LEVEL
        assert await clerk.get("old") == b"value"
        await world.start(dead)
        assert await settled_levels(world) == {MIN_LEVEL}

    scenario()


@in_empty_world(replicas=1)
async def test_a_group_rises_again_if_a_recovery_has_lost_the_entry(world: World) -> None:
    await stop_old_group(world, 4)
    survivor = Survivor(world, 1)
    await world.start_all()
    clerk = world.clerk()
    await clerk.put("old", "lost")
    lost_version = (await clerk.get_entry("old")).version
    await survivor.recover()
    await clerk.put("old", "new")
    assert running_levels(world) == {MIN_LEVEL}
    assert (await clerk.get_entry("old")).version > lost_version


@in_empty_world()
async def test_a_shard_moves_between_the_minimum_level_and_the_newest_level(world: World) -> None:
    await join_as_old_group(world, MIN_LEVEL)
    await world.join(2)
    clerk = world.clerk()
    for gid in 2, 1, 2:
        await clerk.put("key", f"before {gid}", ttl=1000)
        before = await clerk.get_entry("key")
        await world.move(1, gid)
        await world.settle()
        after = await clerk.get_entry("key")
        assert (after.value, after.version) == (before.value, before.version) and after.ttl > 900
    assert (running_levels(world, 1), running_levels(world, 2)) == ({MIN_LEVEL}, {LEVEL})


@in_empty_world()
async def test_an_older_member_blocks_all_changes_and_is_named(world: World) -> None:
    await stop_old_group(world, 4)
    obstacle = f"the replica at {world.of(1)[2].address} runs an older version"
    with members_supporting({3: MIN_LEVEL - 1}):
        await world.start_all()
        assert await settled_levels(world) == {4}
        leader, clerk = await world.leader(1), world.clerk(timeout=2.0)
        applied = leader.group.machine.applied

        assert await clerk.get("old") == b"value"
        with pytest.raises(ShardKVError, match=obstacle):
            await clerk.put("old", "changed")
        for method in sorted(CALLS_FROM_MIN_LEVEL):
            code, reason = parse_reply(await leader.group.handle(method, b""))
            assert code is Code.BUSY and obstacle in reason.decode(), method
        await world.split(1, b"m")
        await asyncio.sleep(5)
        assert leader.group.machine.applied == applied
        status = await Console(world).type("status")
        assert f"group 1 accepts no changes until its feature level rises: {obstacle}" in status.stdout

        waiting = asyncio.create_task(world.clerk().put("old", "changed"))
        await asyncio.sleep(1)
    await waiting
    await world.settle()
    assert await settled_levels(world) == {MIN_LEVEL} and not leader.group.status().floor_obstacles


@in_empty_world()
async def test_an_operator_raises_the_level_once_all_replicas_run_and_support_it(world: World) -> None:
    with supporting(LEVEL - 1):
        await world.join(1)
        assert await settled_levels(world) == {LEVEL - 1}
    leader = await world.leader(1)
    follower = next(process for process in world.of(1) if process is not leader)
    await asyncio.sleep(1)
    assert (await request_level(follower))[0] is Code.NOT_LEADER
    code, reason = await request_level(leader, LEVEL + 1)
    assert code is Code.BAD_REQUEST and reason.count("runs an older version") == 3

    world.kill(follower)
    code, reason = await request_level(leader)
    assert code is Code.BAD_REQUEST and f"{follower.address} does not reply" in reason
    await world.start(follower)
    assert await settled_levels(world) == {LEVEL - 1}, "a rejected request has no later effect"

    assert await request_level(leader) == (Code.OK, str(LEVEL - 1))
    assert await settled_levels(world) == {LEVEL}
    world.kill(follower)
    assert await request_level(leader) == await request_level(leader, 1) == (Code.OK, str(LEVEL))
