"""RocksDB checks, ingests, hashes and merges the SST files in which shards arrive."""

import asyncio
import threading
import time
from contextlib import closing
from random import Random
from unittest.mock import Mock

import google_crc32c
import pytest

from shardkv.raft.errors import CorruptState
from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.state.incoming_tables import IncomingTables
from shardkv.state.ownership import DATA, Cursor, ShardDescriptor, State
from shardkv.storage import ingest, small_tables
from shardkv.storage.checksums import hash_file
from shardkv.storage.database import RocksOptions, open_database, rocks_options
from shardkv.storage.engine import Table
from shardkv.storage.memory import MemoryEngine
from shardkv.storage.reclaim import STEP_BYTES, CompactionLimit, rewrite
from shardkv.storage.rocks import RocksEngine
from shardkv.storage.tables import live_tables
from tests.helpers.live_files import copy_open_database
from tests.sim.environment.disk import SimDisk
from tests.storage.rocks_files import check_all, filled, flip, stream_into
from tests.storage.sample_tables import END, EVERYTHING, START, pairs_of, table_of

pytestmark = pytest.mark.versions


def receive(engine: RocksEngine, pairs: dict[bytes, bytes], durable_index: int = 0) -> None:
    table = table_of(pairs)
    engine.ingest(table._replace(hash=asyncio.run(engine.check_table(table))), END, durable_index)


def levels_within(engine: RocksEngine) -> list[int]:
    return [table["level"] for table in engine._db.live_files() if START <= table["start_key"] < END]


def wait_for_background(engine: RocksEngine) -> None:
    engine._background.submit(lambda: None).result()


@pytest.fixture
def engine(tmp_path, monkeypatch):
    monkeypatch.setattr(ingest, "MARKER_BYTES", 256 << 10)
    monkeypatch.setattr(small_tables, "SMALL_TABLE_BYTES", 256 << 10)
    monkeypatch.setattr(small_tables, "MAX_TABLES", 0)
    with closing(RocksEngine(tmp_path / "rocks")) as opened:
        faults = []
        opened.on_fault = faults.append
        yield opened
        assert all(isinstance(fault, CorruptState) for fault in faults)


def add_neighbours(engine: RocksEngine) -> dict[bytes, bytes]:
    """Put keys on both sides of the incoming range into one table of the last level."""
    neighbours = pairs_of(b"da") | pairs_of(b"dz")
    engine.write([], dict(neighbours), SnapshotMeta(1, 1))
    engine._db.compact_range(None, None)
    assert [table["level"] for table in engine._db.live_files()] == [ingest.LAST_LEVEL]
    return neighbours


def test_tables_land_in_the_last_level_between_neighbours_and_no_read_sees_the_marker(engine) -> None:
    expected = add_neighbours(engine)
    engine.prepare_ingest(START, END)
    view = engine.view()
    assert dict(engine.scan(*EVERYTHING)) == expected and not list(engine.scan_back(START, END))
    asyncio.run(engine.wait_for_ingest(20.0))
    for prefix in b"dk1", b"dk2", b"dk3":
        receive(engine, pairs_of(prefix))
    assert levels_within(engine) == [ingest.LAST_LEVEL] * 3
    assert dict(view.scan(b"")) == expected
    assert dict(engine.scan(*EVERYTHING)) == expected | pairs_of(b"dk1") | pairs_of(b"dk2") | pairs_of(b"dk3")


@pytest.mark.parametrize("span", [(b"d", b"e"), (b"d", b"d\0"), (b"dk", b"dk\0\0"), (b"dz\xff" * 9, b"e")])
def test_an_engine_that_is_closed_while_it_opens_any_gap_is_unchanged(tmp_path, monkeypatch, span) -> None:
    monkeypatch.setattr(ingest, "MARKER_BYTES", 256 << 10)
    with closing(RocksEngine(tmp_path)) as engine:
        expected = add_neighbours(engine)
        engine.prepare_ingest(*span)
    with closing(RocksEngine(tmp_path)) as engine:
        assert dict(engine.scan(*EVERYTHING)) == expected


