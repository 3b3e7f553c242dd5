"""RocksDB checkpoints as snapshots: a corrupt one is not installed, its sender finds the corruption, and a
failed install changes nothing.
"""

import asyncio
import errno
import json
import os
import shutil
import threading
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import pytest
from rocksdict import DbClosedError, Rdict

from shardkv.raft.catch_up.snapshot import SnapshotReceiver, SnapshotSender, StreamOptions
from shardkv.raft.errors import CorruptState
from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.storage import checkpoint, checksum_updater
from shardkv.storage.checkpoint import (
    CheckpointSink,
    CheckpointSource,
    ReceivedDatabase,
    ReusableTables,
    read_manifest,
)
from shardkv.storage.checksums import PIECE_BYTES, Checksums, FileChecksum, hash_file
from shardkv.storage.database import RocksOptions, open_database
from shardkv.storage.engine import ViewGone
from shardkv.storage.rocks import RocksEngine
from shardkv.storage.tables import Interrupted, verify_range
from shardkv.wire.util import files as durable_files
from tests.storage.rocks_files import KEYS, META, check_all, filled, flip, stream_into, table_of


def assert_that_the_sender_finds(table: Path, rejection: str, receiver_directory: Path) -> None:
    """Send the database of the corrupt table, with a real sender and receiver."""
    sending_engine, receiving_engine = RocksEngine(table.parent.parent), RocksEngine(receiver_directory)
    receiver = SnapshotReceiver(lambda index: True, receiving_engine.open_sink, receiving_engine.install)

    async def transfer() -> None:
        chunks = asyncio.Queue()
        source = await sending_engine.open_snapshot()
        options = StreamOptions(chunk_bytes=1000)  # The table does not end in the stream's last chunk.
        sender = SnapshotSender(2, source, lambda peer, chunk: chunks.put_nowait(chunk), options, 1)

        async def receive() -> None:
            while True:
                sender.on_reply(await receiver.receive(await chunks.get(), 1))

        receiving = asyncio.create_task(receive())
        with pytest.raises(CorruptState) as raised:
            await sender.run()
        receiving.cancel()
        assert raised.value.file == str(table)

    with closing(sending_engine), closing(receiving_engine):
        asyncio.run(transfer())
        assert rejection in receiver.rejection_reason and receiving_engine.applied.index == 0
    assert not list(table.parent.parent.glob("outgoing-*")), "no outgoing checkpoint is left"


def table_size(tmp_path: Path) -> int:
    filled(tmp_path / "sized").close()
    return table_of(tmp_path / "sized").stat().st_size


@pytest.mark.costly
def test_a_sender_finds_the_corruption_for_which_its_table_is_rejected(tmp_path: Path) -> None:
    filled(tmp_path / "sender").close()
    flip(table_of(tmp_path / "sender"), 100_000, 1)
    assert_that_the_sender_finds(table_of(tmp_path / "sender"), "does not match its hash", tmp_path / "new")


@pytest.mark.costly
def test_a_sender_finds_damage_that_is_older_than_its_hash_once_the_receiver_refuses(tmp_path: Path) -> None:
    filled(tmp_path / "sender").close()
    table = table_of(tmp_path / "sender")
    flip(table, 100_000, 1)
    Checksums.create(table.parent, Checksums.load(table.parent).files | {table.name: hash_file(table)})
    assert_that_the_sender_finds(table, "corrupt", tmp_path / "new")


def test_a_sender_checks_exactly_the_files_that_end_in_a_rejected_chunk(tmp_path: Path) -> None:
    async def send(engine: RocksEngine) -> None:
        with closing(await engine.open_snapshot()) as source:
            table = table_of(tmp_path)
            flip(table, table.stat().st_size - 4000, 1)  # This is in the filter, where no read reports it.
            last_byte = len(source._head) + table.stat().st_size - 1
            for innocent in last_byte - 1, last_byte + 1:
                await source.read(innocent, 1)
                await source.read(0, 1)
            await source.read(last_byte, 1)
            with pytest.raises(CorruptState, match="bytes have changed"):
                await source.read(0, 1)

    with closing(filled(tmp_path)) as engine:
        asyncio.run(send(engine))


