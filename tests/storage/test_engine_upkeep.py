"""What a RocksDB engine compacts, hashes and deletes by itself, and when."""

import asyncio
from concurrent.futures import Executor, Future
from contextlib import closing
from random import Random
from unittest.mock import Mock

import pytest

from shardkv.raft.errors import CorruptState
from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.storage import reclaim, rocks, tombstones
from shardkv.storage.database import RocksOptions
from shardkv.storage.engine import ViewGone
from shardkv.storage.rocks import RocksEngine
from shardkv.storage.tables import no_throttle, read_durable_value
from shardkv.storage.tombstones import TombstoneOptions
from tests.helpers.runners import on_a_real_loop
from tests.sim.environment.virtual_time import in_virtual_time
from tests.storage.rocks_files import META, flip, stream_into, table_of

DELAY_SECONDS = 10
PAIRS = {b"d%02d" % number: Random(number).randbytes(1000) for number in range(40)}
DELETIONS = dict.fromkeys(PAIRS)
NEXT = SnapshotMeta(META.index + 1, META.term)


class InlineExecutor(Executor):
    """Finishes background work before `submit` returns."""

    def submit(self, work, *arguments):
        future = Future()
        future.set_result(work(*arguments))
        return future


@pytest.fixture(autouse=True)
def small_and_deterministic(monkeypatch):
    monkeypatch.setattr(rocks, "ThreadPoolExecutor", lambda *_, **__: InlineExecutor())
    monkeypatch.setattr(rocks, "RECLAIM_DELAY_SECONDS", (DELAY_SECONDS, DELAY_SECONDS))
    monkeypatch.setattr(rocks, "MIN_RUN_TOMBSTONES", 5)
    monkeypatch.setattr(reclaim, "MIN_DEAD_BYTES", 1000)
    monkeypatch.setattr(reclaim, "MIN_DEAD_FRACTION", 0.01)  # A memtable's overhead exceeds all of `PAIRS`.
    monkeypatch.setattr("shardkv.storage.checksum_updater.HASH_SLEEP_SECONDS", 0)


@pytest.fixture
def directory(tmp_path):
    """A closed engine with `PAIRS` in one table."""
    with closing(RocksEngine(tmp_path / "engine")) as engine:
        engine.write([], dict(PAIRS), META)
    return tmp_path / "engine"


@pytest.fixture
def engine(directory):
    with closing(RocksEngine(directory)) as engine:
        yield engine


def is_freed(engine):
    return engine.property("live-sst-files-size") < 5000


def has_new_hashes(engine, before):
    return bool(engine.files().keys() - before.keys())


def table_with(engine, key):
    with closing(engine.table_writer()) as writer:
        writer.add({key: b"ingested"})
        return writer.finish()


# ---- Deleted data


@in_virtual_time
async def test_deleted_keys_are_reported_at_once_and_freed_after_a_delay(engine):
    before = engine.files()
    engine.on_deleted = Mock()
    engine.write([], DELETIONS, NEXT)
    engine.on_deleted.assert_any_call(b"d00", 1, 1003)
    await asyncio.sleep(DELAY_SECONDS - 1)
    assert not is_freed(engine)
    await asyncio.sleep(2)
    assert is_freed(engine)
    assert has_new_hashes(engine, before)


@in_virtual_time
async def test_the_timers_for_dropped_ranges_and_ingested_tables_wait_while_the_disk_is_full(engine):
    engine.is_disk_full = lambda: True
    engine._ingester.finish = Mock()
    engine.write([(b"d", b"e")], {}, NEXT)
    engine.reclaim(b"d", b"e")
    engine._postpone_end_of_tables()
    await asyncio.sleep(3 * DELAY_SECONDS)
    assert not is_freed(engine) and not engine._ingester.finish.called
    engine.is_disk_full = lambda: False
    await asyncio.sleep(DELAY_SECONDS + 1)
    assert is_freed(engine) and engine._ingester.finish.called


