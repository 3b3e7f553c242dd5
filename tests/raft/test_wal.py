"""Tests the WAL on real files: torn writes are truncated, corruption is detected, and no acknowledged write is
lost.
"""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random

import pytest

from shardkv.raft.disk import RealDirectory
from shardkv.raft.errors import CorruptLog, DirectoryInUse, WrongDirectory
from shardkv.raft.protocol.messages import Entry, EntryKind, HardState
from shardkv.raft.wal import (
    BATCH_HEADER,
    SEGMENT_HEADER,
    RecoveredLog,
    Wal,
    _checksum,
    _header_checksum,
    open_wal,
)
from tests.helpers.cases import cases
from tests.sim import loop
from tests.sim.checks.durability import recover
from tests.sim.checks.raft_files import segment_names
from tests.sim.environment.disk import SimDisk, last_batch
from tests.sim.environment.virtual_time import in_virtual_time


def entry(index: int, term: int = 1, size: int = 40) -> Entry:
    return Entry(index, term, EntryKind.COMMAND, b"%d:" % index + b"x" * size)


def on_disk[T](
    path: Path, work: Callable[[Wal, RecoveredLog], Awaitable[T]], segment_bytes: int = 1 << 20
) -> T:
    """Open the log in `path`, let `work` use it, and close it."""

    async def main() -> T:
        directory = RealDirectory(path)
        try:
            wal, recovered = await open_wal(directory, Random(1), segment_bytes)
            result = await work(wal, recovered)
            wal.close()
            return result
        finally:
            directory.close()

    return asyncio.run(main())


async def write_five(wal: Wal, recovered: RecoveredLog) -> None:
    await wal.append(HardState(1, 2), [entry(1), entry(2)])
    await wal.append(None, [entry(3)])
    await wal.append(HardState(2, 0), [entry(4, 2)])
    await wal.append(None, [entry(5, 2)])


async def just_read(wal: Wal, recovered: RecoveredLog) -> RecoveredLog:
    return recovered


def segments(path: Path) -> list[Path]:
    return sorted(path.glob("wal-*"))


def test_appended_entries_are_recovered(tmp_path: Path) -> None:
    on_disk(tmp_path, write_five)
    recovered = on_disk(tmp_path, just_read)
    assert recovered.hard_state == HardState(2, 0)
    assert recovered.entries == [entry(1), entry(2), entry(3), entry(4, 2), entry(5, 2)]
    assert recovered.torn_bytes == 0


def test_an_entry_replaces_conflicting_ones(tmp_path: Path) -> None:
    async def conflict(wal: Wal, recovered: RecoveredLog) -> None:
        await wal.append(HardState(3, 1), [entry(3, 3)])

    on_disk(tmp_path, write_five)
    on_disk(tmp_path, conflict)
    assert on_disk(tmp_path, just_read).entries == [entry(1), entry(2), entry(3, 3)]


def test_every_torn_tail_is_truncated_and_the_rest_kept(tmp_path: Path) -> None:
    """The last batch is torn at each of its bytes, and each of its bytes is flipped, on simulated disks, which
    sync at once.
    """
    on_disk(tmp_path, write_five)
    (segment,) = segments(tmp_path)
    whole = segment.read_bytes().rstrip(b"\0")
    last = last_batch(whole)
    damages = [whole[:end] for end in range(last, len(whole))]
    damages += [whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :] for at in range(last, len(whole))]

    async def open_twice(damaged: bytes) -> None:
        disk = SimDisk(Random(1))
        disk.put(segment.name, damaged)
        _, recovered = await open_wal(disk.open(), Random(1))
        assert recovered.entries == [entry(1), entry(2), entry(3), entry(4, 2)]
        assert recovered.torn_bytes == len(damaged.rstrip(b"\0")) - last
        disk.crash()
        _, recovered = await open_wal(disk.open(), Random(1))
        assert recovered.torn_bytes == 0, "the truncation is permanent"

    async def main() -> None:
        for damaged in damages:
            await open_twice(damaged)

    loop.run(main())