def test_a_sender_reports_a_truncated_table(tmp_path: Path) -> None:
    async def send(engine: RocksEngine) -> None:
        with closing(await engine.open_snapshot()) as source:
            os.truncate(table_of(tmp_path), table_of(tmp_path).stat().st_size - 1)
            with pytest.raises(CorruptState, match="has fewer than") as raised:
                await source.read(0, source.size)
            assert raised.value.file == str(table_of(tmp_path))

    with closing(filled(tmp_path)) as engine:
        asyncio.run(send(engine))


@pytest.mark.parametrize("is_hashed", [True, False])
def test_opening_a_checkpoint_reads_only_tables_without_a_hash(tmp_path, monkeypatch, is_hashed) -> None:
    filled(tmp_path).close()
    table, read = table_of(tmp_path), []
    known = Checksums.load(table.parent).files if is_hashed else {}
    monkeypatch.setattr(checkpoint, "verify_blocks", lambda *_: pytest.fail("all blocks were read"))
    monkeypatch.setattr(checkpoint, "hash_file", lambda path, throttle: read.append(path) or hash_file(path))
    source = CheckpointSource.open(table.parent, known, RocksOptions())
    assert (table in read) != is_hashed
    assert hash_file(table).hash.encode() in asyncio.run(source.read(0, len(source._head)))


def test_a_sender_checks_its_blocks_only_after_a_refusal_and_only_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine, throttles = filled(tmp_path), []
    monkeypatch.setattr(checkpoint, "verify_blocks", lambda path, options, throttle: throttles.append(throttle))

    async def send() -> None:
        source = await engine.open_snapshot()
        for offset in 0, 0, source.size - 11, 0, source.size - 10, source.size - 10:
            await source.read(offset, 10)
        assert not throttles, "a retransmission is no refusal"
        for _ in range(2):
            await source.read(0, source.size)
            assert len(throttles) == 1
        throttles[0](0)
        source.close()
        with pytest.raises(Interrupted):
            throttles[0](0)

    asyncio.run(send())
    engine.close()


def test_a_complete_snapshot_stream_becomes_the_same_database(tmp_path: Path) -> None:
    sender, receiver = filled(tmp_path / "sender"), RocksEngine(tmp_path / "receiver")
    view = receiver.view()

    async def move() -> None:
        source = await sender.open_snapshot()
        assert source.meta == META
        sink = receiver.open_sink(META)
        await stream_into(source, sink, lambda data: data)
        receiver.install(META, sink)
        source.close()

    asyncio.run(move())
    assert receiver.applied == META
    assert list(receiver.scan(b"", b"\xff")) == list(sender.scan(b"", b"\xff"))
    with pytest.raises(ViewGone):
        list(view.scan(b""))
    receiver.write([], {b"dnew": b"1"}, SnapshotMeta(8, 2))
    receiver.close()
    receiver = RocksEngine(tmp_path / "receiver")
    assert receiver.get(b"dnew") == b"1" and receiver.get(b"d000001") == b"1" * 20
    assert sorted(path.name for path in (tmp_path / "receiver").iterdir()) == ["CURRENT", "db-2"]
    check_all(receiver)
    receiver.close()
    sender.close()


@pytest.mark.costly
def test_the_receiver_rejects_a_stream_with_a_bad_byte_anywhere(tmp_path: Path) -> None:
    sender, receiver = filled(tmp_path / "sender"), RocksEngine(tmp_path / "receiver")

    async def refuse(spoil: Callable[[bytes], bytes]) -> None:
        source = await sender.open_snapshot()
        sink = receiver.open_sink(META)
        with pytest.raises(ValueError):
            await stream_into(source, sink, spoil)
        sink.abort()
        source.close()

    size = table_size(tmp_path)
    for at in (3, 40, size // 2, size - 3000, size, -1):
        asyncio.run(refuse(lambda data, at=at: swapped(data, at)))  # type: ignore[misc]
    asyncio.run(refuse(lambda data: data[:-1]))
    asyncio.run(refuse(lambda data: data + b"x"))
    assert not list((tmp_path / "receiver").glob("incoming-*"))
    sender.close()
    receiver.close()


def test_a_snapshot_that_does_not_fit_is_rejected_before_it_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sender, receiver = filled(tmp_path / "sender"), RocksEngine(tmp_path / "receiver")
    free = shutil.disk_usage(tmp_path)._replace(free=1000)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: free)

    async def refuse() -> None:
        source = await sender.open_snapshot()
        sink = receiver.open_sink(META)
        with pytest.raises(ValueError, match=r"the snapshot needs 0\.\d MB, but only 0\.0 MB are free"):
            await stream_into(source, sink, lambda data: data)
        assert not list(sink.path.glob("*.sst"))
        sink.abort()
        source.close()

    asyncio.run(refuse())
    sender.close()
    receiver.close()


