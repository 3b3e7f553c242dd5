"""When a log is compacted, and how far, without a replica (`raft/compaction.py`)."""

import asyncio
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.raft.compaction import LogCompactor
from shardkv.raft.node import Node
from shardkv.raft.protocol.messages import Entry, EntryKind, SnapshotMeta
from shardkv.raft.protocol.space import Space
from shardkv.raft.quiet_groups.log_aging import AgingOptions
from tests.doubles import disk_space, double_of
from tests.raft.protocol.bare import Core
from tests.sim.environment.virtual_time import in_virtual_time


async def compact(compact_bytes: int, flush: mock.AsyncMock, space=Space.ENOUGH) -> SimpleNamespace:
    """Report two applied runs to the compactor of a log with 10 entries of 100 bytes, and return its node."""
    core = Core(entries=[Entry(index, 1, EntryKind.COMMAND, bytes(100)) for index in range(1, 11)], term=1)
    node = double_of(
        Node, core=core, disk_space=disk_space(space), stopped=False, compact=core.log.compact, fail=None
    )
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


@in_virtual_time
async def test_no_flush_starts_on_a_disk_that_has_no_room_for_it():
    flush = mock.AsyncMock(return_value=7)
    await compact(900, flush, Space.FULL)
    flush.assert_not_called()