def test_a_crash_after_an_ingest_recovers_exactly_the_applied_state(engine, tmp_path) -> None:
    applied = add_neighbours(engine) | pairs_of(b"dk1")
    engine.write([], pairs_of(b"dk1"), SnapshotMeta(2, 1))  # The copy begins with this entry.
    receive(engine, pairs_of(b"dk2"), durable_index=2)
    engine.write([], {b"mlost": b""}, SnapshotMeta(3, 1))
    copy_open_database(tmp_path / "rocks", tmp_path / "crashed")
    with closing(RocksEngine(tmp_path / "crashed")) as crashed:
        assert crashed.applied.index == 2 and dict(crashed.scan(b"dk2", END)) == pairs_of(b"dk2")
        descriptor = ShardDescriptor(1, State.PULLING, start=b"k", end=b"l", cursor=Cursor(DATA, b"dk2"))
        IncomingTables(crashed).recover([descriptor])
        assert dict(crashed.scan(*EVERYTHING)) == applied
        receive(crashed, pairs_of(b"dk2", 50))
        assert dict(crashed.scan(*EVERYTHING)) == applied | pairs_of(b"dk2", 50)


def test_scans_see_ingested_keys_in_a_range_that_was_cached_as_empty(engine) -> None:
    old = pairs_of(b"dk", 5000)
    engine.write([], dict(old), SnapshotMeta(1, 1))
    engine.write([], dict.fromkeys(old), SnapshotMeta(2, 1))
    assert not list(engine.scan(START, END)) and engine._empty_ranges.boundaries
    receive(engine, new := pairs_of(b"dk02"))
    assert dict(engine.scan(START, END)) == new == dict(engine.scan_back(START, END))


def test_ingested_tables_have_the_right_hashes_and_a_flipped_bit_is_found(engine, tmp_path) -> None:
    receive(engine, pairs_of(b"dk1", 2000))
    engine.refresh_checksums()
    (path,) = tmp_path.glob("rocks/db-*/*.sst")
    assert engine._checksums.files[path.name] == hash_file(path)
    flip(path, 100, 1)
    with pytest.raises(CorruptState, match=path.name):
        check_all(engine)