def swapped(data: bytes, at: int) -> bytes:
    changed = bytearray(data)
    changed[at] ^= 1
    return bytes(changed)


def test_a_checkpoint_of_another_entry_than_announced_is_rejected(tmp_path: Path) -> None:
    sender, receiver = filled(tmp_path / "sender"), RocksEngine(tmp_path / "receiver")

    async def lie(announced: SnapshotMeta) -> None:
        source = await sender.open_snapshot()
        source = CheckpointSource(
            source._path, announced, {name: hash_file(source._path / name) for name, _ in source._files}
        )
        sink = receiver.open_sink(announced)
        with pytest.raises(ValueError, match="not at"):
            await stream_into(source, sink, lambda data: data)
        sink.abort()

    asyncio.run(lie(SnapshotMeta(META.index + 65536, META.term)))
    sender.close()
    receiver.close()


def test_the_receiver_detects_corruption_that_the_sender_did_not_verify(tmp_path: Path) -> None:
    """The sender computes the hashes from the corrupt files, so the receiver must read the blocks."""
    sender, receiver = filled(tmp_path / "sender"), RocksEngine(tmp_path / "receiver")

    async def send() -> None:
        source = await sender.open_snapshot()
        (table,) = source._path.glob("*.sst")
        flip(table, 100_000)
        spoilt = {name: hash_file(source._path / name) for name, _ in source._files}
        sink = receiver.open_sink(META)
        with pytest.raises(ValueError, match="corrupt"):
            await stream_into(CheckpointSource(source._path, META, spoilt), sink, lambda data: data)
        sink.abort()
        source.close()

    asyncio.run(send())
    sender.close()
    receiver.close()


def test_an_install_under_another_entry_changes_nothing(tmp_path: Path) -> None:
    sender, receiver = filled(tmp_path / "sender"), RocksEngine(tmp_path / "receiver")

    async def send() -> None:
        source = await sender.open_snapshot()
        sink = receiver.open_sink(META)
        await stream_into(source, sink, lambda data: data)
        # This would be a bug in the caller, because the sink was opened for another entry.
        with pytest.raises(AssertionError, match="not at"):
            receiver.install(SnapshotMeta(META.index + 1, META.term), sink)
        source.close()

    asyncio.run(send())
    assert receiver.applied == SnapshotMeta(0, 0) and receiver.get(b"d000001") is None
    sender.close()
    receiver.close()


@pytest.mark.parametrize(
    "files",
    [
        [["../x.sst", 1, "", ""]],
        [["SUMS", 1, "", ""]],
        [["/etc/passwd", 1, "", ""]],
        [["000001.sst", -1, "", ""]],
        [["000001.sst", 1 << 50, "", ""]],
        [["000001.sst", 1, "", ""], ["000001.sst", 1, "", ""]],
        [["000001.sst", 1]],
        [],
    ],
)
def test_a_manifest_is_not_trusted(files: list[list[object]]) -> None:
    current = [["CURRENT", 16, "", ""]] if files else []
    data = json.dumps({"applied": [7, 2], "files": files + current}).encode()
    with pytest.raises(ValueError):
        read_manifest(data, META)
    for nonsense in (b"", b"{", b"[]", b'{"applied": 1, "files": 2}', b"[" * 100_000, b"\xff\xfe"):
        with pytest.raises(ValueError):
            read_manifest(nonsense, META)


