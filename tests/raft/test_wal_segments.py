"""Tests when the WAL creates, records, closes and removes its segments, on a simulated disk."""

import asyncio
from dataclasses import replace
from random import Random

import pytest

from shardkv.raft.errors import CorruptEntry, CorruptLog
from shardkv.raft.integrity.extent import EXTENT_FILE
from shardkv.raft.protocol.messages import Entry, EntryKind, HardState
from shardkv.raft.wal import (
    BASE,
    BATCH_HEADER,
    ENTRY,
    HARD_STATE,
    SEGMENT_HEADER,
    RecoveredLog,
    create_log,
    is_log_empty,
    open_wal,
)
from tests.raft.scripted_replica import hold_calls
from tests.sim.checks.durability import recover
from tests.sim.checks.raft_files import segment_names
from tests.sim.environment.disk import SimDirectory, SimDisk, SimFile
from tests.sim.environment.virtual_time import in_virtual_time

EMPTY_SEGMENT_BYTES = SEGMENT_HEADER.size + BATCH_HEADER.size + HARD_STATE.size + BASE.size
ONE_ENTRY_SEGMENT_BYTES = EMPTY_SEGMENT_BYTES + BATCH_HEADER.size + ENTRY.size
SLOW_SECONDS = 10.0


@pytest.fixture
def disk():
    return SimDisk(Random(1))


def entry(index, term=1):
    return Entry(index, term, EntryKind.NOOP, b"")


async def wal_with(disk, indexes=(), segment_bytes=1):
    """Open the log, and append entries one by one. By default, each write begins a new segment."""
    wal, _ = await open_wal(disk.open(), Random(1), segment_bytes)
    for index in indexes:
        await wal.append(None, [entry(index)])
    return wal


def segment_numbers(disk):
    return sorted(int(name[4:-4], 16) for name in disk.names if name.startswith("wal-"))


def slow_down(monkeypatch, method, only_file=None, error=None):
    """Delay the calls of a method of the directory, and then let them fail with `error`, if there is one.

    Returns a list that receives the first argument of each delayed call.
    """
    original = getattr(SimDirectory, method)
    calls = []

    async def delayed(directory, target, *arguments):
        if only_file in (None, target):
            calls.append(target)
            await asyncio.sleep(SLOW_SECONDS)
            if error is not None:
                raise error
        await original(directory, target, *arguments)

    monkeypatch.setattr(SimDirectory, method, delayed)
    return calls


# ---- Writing


@in_virtual_time
async def test_an_empty_append_writes_nothing(disk):
    wal = await wal_with(disk)
    await wal.append(None, [])
    assert disk.files == {}


@in_virtual_time
async def test_an_entry_that_changed_in_memory_does_not_reach_the_disk(disk):
    wal = await wal_with(disk)
    with pytest.raises(CorruptEntry, match="entry 2 "):
        await wal.append(None, [entry(1), replace(entry(2), data=b"changed")])
    assert disk.files == {}


@pytest.mark.parametrize(("term", "expected"), [(4, HardState(5, 2)), (5, HardState(5, 2)), (6, HardState(6))])
@in_virtual_time
async def test_only_a_snapshot_of_a_newer_term_replaces_the_term_and_the_vote(disk, term, expected):
    wal = await wal_with(disk)
    await wal.append(HardState(5, 2), [])
    assert await wal.raise_term_to(term) == expected
    assert recover(disk.kept).hard_state == expected


@pytest.mark.parametrize(("missing_bytes", "segments"), [(0, [1]), (1, [1, 2])])
@in_virtual_time
async def test_an_append_begins_a_segment_if_its_records_do_not_fit(disk, missing_bytes, segments):
    used_bytes = ONE_ENTRY_SEGMENT_BYTES + BATCH_HEADER.size + BASE.size
    large = Entry(2, 1, EntryKind.COMMAND, b"x" * 500)
    wal = await wal_with(disk, [1], used_bytes + ENTRY.size + len(large.data) - missing_bytes)
    await wal.set_base(1, 1)
    await wal.append(None, [large])
    assert segment_numbers(disk) == segments
    assert recover(disk.kept) == RecoveredLog(base_index=1, base_term=1, entries=[large])


@pytest.mark.parametrize(("bytes_below_half", "segments"), [(1, [1]), (0, [1, 2])])
@in_virtual_time
async def test_a_compaction_begins_a_segment_if_the_current_one_is_half_full(disk, bytes_below_half, segments):
    wal = await wal_with(disk, [1], 2 * (ONE_ENTRY_SEGMENT_BYTES + bytes_below_half))
    await wal.set_base(1, 1)
    assert segment_numbers(disk) == segments
    assert recover(disk.kept) == RecoveredLog(base_index=1, base_term=1)


@in_virtual_time
async def test_each_segment_has_its_own_salt(disk):
    wal = await wal_with(disk, [1, 2, 3])
    salts = {SEGMENT_HEADER.unpack_from(disk.files[name])[2] for name in segment_names(wal)}
    assert len(salts) == 3


@in_virtual_time
async def test_each_segment_is_closed_exactly_once(disk, monkeypatch):
    closed = []
    monkeypatch.setattr(SimFile, "close", lambda file: closed.append(file))
    await create_log(disk.open(), Random(1))
    assert len(closed) == 1
    wal = await wal_with(disk, [1, 2])
    assert len(closed) == 2
    wal.close()
    wal.close()
    assert len(closed) == len(set(closed)) == 3


