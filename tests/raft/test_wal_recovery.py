"""Tests each check of the WAL's recovery, on segments that are assembled byte by byte.

A flipped bit fails a checksum (`test_wal.py`). Most logs here have valid checksums and impossible contents.
"""

import struct
from dataclasses import replace
from random import Random

import google_crc32c
import pytest

from shardkv.raft import wal
from shardkv.raft.errors import CorruptLog, WrongDirectory
from shardkv.raft.integrity.extent import EXTENT_FILE
from shardkv.raft.protocol.messages import Entry, EntryKind, HardState
from shardkv.raft.wal import BATCH_HEADER, SEGMENT_HEADER, RecoveredLog, open_wal, read_log
from shardkv.wire.util.checked_file import pack_file
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.virtual_time import in_virtual_time

SALT = b"MARKsalt"
MARKER = wal.marker_of(SALT)


def header(version=wal.FORMAT_VERSION):
    fields = wal.SEGMENT_MAGIC + struct.pack("<I", version) + SALT
    return fields + struct.pack("<I", google_crc32c.value(fields))


def batch(sequence, *records, salt=SALT, marker=MARKER, excess_length=0):
    body = b"".join(records)
    checksum = google_crc32c.value(salt + struct.pack("<Q", sequence) + body)
    return BATCH_HEADER.pack(marker, sequence, len(body) + excess_length, checksum) + body


def command(index, term=1):
    return Entry(index, term, EntryKind.COMMAND, b"data")


def entries(*indexes, term=1):
    return b"".join(wal.pack_entries([command(index, term) for index in indexes]))


def base(index, term=1):
    return wal.BASE.pack(wal.RECORD_BASE, index, term)


def vote(term, voted_for):
    return wal.HARD_STATE.pack(wal.RECORD_HARD_STATE, term, voted_for)


def name(number):
    return f"wal-{number:016x}.log"


def disk_with(*segments, newest=0):
    """A disk with segments from number 1 on, where None is a missing one. `newest` is recorded as such."""
    disk = SimDisk(Random(1))
    for number, data in enumerate(segments, 1):
        if data is not None:
            disk.put(name(number), data)
    if newest:
        record = pack_file(b"SKVNEWST", 1, name(newest).encode())
        disk.put(EXTENT_FILE, record)
    return disk


def corruption_on(disk):
    """Return the file, the offset and the reason with which recovery fails."""
    with pytest.raises(CorruptLog) as raised:
        read_log(disk.open())
    return raised.value.file, raised.value.offset, raised.value.reason


FIRST = header() + batch(7, vote(1, 2), entries(1))
FIRST_LOG = RecoveredLog(HardState(1, 2), entries=[command(1)])
SECOND = header() + batch(8, entries(2))
BAD_BATCH = "a batch does not match its checksum"


# ---- The beginning of a segment


@pytest.mark.parametrize(
    ("segment", "reason"),
    [
        (b"", "the header is cut short"),
        (header()[:-1], "the header is cut short"),
        (b"?" + FIRST[1:], "not a log segment"),
        (FIRST.replace(SALT, b"MARKsalz"), "the header does not match its checksum"),
        (FIRST[:8] + b"\x09" + FIRST[9:], "the header does not match its checksum"),
    ],
    ids=["empty", "short", "magic", "salt", "version"],
)
def test_a_corrupt_header_is_reported_with_its_reason(segment, reason):
    assert corruption_on(disk_with(segment)) == (name(1), 0, reason)


@pytest.mark.parametrize("version", [wal.FORMAT_VERSION - 1, wal.FORMAT_VERSION + 1])
def test_an_intact_header_of_another_version_is_not_corruption(version):
    with pytest.raises(WrongDirectory, match=f"format {version},"):
        read_log(disk_with(header(version)).open())


@pytest.mark.parametrize(
    "segment", [header(), header() + bytes(99), SECOND[:-1]], ids=["none", "zeros", "short"]
)
def test_a_segment_without_its_first_batch_is_corrupt_and_not_torn(segment):
    reason = "the first batch does not match its checksum"
    assert corruption_on(disk_with(FIRST, segment)) == (name(2), SEGMENT_HEADER.size, reason)


# ---- Missing segments and batches


def test_a_missing_segment_is_detected_even_if_the_others_fit_together():
    reason = f"the segment between {name(1)} and this one is missing"
    assert corruption_on(disk_with(FIRST, None, SECOND)) == (name(3), 0, reason)


def test_the_oldest_segment_may_have_any_number():
    assert read_log(disk_with(None, FIRST, SECOND).open()).entries == [command(1), command(2)]


