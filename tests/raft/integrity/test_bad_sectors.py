"""An unreadable sector counts as corruption of its file: the replica is repaired, and does not restart
forever.
"""

import asyncio
import errno
import os
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random

import pytest

from shardkv.raft.disk import UNREADABLE_ERRNOS, RealDirectory, Unreadable
from shardkv.raft.errors import CorruptLog, CorruptState, WrongDirectory
from shardkv.raft.integrity.corruption import CORRUPTION_FILE, CorruptionHistory
from shardkv.raft.interfaces import Directory
from shardkv.raft.machine import QUARANTINED_STATE_FILE, STATE_FILE, InMemoryMachine, StateFile
from shardkv.raft.protocol.messages import Entry, EntryKind, HardState, SnapshotMeta
from shardkv.raft.wal import open_wal
from shardkv.storage.checksums import Scrub
from shardkv.storage.rocks import RocksEngine
from shardkv.storage.tables import classify_error, no_throttle
from shardkv_ops.process.directory.identity import read_identity
from shardkv_ops.process.file_names import IDENTITY
from tests.helpers import bad_sectors
from tests.helpers.bad_sectors import BadSectors
from tests.helpers.waiting import until
from tests.raft.integrity.repairs import fill, history_of
from tests.sim.checks.raft_files import segment_names
from tests.sim.raft.group import RaftWorld, in_world
from tests.storage.engine_reads import READS
from tests.storage.rocks_files import filled, stream_into, table_of

real = pytest.mark.skipif(not bad_sectors.can_be_made, reason="a loop device takes root")


@pytest.fixture
def bad(tmp_path: Path) -> Iterator[BadSectors]:
    disk = BadSectors(tmp_path / "disks")
    yield disk
    disk.close()


# ---- RocksDB


def running(directory: Path, bad: BadSectors) -> RocksEngine:
    """An engine that was opened before most of its only table became unreadable."""
    filled(directory).close()
    bad.move(table_of(directory))
    engine = RocksEngine(directory)
    bad.make_unreadable(table_of(directory), 0.1)
    return engine


@pytest.mark.processes
@real
@pytest.mark.parametrize("read", READS.values(), ids=READS.keys())
def test_a_read_of_a_bad_sector_raises_a_corruption_error(
    tmp_path: Path, bad: BadSectors, read: Callable[[RocksEngine], object]
) -> None:
    engine = running(tmp_path / "rocks", bad)
    faults: list[BaseException] = []
    engine.on_fault = faults.append
    with pytest.raises(CorruptState) as raised:
        read(engine)
    assert raised.value.file == str(table_of(tmp_path / "rocks")) and isinstance(faults[0], CorruptState)
    engine.close()


@pytest.mark.processes
@real
def test_every_reader_of_a_table_reports_its_bad_sector(tmp_path: Path, bad: BadSectors) -> None:
    def compact(engine: RocksEngine) -> None:
        engine.write([(b"d000000", b"d000500")], {}, SnapshotMeta(8, 2))
        engine.reclaim(b"d000000", b"d004000")

    async def send(engine: RocksEngine) -> None:
        with closing(await engine.open_snapshot()) as source, pytest.raises(CorruptState) as raised:
            await source.read(0, source.size)
        engine.on_fault(raised.value)  # An error of the sending task stops the replica in the same way.

    for number, work in enumerate(
        (
            lambda engine: engine.check_file("000008.sst", no_throttle),
            lambda engine: asyncio.run(send(engine)),
            compact,
        )
    ):
        directory = tmp_path / str(number)
        engine = running(directory, bad)
        faults: list[BaseException] = []
        engine.on_fault = faults.append
        try:
            work(engine)
        except CorruptState:
            pass
        until(partial(bool, faults), seconds=20)
        assert isinstance(faults[0], CorruptState) and faults[0].file == str(
            directory / "db-1" / "000008.sst"
        ), faults
        assert not list(directory.glob("outgoing-*")), "no outgoing checkpoint is left"
        engine.close()


@pytest.mark.processes
@real
def test_the_scrub_stops_at_a_bad_sector_and_names_the_file(tmp_path: Path, bad: BadSectors) -> None:
    engine = running(tmp_path / "rocks", bad)
    scrub = Scrub(engine, 100 << 20, interval_seconds=0.01)
    until(lambda: scrub.progress.damaged == [table_of(tmp_path / "rocks").name], seconds=20)
    scrub.stop()
    engine.close()