# ---- New logs


@in_virtual_time
async def test_a_log_is_empty_until_its_first_append(disk):
    assert is_log_empty(disk.open())
    await create_log(disk.open(), Random(1))
    ((name, data),) = disk.kept.items()
    assert is_log_empty(disk.open())
    disk.put(name, data + bytes(1000))
    assert is_log_empty(disk.open()), "preallocated space does not count"
    await wal_with(disk, [1])
    assert not is_log_empty(disk.open())


@in_virtual_time
async def test_a_single_segment_with_only_a_vote_is_not_empty(disk):
    wal = await wal_with(disk)
    await wal.append(HardState(1, 2), [])
    assert not is_log_empty(disk.open())


@in_virtual_time
async def test_creating_a_log_does_not_overwrite_an_existing_one(disk):
    await wal_with(disk, [1])
    await create_log(disk.open(), Random(1))
    assert recover(disk.kept).entries == [entry(1)]


# ---- Removing segments


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("base", "segments"), [(1, [1, 2, 3, 4]), (2, [2, 3, 4]), (3, [3, 4]), (9, [4])])
@in_virtual_time
async def test_a_segment_is_removed_once_all_its_entries_are_below_the_base(disk, restarts, base, segments):
    wal = await wal_with(disk, [1, 2, 3])
    if restarts:
        wal = await wal_with(disk, segment_bytes=1000)
    await wal.set_base(base, 1)
    await wal.wait_for_removal()
    assert segment_numbers(disk) == segments
    assert len(segment_names(wal)) == len(segments)


@in_virtual_time
async def test_a_segment_stays_while_an_earlier_one_has_the_entries_that_it_replaced(disk):
    wal = await wal_with(disk)
    await wal.append(None, [entry(1), entry(2), entry(3)])
    await wal.append(None, [entry(1, term=2)])
    await wal.append(None, [entry(2, term=2)])
    await wal.set_base(2, 2)
    await wal.wait_for_removal()
    assert segment_numbers(disk) == [1, 2, 3, 4]


@in_virtual_time
async def test_a_compaction_neither_waits_for_a_running_removal_nor_starts_another(disk, monkeypatch):
    removals = slow_down(monkeypatch, "remove")
    wal = await wal_with(disk, [1, 2, 3])
    first, second, _ = segment_names(wal)
    async with asyncio.timeout(SLOW_SECONDS / 2):
        for base in (1, 2, 3):
            await wal.set_base(base, 1)
    await asyncio.sleep(SLOW_SECONDS / 2)
    assert removals == [[first]]
    await wal.wait_for_removal()
    assert removals == [[first], [second]]


@in_virtual_time
async def test_a_failed_removal_fails_the_next_one_so_that_no_gap_arises(disk, monkeypatch):
    slow_down(monkeypatch, "remove", error=OSError("cannot remove"))
    wal = await wal_with(disk, [1, 2, 3])
    await wal.set_base(2, 1)
    await asyncio.sleep(2 * SLOW_SECONDS)
    with pytest.raises(OSError, match="cannot remove"):
        await wal.set_base(3, 1)


@in_virtual_time
async def test_a_closed_log_changes_no_more_files(disk):
    wal = await wal_with(disk, [1, 2])
    await wal.set_base(2, 1)
    wal.close()
    files = disk.files
    await asyncio.sleep(1)
    assert disk.files == files


# ---- Recording the newest segment


@pytest.mark.parametrize(("interval_seconds", "writes"), [(0, 2), (3 * SLOW_SECONDS, 8)])
@in_virtual_time
async def test_the_newest_segment_is_recorded_by_one_write_at_a_time(
    disk, monkeypatch, interval_seconds, writes
):
    """A new segment is recorded at once, and the batch that follows it a second later."""
    calls = slow_down(monkeypatch, "replace", EXTENT_FILE)
    wal = await wal_with(disk)
    for index in (1, 2, 3, 4):
        await wal.append(None, [entry(index)])
        await asyncio.sleep(interval_seconds)
    await asyncio.sleep(3 * SLOW_SECONDS)
    assert len(calls) == writes
    await disk.open().remove(segment_names(wal)[-1:])
    with pytest.raises(CorruptLog, match="the newest segment is missing"):
        recover(disk.kept)


@in_virtual_time
async def test_a_failure_to_record_a_segment_is_raised_when_the_next_one_begins(disk, monkeypatch):
    slow_down(monkeypatch, "replace", EXTENT_FILE, OSError("cannot record"))
    wal = await wal_with(disk, [1])
    await asyncio.sleep(2 * SLOW_SECONDS)
    with pytest.raises(OSError, match="cannot record"):
        await wal.append(None, [entry(2)])


@in_virtual_time
async def test_segments_that_become_obsolete_during_a_removal_are_removed_too(disk, monkeypatch):
    monkeypatch.setattr("shardkv.raft.wal.MAX_SEGMENT_ENTRIES", 2)
    directory = disk.open()
    wal, _ = await open_wal(directory, Random(1))
    for index in range(1, 8):
        await wal.append(None, [entry(index)])
    assert len(segment_names(wal)) == 4
    removals = hold_calls(monkeypatch, directory, "remove")
    await wal.set_base(3, 1)
    await wal.set_base(7, 1)
    removals.release()
    removals.release()
    await wal.wait_for_removal()
    assert len([name for name in directory.names() if name.startswith("wal-")]) == 1
    wal.close()