def test_a_received_database_that_cannot_be_opened_leaves_the_old_one_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The files are corrupted after their hashes were checked. The received database is opened before CURRENT
    names it.
    """
    sender, receiver = filled(tmp_path / "sender"), RocksEngine(tmp_path / "receiver")
    receiver.write([], {b"dold": b"1"}, SnapshotMeta(3, 1))

    async def attempt(damage: Callable[[Path], None]) -> None:
        source = await sender.open_snapshot()
        sink = receiver.open_sink(META)
        create = Checksums.create

        def create_and_damage(directory: Path, files: dict[str, FileChecksum]) -> Checksums:
            checksums = create(directory, files)
            damage(directory)
            return checksums

        with monkeypatch.context() as patch, pytest.raises(ValueError):
            patch.setattr(Checksums, "create", create_and_damage)
            await stream_into(source, sink, lambda data: data)
        sink.abort()
        source.close()

    def in_table(path: Path) -> None:
        (table,) = path.glob("*.sst")
        flip(table, table.stat().st_size - 300)

    def in_manifest(path: Path) -> None:
        (manifest,) = path.glob("MANIFEST*")
        flip(manifest, 50)

    for damage in (in_table, in_manifest, lambda path: (path / "CURRENT").unlink()):
        asyncio.run(attempt(damage))
        assert receiver.get(b"dold") == b"1" and receiver.applied == SnapshotMeta(3, 1)
        receiver.write([], {b"dold": b"1"}, SnapshotMeta(3, 1))
    receiver.close()
    receiver = RocksEngine(tmp_path / "receiver")
    assert receiver.get(b"dold") == b"1"
    receiver.close()
    sender.close()


def test_closing_releases_the_directory_even_if_it_finds_corruption(tmp_path: Path) -> None:
    engine = filled(tmp_path)
    engine.write([], {b"dnew": b"1"}, SnapshotMeta(8, 2))
    (manifest,) = (tmp_path / "db-1").glob("MANIFEST*")
    flip(manifest, 20, 1)
    reported: list[BaseException] = []
    engine.on_fault = reported.append
    engine.close()
    assert isinstance(reported[0], CorruptState) and reported[0].file == str(manifest)
    flip(manifest, 20, 1)
    RocksEngine(tmp_path).close()


def test_concurrent_writes_do_not_look_like_corruption_to_a_reader(tmp_path: Path) -> None:
    """A new key appears after the last one that the reader saw, where the table ends with tombstones."""
    engine = filled(tmp_path)

    def write(count: int) -> None:
        engine.write([], {b"d%06d" % (KEYS - 1): b"new"}, SnapshotMeta(9, 2))

    def scan() -> None:
        for _ in engine.scan(b"d", b"d%06d" % KEYS):
            write(0)

    for read in (lambda: verify_range(engine._db, b"d", b"e", write), scan):
        engine.write([], {b"d%06d" % n: None for n in range(KEYS - 10, KEYS)}, SnapshotMeta(8, 2))
        read()
    engine.close()


def test_an_install_whose_current_may_be_written_keeps_both_databases(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sender, receiver = filled(tmp_path / "sender"), RocksEngine(tmp_path / "receiver")
    sync = durable_files.sync_directory

    def fail(path: Path) -> None:
        if path == tmp_path / "receiver" and b"db-1" not in (path / "CURRENT").read_bytes():
            raise OSError(errno.EIO, "the rename is not known to be durable")
        sync(path)

    async def attempt() -> None:
        source = await sender.open_snapshot()
        sink = receiver.open_sink(META)
        await stream_into(source, sink, lambda data: data)
        monkeypatch.setattr(durable_files, "sync_directory", fail)
        with pytest.raises(OSError):
            receiver.install(META, sink)
        monkeypatch.undo()
        source.close()

    asyncio.run(attempt())
    assert receiver.applied == SnapshotMeta(0, 0)
    receiver.close()
    receiver = RocksEngine(tmp_path / "receiver")  # CURRENT names the new database, which must still exist.
    assert receiver.applied == META and receiver.get(b"d000001") == b"1" * 20
    receiver.close()
    sender.close()


def test_a_file_is_durable_before_its_hash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[str] = []
    sync = os.fsync

    def note(descriptor: int) -> None:
        synced.append(Path(os.readlink(f"/proc/self/fd/{descriptor}")).name)
        sync(descriptor)

    engine = filled(tmp_path)
    names = {name for name in engine.files() if not name.endswith(".sst")}
    engine.close()
    monkeypatch.setattr(os, "fsync", note)
    Checksums(tmp_path / "db-1", {}).refresh(())
    assert len(names) == 4 and names <= set(synced[: synced.index("SUMS.tmp")])


def test_large_files_are_synced_incrementally(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise every log on that disk would wait a tenth of a second for the tens of megabytes of a table."""
    synced: dict[str, list[int]] = defaultdict(lambda: [0])
    sync = os.fsync

    def note(descriptor: int) -> None:
        synced[os.readlink(f"/proc/self/fd/{descriptor}")].append(os.fstat(descriptor).st_size)
        sync(descriptor)

    async def receive() -> None:
        source, sink = await sender.open_snapshot(), receiver.open_sink(META)
        monkeypatch.setattr(os, "fsync", note)
        await stream_into(source, sink, lambda data: data)
        source.close()

    monkeypatch.setattr(checkpoint, "SYNC_BYTES", 20_000)
    sender, receiver = filled(tmp_path / "sender"), RocksEngine(tmp_path / "receiver")
    asyncio.run(receive())
    (sizes,) = (sizes for name, sizes in synced.items() if name.endswith(".sst"))
    *pieces, last = (after - before for before, after in pairwise(sizes))
    assert len(pieces) >= 4 and all(20_000 <= piece <= 30_000 for piece in pieces) and last <= 30_000
    assert sizes[-1] == table_of(tmp_path / "receiver").stat().st_size, "all of it is durable"
    assert all(sizes[-1] > 0 for name, sizes in synced.items() if "/incoming-" in name), (
        "small files are synced too"
    )
    # RocksDB does the same for its own tables if it is configured to.
    assert {"bytes_per_sync=1048576", "strict_bytes_per_sync=true"} <= options_of(tmp_path / "sender")
    receiver.close()
    sender.close()


