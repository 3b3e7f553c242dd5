"""A log that grows slowly is bounded by its entries, and a busy one keeps its length."""

import asyncio
from unittest import mock

import pytest

from shardkv.raft.monitoring.status import raft_status
from shardkv.raft.protocol.space import Space
from shardkv.raft.quiet_groups.log_aging import AgingOptions
from shardkv.raft.wal import read_log
from tests.raft.scripted_replica import (
    ENTRY_BYTES,
    as_follower,
    as_leader,
    hold_calls,
    settle,
    snapshot_chunk,
)
from tests.sim.environment.virtual_time import in_virtual_time

AGING = AgingOptions(replay_entries=5, kept_entries=20)


async def tick_after(script, seconds=AGING.interval_seconds):
    await asyncio.sleep(seconds)
    script.replica.on_tick()
    await settle()


async def append_committed(script, count):
    await script.append(count, commit=script.core.log.last_index + count)


def count_flushes(script):
    script.machine.flush = mock.AsyncMock(wraps=script.machine.flush)
    return script.machine.flush


async def restart(script):
    await script.replica.stop()
    await script.open(aging=AGING)


@pytest.mark.parametrize("aging", [AGING, AgingOptions(replay_bytes=5 * ENTRY_BYTES)])
@in_virtual_time
async def test_the_state_is_flushed_once_a_replay_would_be_costly_and_the_log_stays(aging):
    async with as_follower(aging=aging) as script:
        flush = count_flushes(script)
        for count, flushes in [(5, 0), (1, 1), (0, 1), (5, 1), (1, 2)]:
            await append_committed(script, count)
            await tick_after(script)
            assert flush.await_count == flushes
        assert script.core.log.base_index == 0


@in_virtual_time(limit=1_000_000.0)
async def test_a_quiet_log_levels_off_in_memory_and_on_disk(monkeypatch):
    monkeypatch.setattr("shardkv.raft.wal.MAX_SEGMENT_ENTRIES", 10)
    async with as_follower(aging=AGING) as script:
        for _ in range(50):
            await append_committed(script, 2)
            await tick_after(script)
        assert len(script.replica.stored_entries()) == AGING.kept_entries
        directory = script.replica.directory
        assert len(read_log(directory).entries) == AGING.kept_entries
        assert len([name for name in directory.names() if name.startswith("wal-")]) == 3
        await restart(script)
        assert 100 - script.machine.applied.index <= AGING.replay_entries


@in_virtual_time
async def test_a_burst_stays_for_a_whole_interval_and_is_then_dropped_without_another_write():
    async with as_follower(aging=AGING) as script:
        await append_committed(script, 100)
        await tick_after(script)
        await tick_after(script, 0.49 * AGING.interval_seconds)
        assert script.core.log.base_index == 0
        await tick_after(script)
        assert script.core.log.base_index == 80


@in_virtual_time
async def test_a_busy_log_is_flushed_and_compacted_only_by_its_size():
    async with as_follower(aging=AGING, compact_bytes=100 * ENTRY_BYTES) as script:
        await tick_after(script, 0)
        flush = count_flushes(script)
        bases = set()
        for _ in range(60):
            await append_committed(script, 10)
            await tick_after(script, AGING.interval_seconds / 25)
            bases.add(script.core.log.base_index)
        assert flush.await_count == len(bases - {0}) <= 10


@in_virtual_time
async def test_entries_that_the_state_on_disk_lacks_are_never_dropped():
    async with as_follower(aging=AGING) as script:
        await script.append(100, commit=10)
        await tick_after(script)
        await script.append(0, commit=12)
        await tick_after(script)
        assert script.core.log.base_index == 10


@in_virtual_time
async def test_old_entries_stay_for_a_lagging_follower_and_for_a_reader():
    async with as_leader(aging=AGING) as script:
        await script.commit(50)
        await tick_after(script)
        await tick_after(script)
        assert script.core.log.base_index == 1
        await script.acknowledge(3)
        await asyncio.sleep(AGING.interval_seconds)
        script.replica.backlog.leases.renew("archiver", 5)
        await tick_after(script, 0)
        assert script.core.log.base_index == 5
        await tick_after(script)
        assert script.core.log.base_index == 31, "the lease has ended"


@in_virtual_time
async def test_an_installed_snapshot_needs_no_flush():
    async with as_follower(aging=AGING) as script:
        await script.deliver(snapshot_chunk(50))
        flush = count_flushes(script)
        await tick_after(script)
        assert (script.machine.applied.index, flush.await_count) == (50, 0)


@in_virtual_time
async def test_a_check_waits_for_a_flush_that_is_running(monkeypatch):
    async with as_follower(aging=AGING) as script:
        hold_calls(monkeypatch, script.machine, "flush")
        flush = count_flushes(script)
        await append_committed(script, 10)
        await tick_after(script)
        await tick_after(script)
        assert flush.await_count == 1


@in_virtual_time
async def test_a_replay_is_reported_and_is_not_repeated_by_the_next_restart():
    async with as_follower(aging=AGING) as script:
        await append_committed(script, 100)
        await restart(script)
        assert raft_status(script.replica).replay_entries == 0, "it does not know yet what is committed"
        loading = asyncio.get_running_loop().create_future()
        script.replica.applier.prepare = lambda entries: (1, loading if entries[0].index == 41 else None)
        await append_committed(script, 3)
        await tick_after(script, 10)
        assert raft_status(script.replica).replay_entries == 60
        assert raft_status(script.replica).pace.apply_seconds > 9

        loading.set_result(None)
        await tick_after(script, 0.01)
        assert raft_status(script.replica).replay_entries == 0
        assert raft_status(script.replica).pace.apply_seconds == 0
        await restart(script)
        assert (script.core.log.base_index, script.machine.applied.index) == (0, 103)


@in_virtual_time
async def test_a_compaction_during_the_replay_does_not_postpone_the_flush_that_follows_it():
    async with as_follower(aging=AGING) as script:
        await append_committed(script, 100)
        await script.replica.stop()
        await script.open(aging=AGING, compact_bytes=90 * ENTRY_BYTES)
        await script.append(0, commit=60)
        assert script.core.log.base_index == 60
        await script.append(0, commit=100)
        await tick_after(script, 0)
        await restart(script)
        assert script.machine.applied.index == 100


@in_virtual_time
async def test_a_restart_drops_nothing_before_readers_could_renew_the_leases_that_it_has_ended():
    async with as_follower(aging=AGING) as script:
        await append_committed(script, 100)
        await restart(script)
        await script.append(0, commit=100)
        await tick_after(script, 0)
        assert script.core.log.base_index == 0
        await tick_after(script)
        assert script.core.log.base_index == 80


@pytest.mark.parametrize(("space", "flushes"), [(Space.LOW, 1), (Space.FULL, 0)])
@in_virtual_time
async def test_a_full_disk_is_flushed_neither_by_the_check_nor_at_a_stop(space, flushes):
    async with as_follower(aging=AGING) as script:
        flush = count_flushes(script)
        await append_committed(script, 100)
        script.node.disk_space.update(space, 1 << 30)
        await tick_after(script)
        await tick_after(script)
        await script.replica.compactor.shorten_replay()
        assert (flush.await_count, script.core.log.base_index) == (flushes, 80 * flushes)
