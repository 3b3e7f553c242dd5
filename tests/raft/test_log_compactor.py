"""When a log is compacted, and how far, without a replica (`raft/compaction.py`)."""

import asyncio
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.raft.compaction import LogCompactor
from shardkv.raft.protocol.log import Log
from shardkv.raft.protocol.messages import Entry, EntryKind, SnapshotMeta
from shardkv.raft.quiet_groups.log_aging import AgingOptions
from tests.sim.environment.virtual_time import in_virtual_time


async def compact(compact_bytes: int, flush: mock.AsyncMock) -> SimpleNamespace:
    """Report two applied runs to the compactor of a log with 10 entries of 100 bytes, and return its node."""
    log = Log(0, 0, [Entry(index, 1, EntryKind.COMMAND, bytes(100)) for index in range(1, 11)])
    node = SimpleNamespace(core=SimpleNamespace(log=log, role=None), stopped=False, fail=mock.Mock())
    node.compact, node.disk_space = log.compact, SimpleNamespace(has_room_for=lambda size: True)
    machine = SimpleNamespace(applied=SnapshotMeta(0, 0), flush=flush)
    backlog = SimpleNamespace(retain=mock.AsyncMock(side_effect=lambda index: index))
    compactor = LogCompactor(node, machine, backlog, Random(1), compact_bytes, AgingOptions())
    compactor.on_applied()
    compactor.on_applied()
    await asyncio.sleep(1)
    return node


@pytest.mark.parametrize(("compact_bytes", "flushes", "base_index"), [(900, 1, 7), (4000, 0, 0)])
@in_virtual_time
async def test_a_long_log_is_dropped_as_far_as_one_flush_reaches(compact_bytes, flushes, base_index):
    flush = mock.AsyncMock(return_value=7)
    node = await compact(compact_bytes, flush)
    assert (flush.await_count, node.core.log.base_index) == (flushes, base_index)


@in_virtual_time
async def test_a_failed_flush_drops_nothing_and_stops_the_node():
    error = OSError("the disk has failed")
    node = await compact(900, mock.AsyncMock(side_effect=error))
    node.fail.assert_called_once_with(error)
    assert node.core.log.base_index == 0
