"""The options that RocksDB really uses, as it prints them to its file LOG whenever it opens a database."""

import asyncio
import os
import re
import shutil
import sys
from contextlib import closing
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
from rocksdict import Rdict

import shardkv.storage
from shardkv.raft.errors import CorruptState
from shardkv.storage import sst, tables
from shardkv.storage.database import (
    MAX_LOG_BYTES,
    SYNC_BYTES,
    RocksOptions,
    open_database,
    read_current,
    rocks_options,
    write_current,
)
from shardkv.storage.engine import ViewGone
from shardkv.storage.reclaim import rewrite
from shardkv.storage.rocks import RocksEngine
from shardkv.wire.util import scratch
from tests.helpers.waiting import until
from tests.storage.logged_options import options_in_use
from tests.storage.rocks_files import META, filled, stream_into, table_of

TEMPORARY = {"target_file_size_base": "1234567", "max_compaction_bytes": "7654321"}
PAUSED = {"disable_auto_compactions": "1"}  # A database with tables is opened so, and resumes afterwards.
SMALL_CACHE = RocksOptions(block_cache_bytes=24 << 20)


def filter_bytes(engine: RocksEngine) -> int:
    properties = engine._db.property_value("rocksdb.aggregated-table-properties")
    return int(re.findall(r"filter block size=(\d+)", properties)[0])


def test_a_restart_keeps_the_options_and_forgets_temporary_values(tmp_path: Path) -> None:
    engine = filled(tmp_path)
    engine._db.set_options(TEMPORARY)
    first = options_in_use(engine)
    assert (first["filter_policy"], first["capacity"]) == ("bloomfilter", str(64 << 20))
    assert first["strict_bytes_per_sync"] == "1" and "CompactOnDeletion" in first["table_properties_collectors"]
    assert TEMPORARY.keys() <= first.keys()
    assert options_in_use(RocksEngine(tmp_path)) == first | PAUSED
    assert options_in_use(RocksEngine(tmp_path, SMALL_CACHE))["capacity"] == str(24 << 20)


def test_a_database_keeps_to_its_limits_for_memory_open_files_and_its_own_log(tmp_path: Path) -> None:
    limits = RocksOptions(write_buffer_bytes=32 << 20, open_files=99)
    used = options_in_use(RocksEngine(tmp_path, limits))
    memtable_bytes = int(used["write_buffer_size"])
    assert memtable_bytes * int(used["min_write_buffer_number_to_merge"]) == limits.write_buffer_bytes
    assert memtable_bytes * int(used["max_write_buffer_number"]) == 3 * limits.write_buffer_bytes
    assert int(used["max_open_files"]) == limits.open_files
    assert int(used["keep_log_file_num"]) * int(used["max_log_file_size"]) == 2 * MAX_LOG_BYTES
    assert int(used["bytes_per_sync"]) == SYNC_BYTES


def test_young_data_has_filters_and_only_older_data_is_compressed(tmp_path: Path) -> None:
    used = options_in_use(RocksEngine(tmp_path))
    assert used["memtable_whole_key_filtering"] == "1" and float(used["memtable_prefix_bloom_size_ratio"]) > 0
    assert (used["compression[0]"], used["compression[6]"]) == ("NoCompression", "LZ4")


def test_an_installed_snapshot_has_the_options_of_its_receiver(tmp_path: Path) -> None:
    sender, receiver = filled(tmp_path / "sender"), RocksEngine(tmp_path / "receiver", SMALL_CACHE)
    sender._db.set_options(TEMPORARY)

    async def move() -> None:
        source, sink = await sender.open_snapshot(), receiver.open_sink(META)
        await stream_into(source, sink, lambda data: data)
        receiver.install(META, sink)
        source.close()

    asyncio.run(move())
    sender.close()
    assert options_in_use(receiver) == options_in_use(RocksEngine(tmp_path / "new", SMALL_CACHE)) | PAUSED


def test_a_scratch_database_does_not_pass_on_its_options(tmp_path: Path) -> None:
    assert options_in_use(RocksEngine(tmp_path, RocksOptions(scratch=True)))["filter_policy"] == "nullptr"
    assert options_in_use(RocksEngine(tmp_path))["filter_policy"] != "nullptr"


def test_tables_without_filters_are_read_and_get_filters_when_they_are_compacted(tmp_path: Path) -> None:
    RocksEngine(tmp_path).close()
    with Rdict(str(tmp_path / "db-1"), rocks_options(RocksOptions(), None)) as as_in_0_7:
        as_in_0_7[b"da"] = as_in_0_7[b"dz"] = b"old"
        as_in_0_7.flush()
    with closing(RocksEngine(tmp_path)) as engine:
        assert engine.multi_get([b"da", b"dm"]) == [b"old", None] and filter_bytes(engine) == 0
        engine.write([], {b"dm": b"new"}, META)
        engine._db.compact_range(None, None)
        assert engine.multi_get([b"da", b"dm"]) == [b"old", b"new"]
        assert len(engine._db.live_files()) == 1 and filter_bytes(engine) > 0


def test_the_tables_of_a_move_have_filters(tmp_path: Path) -> None:
    with closing(RocksEngine(tmp_path)) as engine, closing(engine.table_writer()) as writer:
        writer.add({b"d%04d" % n: b"v" for n in range(1000)})
        table = writer.finish()
        assert table is not None
        engine.ingest(table, b"e", 0)
        assert filter_bytes(engine) >= 1000 * 10 / 8