@pytest.mark.parametrize("is_scratch", [False, True])
@in_virtual_time
async def test_deleted_keys_are_freed_after_a_restart_except_in_a_scratch_database(directory, is_scratch):
    with closing(RocksEngine(directory)) as engine:
        engine.write([], DELETIONS, NEXT)
    with closing(RocksEngine(directory, RocksOptions(scratch=is_scratch))) as engine:
        await asyncio.sleep(DELAY_SECONDS + 1)
        assert is_freed(engine) is not is_scratch


@in_virtual_time
async def test_closing_frees_a_dropped_range_without_its_delay(directory):
    with closing(RocksEngine(directory)) as engine:
        engine.write([(b"d", b"e")], {}, NEXT)
        engine.reclaim(b"d", b"e")
    with closing(RocksEngine(directory)) as engine:
        assert is_freed(engine)


COMPACTIONS = {
    "reclaim": lambda engine: engine.reclaim(b"d", b"e"),
    "reclaim_at_once": lambda engine: engine.reclaim_at_once(b"d", b"e"),
    "free_space": lambda engine: asyncio.run(engine.free_space((b"d", b"e"), 1 << 30)),
}


@pytest.mark.parametrize("name", COMPACTIONS)
def test_a_compaction_frees_space_and_hashes_its_output(engine, name):
    before = engine.files()
    engine.write([(b"d", b"e")], {}, NEXT)
    COMPACTIONS[name](engine)
    assert is_freed(engine)
    assert has_new_hashes(engine, before)


def test_deleted_keys_and_deleted_ranges_are_both_listed_for_compaction(engine):
    engine.take_deleted(b"d", b"e")
    engine.write([], {b"d10": None}, NEXT)
    engine.write([(b"d20", b"d30")], {}, NEXT)
    assert engine.take_deleted(b"d", b"e") == [(b"d10", b"d30")]


@pytest.mark.parametrize(("run_length", "is_flushed"), [(2, False), (10, True)])
def test_tombstones_are_dropped_early_if_a_quarter_of_them_form_runs(
    engine, monkeypatch, run_length, is_flushed
):
    monkeypatch.setattr(tombstones, "OPTIONS", TombstoneOptions(check_after_tombstones=40, sample_stride=10))
    before = engine.files()
    run = [b"c%d" % number for number in range(run_length)]
    scattered = [key + b"x" for key in PAIRS][run_length:]
    engine.write([], dict.fromkeys(run + scattered), NEXT)
    assert has_new_hashes(engine, before) is is_flushed
    assert engine.uncompacted_tables() == (0 if is_flushed else 1)


def test_range_tombstones_cause_a_flush_but_no_rewrite_of_large_tables(engine, monkeypatch):
    monkeypatch.setattr(tombstones, "OPTIONS", TombstoneOptions(check_after_tombstones=40))
    monkeypatch.setattr(rocks, "MAX_REWRITE_BYTES", 10_000)
    engine.write([(b"x", b"y")], {max(PAIRS): None}, NEXT)
    assert engine.uncompacted_tables() == 2


def test_scans_cross_a_run_of_tombstones_and_see_later_keys_in_it(engine):
    engine.write([], dict.fromkeys(list(PAIRS)[1:-1]), NEXT)
    assert [key for key, _ in engine.scan_back(b"d", b"e")] == [b"d39", b"d00"]
    engine.write([], {b"d20": b"new"}, NEXT)
    assert list(engine.keys(b"d", b"e")) == [b"d00", b"d20", b"d39"]
    assert engine.estimate_bytes(b"d", b"e") > 0


# ---- Starting and stopping


@pytest.mark.parametrize(("index", "is_kept"), [(META.index, False), (NEXT.index, True)])
def test_arrived_tables_are_kept_until_the_state_reaches_their_index(directory, index, is_kept):
    arrived = directory / f"arrived-{index}"
    arrived.mkdir()
    with closing(RocksEngine(directory)) as engine:
        assert arrived.exists() is is_kept
        engine.write([], {}, NEXT)
        assert not arrived.exists()


