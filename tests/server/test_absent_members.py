"""A new group reaches its feature level with a majority, but never past a member that is known to be older."""

from __future__ import annotations

import asyncio
from functools import partial
from random import Random
from unittest import mock

import pytest

from shardkv import BadRequest
from shardkv.observe.diagnosing.migrations import _advice
from shardkv.server.migration import tasks
from shardkv.server.migration.options import DEFAULT_OPTIONS
from shardkv.shardctrler.upgrades import oldest_member
from shardkv.shardctrler.upgrades.feature_levels import LevelUpgrader
from shardkv.shardctrler.upgrades.oldest_member import OldestMember
from shardkv.wire.calls import Code, reject
from shardkv.wire.kv.features import (
    LEVEL,
    RELEASE_LEVELS,
    begins_at_newest_level,
    founder_level,
    new_incarnation,
)
from shardkv.wire.kv.history import HistoryRequest
from tests.helpers.waiting import eventually
from tests.server.feature_levels import SILENT, report_level, request_level
from tests.server.retained_changes import retain
from tests.sim import loop
from tests.sim.cluster.hosts import group_handler
from tests.sim.environment.disk import SimDisk
from tests.sim.world import Process, World, in_world

MARK_OF_0_8 = 0x5D1E37


def replicas_reporting(levels: dict[str, int | None]):
    return group_handler("kv.status", partial(report_level, levels))


async def levels_of(world: World, gid: int, seconds: float = 8.0) -> set[int]:
    await asyncio.sleep(seconds)
    return {process.group.machine.level for process in world.of(gid) if process.server}


async def start_without_last_replica(world: World, gid: int) -> Process:
    await world.start_group(gid)
    world.kill(absent := world.of(gid)[-1])
    return absent


async def history(world: World) -> list[bytes]:
    return [change.value async for change in world.clerk().history("a/", since=0, allow_gaps=True)]


def test_a_new_group_is_known_to_support_the_newest_level() -> None:
    incarnations = {new_incarnation(Random(seed)) for seed in range(20)}
    assert len(incarnations) == 20 and all(map(begins_at_newest_level, incarnations))
    assert set(map(founder_level, incarnations)) == {LEVEL}
    assert [founder_level(byte << 24 | MARK_OF_0_8) for byte in (0, 5, 7, LEVEL + 1)] == [6, 6, 7, 6]
    assert founder_level(7 << 24) == 0


@in_world(groups=(), controllers=1, shards=1)
async def test_a_group_that_0_8_has_created_but_not_raised_stops_at_level_6(world: World) -> None:
    with mock.patch.object(tasks, "new_incarnation", return_value=MARK_OF_0_8):
        await world.join(1)
        assert await levels_of(world, 1) == {6}
    assert await request_level(await world.leader(1)) == (Code.OK, "6")
    assert await levels_of(world, 1, 1.0) == {LEVEL}


@pytest.mark.costly
@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_new_group_gets_its_shard_and_its_history_with_a_replica_down(is_frozen: bool) -> None:
    @in_world(groups=(1,), controllers=1, shards=1)
    async def scenario(world: World) -> None:
        await retain(world, b"a/")
        await world.clerk().put("a/1", "before")
        await world.start_group(2)
        absent = world.of(2)[-1]
        if is_frozen:
            world.network.partition([absent.address], list(world.processes.keys() - {absent.address}))
        else:
            world.kill(absent)
        await world.join(2)
        assert await history(world) == [b"before"], "the call waits for the new group's level"
        await world.move((await world.config()).lookup(b"a/").id, 2)
        owners = [process.group.machine.ownership for process in world.of(2)[:-1]]
        await eventually(
            lambda: all(any(each.serves for each in owner.descriptors.values()) for owner in owners)
        )
        await world.clerk().put("a/1", "after")
        for process in world.of(2)[:-1]:
            assert process.group.machine.level == LEVEL
        assert (await world.leader(2)).group.machine.change_log.size_bytes
        assert await history(world) == [b"before", b"after"]

    scenario()


@in_world(groups=(), controllers=1, shards=1)
async def test_a_new_group_reaches_the_newest_level_after_an_early_restart(world: World) -> None:
    late = await start_without_last_replica(world, 1)
    for process in world.of(1):
        if process is not late:
            await world.restart(process)
    await world.start(late)
    assert await levels_of(world, 1) == {LEVEL}


@in_world(groups=(), controllers=1, shards=1)
async def test_a_founder_of_an_older_release_may_start_last(world: World) -> None:
    with replicas_reporting({"g1-3:1": RELEASE_LEVELS["0.9"]}):
        late = await start_without_last_replica(world, 1)
        assert await levels_of(world, 1) == {0}, "no member is skipped before the group joins"
        await world.start(late)
        assert await levels_of(world, 1) == {RELEASE_LEVELS["0.9"]}