def test_hashing_new_tables_is_throttled_unless_the_database_is_being_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise all replicas of a group would read their tables at full speed after a flush, and delay
    calls.
    """
    rests: list[float] = []
    engine = RocksEngine(tmp_path)
    monkeypatch.setattr(engine._closing, "wait", rests.append)
    engine.write([], {b"%d" % n: bytes(range(256)) * 4 for n in range(1000)}, META)
    asyncio.run(engine.flush())
    (table,) = (size for name, size in engine.files().items() if name.endswith(".sst"))
    assert len(rests) >= table / PIECE_BYTES > 3 and set(rests) == {checksum_updater.HASH_SLEEP_SECONDS}
    assert PIECE_BYTES / checksum_updater.HASH_SLEEP_SECONDS > 100e6, (
        "hashing must keep up with flushes and compactions"
    )
    monkeypatch.undo()
    monkeypatch.setattr(checksum_updater, "HASH_SLEEP_SECONDS", 600.0)
    engine.write([], {b"key": b"value"}, META)
    engine._submit(lambda: (engine._db.flush(), engine.refresh_checksums()))
    engine.close()


def options_of(directory: Path) -> set[str]:
    (options,) = directory.glob("db-1/OPTIONS-*")
    return set(options.read_text().split())


def test_an_upgrade_of_the_package_corrupts_no_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An upgrade removes RocksDB's options file from under the running servers, possibly for all replicas at
    once.
    """
    sender = filled(tmp_path / "sender")
    reported: list[BaseException] = []
    sender.on_fault = reported.append
    monkeypatch.setattr("shardkv.storage.database.OPTIONS", tmp_path / "gone")
    receiver = RocksEngine(tmp_path / "receiver")

    async def move() -> None:
        source, sink = await sender.open_snapshot(), receiver.open_sink(META)
        await stream_into(source, sink, lambda data: data)
        source.close()
        sink.abort()

    asyncio.run(move())
    assert not reported
    changed = options_of(tmp_path / "sender") ^ options_of(tmp_path / "receiver")
    assert {line.partition("=")[0] for line in changed} == {
        "strict_bytes_per_sync",
        "avoid_unnecessary_blocking_io",
    }
    receiver.close()
    sender.close()


