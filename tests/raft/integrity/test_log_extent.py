"""A log that has lost either end does not open, a power failure never causes that, and `recover` can cut it."""

import asyncio
import errno
from contextlib import closing
from random import Random

import pytest

from shardkv.raft.disk import RealDirectory
from shardkv.raft.errors import CorruptLog
from shardkv.raft.integrity.extent import EXTENT_FILE, RECORD_SECONDS, Extent, segment_name
from shardkv.raft.integrity.salvage import salvage_log
from shardkv.raft.membership.recover import force_single_voter
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import Entry, EntryKind, HardState, Position, SnapshotMeta
from shardkv.raft.wal import open_wal, read_log
from shardkv.wire.util.checked_file import pack_file, unpack_file
from tests.sim.environment.disk import SimDirectory, SimDisk, last_batch
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.faults import log_damage
from tests.sim.faults.log_damage import LOSSES, extent_on

NOTHING_APPLIED = SnapshotMeta(0, 0)
ALONE = Membership.of({1: "n1"})


def entry(index, term=1):
    return Entry(index, term, EntryKind.COMMAND, b"value %d" % index)


async def write(disk, indexes, segment_bytes=10_000):
    """Run a process that appends these entries, and crashes after it has recorded them."""
    wal, _ = await open_wal(disk.open(), Random(disk.generation), segment_bytes)
    await wal.append(HardState(1, 1), ())
    for index in indexes:
        await wal.append(None, [entry(index)])
    await asyncio.sleep(2 * RECORD_SECONDS)
    wal.close()


async def disk_with(*processes):
    """Return a disk with one segment for each of these lists of entries."""
    disk = SimDisk(Random(1))
    for indexes in processes:
        await write(disk, indexes)
    return disk


async def recover(disk, applied=NOTHING_APPLIED):
    await force_single_voter(disk.open(), Random(2), 1, 11, "", applied, ALONE)
    return read_log(disk.open())


# ---- Detection


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("processes", [[[1, 2, 3]], [[1, 2], [3]], [[1, 2, 3], []], [[], [1], [], []]])
@in_virtual_time
async def test_a_log_that_has_lost_either_end_does_not_open(loss, processes):
    intact = await disk_with(*processes)
    for seed in range(10):
        disk = intact.copy()
        loss(disk, Random(seed))
        files = disk.files
        with pytest.raises(CorruptLog):
            await open_wal(disk.open(), Random(1))
        assert disk.files == files


@in_virtual_time
async def test_a_missing_oldest_segment_is_detected_after_a_compaction():
    disk = await disk_with([1, 2], [3, 4])
    wal, _ = await open_wal(disk.open(), Random(1))
    await wal.set_base(3, 1)
    await asyncio.sleep(2 * RECORD_SECONDS)
    assert read_log(disk.open()).entries == [entry(4)]
    disk.damage(segment_name(2), None)
    with pytest.raises(CorruptLog, match="the oldest segment is missing"):
        read_log(disk.open())


@in_virtual_time
async def test_damage_beyond_the_extent_is_a_torn_write():
    disk = await disk_with([1])
    wal, _ = await open_wal(disk.open(), Random(1))
    await wal.append(None, [entry(2)])
    await asyncio.sleep(2 * RECORD_SECONDS)
    await wal.append(None, [entry(3)])
    wal.close()
    disk.flip(segment_name(2), last_batch(disk.files[segment_name(2)]))
    recovered = read_log(disk.open())
    assert recovered.entries == [entry(1), entry(2)] and recovered.torn_bytes


@pytest.mark.parametrize("seed", range(5))
@in_virtual_time
async def test_no_power_failure_makes_a_log_corrupt(seed):
    rng = Random(seed)
    disk = SimDisk(rng)
    disk.faults.sync_seconds = (0.01, RECORD_SECONDS / 3)
    acknowledged = 0

    async def work():
        nonlocal acknowledged
        wal, recovered = await open_wal(disk.open(), rng, 300)
        assert recovered.last_index >= acknowledged
        try:
            for index in range(recovered.last_index + 1, 10_000):
                await wal.append(None, [entry(index)])
                acknowledged = index
                if rng.random() < 0.2:
                    await wal.set_base(index, 1)
        finally:
            wal.close()

    for _ in range(30):
        process = asyncio.create_task(work())
        await asyncio.sleep(rng.uniform(0, 4 * RECORD_SECONDS))
        assert not process.done(), process.exception()
        disk.crash(power=rng.random() < 0.7)
        process.cancel()
    assert acknowledged > 30


# ---- The cost


@in_virtual_time
async def test_appends_do_not_wait_for_the_record_which_is_written_once_a_second(monkeypatch):
    disk = await disk_with([])
    disk.faults.sync_seconds = (0.01, 0.01)
    wal, _ = await open_wal(disk.open(), Random(1))
    await wal.append(None, [entry(1)])
    await asyncio.sleep(2 * RECORD_SECONDS)
    clock, replace, replaced = asyncio.get_running_loop().time, SimDirectory.replace, []
    monkeypatch.setattr(SimDirectory, "replace", lambda *call: replaced.append(call) or replace(*call))
    began = clock()
    for index in range(2, 452):
        await wal.append(None, [entry(index)])
    assert clock() - began == pytest.approx(4.5)
    await asyncio.sleep(60)
    assert len(replaced) == 5


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EMFILE])
@in_virtual_time
async def test_a_log_keeps_working_and_shrinking_if_it_cannot_create_the_record(number, monkeypatch):
    disk = await disk_with([1, 2], [3])
    replace = SimDirectory.replace

    async def fail_for_the_record(directory, name, data):
        if name == EXTENT_FILE:
            raise OSError(number, "simulated")
        await replace(directory, name, data)

    monkeypatch.setattr(SimDirectory, "replace", fail_for_the_record)
    wal, _ = await open_wal(disk.open(), Random(1))
    await wal.set_base(3, 1)
    await asyncio.sleep(2 * RECORD_SECONDS)
    await wal.append(None, [entry(4)])
    assert segment_name(1) not in disk.names and read_log(disk.open()).entries == [entry(4)]