@in_world(groups=(), controllers=1, shards=1)
async def test_an_operator_need_not_wait_for_the_absent_replica_of_a_new_group(world: World) -> None:
    await start_without_last_replica(world, 1)
    assert await levels_of(world, 1, 3.0) == {0}
    assert await request_level(await world.leader(1)) == (Code.OK, "0")


@pytest.mark.costly
@in_world(groups=(), controllers=1, shards=1)
async def test_a_new_group_stops_at_the_level_of_an_older_member_even_after_that_is_gone(world: World) -> None:
    with replicas_reporting({"g1-2:1": 5}):
        absent = await start_without_last_replica(world, 1)
        await world.join(1)
        assert await levels_of(world, 1) == {5}
        world.kill(world.of(1)[1])
    await world.start(absent)
    assert await levels_of(world, 1) == {5}
    with pytest.raises(BadRequest, match="raise-level"):
        await history(world)


@in_world(groups=(), controllers=1, shards=1)
async def test_no_member_is_skipped_unless_a_quorum_reports_its_version(world: World) -> None:
    levels = {"g1-2:1": SILENT, "g1-3:1": SILENT}
    with replicas_reporting(levels):
        await world.join(1)
        assert await levels_of(world, 1) == {0}
        del levels["g1-2:1"]
        assert await levels_of(world, 1, 1.5) == {LEVEL}


@pytest.mark.costly
@in_world(groups=(), controllers=1, shards=1)
async def test_a_member_that_only_a_follower_has_seen_older_is_not_skipped_after_restarts(world: World) -> None:
    with replicas_reporting({"g1-3:1": 0}):
        await world.start_group(1)
        unaware, witness, older = world.of(1)
        world.kill(unaware)
        with mock.patch.object(LevelUpgrader, "is_due", False):  # The older release leads.
            assert await levels_of(world, 1) == {0}
        world.kill(older)
    await world.restart(witness)
    await world.start(unaware)
    await world.join(1)
    assert await levels_of(world, 1) == {0}
    assert unaware.group.status().oldest_member_level == 0, "the record spreads"
    await world.start(older)
    assert await levels_of(world, 1) == {LEVEL}, "it has replied, and is upgraded"


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_stuck_move_and_history_name_the_replicas_that_hold_the_level_back(world: World) -> None:
    with replicas_reporting({"g2-2:1": 0}):
        await start_without_last_replica(world, 2)
        await world.join(2)
        shard = (await world.config()).lookup(b"a").id
        await world.move(shard, 2)
        await asyncio.sleep(DEFAULT_OPTIONS.stuck_seconds + 5)
        status = (await world.leader(2)).group.status().shards[shard]
        cause = (
            "the replica at g2-2:1 runs an older version: upgrade all servers first; "
            "the replica at g2-3:1 does not reply: start or replace it"
        )
        assert status.why == f"the shard needs feature level 1, which this group has not reached: {cause}"
        overview = mock.Mock(config=await world.config(), groups={}, leaving={}, login_problems=lambda _: [])
        assert _advice(overview, shard, 2, status).startswith("The move continues once all replicas of group 2")
        await history(world)  # Group 2 has never held a key, so the listing does not need it.
        request = HistoryRequest((b"a", b"b"), 0, 0, []).pack()
        rejection = await (await world.leader(2)).group.handle("kv.history", request)
        reason = f"group 2 is new, and has not reached feature level 6 yet: {cause}"
        assert rejection == reject(Code.BAD_REQUEST, reason)


def test_the_record_of_the_oldest_member_only_falls_and_survives_a_restart() -> None:
    async def scenario() -> None:
        disk = SimDisk(Random(1))
        oldest = OldestMember(disk.open(), 6)
        await oldest.record(6)
        assert oldest.level == 6 and not disk.files
        for level in (5, 4, 5):
            await oldest.record(level)
        disk.crash()
        assert oldest.level == OldestMember(disk.open(), 6).level == 4
        with mock.patch.object(oldest._directory, "replace", side_effect=OSError("full")):
            await oldest.record(3)
        assert oldest.level == 3
        disk.put(oldest_member.FILE, b"\xff")
        assert OldestMember(disk.open(), 6).level == 0

    loop.run(scenario(), 100)


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_a_level_that_is_requested_before_the_first_sync_does_not_keep_a_new_group_back(world):
    joining = asyncio.ensure_future(world.join(2))
    while not any(process.server and process.raft.is_leader for process in world.of(2)):
        await asyncio.sleep(0.0002)
    [process] = world.of(2)
    process.disk.faults.sync_seconds = (0.5, 0.5)
    assert not process.group.machine.incarnation
    process.group._upgrader.request()
    await joining
    assert await levels_of(world, 2) == {LEVEL}