@pytest.mark.parametrize("remaining", [[], [FIRST]], ids=["none", "an older one"])
def test_the_loss_of_the_newest_segment_is_detected(remaining):
    assert corruption_on(disk_with(*remaining, newest=2)) == (name(2), 0, "the newest segment is missing")


@pytest.mark.parametrize("newest", [0, 1, 2])
def test_the_record_of_the_newest_segment_may_be_absent_or_lag(newest, caplog):
    assert read_log(disk_with(FIRST, SECOND, newest=newest).open()).last_index == 2
    assert not caplog.records


@pytest.mark.parametrize("fault", ["flipped bit", "bad sector"])
def test_a_corrupt_record_of_the_newest_segment_only_causes_a_warning(fault, caplog):
    disk = disk_with(FIRST, newest=1)
    if fault == "flipped bit":
        disk.flip(EXTENT_FILE, 30)
    else:
        disk.add_bad_sector(EXTENT_FILE)
    assert read_log(disk.open()) == FIRST_LOG
    assert "cannot check whether the log is complete" in caplog.text


@pytest.mark.parametrize("number", [1, 2])
def test_an_unreadable_segment_is_corrupt_even_if_it_is_the_last(number):
    disk = disk_with(FIRST, SECOND)
    disk.add_bad_sector(name(number))
    file, _, reason = corruption_on(disk)
    assert file == name(number)
    assert "the disk cannot read the file" in reason


@pytest.mark.parametrize("sequence", [6, 7, 9])
def test_batches_must_be_consecutive_within_and_across_segments(sequence):
    """No gap in the entries would reveal the loss of a batch that held only a vote."""
    following = batch(sequence, entries(2))
    reason = f"batch {sequence} follows batch 7"
    assert corruption_on(disk_with(FIRST + following)) == (name(1), len(FIRST), reason)
    assert corruption_on(disk_with(FIRST, header() + following)) == (name(2), SEGMENT_HEADER.size, reason)


# ---- Torn writes

INVALID_BATCHES = {
    "a part of the header": MARKER + b"\x08",
    "a part of the records": batch(8, entries(2))[:-1],
    "a length beyond the file": batch(8, entries(2), excess_length=1),
    "another marker": batch(8, entries(2), marker=b"mark"),
    "another salt": batch(8, entries(2), salt=b"MARKsalz"),
    "a header of zeros": bytes(BATCH_HEADER.size) + entries(2),
}
with_invalid_batches = pytest.mark.parametrize("invalid", INVALID_BATCHES.values(), ids=INVALID_BATCHES)


@with_invalid_batches
@pytest.mark.parametrize("padding_bytes", [0, 100])
@in_virtual_time
async def test_an_invalid_last_batch_is_truncated_and_reported(invalid, padding_bytes, caplog):
    disk = disk_with(FIRST + invalid + bytes(padding_bytes))
    _, recovered = await open_wal(disk.open(), Random(1))
    assert recovered == replace(FIRST_LOG, torn_bytes=len(invalid))
    assert disk.kept == {name(1): FIRST}
    assert f"{name(1)}: cut off {len(invalid)} bytes" in caplog.text


@with_invalid_batches
def test_an_invalid_batch_before_another_segment_is_corruption(invalid):
    assert corruption_on(disk_with(FIRST + invalid, SECOND)) == (name(1), len(FIRST), BAD_BATCH)


@with_invalid_batches
@pytest.mark.parametrize("valid", [batch(9, entries(3)), batch(9)], ids=["an entry", "only a header"])
def test_an_invalid_batch_before_a_valid_one_is_corruption(invalid, valid):
    before = FIRST + invalid + MARKER  # The search must continue beyond a marker that begins no batch.
    reason = f"{BAD_BATCH}, and a valid batch follows at byte {len(before)}"
    assert corruption_on(disk_with(before + valid)) == (name(1), len(FIRST), reason)


@pytest.mark.parametrize(
    "contents",
    [batch(6, entries(1)), batch(7, entries(1)), batch(9, entries(3))[:-1], MARKER],
    ids=["an old batch", "the previous batch", "an invalid newer batch", "a marker"],
)
def test_a_torn_write_may_contain_anything_but_a_valid_newer_batch(contents):
    torn = b"torn" + contents
    assert read_log(disk_with(FIRST + torn).open()) == replace(FIRST_LOG, torn_bytes=len(torn))


@pytest.mark.parametrize("padding_bytes", [0, 1, 100])
@in_virtual_time
async def test_trailing_zeros_are_not_a_torn_write(padding_bytes, caplog):
    last = SECOND + batch(9, vote(2, 0))  # This batch itself ends in zeros.
    disk = disk_with(FIRST + bytes(padding_bytes), last + bytes(padding_bytes))
    _, recovered = await open_wal(disk.open(), Random(1))
    assert recovered == RecoveredLog(HardState(2, 0), entries=[command(1), command(2)])
    assert disk.kept[name(2)] == last
    assert not caplog.records


