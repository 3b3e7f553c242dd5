"""Tests the durable record of corruption, and how the start of a replica resumes a repair from it."""

from random import Random
from unittest.mock import AsyncMock, Mock

import pytest

from shardkv.raft.errors import CorruptLog, CorruptState
from shardkv.raft.integrity.corruption import (
    BACKOFF_SECONDS,
    CORRUPTION_FILE,
    FORMAT_VERSION,
    MAGIC,
    MAX_EVENTS,
    SUSPECT_DISK_EVENTS,
    SUSPECT_DISK_WINDOW_MS,
    CorruptionEvent,
    CorruptionHistory,
)
from shardkv.raft.integrity.repair import record_corruption
from shardkv.raft.machine import QUARANTINED_STATE_FILE, STATE_FILE, StateFile
from shardkv.raft.monitoring.status import corruption_status
from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.raft.wal import open_wal
from shardkv.wire.util.checked_file import pack_file
from tests.sim.checks.raft_files import pack_state
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.raft.group import ListMachine, RaftWorld

ERROR = CorruptState("state", "a bit has flipped")
NOW_MS = 10**9


@pytest.fixture
def directory():
    return SimDisk(Random(1)).open()


# ---- The record


@in_virtual_time
async def test_each_step_of_a_repair_is_stored_and_earlier_repairs_stay_as_they_are(directory):
    history = CorruptionHistory.load(directory)
    for found_ms, source in [(10, 2), (20, 3)]:
        assert history.unrepaired is None
        await history.record_found(ERROR, found_ms)
        assert CorruptionHistory.load(directory).unrepaired == CorruptionEvent(
            ERROR.file, ERROR.reason, found_ms
        )
        await history.record_quarantined()
        assert CorruptionHistory.load(directory).unrepaired.set_aside
        await history.record_repaired(found_ms + 1, source)
    status = CorruptionHistory.load(directory).status(NOW_MS)
    assert (status.found, status.repaired) == (2, 2)
    assert [(event.repaired_ms, event.repaired_from) for event in status.history] == [(11, 2), (21, 3)]


@in_virtual_time
async def test_all_events_are_counted_but_only_the_latest_are_kept(directory):
    for found_ms in range(MAX_EVENTS + 1):
        await record_corruption(directory, ERROR, found_ms)
    history = CorruptionHistory.load(directory)
    assert history.found == MAX_EVENTS + 1
    assert [event.found_ms for event in history.history] == list(range(1, MAX_EVENTS + 1))


@pytest.mark.parametrize(
    ("events", "age_ms", "is_suspect"),
    [
        (SUSPECT_DISK_EVENTS - 1, 0, False),
        (SUSPECT_DISK_EVENTS, SUSPECT_DISK_WINDOW_MS - 1, True),
        (SUSPECT_DISK_EVENTS, SUSPECT_DISK_WINDOW_MS, False),
        (SUSPECT_DISK_EVENTS, -SUSPECT_DISK_WINDOW_MS, False),
    ],
)
def test_only_enough_recent_events_make_a_disk_suspect(directory, events, age_ms, is_suspect):
    history = CorruptionHistory(directory, [CorruptionEvent("state", "", NOW_MS - age_ms)] * events)
    assert history.status(NOW_MS).suspect_disk == is_suspect
    assert history.backoff_seconds(NOW_MS) == (BACKOFF_SECONDS[0] if is_suspect else 0)


@pytest.mark.parametrize("contents", [b"{", b"{}", b'{"history": [{}]}'])
def test_a_record_with_a_valid_checksum_and_invalid_contents_is_corrupt(directory, contents):
    directory.put(CORRUPTION_FILE, pack_file(MAGIC, FORMAT_VERSION, contents))
    with pytest.raises(CorruptState, match=CORRUPTION_FILE):
        CorruptionHistory.load(directory)


# ---- Starting a replica


@pytest.mark.parametrize("repair_is_recorded", [False, True])
@in_virtual_time
async def test_a_start_after_the_snapshot_keeps_it_and_completes_the_repair(repair_is_recorded):
    world = RaftWorld(3)
    disk = world.disks[1]
    history = CorruptionHistory(disk.open())
    await history.record_found(ERROR, NOW_MS)
    await history.record_quarantined()
    disk.put(QUARANTINED_STATE_FILE, b"corrupt")
    disk.put(STATE_FILE, pack_state(SnapshotMeta(5, 1), b'[["received"], ""]'))
    if repair_is_recorded:
        await history.record_repaired(NOW_MS, 2)
    await world.start([1])
    assert world.values(1) == ["received"]
    assert corruption_status(world.replicas[1]).repaired == 1
    assert QUARANTINED_STATE_FILE not in disk.kept
    await world.crash([1])


@pytest.mark.parametrize("error", [CorruptLog, OSError])
@in_virtual_time
async def test_a_failed_start_closes_the_state_machine(monkeypatch, error):
    world = RaftWorld(3)
    monkeypatch.setattr(ListMachine, "close", Mock())
    if error is CorruptLog:
        world.disks[1].put("wal-0000000000000001.log", b"corrupt")
    else:
        monkeypatch.setattr(StateFile, "delete_quarantined", AsyncMock(side_effect=OSError))
    with pytest.raises(error):
        await world.start([1])
    ListMachine.close.assert_called_once()


@in_virtual_time
async def test_a_start_records_the_quarantine_at_once_and_the_repair_only_after_a_snapshot():
    world = RaftWorld(3)
    disk = world.disks[1]
    wal, _ = await open_wal(disk.open(), Random(1))
    await wal.set_base(5, 1)  # The log alone cannot rebuild the state.
    wal.close()
    disk.put(STATE_FILE, b"corrupt")
    await world.start([1])
    replica = world.replicas[1]
    assert CorruptionHistory.load(replica.directory).unrepaired.set_aside
    assert disk.kept[QUARANTINED_STATE_FILE] == b"corrupt"
    await replica._on_repaired(2)  # The replica calls this once it has installed a snapshot from replica 2.
    (event,) = CorruptionHistory.load(replica.directory).history
    assert event.repaired_from == 2
    assert QUARANTINED_STATE_FILE not in disk.kept
    await world.crash([1])
