"""A new group begins at the newest feature level, and an existing one rises to it only on request."""

from __future__ import annotations

import asyncio

import pytest

from shardkv.wire.calls import Code
from shardkv.wire.kv.features import AUTOMATIC_LEVEL, LEVEL
from tests.helpers.cases import cases
from tests.server.feature_levels import join_as_old_group, request_level, settled_levels, supporting
from tests.sim.world import World, in_world


@pytest.mark.costly
@in_world(groups=(), controllers=1, shards=1)
async def test_a_new_group_reaches_the_newest_level_although_its_first_leader_fails(world: World) -> None:
    with supporting(0):  # No poll of the first leader succeeds.
        await world.join(1)
        await world.settle()
        first = await world.leader(1)
        world.kill(first)
        await asyncio.sleep(5)
    await world.start(first)
    assert await world.leader(1) is not first
    assert await settled_levels(world) == {LEVEL}


@in_world(groups=(), controllers=1, shards=1)
async def test_a_new_group_reaches_the_newest_level_although_all_replicas_restart_first(world: World) -> None:
    with supporting(0):  # No poll succeeds.
        await world.join(1)
        await world.settle()
        await world.crash_all()
    await world.start_all()
    assert await settled_levels(world) == {LEVEL}


@in_world(groups=(), controllers=1, replicas=2, shards=1)
async def test_a_new_group_that_an_older_replica_has_held_at_a_lower_level_stays_there(world: World) -> None:
    with supporting(5):
        await world.join(1)
        assert await settled_levels(world) == {5}
    assert await settled_levels(world) == {5}


@pytest.mark.costly
@pytest.mark.parametrize("level", cases([4, 0, 2, 3], fast=2))
def test_an_existing_group_stops_below_the_newest_level(level: int) -> None:
    @in_world(groups=(), controllers=1, shards=1)
    async def scenario(world: World) -> None:
        await join_as_old_group(world, level)
        await world.crash_all()  # The next leader has no state until it has replayed its log.
        await world.start_all()
        assert await settled_levels(world) == {level}
        clerk = world.clerk()
        await clerk.put("a", "1", ttl=100)
        await (await clerk.snapshot()).close()
        assert await settled_levels(world) == {AUTOMATIC_LEVEL}

    scenario()


@pytest.mark.costly
@pytest.mark.parametrize("same_number", [False, True])
def test_replicas_on_new_disks_do_not_take_an_existing_group_for_a_new_one(same_number: bool) -> None:
    @in_world(groups=(), controllers=1, shards=1)
    async def scenario(world: World) -> None:
        await join_as_old_group(world, 0)
        for process in list(world.of(1)):
            await world.replace_disk(process, 60.0, same_number)
        assert await settled_levels(world) == {0}

    scenario()


@in_world(groups=(), controllers=1, shards=1)
async def test_an_operator_raises_the_level_once_all_replicas_run_and_support_it(world: World) -> None:
    await join_as_old_group(world, AUTOMATIC_LEVEL)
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
    assert await settled_levels(world) == {AUTOMATIC_LEVEL}, "a rejected request has no later effect"

    assert await request_level(leader) == (Code.OK, str(AUTOMATIC_LEVEL))
    assert await settled_levels(world) == {LEVEL}
    world.kill(follower)
    assert await request_level(leader) == await request_level(leader, 1) == (Code.OK, str(LEVEL))