def test_a_crash_while_a_table_is_read_would_leave_no_scratch_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(sst.SstWriter(rocks_options(RocksOptions(), None))) as writer:
        writer.add({b"da": b"1", b"db": b"2"})
        table = writer.finish()
    monkeypatch.setattr(scratch, "memory_directory", lambda size_bytes: str(tmp_path))
    pairs = sst.read_pairs(table)
    assert next(pairs) == (b"da", b"1") and not list(tmp_path.iterdir())
    assert list(pairs) == [(b"db", b"2")]


@pytest.mark.costly
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts the reads of a thread")
@pytest.mark.parametrize("kind", ["scan", "keys", "view", "view, behind another reader"])
def test_a_cold_scan_reads_many_blocks_at_once(tmp_path: Path, kind: str) -> None:
    def reads() -> int:
        return int(re.findall(r"syscr: (\d+)", Path("/proc/thread-self/io").read_text())[0])

    with closing(RocksEngine(tmp_path)) as engine:
        engine.write([], {b"d%04d" % n: os.urandom(4000) for n in range(500)}, META)
    with closing(RocksEngine(tmp_path)) as engine:
        view = engine.view()
        if kind == "view, behind another reader":
            next(view.scan(b"d0490"))
        before = reads()
        found = view.scan(b"d") if "view" in kind else getattr(engine, kind)(b"d", b"e")
        assert len(list(found)) == 500 and 0 < reads() - before < 30


@pytest.mark.parametrize("fills_cache", [False, True])
def test_a_view_for_one_pass_leaves_the_cache_alone(tmp_path: Path, fills_cache: bool) -> None:
    with closing(RocksEngine(tmp_path)) as engine:
        engine.write([], {b"d%04d" % n: os.urandom(4000) for n in range(500)}, META)
    with closing(RocksEngine(tmp_path)) as engine:
        assert len(list(engine.view(fills_cache).scan(b"d"))) == 500
        assert (engine.property("block-cache-usage") > 1 << 20) == fills_cache


def test_a_closed_view_cannot_be_read(tmp_path: Path) -> None:
    with closing(RocksEngine(tmp_path)) as engine:
        view = engine.view()
        view.close()
        for scan in view.scan, view.scan_back:
            with pytest.raises(ViewGone):
                list(scan(b"d"))


@pytest.mark.parametrize(("end", "pieces"), [(None, 4), (b"d08", 2), (b"d09", 3)])
def test_a_range_is_verified_in_pieces_of_time_with_as_long_a_sleep_after_each(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: bytes | None, pieces: int
) -> None:
    step, sleeps = 2**-13, list[float]()  # Each key takes one step, and a piece has four.
    monkeypatch.setattr(tables, "VERIFY_PIECE_SECONDS", 4 * step)
    monkeypatch.setattr(
        tables, "time", SimpleNamespace(perf_counter=count(0, step).__next__, sleep=sleeps.append)
    )
    with open_database(tmp_path, rocks_options(RocksOptions(), None)) as database:
        for number in range(14):
            database[b"d%02d" % number] = b"value"
        tables.verify_range(database, b"d", end, tables.no_throttle)
    assert len(sleeps) == pieces and sleeps[0] >= 4 * step


def test_an_urgent_verification_sleeps_a_tenth_of_the_time_and_leaves_the_cache_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, sleeps = count(0, 2**-13), list[float]()
    monkeypatch.setattr(tables, "time", SimpleNamespace(perf_counter=clock.__next__, sleep=sleeps.append))
    with closing(filled(tmp_path)) as engine:
        cached_bytes = engine.property("block-cache-usage")
        tables.verify_range(engine._db, b"", None, is_urgent=True)
        assert engine.property("block-cache-usage") == cached_bytes
    assert 0.08 < sum(sleeps) / next(clock) < 0.12


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda path: (path / "CURRENT").unlink(), "missing, although there is a database"),
        (lambda path: (path / "CURRENT").write_bytes(b"db-1 00000000\n"), "does not match its checksum"),
        (lambda path: shutil.rmtree(path / "db-2"), "names db-2, which is missing"),
    ],
)
def test_a_damaged_directory_never_selects_another_database(tmp_path: Path, damage, reason: str) -> None:
    """The databases that are not selected are deleted."""
    assert read_current(tmp_path) == ""
    for name in "db-1", "db-2":
        (tmp_path / name).mkdir()
        (tmp_path / name / "CURRENT").touch()
    write_current(tmp_path, "db-2")
    assert read_current(tmp_path) == "db-2"
    damage(tmp_path)
    with pytest.raises(CorruptState, match=reason):
        read_current(tmp_path)


def test_only_one_function_opens_databases() -> None:
    files = Path(shardkv.storage.__file__).parent.glob("*.py")
    assert [file.name for file in files for _ in re.findall(r"\bRdict\(", file.read_text())] == ["database.py"]


def test_the_last_reader_of_a_compacted_table_does_not_delete_it(tmp_path: Path) -> None:
    """Deleting gigabytes takes seconds, and the reader is the event loop."""
    engine = filled(tmp_path)
    table, scan = table_of(tmp_path), engine.scan(b"d", b"e")
    next(scan)
    rewrite(engine._db, (b"\0", b"\xff"))
    assert table.exists()
    scan.close()
    until(lambda: not table.exists())
    engine.close()
    # Each line of RocksDB's log has a thread's id in its second column. This thread has written the first one.
    lines = table.with_name("LOG").read_text().splitlines()
    (deletion,) = (line for line in lines if "table_file_deletion" in line)
    assert deletion.split()[1] != lines[0].split()[1]