@pytest.mark.processes
@real
@pytest.mark.parametrize(
    "name",
    ["CURRENT", "db-1/CURRENT", "db-1/IDENTITY", "db-1/MANIFEST*", "db-1/OPTIONS*", "db-1/SUMS", "db-1/*.sst"],
)
def test_an_unreadable_file_at_startup_is_named(tmp_path: Path, bad: BadSectors, name: str) -> None:
    filled(tmp_path / "rocks").close()
    path = sorted((tmp_path / "rocks").glob(name))[-1]
    bad.lose(path, 0.0)
    with pytest.raises(CorruptState, match="cannot read the file") as raised:
        RocksEngine(tmp_path / "rocks")
    assert raised.value.file == str(path)
    assert table_of(tmp_path / "rocks").is_symlink() or table_of(tmp_path / "rocks").exists(), (
        "nothing is removed"
    )


@pytest.mark.processes
@real
def test_a_checkpoint_that_goes_bad_while_it_is_sent_names_our_database(
    tmp_path: Path, bad: BadSectors
) -> None:
    engine = filled(tmp_path / "rocks")

    async def send() -> None:
        source = await engine.open_snapshot()
        sent = source._path / table_of(tmp_path / "rocks").name
        bad.lose(sent, 0.2)
        with pytest.raises(CorruptState) as raised:
            await source.read(0, source.size)
        assert raised.value.file == str(table_of(tmp_path / "rocks"))
        source.close()

    asyncio.run(send())
    engine.close()


@real
def test_a_received_file_that_cannot_be_read_back_is_requested_again(tmp_path: Path) -> None:
    """The replica's own state is not corrupt."""
    sending_engine, receiving_engine = filled(tmp_path / "sender"), RocksEngine(tmp_path / "receiver")

    async def send(patch: pytest.MonkeyPatch) -> None:
        source = await sending_engine.open_snapshot()
        sink = receiving_engine.open_sink(source.meta)

        def cannot(path: Path) -> str:
            raise CorruptState(str(path), "the disk cannot read the file")

        patch.setattr("shardkv.storage.checkpoint.hash_tail", cannot)
        with pytest.raises(ValueError, match="cannot read the file"):
            await stream_into(source, sink, lambda data: data)
        sink.abort()
        source.close()

    with pytest.MonkeyPatch.context() as patch:
        asyncio.run(send(patch))
    sending_engine.close()
    receiving_engine.close()


@pytest.mark.parametrize("number", sorted(UNREADABLE_ERRNOS))
def test_only_a_failed_read_counts_as_corruption(number: int) -> None:
    why = os.strerror(number)
    for doing in (
        "While pread offset 0 len 100",
        "While open a file for random read",
        "While reading file sequentially",
    ):
        fault = classify_error(Exception(f"IO error: {doing}: /x/000008.sst: {why}"), Path("/x"))
        assert isinstance(fault, CorruptState) and fault.file == "/x/000008.sst"
    for doing in (
        "While appending to file",
        "While fdatasync",
        "While fsync",
        "While pwrite to file at offset 0",
    ):
        fault = classify_error(Exception(f"IO error: {doing}: /x/000008.sst: {why}"), Path("/x"))
        assert isinstance(fault, OSError) and fault.errno == errno.EIO
    for other in ("Too many open files", "Permission denied", "No space left on device"):
        fault = classify_error(
            Exception(f"IO error: While pread offset 0 len 9: /x/000008.sst: {other}"), Path("/x")
        )
        assert isinstance(fault, OSError) and not isinstance(fault, CorruptState)


# ---- The log, the state file and the metadata files


class Lines(InMemoryMachine):
    """A state machine whose state is a string of bytes."""

    def __init__(self, directory: Directory, data: bytes = b"") -> None:
        super().__init__(directory)
        self.data = data

    def dump(self) -> bytes:
        return self.data

    def load(self, data: bytes) -> None:
        self.data = data


@pytest.mark.processes
@real
def test_a_bad_sector_of_the_log_is_reported_with_name_and_offset(tmp_path: Path, bad: BadSectors) -> None:
    directory = RealDirectory(tmp_path / "data")

    async def write() -> str:
        wal, _ = await open_wal(directory, Random(1))
        for n in range(1, 101):
            await wal.append(HardState(1), [Entry(n, 1, EntryKind.COMMAND, Random(n).randbytes(1000))])
        wal.close()
        return segment_names(wal)[0]

    name = asyncio.run(write())
    offset = bad.lose(tmp_path / "data" / name)
    for _ in range(2):  # A second start fails in the same way.
        with pytest.raises(CorruptLog, match="cannot read the file") as raised:
            asyncio.run(open_wal(directory, Random(1)))
        assert (raised.value.file, raised.value.offset) == (name, offset)
        assert "member replace" in str(raised.value), "the error says what to do"
    directory.close()