def test_a_replica_whose_directory_was_moved_records_nothing_in_the_one_that_replaces_it(tmp_path):
    async def main():
        with closing(RealDirectory(tmp_path / "data")) as directory:
            wal, _ = await open_wal(directory, Random(1))
            await wal.append(None, [entry(1)])
            await wal.recorder.record()
            (tmp_path / "data").rename(tmp_path / "moved")
            (tmp_path / "data").mkdir()
            await wal.append(None, [entry(2)])
            await wal.recorder.record()
            wal.close()

    asyncio.run(main())
    assert not list((tmp_path / "data").iterdir())


# ---- Release 0.17


def test_the_record_keeps_all_its_fields():
    extent = Extent(3, 40, 2, 17, Position(5, 99), {(1 << 64) - 1: Position(5, 30), 7: Position(4, 2)})
    assert Extent.decode(extent.encode()) == extent


def test_the_previous_release_finds_the_newest_segment_in_the_record():
    text = unpack_file(b"SKVNEWST", 1, Extent(16, 40, 2, 17).encode()).decode()
    is_missing = {newest: segment_name(newest) < text for newest in (15, 16, 17)}
    assert is_missing == {15: True, 16: False, 17: False}


@pytest.mark.parametrize("record", ["outdated", "of the previous release"])
@in_virtual_time
async def test_a_log_opens_after_a_release_has_changed_it_without_maintaining_the_record(record):
    disk = await disk_with([1, 2], [3])
    earlier = disk.files[EXTENT_FILE]
    await write(disk, [4, 5, 6])
    wal, _ = await open_wal(disk.open(), Random(1))
    await wal.set_base(5, 1)
    await wal.wait_for_removal()
    wal.close()
    assert segment_name(2) not in disk.names
    disk.put(
        EXTENT_FILE, earlier if record == "outdated" else pack_file(b"SKVNEWST", 1, segment_name(4).encode())
    )
    assert read_log(disk.open()).entries == [entry(6)]
    await write(disk, [])
    assert extent_on(disk).oldest_segment == 3


# ---- Recovery from a corrupt log


@pytest.mark.parametrize("loss", LOSSES)
@in_virtual_time
async def test_a_recovery_keeps_what_continues_the_state(loss):
    intact = await disk_with([1, 2], [3, 4], [5, 6])
    for seed in range(10):
        disk = intact.copy()
        loss(disk, Random(seed))
        *kept, last = (await recover(disk, SnapshotMeta(4, 1))).entries
        assert last.kind is EntryKind.MEMBERSHIP and last.index >= 5
        assert kept == [entry(index) for index in range(last.index - len(kept), last.index)]
        if loss in (log_damage.flip_end, log_damage.lose_oldest_segments):
            assert last.index == (6 if loss is log_damage.flip_end else 7)


@pytest.mark.parametrize(("applied", "last", "dropped"), [(0, 2, 4), (3, 3, 3), (4, 6, 0), (5, 6, 0)])
@in_virtual_time
async def test_the_entries_after_a_hole_are_kept_only_if_the_state_covers_it(applied, last, dropped):
    disk = await disk_with([1, 2], [3, 4], [5, 6])
    disk.damage(segment_name(2), None)
    salvage = salvage_log(disk.open(), SnapshotMeta(applied, min(applied, 1)))
    assert (salvage.log.last_index, salvage.dropped_entries) == (last, dropped)


@in_virtual_time
async def test_the_entries_after_a_hole_count_as_dropped_if_they_have_replaced_a_longer_log():
    disk = await disk_with([1, 2, 3, 4, 5])
    for indexes in ([2], [3, 4]):
        wal, _ = await open_wal(disk.open(), Random(disk.generation))
        await wal.append(HardState(2), [entry(index, term=2) for index in indexes])
        wal.close()
    disk.damage(segment_name(2), None)
    assert salvage_log(disk.open(), NOTHING_APPLIED).dropped_entries == 2


@in_virtual_time
async def test_a_recovery_refuses_a_log_that_the_disk_cannot_read():
    disk = await disk_with([1], [2])
    disk.add_bad_sector(segment_name(2))
    with pytest.raises(CorruptLog, match="cannot read"):
        await recover(disk)


@in_virtual_time
async def test_an_interrupted_recovery_leaves_no_shorter_log_that_opens_and_can_be_repeated():
    corrupt = await disk_with([1, 2], [3, 4])
    log_damage.flip_end(corrupt, Random(1))
    for step in range(40):
        disk = corrupt.copy()
        recovery = asyncio.create_task(recover(disk))
        await asyncio.sleep(step * 0.0003)
        disk.crash()
        recovery.cancel()
        try:
            assert read_log(disk.open()).entries[-1].kind is EntryKind.MEMBERSHIP
        except CorruptLog:
            pass
        assert (await recover(disk)).entries[:3] == [entry(1), entry(2), entry(3)]
