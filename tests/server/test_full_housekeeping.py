"""No timer or background task writes to a FULL disk, where a failed write would stop the replica."""

import asyncio
from unittest import mock

import pytest

from shardkv.raft.errors import Busy
from shardkv.raft.protocol.space import MIN_FREE_BYTES, Space
from shardkv.raft.quiet_groups.log_aging import AgingOptions
from tests.helpers.waiting import eventually
from tests.raft.scripted_replica import ENTRY_BYTES, as_follower, as_leader
from tests.server.retained_changes import retain
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.processes import CONTROLLER
from tests.sim.world import FREE_BYTES, in_world

AGING = AgingOptions(interval_seconds=10, replay_entries=2, kept_entries=2)
short_timers = in_world(groups=(1,), shards=1, session_ttl_ms=60_000, aging=AGING)


async def set_space(world, processes, space):
    """Writes to a FULL disk fail as soon as the replicas have noticed it."""
    for process in processes:
        process.disk.faults.full = False
        world.set_space(process, space)
    await eventually(
        lambda: all(each.raft.node.disk_space.level is space for each in processes), poll_seconds=0.01
    )
    for process in processes:
        process.disk.faults.full = space is Space.FULL


async def start_all_timers(world):
    await world.wait_for_levels()
    await retain(world, b"")
    clerk = world.clerk(timeout=10)
    await clerk.put("lasting", "value")
    await clerk.put("brief", "value", ttl=20)
    return clerk


@pytest.mark.costly
@short_timers
async def test_a_full_cluster_serves_reads_past_all_of_its_timers_and_then_recovers(world):
    clerk = await start_all_timers(world)
    processes = list(world.processes.values())
    await set_space(world, processes, Space.FULL)
    replicas = [each.raft for each in processes]
    await asyncio.sleep(80)
    assert not any(each.node.stopped for each in replicas)
    assert await world.clerk(timeout=10).get("lasting") == b"value"

    await set_space(world, processes, Space.ENOUGH)
    await asyncio.sleep(25)
    assert await clerk.get("brief") is None
    await clerk.put("new", "value")


@pytest.mark.costly
@short_timers
async def test_a_full_group_learns_a_change_of_the_map_only_once_it_has_room(world):
    await set_space(world, world.of(1), Space.FULL)
    leader = (await world.leader(1)).group
    await retain(world, b"a")
    with mock.patch.object(leader.replica, "propose", wraps=leader.replica.propose) as propose:
        await asyncio.sleep(5)
    assert 0 < propose.call_count <= 20  # Each attempt also calls the controllers.
    assert leader.replica.is_leader and not leader.machine.change_log.rule.prefixes
    await set_space(world, world.of(1), Space.ENOUGH)
    await eventually(lambda: leader.machine.change_log.rule.prefixes)


@pytest.mark.costly
@short_timers
async def test_no_timer_logs_on_a_full_disk_that_still_has_room(world):
    await start_all_timers(world)
    leader = (await world.leader(1)).raft
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(leader.node.disk_space, "has_room_for", lambda size: True)
        patch.setattr("shardkv.server.space.ChangeLogTrimmer._has_enough_space", lambda *_: True)
        await set_space(world, world.of(1), Space.FULL)
        last_index = leader.core.log.last_index
        await asyncio.sleep(70)
        assert leader.core.log.last_index == last_index


@pytest.mark.costly
@pytest.mark.parametrize("gid", [1, CONTROLLER])
@pytest.mark.parametrize(("third", "gives_way"), [(Space.LOW, True), (Space.FULL, False)])
@short_timers
async def test_a_full_leader_gives_way_to_low_followers_if_they_can_commit_without_it(
    world, *, gid, third, gives_way
):
    await set_space(world, world.of(gid), Space.LOW)
    await asyncio.sleep(5)
    leader = await world.leader(gid)
    last = next(each for each in world.of(gid) if each is not leader)
    world.set_space(last, third)
    reported = leader.raft.core.role.progress[last.replica]
    await eventually(lambda: reported.health.is_only_low == (third is Space.LOW))
    world.set_space(leader, Space.FULL)
    await asyncio.sleep(5)
    assert (await world.leader(gid) is not leader) == gives_way


@in_virtual_time
async def test_a_full_leader_accepts_an_entry_only_if_it_has_room_for_it():
    async with as_leader() as script:
        script.node.disk_space.update(Space.FULL, MIN_FREE_BYTES + ENTRY_BYTES)
        await script.commit()
        script.node.disk_space.update(Space.FULL, MIN_FREE_BYTES + ENTRY_BYTES - 1)
        with pytest.raises(Busy, match="disk is full"):
            await script.commit()
        script.node.disk_space.update(Space.FULL, FREE_BYTES[Space.FULL])
        with pytest.raises(Busy, match="disk is full"):
            script.node.change_membership(script.core.membership)
        assert script.core.log.last_index == 2


@pytest.mark.parametrize(("missing_bytes", "base_index"), [(0, 20), (1, 0)])
@in_virtual_time
async def test_a_full_replica_compacts_a_long_log_only_if_it_has_room_for_the_flush(missing_bytes, base_index):
    async with as_follower(compact_bytes=10 * ENTRY_BYTES) as script:
        await script.append(20)
        script.node.disk_space.update(Space.FULL, MIN_FREE_BYTES + script.core.log.size_bytes - missing_bytes)
        await script.append(0, commit=20)
        assert script.core.log.base_index == base_index