@pytest.mark.processes
@real
def test_a_bad_sector_of_the_state_file_is_corruption_and_the_file_is_kept(
    tmp_path: Path, bad: BadSectors
) -> None:
    directory = RealDirectory(tmp_path / "data")

    async def scenario() -> None:
        machine = Lines(directory, b"x" * 100_000)
        machine._applied = SnapshotMeta(3, 1)
        await machine.flush()
        offset = bad.lose(tmp_path / "data" / STATE_FILE)
        with pytest.raises(CorruptState, match=f"at byte {offset}") as raised:
            Lines(directory).recover()
        assert raised.value.file == STATE_FILE
        store = StateFile(directory, lambda: Lines(directory))  # type: ignore[arg-type, return-value]
        await store.quarantine()
        assert directory.names() == [QUARANTINED_STATE_FILE], (
            "it may be the last copy, and another program may read it"
        )
        bad_file = os.readlink(tmp_path / "data" / QUARANTINED_STATE_FILE)
        later = Lines(directory, b"later")
        later._applied = SnapshotMeta(4, 1)
        await later.flush()
        await store.quarantine()
        assert os.readlink(tmp_path / "data" / QUARANTINED_STATE_FILE) == bad_file, "the older one stays"
        assert directory.names() == [QUARANTINED_STATE_FILE]
        await store.delete_quarantined()
        assert directory.names() == []

    asyncio.run(scenario())
    directory.close()


@pytest.mark.processes
@real
def test_unreadable_metadata_files_are_named_too(tmp_path: Path, bad: BadSectors) -> None:
    directory = RealDirectory(tmp_path / "data")
    (tmp_path / "data" / IDENTITY).write_bytes(b"{}")
    asyncio.run(CorruptionHistory(directory).record_found(CorruptState("f", "w"), 1))
    bad.lose(tmp_path / "data" / CORRUPTION_FILE)
    with pytest.raises(CorruptState, match="cannot read the file"):
        CorruptionHistory.load(directory)
    bad.lose(tmp_path / "data" / IDENTITY)
    with pytest.raises(WrongDirectory, match="cannot read the file"):
        read_identity(directory, "data")
    with pytest.raises(Unreadable):
        directory.read(IDENTITY)
    directory.close()


# ---- A group in virtual time


@pytest.mark.costly
@in_world(3, compact_bytes=100)
async def test_a_replica_on_a_bad_sector_is_repaired_by_its_peers(world: RaftWorld) -> None:
    await fill(world)
    await world.crash([2])
    world.disks[2].add_bad_sector(STATE_FILE)
    await world.start([2])
    assert world.core(2).state_lost
    await world.until(lambda: not world.core(2).state_lost)
    await world.converge()
    damage = history_of(world, 2)
    assert (damage.found, damage.repaired) == (1, 1) and "cannot read the file" in damage.history[0].why
    await world.restart(2)
    await world.converge()
    assert history_of(world, 2).found == 1, "the replica does not restart in a loop"


@in_world(3, compact_bytes=100)
async def test_no_data_is_discarded_if_every_replica_has_a_bad_sector(world: RaftWorld) -> None:
    await fill(world)
    await world.crash([1, 2, 3])
    for node in (1, 2, 3):
        world.disks[node].add_bad_sector(STATE_FILE)
    for _ in range(2):
        await world.start([1, 2, 3])
        await asyncio.sleep(20.0)
        assert all(world.core(node).state_lost for node in (1, 2, 3)) and not world.leaders_now()
        assert all(QUARANTINED_STATE_FILE in world.disks[node].files for node in (1, 2, 3))
        await world.crash([1, 2, 3])
    # One disk was only temporarily unreadable, so an operator puts its file back.
    disk = world.disks[3]
    disk.put(STATE_FILE, disk.files[QUARANTINED_STATE_FILE])
    await world.start([1, 2, 3])
    await world.until(lambda: not any(world.core(node).state_lost for node in (1, 2, 3)))
    await world.converge()
    await world.propose("goes on")