def test_reading_a_log_does_not_truncate_it():
    disk = disk_with(FIRST + b"torn")
    assert read_log(disk.open()).torn_bytes == 4
    assert disk.files == {name(1): FIRST + b"torn"}


@in_virtual_time
async def test_a_recovered_batch_becomes_durable_even_if_its_sync_had_failed():
    disk = disk_with()
    file = await disk.open().create(name(1), FIRST)
    disk.faults.fail_at = 1
    with pytest.raises(OSError):
        await file.append(batch(8, vote(2, 3)))
    disk.crash(power=False)
    _, recovered = await open_wal(disk.open(), Random(1))
    assert recovered.hard_state == HardState(2, 3)
    disk.crash()
    assert read_log(disk.open()) == recovered


# ---- Records

INVALID_RECORDS = {
    "unknown record kind": (b"\x04", "a record of unknown kind 4"),
    "unknown entry kind": (wal.ENTRY.pack(wal.RECORD_ENTRY, 2, 1, 9, 0, 0), "EntryKind"),
    "short vote": (vote(2, 1)[:-1], "buffer"),
    "short base": (base(1)[:-1], "buffer"),
    "short entry header": (entries(2)[: wal.ENTRY.size - 1], "buffer"),
    "short entry data": (entries(2)[:-1], "an entry longer than its batch"),
    "changed entry": (entries(2).replace(b"data", b"date"), "entry 2 does not match its checksum"),
    "decreasing base": (base(5) + base(4), "the base goes back from 5 to 4"),
}


@pytest.mark.parametrize(("records", "expected"), INVALID_RECORDS.values(), ids=INVALID_RECORDS)
def test_an_invalid_record_in_a_valid_last_batch_is_corruption(records, expected):
    file, offset, reason = corruption_on(disk_with(FIRST + batch(8, records)))
    assert (file, offset) == (name(1), len(FIRST))
    assert expected in reason


GAPS = {
    "at the beginning": [entries(4, 5)],
    "between entries": [entries(1, 2), entries(4)],
    "after the base": [base(2), entries(4)],
    "with a later base that is too low": [entries(4, 5), base(2)],
}


@pytest.mark.parametrize("records", GAPS.values(), ids=GAPS)
def test_missing_entries_that_no_base_accounts_for_are_corruption(records):
    disk = disk_with(header() + batch(0, *records))
    assert corruption_on(disk) == (name(1), 0, "entries before 4 are missing")


# Each case has the records, and the base and the entries' indexes that result from them.
REPLAYS = {
    "a conflict": ([entries(1, 2, 3), entries(2, term=2)], (0, 0), [1, 2]),
    "a base within the log": ([entries(1, 2, 3), base(2)], (2, 1), [3]),
    "a base at the end": ([entries(1, 2), base(2)], (2, 1), []),
    "a base beyond the end": ([entries(1, 2), base(3), entries(4)], (3, 1), [4]),
    "a base of another term": ([entries(1, 2, 3), base(2, term=2)], (2, 2), []),
    "a repeated base": ([base(2), entries(3, term=2), base(2)], (2, 1), [3]),
    "a repeated base of another term": ([base(2), entries(3, term=3), base(2, term=2)], (2, 2), []),
    "entries below the base": ([base(2), entries(3), entries(1, 2)], (2, 1), [3]),
    "a base right at a gap": ([entries(4, 5), base(3)], (3, 1), [4, 5]),
    "a base of an older term at a gap": ([entries(4, term=2), base(3)], (3, 1), [4]),
    "a base of a newer term at a gap": ([entries(4, 5), base(3, term=2)], (3, 2), []),
    "a base before a gap, and one after it": ([entries(4, 5), base(1), base(4)], (4, 1), [5]),
    "entries before a gap": ([entries(1), entries(4, 5), base(4)], (4, 1), [5]),
    "a conflict right at a gap": ([entries(4, 5), entries(3, term=2), base(2)], (2, 1), [3]),
    "a conflict within a gap": ([entries(4, 5), entries(2, term=2), base(1)], (1, 1), [2]),
}


@pytest.mark.parametrize(("records", "expected_base", "indexes"), REPLAYS.values(), ids=REPLAYS)
def test_only_the_entries_that_continue_the_base_are_recovered(records, expected_base, indexes):
    recovered = read_log(disk_with(header() + batch(0, *records)).open())
    assert (recovered.base_index, recovered.base_term) == expected_base
    assert [entry.index for entry in recovered.entries] == indexes
