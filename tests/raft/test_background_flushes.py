"""When a replica flushes its state to compact its log, and what may happen while it does."""

import asyncio
from unittest import mock

import pytest

from shardkv.raft.compaction import (
    COMPACT_RETRY_SECONDS,
    LAGGING_RETENTION_FACTOR,
    MIN_GROWTH_DIVISOR,
    should_compact,
)
from tests.raft.scripted_replica import ENTRY_BYTES, as_follower, as_leader, hold_calls, settle, snapshot_chunk
from tests.sim.environment.virtual_time import in_virtual_time


@pytest.mark.parametrize(("excess", "is_due"), [(0, False), (1, True)])
def test_a_retained_log_must_grow_by_a_share_of_the_threshold(excess, is_due):
    log_bytes = 2000 + 1000 // MIN_GROWTH_DIVISOR + excess
    assert should_compact(log_bytes, compact_bytes=1000, held_bytes=2000, waited_seconds=0) == is_due


@in_virtual_time
async def test_each_flush_is_due_at_another_size():
    async with as_follower(compact_bytes=10 * ENTRY_BYTES) as script:
        lengths = set()
        for index in range(1, 41):
            base = script.core.log.base_index
            await script.append(1, commit=index)
            if script.core.log.base_index > base:
                lengths.add(index - base)
        assert len(lengths) > 1
        assert all(5 < length <= 10 for length in lengths)


@in_virtual_time
async def test_a_lagging_follower_delays_compaction_up_to_a_bound_without_causing_more_flushes():
    async with as_leader(compact_bytes=10 * ENTRY_BYTES) as script:
        flush = script.machine.flush = mock.AsyncMock(wraps=script.machine.flush)
        await asyncio.sleep(COMPACT_RETRY_SECONDS)
        await script.commit(10)
        await script.commit()
        assert (flush.await_count, script.core.log.base_index) == (1, 1)
        await asyncio.sleep(COMPACT_RETRY_SECONDS)
        await script.commit()
        assert (flush.await_count, script.core.log.base_index) == (2, 1)
        await script.commit(10 * LAGGING_RETENTION_FACTOR - 12)
        assert script.core.log.size_bytes == 0


@in_virtual_time
async def test_one_flush_runs_at_a_time_and_ends_with_the_replica():
    other_tasks = asyncio.all_tasks()
    async with as_follower(compact_bytes=1) as script:
        script.machine.flush = mock.AsyncMock(side_effect=asyncio.Event().wait)
        await script.append(1, commit=1)
        await script.append(1, commit=2)
        assert script.machine.flush.await_count == 1
    assert asyncio.all_tasks() == other_tasks


@in_virtual_time
async def test_other_tasks_run_between_the_steps_of_a_compaction(monkeypatch):
    monkeypatch.setattr("shardkv.raft.compaction.COMPACT_BATCH_ENTRIES", 2)
    async with as_follower(compact_bytes=1) as script:
        flushes = hold_calls(monkeypatch, script.machine, "flush")
        await script.append(6, commit=6)
        script.disk.faults.sync_seconds = (0, 0)
        flushes.release()
        bases = set()
        for _ in range(20):
            bases.add(script.core.log.base_index)
            await asyncio.sleep(0)
        assert bases == {0, 2, 4, 6}


@in_virtual_time
async def test_a_snapshot_may_overtake_a_compaction(monkeypatch):
    async with as_follower(compact_bytes=1) as script:
        retaining = hold_calls(monkeypatch, script.replica.backlog, "retain")
        await script.append(2, commit=2)
        await script.deliver(snapshot_chunk(5))
        retaining.release()
        await settle()
        assert script.core.log.base_index == 5