@pytest.mark.costly
def test_every_flipped_bit_before_the_tail_is_detected(tmp_path: Path) -> None:
    on_disk(tmp_path, write_five)
    (segment,) = segments(tmp_path)
    whole = segment.read_bytes().rstrip(b"\0")
    last = last_batch(whole)
    for at in range(last):
        for bit in range(8):
            damaged = whole[:at] + bytes([whole[at] ^ 1 << bit]) + whole[at + 1 :]
            with pytest.raises(CorruptLog) as error:
                recover({segment.name: damaged})
            assert error.value.file == segment.name
            assert error.value.offset <= max(at, SEGMENT_HEADER.size), "a corrupt salt shows at the first batch"


def test_corruption_in_an_earlier_segment_is_detected_even_at_its_end(tmp_path: Path) -> None:
    async def fill(wal: Wal, recovered: RecoveredLog) -> None:
        for n in range(1, 20):
            await wal.append(None, [entry(n)])

    on_disk(tmp_path, fill, segment_bytes=300)
    first = segments(tmp_path)[1]
    data = first.read_bytes()
    first.write_bytes(data.rstrip(b"\0")[:-1])
    with pytest.raises(CorruptLog):
        on_disk(tmp_path, just_read)
    first.unlink()
    with pytest.raises(CorruptLog):
        on_disk(tmp_path, just_read)


def test_another_format_version_is_rejected(tmp_path: Path) -> None:
    on_disk(tmp_path, write_five)
    (segment,) = segments(tmp_path)
    data = segment.read_bytes()
    magic, version, salt, _ = SEGMENT_HEADER.unpack_from(data)
    other = SEGMENT_HEADER.pack(magic, version + 1, salt, _header_checksum(version + 1, salt))
    segment.write_bytes(other + data[SEGMENT_HEADER.size :])
    with pytest.raises(WrongDirectory, match=f"format {version + 1}, .*start the version that wrote it"):
        # This must not count as corruption, because discarding the log would lose data.
        on_disk(tmp_path, just_read)


def test_compacted_entries_leave_the_disk_and_the_rest_stays(tmp_path: Path) -> None:
    async def fill(wal: Wal, recovered: RecoveredLog) -> int:
        for n in range(1, 101):
            await wal.append(HardState(1, 1) if n == 1 else None, [entry(n)])
            if n % 10 == 0:
                await wal.set_base(n - 3, 1)
                await wal.wait_for_removal()
        return len(segment_names(wal))

    kept = on_disk(tmp_path, fill, segment_bytes=500)
    assert kept <= 4
    assert len(segments(tmp_path)) == kept
    recovered = on_disk(tmp_path, just_read)
    assert (recovered.base_index, recovered.base_term) == (97, 1)
    assert recovered.entries == [entry(98), entry(99), entry(100)]
    assert recovered.hard_state == HardState(1, 1), "the hard state outlives its segment"


def test_a_later_base_accounts_for_the_entries_of_a_removed_segment(tmp_path: Path) -> None:
    """A segment is deleted because of a base that is recorded only after later entries."""

    async def fill(wal: Wal, recovered: RecoveredLog) -> None:
        for n in range(1, 6):
            await wal.append(None, [entry(n)])
        await wal.set_base(4, 1)  # This starts a segment. Entry 5 is in the previous one.
        await wal.append(None, [entry(6)])
        await wal.set_base(5, 1)  # This removes that previous segment.
        await wal.append(None, [entry(7)])

    on_disk(tmp_path, fill, segment_bytes=600)
    recovered = on_disk(tmp_path, just_read)
    assert recovered.base_index == 5
    assert recovered.entries == [entry(6), entry(7)]


def test_user_data_never_passes_for_a_batch(tmp_path: Path) -> None:
    """The data of a torn entry contains a copy of an earlier batch. The tail still counts as torn."""

    async def write(wal: Wal, recovered: RecoveredLog) -> None:
        await wal.append(None, [entry(1)])
        (segment,) = segments(tmp_path)
        # The forged data consists of valid batches, including the salt.
        forged = segment.read_bytes().rstrip(b"\0")[SEGMENT_HEADER.size :]
        await wal.append(None, [Entry(2, 1, EntryKind.COMMAND, forged + b"z" * 50)])

    on_disk(tmp_path, write)
    (segment,) = segments(tmp_path)
    segment.write_bytes(segment.read_bytes().rstrip(b"\0")[:-20])
    assert on_disk(tmp_path, just_read).entries == [entry(1)]