def test_a_start_deletes_what_an_interrupted_first_start_has_left(tmp_path):
    (tmp_path / "db-1").mkdir()
    (tmp_path / "incoming-1").mkdir()
    RocksEngine(tmp_path).close()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["CURRENT", "db-1"]


def test_a_changed_file_is_found_by_a_check_and_by_the_next_start(directory):
    with closing(RocksEngine(directory)) as engine:
        faults = []
        engine.on_fault = faults.append
        flip(directory / "db-1" / "IDENTITY", 0)
        with pytest.raises(CorruptState) as raised:
            engine.check_file("IDENTITY", no_throttle)
        assert faults == [raised.value]
    with pytest.raises(CorruptState, match="IDENTITY"):
        RocksEngine(directory)


def test_closing_ends_views_and_deletes_staged_tables(directory):
    with closing(RocksEngine(directory)) as engine:
        view = engine.view()
        assert asyncio.run(engine.check_table(table_with(engine, b"k")))
    assert not (directory / "tables").exists()
    with pytest.raises(ViewGone):
        next(view.scan(b""))


# ---- Durability


@on_a_real_loop
async def test_another_reader_sees_a_write_only_after_a_flush(engine, directory):
    engine.write([], {b"k": b"value"}, NEXT)
    assert read_durable_value(directory, b"k") == (META, b"")
    assert await engine.flush() == NEXT.index
    assert read_durable_value(directory, b"k") == (NEXT, b"value")


def test_a_new_directory_has_no_durable_value(tmp_path):
    assert read_durable_value(tmp_path, b"k") == (SnapshotMeta(0, 0), b"")


def test_another_reader_names_a_corrupt_table_by_its_real_path(directory):
    flip(table_of(directory), 100)
    with pytest.raises(CorruptState) as raised:
        read_durable_value(directory, b"d00")
    assert raised.value.file == str(table_of(directory))


@pytest.mark.parametrize("required", [META, NEXT])
@in_virtual_time
async def test_an_ingest_flushes_only_if_it_depends_on_unflushed_writes(engine, directory, required):
    engine.write([], {b"c": b"value"}, NEXT)
    engine.ingest(table_with(engine, b"k"), b"l", required.index)
    assert read_durable_value(directory, b"k") == (required, b"ingested")


@in_virtual_time
async def test_preparing_an_ingest_flushes_earlier_writes(engine, directory):
    engine.write([], {b"c": b"value"}, NEXT)
    engine.prepare_ingest(b"k", b"l")
    assert read_durable_value(directory, b"c") == (NEXT, b"value")


@in_virtual_time
async def test_the_staging_directory_is_deleted_once_no_table_has_arrived_for_a_while(engine, directory):
    engine.ingest(table_with(engine, b"k1"), b"l", 0)
    await asyncio.sleep(DELAY_SECONDS - 1)
    engine.ingest(table_with(engine, b"k2"), b"l", 0)
    await asyncio.sleep(DELAY_SECONDS - 1)
    assert (directory / "tables").exists()
    await asyncio.sleep(2)
    assert not (directory / "tables").exists()


# ---- Snapshots


@on_a_real_loop
async def test_two_snapshots_can_be_open_at_different_entries(engine):
    with closing(await engine.open_snapshot()) as older:
        engine.write([], {}, NEXT)
        with closing(await engine.open_snapshot()) as newer:
            assert (older.meta, newer.meta) == (META, NEXT)


@on_a_real_loop
async def test_an_install_is_durable_and_ends_the_old_database_with_its_views(engine, tmp_path):
    target = tmp_path / "target"
    with closing(RocksEngine(target)) as receiver, closing(await engine.open_snapshot()) as source:
        view = receiver.view()
        abandoned = receiver.open_sink(META)
        sink = receiver.open_sink(META)
        abandoned.abort()
        await stream_into(source, sink, bytes)
        receiver.install(META, sink)
        assert read_durable_value(target, b"d00") == (META, PAIRS[b"d00"])
        assert not (target / "db-1").exists()
        with pytest.raises(ViewGone):
            next(view.scan(b""))
