"""What a replica reports about its log, its members, its followers and its disk space."""

import asyncio
import logging
from dataclasses import replace
from unittest import mock

import pytest

from shardkv.raft.errors import OutOfSpace
from shardkv.raft.monitoring.disk_monitor import (
    MAX_FILL_BYTES_PER_SECOND,
    MAX_SPACE_POLL_SECONDS,
    SPACE_POLL_SECONDS,
    monitor_disk_space,
)
from shardkv.raft.monitoring.status import pace_status, raft_stats, raft_status
from shardkv.raft.protocol.messages import TimeoutNow
from shardkv.raft.protocol.pace import Handover, PaceOptions
from shardkv.raft.protocol.space import Space
from shardkv.raft.replica import Hooks
from shardkv.wire.handover_reasons import Reason
from shardkv.wire.util.volumes import Volume
from tests.raft.held_entries import hold_next_entries
from tests.raft.protocol.bare import TICK, set_progress
from tests.raft.scripted_replica import (
    ADDRESSES,
    MEMBERS,
    WALL_MS,
    as_follower,
    as_leader,
    settle,
    started,
    without_leader,
)
from tests.sim.environment.virtual_time import in_virtual_time

RESERVE_BYTES = 1000

# ---- The log and the members


@pytest.mark.parametrize(("after", "indexes"), [(1, []), (2, [3, 4]), (3, [4]), (4, []), (9, [])])
@in_virtual_time
async def test_a_reader_gets_only_entries_that_are_applied_and_not_compacted(after, indexes):
    async with as_follower() as script:
        await script.append(5, commit=4)
        script.node.compact(2)
        base, entries = script.replica.log_after(after, 1 << 20)
        assert (base, [entry.index for entry in entries]) == (2, indexes)


@in_virtual_time
async def test_a_torn_write_is_shown_after_the_restart():
    async with as_follower() as script:
        assert raft_status(script.replica).log_cut is None
        await script.append(1)
    [name] = [name for name in script.disk.names if name.startswith("wal-")]
    script.disk.put(name, script.disk.files[name][:-1])
    async with without_leader(script.disk) as restarted:
        assert raft_status(restarted.replica).log_cut.at_ms == WALL_MS


@in_virtual_time
async def test_the_wall_clock_is_compared_with_the_groups_time_once_there_is_one():
    async with as_follower() as script:
        assert script.replica.wall_ahead_ms == 0
        script.machine.clock_ms = WALL_MS + 3000
        assert script.replica.wall_ahead_ms == -3000


@in_virtual_time
async def test_there_are_no_committed_voters_during_a_change():
    async with as_leader() as script:
        assert script.replica.committed_voters() == tuple(ADDRESSES.values())
        script.node.change_membership(MEMBERS.without({3}))
        for _ in range(2):  # The joint membership and the final one must be committed.
            await settle()
            assert script.replica.committed_voters() == ()
            await script.acknowledge(2)
        assert script.replica.committed_voters() == (ADDRESSES[1], ADDRESSES[2])


@in_virtual_time
async def test_a_committed_joint_membership_has_no_committed_voters():
    async with as_follower(members=replace(MEMBERS, outgoing=frozenset({1, 2}))) as script:
        assert script.replica.committed_voters() == ()


# ---- Followers


@in_virtual_time
async def test_only_a_leader_reports_on_followers():
    async with as_leader() as script:
        await script.commit(2)
        script.progress(3).health.is_silent = True
        script.progress(3).health.lost_index = 2
        shown = raft_status(script.replica)
        stats = raft_stats(script.replica)
        assert (shown.role, shown.silent_followers, shown.forgot) == ("leader", [3], {"3": 2})
        assert (stats.uncommitted_bytes, stats.followers) == (0, {2: (0, True), 3: (2, True)})
        await script.depose()
        shown = raft_status(script.replica)
        stats = raft_stats(script.replica)
        assert (shown.role, shown.silent_followers, shown.forgot) == ("follower", [], {})
        assert (stats.uncommitted_bytes, stats.followers) == (None, {})


@pytest.mark.parametrize(
    ("progress", "is_shown"),
    [
        ({}, False),
        ({"catching_up": True}, True),
        ({"failures": 1}, True),
        ({"catching_up": True, "match_index": 2}, False),
        ({"in_flight": True, "match_index": 2}, True),
    ],
)
@in_virtual_time
async def test_a_follower_is_shown_as_catching_up_from_its_snapshot_until_it_reaches_the_log(
    progress, is_shown
):
    async with as_leader() as script:
        await script.commit(2)
        script.node.compact(2)
        set_progress(script.progress(3), **progress)
        assert list(raft_status(script.replica).catching_up) == (["3"] if is_shown else [])


@in_virtual_time
async def test_a_link_is_shown_once_its_rtt_has_been_measured_for_some_seconds():
    async with as_leader(tick_seconds=TICK) as script:
        for _ in range(30):
            await script.replica.wait_for_ready()
            await asyncio.sleep(0.01)
            await script.acknowledge(2)
        links = pace_status(script.replica).links
        assert list(links) == ["2"]
        assert links["2"].rtt_seconds == pytest.approx(0.01)