def test_current_is_durable_before_another_database_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    filled(tmp_path).close()
    leftover = tmp_path / "db-2"
    leftover.mkdir()
    synced: list[Path] = []

    def note(path: Path) -> None:
        if leftover.exists():
            synced.append(path)

    monkeypatch.setattr("shardkv.storage.rocks.sync_directory", note)
    RocksEngine(tmp_path).close()
    assert {tmp_path, tmp_path / "db-1"} <= set(synced) and not leftover.exists()


def test_files_that_a_snapshot_replaces_are_removed_on_a_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Removing 145 MiB can block the event loop for a third of a second on a busy machine."""
    removed: list[tuple[Path, bool]] = []
    remove = shutil.rmtree

    def noted(path: Path, ignore_errors: bool) -> None:
        removed.append((path, threading.current_thread() is threading.main_thread()))
        remove(path, ignore_errors)

    monkeypatch.setattr(shutil, "rmtree", noted)
    received, sent = tmp_path / "incoming-1", tmp_path / "outgoing-2"
    sent.mkdir()

    async def scenario() -> None:
        CheckpointSink(received, META, RocksOptions(), never, ReusableTables(tmp_path), {}).abort()
        CheckpointSource(sent, META, {}).close()

    asyncio.run(scenario())
    assert sorted(removed) == [(received, False), (sent, False)]
    assert not list(tmp_path.iterdir())


def never(incoming: Path, files: Mapping[str, FileChecksum]) -> ReceivedDatabase:
    raise AssertionError("nothing was received")


def test_a_received_database_is_opened_off_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Opening it can take 200 ms, which would stall the replica's clients and votes."""
    sender, receiver = filled(tmp_path / "sender"), RocksEngine(tmp_path / "receiver")
    opened: list[bool] = []

    def noted(path: Path, options: object) -> Rdict:
        opened.append(threading.current_thread() is threading.main_thread())
        return open_database(path, options)

    for module in ("checkpoint", "rocks"):
        monkeypatch.setattr(f"shardkv.storage.{module}.open_database", noted)

    async def move() -> None:
        source = await sender.open_snapshot()
        sink = receiver.open_sink(META)
        await stream_into(source, sink, lambda data: data)
        assert opened == [False]
        receiver.install(META, sink)
        assert opened == [False] and receiver.get(b"d000001") == b"1" * 20
        source.close()

    asyncio.run(move())
    receiver.close()
    sender.close()


@pytest.mark.parametrize("is_late", [False, True])
def test_an_aborted_snapshot_leaves_no_open_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_late: bool
) -> None:
    """It is aborted before its install, or while a thread is still opening it."""
    sender, receiver = filled(tmp_path / "sender"), RocksEngine(tmp_path / "receiver")
    databases: list[Rdict] = []

    async def give_up() -> None:
        source = await sender.open_snapshot()
        sink = receiver.open_sink(META)
        loop = asyncio.get_running_loop()

        def noted(path: Path, options: object) -> Rdict:
            databases.append(open_database(path, options))
            if not is_late:
                asyncio.run_coroutine_threadsafe(asyncio.to_thread(sink.abort), loop).result()
            return databases[-1]

        monkeypatch.setattr("shardkv.storage.checkpoint.open_database", noted)
        if is_late:
            await stream_into(source, sink, lambda data: data)
            sink.abort()
        else:
            with pytest.raises(ValueError, match="aborted"):
                await stream_into(source, sink, lambda data: data)
        source.close()

    asyncio.run(give_up())
    with pytest.raises(DbClosedError):
        databases[0].get(b"d000001")
    assert sorted(path.name for path in (tmp_path / "receiver").iterdir()) == ["CURRENT", "arrived-7", "db-1"]
    receiver.close()
    sender.close()
