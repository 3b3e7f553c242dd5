"""The durability of the database's files: the order of syncs, and which check finds which corruption."""

import asyncio
import shutil
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest
from rocksdict import Checkpoint, Rdict

from shardkv.raft.disk import RealDirectory
from shardkv.raft.errors import CorruptState
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.raft.replica import Replica, ReplicaOptions, open_replica
from shardkv.shardctrler.codec import change_to_pb
from shardkv.shardctrler.planner import initialize, join
from shardkv.shardctrler.shard_map import Config, Group
from shardkv.state import commands
from shardkv.state.machine import ShardMachine
from shardkv.storage.checksums import Checksums, Scrub
from shardkv.storage.rocks import RocksEngine
from shardkv.storage.tables import live_tables, no_throttle
from shardkv.wire.kv import frames
from shardkv.wire.util.files import replace_durably
from shardkv_ops.process.serving.wiring import ROCKS, ROCKS_QUARANTINE, RocksStore
from tests.helpers.live_files import copy_open_database
from tests.helpers.power import Power
from tests.helpers.waiting import until
from tests.storage.engine_reads import READS
from tests.storage.rocks_files import META, filled, flip, reopened_after, stream_into, table_of


@pytest.fixture
def power(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Power:
    (tmp_path / "disk").mkdir()
    return Power(monkeypatch, tmp_path / "disk")


def replaced(directory: str, name: str) -> list[str]:
    """The calls that replace a file: after a crash, either the old or the new file is complete."""
    return [*(f"{call} {directory}/{name}.tmp" for call in ("pwrite", "fsync", "rename")), f"fsync {directory}"]


def test_a_replaced_file_is_synced_before_its_rename_and_the_directory_after(power: Power) -> None:
    (power.root / "d").mkdir()
    power.taken()
    replace_durably(power.root / "d" / "CURRENT", b"db-1")
    assert power.taken() == replaced("d", "CURRENT")


def test_a_new_database_is_durable_before_current_names_it(power: Power) -> None:
    engine = RocksEngine(power.root / "rocks")
    calls = power.taken()
    begin = calls.index("mkdir rocks/db-1")
    assert calls[begin:][:10] == [
        "mkdir rocks/db-1",
        *replaced("rocks/db-1", "SUMS"),
        "fsync rocks",
        *replaced("rocks", "CURRENT"),
    ]
    assert "fsync ." in calls[:begin], "the directory's own name is durable"
    engine.close()


def test_a_received_database_is_durable_before_current_names_it(power: Power, tmp_path: Path) -> None:
    sender, receiver = filled(tmp_path / "sender"), RocksEngine(power.root / "receiver")

    async def move() -> None:
        source = await sender.open_snapshot()
        sink = receiver.open_sink(META)
        await receiver.flush()
        await asyncio.wrap_future(receiver._background.submit(lambda: None))  # Its first work stores SUMS.
        power.taken()
        await stream_into(source, sink, lambda data: data)
        calls = [call for call in power.taken() if "arrived-" not in call]
        received = [name for name, _ in source._files]
        assert len(received) == 4, "a table, CURRENT, the MANIFEST and the OPTIONS"
        assert calls[: len(received)] == [f"fsync receiver/incoming-1/{name}" for name in received]
        calls = calls[len(received) :]
        checksums = replaced("receiver/incoming-1", "SUMS")
        assert calls[: len(checksums)] == checksums, "the checksums are written after all files"
        assert calls[len(checksums) :][:2] == ["rename receiver/incoming-1", "fsync receiver"]
        assert "rename receiver/db-2/SUMS.tmp" in calls, (
            "the checksums include the files that RocksDB created on opening"
        )
        receiver.install(META, sink)
        calls = [call for call in power.taken() if not call.startswith("unlink")]
        assert calls[:4] == replaced("receiver", "CURRENT")
        source.close()

    asyncio.run(move())
    receiver.close()
    sender.close()


# ---- Which check finds which corruption


@pytest.mark.costly
def test_corruption_that_a_compaction_met_is_reported_by_the_next_flush(tmp_path: Path) -> None:
    engine = reopened_after(tmp_path, lambda table: flip(table, 20_000))
    engine.write([(b"d000000", b"d000500")], {}, SnapshotMeta(8, 2))
    engine._db.flush()
    engine._db.compact_range(b"d000000", b"d004000")
    assert engine.property("background-errors"), "rocksdict raised nothing, but RocksDB counted it"
    reported: list[BaseException] = []
    engine.on_fault = reported.append
    with pytest.raises(CorruptState):
        asyncio.run(engine.flush())
    assert reported
    engine.close()


def test_a_table_in_use_that_is_gone_is_found_by_the_scrub(tmp_path: Path) -> None:
    engine = filled(tmp_path)
    table = table_of(tmp_path)
    whole = table.read_bytes()
    table.unlink()
    with pytest.raises(CorruptState) as raised:
        engine.check_file(table.name, no_throttle)
    assert raised.value.file == str(table)
    table.write_bytes(whole)
    engine.close()


def test_a_manifest_that_rocksdb_has_replaced_is_not_corruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If that counted as corruption, a healthy replica would stop."""
    monkeypatch.setattr("shardkv.storage.database.MAX_MANIFEST_FILE_BYTES", 300)
    engine = filled(tmp_path)
    known = engine.files()  # A round of the scrub begins like this.
    for n in range(5):
        engine.write([], {b"dnew": b"%d" % n}, SnapshotMeta(8 + n, 2))
        engine._db.flush()
    gone = [name for name in known if not (tmp_path / "db-1" / name).exists()]
    assert any(name.startswith("MANIFEST") for name in gone)
    for name in gone:
        engine.check_file(name, no_throttle)
    (tmp_path / "db-1" / "IDENTITY").unlink()
    with pytest.raises(CorruptState, match="IDENTITY"):
        engine.check_file("IDENTITY", no_throttle)
    engine.close()


@pytest.mark.parametrize("is_named_later", [False, True])
def test_a_manifest_that_current_does_not_name_yet_is_not_corruption(tmp_path: Path, is_named_later) -> None:
    filled(tmp_path).close()
    checksums = Checksums.load(tmp_path / "db-1")
    (old,) = checksums.directory.glob("MANIFEST-*")
    new = old.with_name("MANIFEST-000999")
    new.write_bytes(old.read_bytes())
    checksums.refresh(())
    if is_named_later:
        (checksums.directory / "CURRENT").write_text(f"{new.name}\n")
        checksums.refresh(())
    assert (old.name in checksums.files, new.name in checksums.files) == (not is_named_later, is_named_later)
    RocksEngine(tmp_path).close()


def test_a_check_of_current_ignores_the_hashes_that_are_stored_during_it(tmp_path: Path) -> None:
    filled(tmp_path).close()
    checksums = Checksums.load(tmp_path / "db-1")

    def replace_manifest(count: int) -> None:
        (checksums.directory / "MANIFEST-000999").write_bytes(b"new")
        (checksums.directory / "CURRENT").write_text("MANIFEST-000999\n")
        checksums.refresh(())

    checksums.check("CURRENT", replace_manifest)
    assert "MANIFEST-000999" in checksums.files


def test_the_end_of_a_table_is_compared_before_it_is_opened(tmp_path: Path) -> None:
    """The end of a table has range tombstones and properties, which RocksDB does not check at startup."""
    filled(tmp_path).close()
    table, checksums = table_of(tmp_path), Checksums.load(tmp_path / "db-1")
    size = table.stat().st_size
    checksums.check_before_open()
    for at in (size - 1, size - 3000, size - 60_000):
        flip(table, at, 1)
        with pytest.raises(CorruptState, match="last bytes") as raised:
            checksums.check_before_open()
        assert raised.value.file == str(table)
        flip(table, at, 1)
    checksums.check_before_open()


def test_a_table_that_is_created_between_scrub_rounds_is_hashed_soon(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("shardkv.storage.checksums.POLL_SECONDS", 0.05)
    engine = filled(tmp_path)
    scrub = Scrub(engine, 1 << 30, interval_seconds=60.0)
    until(lambda: scrub.progress.rounds, seconds=20)
    engine.write([], {b"dnew": b"1"}, SnapshotMeta(8, 2))
    engine._db.flush()  # RocksDB does this by itself when its memtables are full.
    (new,) = live_tables(engine._db) - engine.files().keys()
    until(lambda: new in engine.files(), seconds=20)
    assert scrub.progress.rounds == 1
    scrub.stop()
    engine.close()


@pytest.mark.parametrize("read", READS.values(), ids=READS.keys())
def test_corruption_that_loading_finds_leaves_no_database_open(tmp_path: Path, monkeypatch, read) -> None:
    """Otherwise RocksDB's lock would reject the new database, which has the same path."""
    filled(tmp_path / ROCKS).close()
    table = table_of(tmp_path / ROCKS)
    flip(table, table.stat().st_size // 2)
    with closing(RealDirectory(tmp_path)) as directory:
        store = RocksStore(directory, 1)
        with monkeypatch.context() as patch:
            patch.setattr(ShardMachine, "_load", lambda machine: read(machine.engine))
            with pytest.raises(CorruptState) as raised:
                store.open()
        assert raised.value.file == str(table.relative_to(tmp_path))
        asyncio.run(store.quarantine())
        with closing(store.open()) as machine:
            assert machine.applied.index == 0


def test_the_older_of_two_corrupt_databases_is_kept(tmp_path: Path) -> None:
    """Until a repair has ended, the older one may have the only copy of the state."""
    directory = RealDirectory(tmp_path)
    store = RocksStore(directory, 1)
    for content in ("the state", "begun anew, and damaged too"):
        (tmp_path / ROCKS).mkdir()
        (tmp_path / ROCKS / "file").write_text(content)
        asyncio.run(store.quarantine())
        assert not (tmp_path / ROCKS).exists()
        assert (tmp_path / ROCKS_QUARANTINE / "file").read_text() == "the state"
    asyncio.run(store.delete_quarantined())
    assert not (tmp_path / ROCKS_QUARANTINE).exists()
    directory.close()


@pytest.mark.costly
def test_a_replica_that_dies_after_a_flush_has_what_was_written_during_it(tmp_path: Path) -> None:
    """The log is truncated after a flush. What was applied meanwhile is only in memory, so the log must keep
    it.
    """

    @asynccontextmanager
    async def opened(path: Path) -> AsyncIterator[tuple[Replica, RocksEngine]]:
        directory, engine = RealDirectory(path), RocksEngine(path / ROCKS)
        options = ReplicaOptions(compact_bytes=1, segment_bytes=1)  # Every entry triggers a flush.
        replica = await open_replica(
            1,
            Membership(frozenset({1})),
            directory,
            Mock(),
            ShardMachine(1, engine),
            Random(1),
            lambda: 1_700_000_000_000,
            options,
        )
        while not replica.is_leader:
            await replica.wait_for_ready()
        yield replica, engine
        await replica.stop()
        directory.close()

    async def put(replica: Replica, key: bytes) -> None:
        section = frames.pack_section(1, frames.NO_SESSION, 0, bytes([frames.PUT]), [0], [key], [key])
        frame = frames.pack_frame(frames.WRITE, 0, 0, [section])
        assert frames.unpack_reply(await replica.propose(commands.frame(frame, 100)))

    dead = tmp_path / "dead"  # A copy of what a killed process leaves.

    async def scenario() -> None:
        async with opened(tmp_path / "alive") as (replica, engine):
            await live(replica, engine)
        shutil.copytree(tmp_path / "alive", dead, ignore=lambda *_: [ROCKS], dirs_exist_ok=True)
        async with opened(dead) as (replica, engine):
            await replica.read_barrier()
            assert list(engine.keys(b"d", b"e")) == [b"d%02d" % n for n in range(20)] + [b"dbefore"]

    async def live(replica: Replica, engine: RocksEngine) -> None:
        config = Config()
        for change in (lambda: initialize(config, 1), lambda: join(config, [Group(1, ("g:1",))])):
            config.apply(made := change())
            await replica.propose(commands.learn([change_to_pb(made).SerializeToString()]))
            await replica.propose(commands.begin(7))
            await replica.propose(commands.registered(7, 2))
        is_flushed, may_end = threading.Event(), threading.Event()

        def slowly() -> None:
            """A flush takes long after its tables are written."""
            is_flushed.set()
            may_end.wait()

        engine._check_background = slowly
        while not is_flushed.is_set():  # An entry that is applied during an earlier flush triggers none.
            await put(replica, b"before")
        engine.flush = asyncio.Event().wait  # The process dies before the next flush.
        for n in range(20):
            await put(replica, b"%02d" % n)
        flushing = replica.compactor._flushing
        may_end.set()
        await asyncio.wait([flushing])
        copy_open_database(tmp_path / "alive" / ROCKS, dead / ROCKS)

    asyncio.run(scenario())


def test_a_checkpoint_finds_nothing_left_to_flush(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """rocksdict holds the GIL while a checkpoint is made, so the flush has to come first."""
    engine, unflushed = RocksEngine(tmp_path / "db"), list[int]()

    def look(database: Rdict) -> Checkpoint:
        unflushed.append(engine.property("num-entries-active-mem-table"))
        return Checkpoint(database)

    monkeypatch.setattr("shardkv.storage.rocks.Checkpoint", look)
    engine.write([], {b"dk": b"x"}, SnapshotMeta(1, 1))
    asyncio.run(engine.open_snapshot()).close()
    assert unflushed == [0]
    engine.close()


def test_the_log_of_rocksdb_is_bounded(tmp_path: Path) -> None:
    engine = RocksEngine(tmp_path / "db")
    (options,) = sorted((tmp_path / "db" / "db-1").glob("OPTIONS-*"))[-1:]
    set_to = dict(line.strip().split("=", 1) for line in options.read_text().splitlines() if "=" in line)
    assert 0 < int(set_to["max_log_file_size"]) * int(set_to["keep_log_file_num"]) <= 16 << 20
    engine.close()


def test_a_refresh_does_not_forget_a_permanent_file_that_is_missing(tmp_path: Path) -> None:
    filled(tmp_path).close()
    checksums = Checksums.load(tmp_path / "db-1")
    (checksums.directory / "IDENTITY").unlink()
    checksums.refresh(())
    with pytest.raises(CorruptState, match="IDENTITY"):
        Checksums.load(checksums.directory).check_before_open()