def test_stored_data_cannot_make_a_recovery_long(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If recovery read all later bytes at each forged header, a torn entry of a few MB would take hours."""
    read: list[int] = []

    def noted(salt: bytes, sequence: int, records: bytes) -> int:
        read.append(len(records))
        return _checksum(salt, sequence, records)

    async def write(wal: Wal, recovered: RecoveredLog) -> None:
        await wal.append(None, [entry(1)])
        (segment,) = segments(tmp_path)
        copied = segment.read_bytes()[SEGMENT_HEADER.size :][: BATCH_HEADER.size]
        forged = [BATCH_HEADER.pack(b"\xa7BAT", 1 << 40, 20_000 - 20 * n, n) for n in range(999)]
        await wal.append(None, [Entry(2, 1, EntryKind.COMMAND, b"".join([*forged, copied * 999]))])

    on_disk(tmp_path, write)
    (segment,) = segments(tmp_path)
    whole = segment.read_bytes().rstrip(b"\0")
    segment.write_bytes(whole[:-20])
    monkeypatch.setattr("shardkv.raft.wal._checksum", noted)
    assert on_disk(tmp_path, just_read).entries == [entry(1)]
    assert sum(read) < 2 * len(whole)


@in_virtual_time
async def test_a_failed_write_is_not_tried_again() -> None:
    disk = SimDisk(Random(1))
    wal, _ = await open_wal(disk.open(), Random(1))
    await wal.append(None, [entry(1)])
    disk.faults.failing = True
    with pytest.raises(OSError, match="simulated"):
        await wal.append(None, [entry(2)])
    disk.faults.failing = False
    disk.crash()
    _, recovered = await open_wal(disk.open(), Random(1))
    assert recovered.entries in ([entry(1)], [entry(1), entry(2)])


def test_a_directory_has_one_user(tmp_path: Path) -> None:
    directory = RealDirectory(tmp_path)
    with pytest.raises(DirectoryInUse):
        RealDirectory(tmp_path)
    directory.close()
    RealDirectory(tmp_path).close()


def test_a_base_of_another_term_than_the_log_s_entry_voids_the_log() -> None:
    """A snapshot was installed over a conflicting log, whose later entries were never committed."""
    for term, kept in ((1, [4, 5]), (2, [])):
        recovered = RecoveredLog()
        for index in range(1, 6):
            recovered.replay_entry(entry(index))
        recovered.replay_base(3, term)
        assert [each.index for each in recovered.entries] == kept
        assert (recovered.base_index, recovered.base_term) == (3, term)


def test_replaced_entries_do_not_reappear_when_the_segment_before_them_is_gone() -> None:
    """Another leader's entry 2 replaces entries 2 to 6, and then a snapshot comes that ends with one of
    those.
    """
    recovered = RecoveredLog()
    for index in (4, 5, 6):  # Entries 1 to 3 were in a segment that is removed.
        recovered.replay_entry(entry(index))
    recovered.replay_entry(entry(2, 2))
    recovered.replay_base(5, 1)
    assert (recovered.base_index, recovered.base_term, recovered.entries) == (5, 1, [])


@pytest.mark.parametrize("removed_by", ["this version", "0.2.0"])
@pytest.mark.parametrize("comes_with", ["an append", "a snapshot"])
def test_replaced_entries_do_not_reappear_if_a_segment_ends_with_the_base(
    comes_with: str, removed_by: str, tmp_path: Path
) -> None:
    """Another leader's entry 3 replaces entries 3 to 6. When entry 3 is compacted, the first segment ends with
    its old version.
    """

    async def fill(wal: Wal, recovered: RecoveredLog) -> None:
        await wal.append(HardState(1, 1), [entry(1), entry(2), entry(3)])
        await wal.append(None, [entry(4), entry(5), entry(6)])
        if comes_with == "an append":
            await wal.append(HardState(2, 2), [entry(3, 2)])
        await wal.set_base(3, 2)
        await wal.wait_for_removal()

    on_disk(tmp_path, fill, segment_bytes=400)
    assert len(segments(tmp_path)) > 1
    if removed_by == "0.2.0":
        segments(tmp_path)[0].unlink()
        (tmp_path / "newest-segment").unlink(missing_ok=True)  # That release recorded no extent.
    recovered = on_disk(tmp_path, just_read)
    assert (recovered.base_index, recovered.base_term, recovered.entries) == (3, 2, [])


class Written:
    """The expected content of a log, in a dictionary."""

    def __init__(self) -> None:
        self.hard_state = HardState()
        self.base = (0, 0)
        self.terms: dict[int, int] = {}  # This maps each index above the base to its term.
        self.displaced: set[tuple[int, int]] = set()  # A snapshot has invalidated these entries.
        self.term = 1

    @property
    def last_index(self) -> int:
        return max(self.terms, default=self.base[0])

    def holds(self, recovered: RecoveredLog) -> bool:
        entries = [(entry.index, entry.term) for entry in recovered.entries]
        return (recovered.hard_state, (recovered.base_index, recovered.base_term), entries) == (
            self.hard_state,
            self.base,
            sorted(self.terms.items()),
        )


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(40), fast=5))
def test_a_log_holds_what_was_written_across_many_restarts(tmp_path: Path, seed: int) -> None:
    """Appends, conflicts, compactions and installed snapshots in small segments: nothing is lost, and nothing
    comes back.

    Most seeds use a simulated disk, because each would wait for some hundred syncs of a real one.
    """
    is_real, disk = seed < 5, SimDisk(Random(seed))

    async def scenario() -> None:
        rng, written = Random(seed), Written()
        for _ in range(4):
            directory = RealDirectory(tmp_path) if is_real else disk.open()
            wal, recovered = await open_wal(directory, Random(seed), segment_bytes=300)
            assert written.holds(recovered)
            for _ in range(rng.randrange(1, 25)):
                await step(wal, rng, written)
                if not is_real:
                    if rng.random() < 0.5:
                        await wal.wait_for_removal()
                    assert written.holds(recover(disk.files)), "a restart now would bring back another log"
            wal.close()
            await asyncio.sleep(0)
            directory.close()

    async def step(wal: Wal, rng: Random, written: Written) -> None:
        base, last = written.base[0], written.last_index
        match rng.choices(["append", "conflict", "compact", "snapshot"], [5, 1, 3, 1])[0]:
            case "compact" if last > base:
                index = rng.randrange(base + 1, last + 1)
                written.base = (index, written.terms[index])
                written.terms = {at: term for at, term in written.terms.items() if at > index}
                await wal.set_base(*written.base)
            case "snapshot":
                # Beyond our log, or in place of a part of it that was never committed and may be of a newer
                # term.
                written.term += 1
                index = rng.randrange(base + 1, last + 3)
                term = rng.randrange(max(1, written.base[1]), written.term + 1)
                if written.terms.get(index) == term or (index, term) in written.displaced:
                    # Our log has the snapshot's last entry and stays, or that entry can never be committed.
                    return
                written.displaced |= written.terms.items()
                written.base, written.terms = (index, term), {}
                await wal.set_base(*written.base)
            case kind:
                start = last + 1
                if kind == "conflict" and last > base:
                    start = rng.randrange(base + 1, last + 1)
                    written.term += 1
                entries = [
                    Entry(index, written.term, EntryKind.COMMAND, b"x" * rng.randrange(60))
                    for index in range(start, start + rng.randrange(1, 4))
                ]
                written.terms = {at: term for at, term in written.terms.items() if at < start}
                written.terms |= {entry.index: entry.term for entry in entries}
                state = HardState(written.term, rng.randrange(3)) if rng.random() < 0.5 else None
                written.hard_state = state or written.hard_state
                await wal.append(state, entries)

    if is_real:
        asyncio.run(scenario())
    else:
        loop.run(scenario())
