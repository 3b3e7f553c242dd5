"""Corruption in RocksDB's files: every read path raises, and the scrub finds what no read touches."""

import asyncio
import errno
import os
import re
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from shardkv.raft.errors import CorruptState, StorageError
from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.storage import checksums, rocks
from shardkv.storage.checksums import Checksums, Scrub, is_covered
from shardkv.storage.database import ROCKSDICT_CONFIG
from shardkv.storage.rocks import RocksEngine
from shardkv.storage.tables import live_tables, read_durable_value
from tests.helpers.waiting import until
from tests.storage.engine_reads import READS
from tests.storage.rocks_files import KEYS, check_all, filled, flip, reopened_after, stream_into, table_of

pytestmark = pytest.mark.versions


@pytest.mark.costly
@pytest.mark.parametrize("read", READS.values(), ids=READS.keys())
def test_a_read_that_meets_corruption_raises_and_never_ends_early(
    tmp_path: Path, read: Callable[[RocksEngine], object]
) -> None:
    engine = reopened_after(tmp_path, lambda table: flip(table, table.stat().st_size // 2))
    reported: list[BaseException] = []
    engine.on_fault = reported.append
    with pytest.raises(CorruptState) as raised:
        read(engine)
    assert raised.value.file == str(table_of(tmp_path))
    assert isinstance(reported[0], CorruptState), "the owner is notified as well"
    engine.close()


def test_an_earlier_fault_is_reported_when_the_callback_is_set(tmp_path: Path) -> None:
    engine = reopened_after(tmp_path, lambda table: flip(table, 100_000))
    with pytest.raises(CorruptState):
        list(engine.scan(b"d", b"e"))
    reported: list[BaseException] = []
    engine.on_fault = reported.append
    assert isinstance(reported[0], CorruptState)
    engine.close()


@pytest.mark.costly
def test_corruption_in_any_block_of_a_table_is_found_by_a_scan_or_at_startup(tmp_path: Path) -> None:
    """Filters are excepted, because a scan does not read them."""
    engine = filled(tmp_path / "whole")
    whole = list(engine.scan(b"d", b"e"))
    engine.close()
    silent = []
    size = table_of(tmp_path / "whole").stat().st_size
    for number, at in enumerate(range(0, size, size // 40)):
        directory = tmp_path / str(number)
        try:
            engine = reopened_after(directory, lambda table, at=at: flip(table, at))  # type: ignore[misc]
        except CorruptState:
            continue
        try:
            assert list(engine.scan(b"d", b"e")) == whole
            silent.append(at)
        except CorruptState:
            pass
        engine.close()
    assert len(silent) <= 3, "only the filter block of 5,000 bytes goes unnoticed"


@pytest.mark.parametrize("loss", ["unlinked", "cut"])
def test_a_missing_or_truncated_table_is_corruption(tmp_path: Path, loss: str) -> None:
    def damage(table: Path) -> None:
        if loss == "unlinked":
            table.unlink()
        else:
            table.write_bytes(table.read_bytes()[:-100])

    with pytest.raises(CorruptState) as raised:
        reopened_after(tmp_path, damage)
    assert str(tmp_path) in raised.value.file


@pytest.mark.costly
def test_a_compaction_that_meets_corruption_notifies_the_owner(tmp_path: Path) -> None:
    engine = reopened_after(tmp_path, lambda table: flip(table, 20_000))
    reported: list[BaseException] = []
    engine.on_fault = reported.append
    engine.write([(b"d000000", b"d000500")], {}, SnapshotMeta(8, 2))
    engine.reclaim(b"d000000", b"d004000")
    engine.close()  # This waits for the background thread.
    assert isinstance(reported[0], CorruptState), reported
    assert reported[0].file.endswith("/db-1/000008.sst")


def test_a_disk_failure_is_not_mistaken_for_corruption(tmp_path: Path) -> None:
    engine = filled(tmp_path)
    for text, number in (
        ("IO error: No space left on device: While appending to file: /x/000008.sst", errno.ENOSPC),
        ("IO error: While fdatasync: /x/000008.sst: Input/output error", errno.EIO),
    ):
        fault = engine._report_fault(Exception(text))
        assert isinstance(fault, OSError) and fault.errno == number
    assert not isinstance(engine._report_fault(Exception("IO error: …")), StorageError)
    engine.close()


# ---- File checksums


def test_every_flipped_byte_of_every_file_is_found_by_the_scrub_and_named(tmp_path: Path) -> None:
    engine = filled(tmp_path)
    for path in sorted((tmp_path / "db-1").iterdir()):
        if not is_covered(path.name):
            continue
        whole = path.read_bytes()
        for at in {
            0,
            len(whole) // 3,
            len(whole) // 2,
            len(whole) - 1,
            *range(len(whole) - 6000, len(whole), 500),
        }:
            if at < 0:
                continue
            flip(path, at, 1)
            with pytest.raises(CorruptState) as raised:
                check_all(engine)
            assert raised.value.file == str(path)
            path.write_bytes(whole)
    check_all(engine)
    engine.close()


@pytest.mark.costly
@pytest.mark.parametrize("name", ["CURRENT", "IDENTITY", "MANIFEST", "OPTIONS", "SUMS", "*"])
def test_a_file_that_rocksdb_reads_at_the_start_is_checked_before(tmp_path: Path, name: str) -> None:
    filled(tmp_path).close()
    (path,) = tmp_path.glob("db-1/*.sst") if name == "*" else sorted(tmp_path.glob(f"db-1/{name}*"))[-1:]
    flip(path, path.stat().st_size - 2, 1)
    with pytest.raises(CorruptState) as raised:
        RocksEngine(tmp_path)
    assert raised.value.file == str(path)


@pytest.mark.parametrize("name", ["CURRENT", "db-1/CURRENT", "db-1/IDENTITY", "db-1/SUMS"])
def test_a_lost_file_does_not_make_a_new_and_empty_database(tmp_path: Path, name: str) -> None:
    filled(tmp_path).close()
    (tmp_path / name).unlink()
    with pytest.raises(CorruptState) as raised:
        RocksEngine(tmp_path)
    assert raised.value.file == str(tmp_path / name)
    assert table_of(tmp_path).exists(), "the remaining files are kept for inspection"


def test_a_flipped_bit_in_current_removes_no_database(tmp_path: Path) -> None:
    filled(tmp_path).close()
    (tmp_path / "CURRENT").write_bytes((tmp_path / "CURRENT").read_bytes().replace(b"db-1", b"db-3"))
    with pytest.raises(CorruptState):
        RocksEngine(tmp_path)
    assert table_of(tmp_path).exists()


def test_a_table_from_just_before_a_crash_is_verified_before_its_hash_is_stored(tmp_path: Path) -> None:
    engine = filled(tmp_path)
    known = dict(engine._checksums.files)
    name = table_of(tmp_path).name
    engine.close()
    Checksums.create(tmp_path / "db-1", {other: known[other] for other in known if other != name})
    flip(table_of(tmp_path), 100_000)
    engine = RocksEngine(tmp_path)
    reported: list[BaseException] = []
    engine.on_fault = reported.append
    until(lambda: reported, seconds=20)
    engine.close()
    assert isinstance(reported[0], CorruptState)
    assert name not in Checksums.load(tmp_path / "db-1").files


def test_corruption_between_two_refreshes_is_not_mistaken_for_a_change_by_rocksdb(tmp_path: Path) -> None:
    engine = filled(tmp_path)
    for name in ("IDENTITY", "CURRENT", "MANIFEST*"):
        (path,) = (tmp_path / "db-1").glob(name)
        whole = path.read_bytes()
        flip(path, 9, 1)
        with pytest.raises(CorruptState) as raised:
            note_and_check(engine)
        assert raised.value.file == str(path)
        path.write_bytes(whole)
    engine.close()


def note_and_check(engine: RocksEngine) -> None:
    engine._checksums.refresh(live_tables(engine._db))
    check_all(engine)


# ---- The scrub


def test_the_scrub_runs_in_rounds_and_stops_at_corruption(tmp_path: Path) -> None:
    engine = filled(tmp_path)
    reported: list[BaseException] = []
    engine.on_fault = reported.append
    scrub = Scrub(engine, 100 << 20, interval_seconds=0.01)
    until(lambda: scrub.progress.rounds >= 2, seconds=20)
    assert scrub.progress.bytes_total > table_of(tmp_path).stat().st_size
    assert time.time() - scrub.progress.last_round_at < 10
    assert not reported
    # Corrupt the filter, which no read would report.
    flip(table_of(tmp_path), table_of(tmp_path).stat().st_size - 4000, 1)
    until(lambda: reported, seconds=20)
    assert isinstance(reported[0], CorruptState) and reported[0].file == str(table_of(tmp_path))
    until(lambda: scrub.progress.damaged == [table_of(tmp_path).name], seconds=20)
    scrub.stop()
    engine.close()


@pytest.mark.costly
def test_the_scrub_keeps_to_its_rate_and_is_stopped_by_close(tmp_path: Path) -> None:
    engine = filled(tmp_path)
    engine.start_scrub(100_000)
    size = sum(engine.files().values())
    began = time.monotonic()
    until(lambda: engine.scrub_progress().bytes_checked > 50_000, seconds=20)
    assert engine.scrub_progress().bytes_checked < size, "the scrub has kept to its rate"
    assert engine.scrub_progress().bytes_total == size
    engine.close()
    assert time.monotonic() - began < 10


@pytest.mark.costly
def test_the_scrub_meets_compactions_and_an_installed_snapshot_without_a_false_alarm(tmp_path: Path) -> None:
    sender, receiver = filled(tmp_path / "sender"), RocksEngine(tmp_path / "receiver")
    reported: list[BaseException] = []
    receiver.on_fault = reported.append
    scrub = Scrub(receiver, 1 << 30, interval_seconds=0.001)

    async def work() -> None:
        for turn in range(20):
            for n in range(3):
                receiver.write(
                    [], {b"d%06d" % k: b"x" * 50 for k in range(500)}, SnapshotMeta(10 * turn + n + 8, 2)
                )
                await receiver.flush()
            receiver.reclaim(b"d", b"e")
            receiver._reclaim()  # Skip the delay.
            if turn % 5 == 4:
                sender.write([], {}, SnapshotMeta(10 * turn + 100, 2))
                source = await sender.open_snapshot()
                sink = receiver.open_sink(source.meta)
                await stream_into(source, sink, lambda data: data)
                receiver.install(source.meta, sink)
                source.close()

    asyncio.run(work())
    until(lambda: scrub.progress.rounds >= 1, seconds=20)
    scrub.stop()
    assert not reported and not scrub.progress.damaged
    receiver.close()
    sender.close()
    assert not reported


def test_a_corrupt_block_is_not_mistaken_for_a_database_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The word "block" contains "lock". Confusing them would keep the replica from being repaired."""
    engine = filled(tmp_path)
    with pytest.raises(StorageError, match="RocksDB cannot open it") as in_use:
        engine._open_database(engine._path)
    assert not isinstance(in_use.value, CorruptState)
    engine.close()

    def damaged(*arguments: object) -> None:
        raise Exception(
            f"Corruption: block checksum mismatch: stored = 1, computed = 2 in {table_of(tmp_path)}"
        )

    monkeypatch.setattr(rocks, "open_database", damaged)
    with pytest.raises(CorruptState, match=r"\.sst: corrupt: a block does not match its checksum"):
        RocksEngine(tmp_path)


def test_a_missing_live_table_is_detected_while_the_replica_runs(tmp_path: Path) -> None:
    """RocksDB has the table open and can still read it, but at the next start the state would be lost."""
    engine = filled(tmp_path)
    reported: list[BaseException] = []
    engine.on_fault = reported.append
    table = table_of(tmp_path)
    table.unlink()
    engine.write([], {b"new": b"1"}, SnapshotMeta(8, 2))
    with pytest.raises(CorruptState, match=f"{table.name}: corrupt: the file is missing"):
        asyncio.run(engine.flush())
    assert reported
    engine.close()


def test_reading_beside_an_open_engine_writes_none_of_its_files(tmp_path: Path) -> None:
    engine = filled(tmp_path)
    for path in tmp_path.glob("db-1/*"):
        os.utime(path, (0, 0))
    assert read_durable_value(tmp_path, b"absent") == (engine.applied, b"")
    assert not [path.name for path in tmp_path.glob("db-1/*") if is_covered(path.name) and path.stat().st_mtime]
    engine.close()


def cover_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hash rocksdict's settings, as the versions up to 0.15 do."""
    pattern = re.compile(f"{checksums.OTHER_FILES.pattern}|{ROCKSDICT_CONFIG}")
    monkeypatch.setattr(checksums, "OTHER_FILES", pattern)


OTHER_SETTINGS = b'{"raw_mode":false,"prefix_extractors":{"default":{"Fixed":3}}}'


@pytest.mark.parametrize("contents", [None, b"", b'{"raw', bytes(40), b"\xff" * 4096, OTHER_SETTINGS])
def test_what_a_power_loss_leaves_of_rocksdicts_settings_is_no_corruption(tmp_path, monkeypatch, contents):
    with monkeypatch.context() as patch:
        cover_settings(patch)
        filled(tmp_path).close()
    assert ROCKSDICT_CONFIG.encode() in (tmp_path / "db-1/SUMS").read_bytes()

    def spoil() -> None:
        settings = tmp_path / "db-1" / ROCKSDICT_CONFIG
        settings.unlink() if contents is None else settings.write_bytes(contents)

    spoil()
    with closing(RocksEngine(tmp_path)) as engine:
        spoil()
        check_all(engine)
        assert len(list(engine.scan(b"d", b"e"))) == KEYS