def test_small_tables_are_merged_and_no_file_is_left_over(engine, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(ingest, "MAX_SMALL_TABLES", 4)
    for n in range(4):
        receive(engine, pairs_of(b"dk%d" % n))
    wait_for_background(engine)
    assert levels_within(engine) == [ingest.LAST_LEVEL] and len(list(engine.keys(START, END))) == 400
    check_all(engine)
    assert not list(tmp_path.glob("rocks/tables/*"))
    assert asyncio.run(engine.check_table(table_of(pairs_of(b"dk5"))))  # This table is never ingested.
    engine._clean_up_after_tables()
    assert not (tmp_path / "rocks/tables").exists()


def test_a_table_is_ingested_although_the_cleanup_ran_during_its_slow_sync(engine, monkeypatch) -> None:
    monkeypatch.setattr("shardkv.storage.sst.sync_file", lambda descriptor: engine._stage.clear())
    receive(engine, pairs_of(b"dk"))
    assert dict(engine.scan(START, END)) == pairs_of(b"dk")


def test_the_check_rejects_bad_tables_and_accepts_the_next_one(engine) -> None:
    good = table_of(pairs := pairs_of(b"dk"))
    size = len(good.data)

    def with_data(data: bytes) -> Table:
        return good._replace(data=data, crc=google_crc32c.value(data))

    def flipped(at: int) -> bytes:
        return good.data[:at] + bytes([good.data[at] ^ 4]) + good.data[at + 1 :]

    bad = {
        "CRC": good._replace(data=flipped(0)),
        "first": good._replace(first=good.first + b"\0"),
        "last": good._replace(last=START),
        "tombstone": table_of(pairs, deleted=b"dk9"),
        "empty": with_data(b""),
        "truncated": with_data(good.data[:-100]),
    }
    # The filter, the index, the properties and the footer are in the last 1,500 bytes.
    for at in (*range(0, size, 4000), *range(size - 1500, size, 60)):
        bad[f"byte {at - size}"] = with_data(flipped(at))
    accepted = [table for table in bad.values() if asyncio.run(engine.check_table(table))]
    # RocksDB ignores a Bloom filter whose list of partitions is corrupt, and so does the check.
    assert len(accepted) <= 3 and all(table.data[:-1500] == good.data[:-1500] for table in accepted)
    for table in accepted:
        assert len(table.data) == size and table.data != good.data
        engine.ingest(table._replace(hash=asyncio.run(engine.check_table(table))), END, 0)
        assert engine.multi_get(list(pairs)) == list(pairs.values())
        engine.write([(START, END)], {}, engine.applied)
    receive(engine, pairs)
    assert dict(engine.scan(START, END)) == pairs


def test_a_replica_in_memory_ingests_an_sst_file() -> None:
    engine = MemoryEngine(SimDisk(Random(1)).open())
    engine.ingest(table_of(pairs_of(b"dk")), END, 0)
    assert dict(engine.scan(*EVERYTHING)) == pairs_of(b"dk")


@pytest.mark.costly
def test_opening_a_gap_does_not_rewrite_all_tables_below_a_sparse_one(engine, monkeypatch) -> None:
    monkeypatch.setattr("shardkv.storage.reclaim.STEP_BYTES", 100_000)
    database = engine._db
    for n in range(30):
        receive(engine, pairs_of(b"dk%02d" % n, 1000))
    database.set_options({"max_bytes_for_level_base": "1000000", "level0_file_num_compaction_trigger": "2"})
    before, flush, has_marker = live_tables(database), engine._flush, threading.Event()

    def flush_and_compact(applied: int) -> None:
        """RocksDB compacts the marker and the sparse keys into one table before the gap is opened."""
        has_marker.wait()
        flush(applied)
        while any(table["level"] == 0 for table in database.live_files()):
            time.sleep(0.01)

    monkeypatch.setattr(engine, "_flush", flush_and_compact)
    engine.write([], {b"dk%02d" % n: b"" for n in range(30)} | {b"dz": b""}, SnapshotMeta(1, 1))
    database.flush()
    engine.write([], {b"dz": b""}, SnapshotMeta(2, 1))
    engine.prepare_ingest(b"dk1500500\1", b"dk1500500\2")
    has_marker.set()
    wait_for_background(engine)
    assert 20 < len(before & live_tables(database)) < 30


@pytest.mark.costly
def test_dropping_a_shard_does_not_rewrite_the_shards_around_it(engine, monkeypatch) -> None:
    monkeypatch.setattr("shardkv.storage.reclaim.STEP_BYTES", 800_000)
    database = engine._db
    for n in range(30):
        receive(engine, pairs_of(b"dk%02d" % n, 1000))
    database.set_options({"max_bytes_for_level_base": "1000000"})
    before, dropped = live_tables(database), (b"dk14", b"dk17")
    engine.write([dropped], {b"dk%02d" % n: b"" for n in range(30) if not 14 <= n < 17}, SnapshotMeta(1, 1))
    engine.reclaim(*dropped)
    wait_for_background(engine)
    assert 24 <= len(before & live_tables(database)) <= 27
    assert len(list(engine.keys(START, END))) == 27 * 1001


def test_a_run_is_not_merged_again_after_another_compaction(engine) -> None:
    for n in range(3):
        receive(engine, pairs_of(b"dk%d" % n))
    rewrite(engine._db, (START, END))
    merged = live_tables(engine._db)
    engine._clean_up_after_tables()
    wait_for_background(engine)
    assert live_tables(engine._db) == merged and len(merged) == 1


def test_a_merge_skips_a_large_table_at_the_start_of_its_run(engine) -> None:
    receive(engine, pairs_of(b"dk0", 4000))
    large = live_tables(engine._db)
    for prefix in b"dk1", b"dk2":
        receive(engine, pairs_of(prefix))
    engine._clean_up_after_tables()
    wait_for_background(engine)
    assert large < live_tables(engine._db) and len(live_tables(engine._db)) == 2


def test_the_compaction_options_are_restored_after_a_gap_and_after_the_last_table(engine, tmp_path) -> None:
    def sizes() -> list[str]:
        newest = max(tmp_path.rglob("OPTIONS-*"))
        names = "max_compaction_bytes=", "target_file_size_base="
        return [line for line in newest.read_text().split() if line.startswith(names)]

    add_neighbours(engine)
    before = sizes()
    engine.prepare_ingest(START, END)
    wait_for_background(engine)
    assert sizes() == before and len(before) == 2
    receive(engine, pairs_of(b"dk"))
    wait_for_background(engine)
    assert f"max_compaction_bytes={STEP_BYTES}" in sizes()
    receive(engine, pairs_of(b"dk1\xff"))
    engine._clean_up_after_tables()
    for _ in range(2):  # The merge queues the last job.
        wait_for_background(engine)
    assert sizes() == before


def test_tables_and_compactions_go_to_the_database_of_an_installed_snapshot(engine, tmp_path) -> None:
    async def install(sender: RocksEngine) -> None:
        with closing(await sender.open_snapshot()) as source:
            sink = engine.open_sink(source.meta)
            await stream_into(source, sink, lambda data: data)
            engine.install(source.meta, sink)

    with closing(filled(tmp_path / "sender")) as sender:
        asyncio.run(install(sender))
    wait_for_background(engine)
    receive(engine, pairs := pairs_of(b"dk"))
    engine.write([(b"d", START)], {}, engine.applied)
    engine.reclaim(b"d", START)
    wait_for_background(engine)
    assert dict(engine.scan(b"d", END)) == pairs
    assert not any(b"d" <= table["start_key"] < START for table in engine._db.live_files())


def test_merges_end_when_their_database_is_closed(tmp_path) -> None:
    jobs, path = [], tmp_path / "table.sst"
    database = open_database(tmp_path / "db", rocks_options(RocksOptions(), None))
    ingester = ingest.Ingester(CompactionLimit(database), tmp_path, jobs.append, open_files=0)
    for prefix, end in (b"da", b"db"), (b"dk", END):
        path.write_bytes((table := table_of(pairs_of(prefix))).data)
        ingester.ingest(path, table, end)
    jobs.clear()
    ingester.finish()
    database.close()  # A snapshot has replaced it.
    jobs.pop()()
    assert not jobs


@pytest.mark.costly
@pytest.mark.parametrize("is_prepared", [False, True])
def test_a_follower_whose_compactions_lag_does_not_stall_its_writes(engine, tmp_path, is_prepared) -> None:
    """The leader keeps sending tables. With 40 of them in level 0, RocksDB would block the event loop."""
    expected, may_continue = add_neighbours(engine), threading.Event()
    engine._db.set_options({"disable_auto_compactions": "true"})
    engine._submit(may_continue.wait)
    try:
        if is_prepared:
            engine.prepare_ingest(START, END)
        for n in range(25):
            engine.ingest(table_of(pairs := pairs_of(b"dk%02d" % n)), END, 0)
            expected |= pairs
        assert len(levels_within(engine)) == (0 if is_prepared else ingest.CROWDED_TABLES)
        assert dict(engine.scan(*EVERYTHING)) == expected and not list(tmp_path.glob("rocks/tables/*"))
    finally:
        may_continue.set()
    wait_for_background(engine)
    if is_prepared:
        receive(engine, pairs := pairs_of(b"dk50"))
        expected |= pairs
        assert set(levels_within(engine)) == {ingest.LAST_LEVEL}
    asyncio.run(engine.flush())
    assert dict(engine.scan(*EVERYTHING)) == expected


def test_a_gap_is_reopened_after_the_first_table_that_misses_the_last_level(engine, monkeypatch) -> None:
    monkeypatch.setattr(ingest, "TABLE_BYTES", 5000)
    expected = add_neighbours(engine)
    for prefix in b"dk1", b"dk2":
        receive(engine, pairs := pairs_of(prefix))
        expected |= pairs
        wait_for_background(engine)
    assert levels_within(engine)[-1:] == [ingest.LAST_LEVEL] and engine._ingester._missed_bytes == 0
    assert dict(engine.scan(*EVERYTHING)) == expected


def test_a_few_misses_without_a_spanning_table_open_no_gap(engine, monkeypatch) -> None:
    monkeypatch.setattr(ingest, "TABLE_BYTES", 25_000)
    engine._db.set_options({"disable_auto_compactions": "true"})
    monkeypatch.setattr(engine._ingester, "_open_gap", open_gap := Mock())
    for prefix in b"dk1", b"dk2", b"dk3":
        receive(engine, pairs_of(prefix))
    engine.write([(b"dk4", END)], {}, SnapshotMeta(1, 1))  # No table can pass this tombstone.
    for prefix, calls in (b"dk4", 0), (b"dk5", 0), (b"dk6", 1):
        receive(engine, pairs_of(prefix))
        assert open_gap.call_count == calls


def test_a_crash_loses_no_applied_pairs_that_were_written_instead_of_ingested(engine, tmp_path) -> None:
    engine._ingester._opening.add(END)
    receive(engine, pairs_of(b"dk1"))
    engine._ingester._opening.clear()
    engine.write([], {}, SnapshotMeta(1, 1))
    receive(engine, pairs_of(b"dk2"))
    for name, expected in ("unflushed", {}), ("flushed", pairs_of(b"dk1")):
        wait_for_background(engine)
        copy_open_database(tmp_path / "rocks", tmp_path / name)
        with closing(RocksEngine(tmp_path / name)) as crashed:
            cursor = Cursor(DATA, b"dk2" if crashed.applied.index else START)
            IncomingTables(crashed).recover(
                [ShardDescriptor(1, State.PULLING, start=b"k", end=b"l", cursor=cursor)]
            )
            assert dict(crashed.scan(*EVERYTHING)) == expected
        asyncio.run(engine.flush())


def test_misses_do_not_add_up_across_a_table_that_reaches_the_last_level(engine, monkeypatch) -> None:
    monkeypatch.setattr(ingest, "TABLE_BYTES", 15_000)
    engine._db.set_options({"disable_auto_compactions": "true"})
    monkeypatch.setattr(engine._ingester, "_on_miss", on_miss := Mock(wraps=engine._ingester._on_miss))
    monkeypatch.setattr(engine._ingester, "_open_gap", open_gap := Mock())
    for prefix in b"dk1", b"dk2", b"dk3":
        if prefix != b"dk2":  # The table cannot pass this tombstone.
            engine._db.delete_range(prefix, prefix + b"1")
        receive(engine, pairs_of(prefix))
    assert on_miss.call_count == 2 and not open_gap.called


@pytest.mark.parametrize(
    "compact",
    [
        lambda engine: engine.prepare_ingest(b"dk2", END),
        lambda engine: engine.reclaim(b"da", b"db"),
        lambda engine: asyncio.run(engine.free_space((b"da", b"db"), 1 << 30)),
    ],
    ids=["a gap", "a dropped shard", "deleted keys"],
)
def test_compactions_stay_small_after_a_manual_one_while_tables_arrive(engine, tmp_path, compact) -> None:
    add_neighbours(engine)
    receive(engine, pairs_of(b"dk1"))
    compact(engine)
    wait_for_background(engine)
    assert f"max_compaction_bytes={STEP_BYTES}" in max(tmp_path.rglob("OPTIONS-*")).read_text().split()