@in_virtual_time
async def test_a_handover_is_shown_for_as_long_as_it_is_remembered():
    async with as_follower() as script:
        script.node.pace.last_handover = Handover(2, Reason.SYNC, 1.5, at=0.0, repetitions=0, min_rtts={})
        assert pace_status(script.replica).gave_way.wait_seconds == 1.5
        await asyncio.sleep(PaceOptions().memory_seconds[0])
        assert pace_status(script.replica).gave_way is None


@pytest.mark.parametrize("is_chunk", [False, True])
@in_virtual_time
async def test_large_replies_and_chunks_count_as_bulk_traffic(is_chunk):
    async with as_leader(tick_seconds=TICK) as script:
        if is_chunk:
            script.replica.on_chunk_sent()
        else:
            script.replica.on_reply_sent(1 << 20)
        await asyncio.sleep(0.5)
        assert script.core.bulk.busy_seconds(0.5) > 1


@in_virtual_time
async def test_the_status_shows_how_long_committed_entries_have_waited():
    async with as_follower() as script:
        hold_next_entries(script.replica)
        await script.append(1, commit=1)
        await asyncio.sleep(2.0)
        assert pace_status(script.replica).apply_seconds == pytest.approx(2.0, abs=0.01)


# ---- Disk space


@pytest.mark.parametrize("low", [set(), {1}, {2}, {1, 2}, {2, 3}])
@in_virtual_time
async def test_a_group_has_space_while_a_quorum_has(low):
    async with as_leader() as script:
        replica = script.replica
        script.node.disk_space.update(Space.LOW if 1 in low else Space.ENOUGH, 1)
        await script.acknowledge(*low - {1}, low_on_space=True)
        assert replica.has_low_follower == (2 in low)
        assert replica.has_space == replica.has_space_for(1) == (len(low) < 2)
        if replica.has_space:
            replica.check_space()
        else:
            with pytest.raises(OutOfSpace):
                replica.check_space()


@in_virtual_time
async def test_a_follower_knows_only_its_own_space_and_leaves_rejections_to_the_leader():
    async with as_follower() as script:
        assert script.replica.has_space
        script.node.disk_space.update(Space.LOW, 1)
        assert not script.replica.has_space
        script.replica.check_space()


@in_virtual_time
async def test_a_running_leader_has_space_for_what_fits_above_its_reserve():
    async with as_leader() as script:
        script.node.disk_space.spare_bytes = 100
        assert script.replica.has_space_for(100)
        assert not script.replica.has_space_for(101)
    assert not script.replica.has_space_for(100)


@pytest.mark.parametrize(
    ("fill_seconds", "interval"), [(0, SPACE_POLL_SECONDS), (3, 3), (99, MAX_SPACE_POLL_SECONDS)]
)
@in_virtual_time
async def test_free_space_is_polled_before_another_program_could_use_it_up(fill_seconds, interval):
    free_bytes = mock.AsyncMock(return_value=RESERVE_BYTES + fill_seconds * MAX_FILL_BYTES_PER_SECOND)
    async with as_follower() as script:
        monitor = await started(monitor_disk_space(script.replica, free_bytes, RESERVE_BYTES))
        await asyncio.sleep(4 * interval)
        assert raft_status(script.replica).volume is None
    await monitor
    assert free_bytes.await_count == 5


@in_virtual_time
async def test_the_status_describes_the_monitored_volume():
    async with as_follower() as script:
        free_bytes = mock.AsyncMock(return_value=3000)
        volume = mock.AsyncMock(return_value=Volume(0xAB, 9000, scarce_inodes=3))
        await started(monitor_disk_space(script.replica, free_bytes, RESERVE_BYTES, volume))
        shown = raft_status(script.replica)
        assert shown.free_bytes == 3000
        assert (shown.volume.total_bytes, shown.volume.reserve_bytes) == (9000, RESERVE_BYTES)
        assert shown.volume.scarce_inodes == 3


@in_virtual_time
async def test_a_leader_that_runs_low_on_space_notifies_its_service_and_gives_way(caplog):
    caplog.set_level(logging.INFO)
    free_bytes = mock.AsyncMock(side_effect=[3000, OSError(), 900, 900, 3000])
    async with as_leader(hooks=Hooks(on_low_space=mock.Mock())) as script:
        await started(monitor_disk_space(script.replica, free_bytes, RESERVE_BYTES))
        await asyncio.sleep(4 * SPACE_POLL_SECONDS)
        assert script.replica.hooks.on_low_space.call_count == 2
        assert script.take(TimeoutNow)
    levels = [record.levelname for record in caplog.records if "bytes are free" in record.message]
    assert levels == ["WARNING", "INFO"]


@in_virtual_time
async def test_a_service_that_has_stopped_during_a_poll_is_not_notified():
    async with as_leader(hooks=Hooks(on_low_space=mock.Mock())) as script:
        monitor = await started(monitor_disk_space(script.replica, lambda: asyncio.sleep(1, 0), RESERVE_BYTES))
    await monitor
    script.replica.hooks.on_low_space.assert_not_called()
