"""A count that uses the engine's cache equals one that reads every key, however the keys have changed."""

import asyncio
from contextlib import closing
from itertools import count
from random import Random
from types import SimpleNamespace

import pytest

from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.server.reads import pages
from shardkv.state import commands, layout, writes
from shardkv.state.ownership import ShardDescriptor
from shardkv.storage import key_counts
from shardkv.storage.memory import MemoryEngine
from shardkv.storage.rocks import RocksEngine
from shardkv.storage.tombstones import TooManyTombstones
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.frames import DELETE, DELETE_RANGE, PUT, WITH_TTL, pack_range, unpack_tally
from shardkv.wire.kv.transactions import Body
from shardkv.wire.kv.ttl import pack_with_ttl
from shardkv.wire.util.time_slice import MAX_BATCH_STEPS, SLICE_MS, TimeSlice
from tests.sim.environment.disk import SimDisk
from tests.state.versioned_groups import Groups
from tests.storage.sample_tables import table_of

WHOLE = ShardDescriptor(1)


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(key_counts, "BLOCK_KEYS", 4)


def memory_engine(_=None):
    return MemoryEngine(SimDisk(Random(1)).open())


def write(engine, changes, ranges=()):
    engine.write(ranges, changes, SnapshotMeta(engine.applied.index + 1, 1))


def filled(keys):
    engine = memory_engine()
    write(engine, {b"d%04d" % number: b"" for number in range(keys)})
    return engine


def count_page(engine, start=b"", end=b"", limit=0, time=None, descriptor=WHOLE):
    """Whether the page is the last, its cursor, its count, and the number of keys that it has read."""
    tally, scanned = pages.count_page(SimpleNamespace(engine=engine), descriptor, start, end, limit, time)
    return *unpack_tally(tally), scanned


def check_count(engine, start, end, rng):
    """Count with a clock that ends pages at random, and compare that with a scan."""
    expected = len(list(engine.keys(*layout.data_range(start, end))))
    total, is_last = 0, False
    while not is_last:
        clock = count(0, rng.choice([0, 0.1, 1, SLICE_MS]))
        is_last, start, keys, _ = count_page(engine, start, end, time=TimeSlice(clock.__next__))
        total += keys
    assert total == expected


async def install_snapshot(source, target):
    snapshot = await source.open_snapshot()
    sink = target.open_sink(snapshot.meta)
    await sink.write(await snapshot.read(0, snapshot.size))
    await sink.finish()
    target.install(snapshot.meta, sink)
    snapshot.close()


async def ingest(engine, pairs):
    table = table_of(pairs)
    if engine.has_tables:
        table = table._replace(hash=await engine.check_table(table))
    engine.ingest(table, table.last + b"\0", 0)


@pytest.mark.parametrize("open_engine", [memory_engine, RocksEngine])
@pytest.mark.parametrize("seed", range(4))
def test_counts_stay_exact_between_writes_tables_and_snapshots(open_engine, seed, tmp_path, monkeypatch):
    rng = Random(seed)
    monkeypatch.setattr(pages, "COUNT_PAGE_KEYS", [7, 1000][seed % 2])
    monkeypatch.setattr(key_counts, "MAX_CACHE_BYTES", [1500, 1 << 20][seed // 2 % 2])

    def key():
        return b"%03d" % rng.randrange(300)

    def changes(size):
        return {b"d" + key(): rng.choice([b"v", b"v", None]) for _ in range(size)}

    with closing(open_engine(tmp_path / "ours")) as engine, closing(open_engine(tmp_path / "other")) as leader:
        write(engine, changes(200))
        for step in range(1, 150):
            low, high = sorted([b"d" + key(), b"d" + key()])
            if step % 70 == 0:
                leader.write([], changes(200), SnapshotMeta(engine.applied.index + 1, 1))
                asyncio.run(install_snapshot(leader, engine))
            elif step % 25 == 0:
                asyncio.run(ingest(engine, {low + b"/%d" % step: b"v"}))
            else:
                write(engine, changes(rng.choice([1, 1, 30])), [(low, high)] if rng.random() < 0.1 else [])
            check_count(engine, *sorted([key(), key()]), rng)
            check_count(engine, b"", b"", rng)


@pytest.mark.parametrize("seed", range(4))
def test_counts_stay_exact_through_all_changes_of_a_cluster(seed, monkeypatch):
    monkeypatch.setattr(writes, "DELETE_PAGE_KEYS", 2)
    rng, groups = Random(seed), Groups(LEVEL, LEVEL)

    def check():
        for gid in groups.replicas:
            check_count(groups.machine(gid).engine, *sorted([key(), key()]), rng)
            check_count(groups.machine(gid).engine, b"", b"", rng)

    def key():
        return b"%02d" % rng.randrange(100)

    def put_many():
        for _ in range(15):
            groups.write(PUT, key(), b"v")

    def expire():
        groups.write(WITH_TTL, expiring := key(), pack_with_ttl(1, PUT, b"v"))
        check()
        for _ in range(2):
            groups.log(groups.owner(expiring)[0], commands.tick(1000, 10))

    def transact():
        stem = key()
        body = Body(writes=((DELETE, stem, b""), (PUT, stem + b"a", b"v"), (PUT, stem + b"b", b"v")))
        assert rng.choice([groups.transact, groups.transact_in_two_phases])(body)

    def move():
        moved = key()
        for _ in groups.move_in_steps(moved, 3 - groups.owner(moved)[0]):
            check()

    def split_or_merge():
        if groups.owner(b"00")[1].end:
            gid = groups.owner(b"00")[0]
            if groups.owner(b"99")[0] != gid:
                groups.move(b"99", gid)
            groups.merge(b"00", b"99", gid)
        else:
            groups.split(b"%02d" % rng.randrange(1, 99))

    def restore():
        _, shard = groups.owner(restored := key())
        while not unpack_tally(groups.write(DELETE_RANGE, shard.start or b"0", pack_range(shard.end, 0))[1])[0]:
            check()
        check()
        groups.restore(restored, [(layout.data_key(restored), b"v")])

    def delete():
        groups.write(DELETE, key())

    def delete_range():
        groups.write(DELETE_RANGE, key(), pack_range(key(), 0))

    steps = [put_many, expire, transact, move, split_or_merge, restore, delete, delete_range]
    for step in rng.sample(5 * steps, 5 * len(steps)):
        for each in (put_many, step):
            each()
            check()


def test_a_count_reads_only_the_changed_blocks_and_the_last():
    engine = filled(5000)
    assert count_page(engine) == (True, b"", 5000, 5000)
    write(engine, {b"d2500": None, b"s": b"another kind of key"})
    for blocks in (2, 1):
        is_last, _, keys, scanned = count_page(engine)
        assert (is_last, keys) == (True, 4999) and scanned <= blocks * MAX_BATCH_STEPS


def test_a_page_ends_at_its_limit_and_its_shard_although_the_cache_knows_more():
    engine = filled(1000)
    count_page(engine)
    assert count_page(engine, limit=500)[:3] == (False, b"0500", 500)
    assert count_page(engine, descriptor=ShardDescriptor(1, end=b"0500"))[:3] == (False, b"0500", 500)


def test_a_page_ends_after_an_emptied_block_when_its_time_is_up():
    engine = filled(1000)
    count_page(engine)
    write(engine, {}, [(b"d", b"d0500")])
    write(engine, {}, [(b"d0500", engine.key_counts.next_gap(b"d", b"e")[2])])
    is_last, cursor, keys, _ = count_page(engine, time=TimeSlice(count(0, SLICE_MS).__next__))
    assert (is_last, keys) == (False, 0) and cursor >= b"0500"


def test_tombstones_at_the_start_of_a_later_gap_make_the_page_start_again(monkeypatch):
    def key_batches(start, end, size):
        if end == b"e":
            raise TooManyTombstones
        yield list(engine.keys(start, end))

    engine = filled(1000)
    count_page(engine)
    write(engine, {b"d0500": None})
    monkeypatch.setattr(pages, "SCAN_PAGE_PAIRS", 1)
    monkeypatch.setattr(engine, "key_batches", key_batches)
    with pytest.raises(TooManyTombstones):
        count_page(engine)


def test_the_cache_stays_small_and_ends_once_writes_have_outweighed_it(monkeypatch):
    monkeypatch.setattr(key_counts, "MAX_CACHE_BYTES", 1000)
    engine = filled(5000)
    assert count_page(engine)[2] == 5000
    bounds = len(engine.key_counts.bounds)
    assert 0 < bounds <= 1000 // key_counts.BOUND_OVERHEAD_BYTES + 2
    write(engine, {b"s%d" % number: b"" for number in range(key_counts.BLOCK_KEYS * (bounds - 1))})
    assert engine.key_counts.bounds
    write(engine, {b"s%d" % number: b"" for number in range(bounds + 1)})
    assert not engine.key_counts.bounds


def test_writes_stop_paying_for_a_cache_whose_blocks_they_have_invalidated(monkeypatch):
    monkeypatch.setattr(key_counts, "BLOCK_KEYS", 100)
    engine, rng = filled(5000), Random(1)
    count_page(engine)
    for _ in range(10 * len(engine.key_counts.bounds)):
        write(engine, {b"d%04d" % rng.randrange(5000): b""})
    assert not engine.key_counts.bounds
    assert count_page(engine)[2] == 5000


def test_a_block_that_was_read_again_after_a_write_is_cached_again():
    cache = key_counts.KeyCounts()
    batches = [[b"a", b"a1", b"a2", b"a3"], [b"b", b"b1", b"b2", b"b3"], [b"c"]]
    list(cache.record(b"a", b"z", batches))
    cache.invalidate([], [b"a1"])
    assert cache.next_gap(b"a", b"c") == (0, b"a", b"b")

    list(cache.record(b"a", b"b", [[b"a", b"a2", b"a3"]]))
    assert cache.next_gap(b"a", b"c") == (7, b"c", b"c")


@pytest.mark.parametrize(("end", "batches"), [(b"b5", [[b"b"]]), (b"b", [])])
def test_a_small_or_empty_gap_at_the_end_of_a_range_adds_no_block(end, batches):
    cache = key_counts.KeyCounts()
    list(cache.record(b"a", b"z", [[b"a", b"a1", b"a2", b"a3"], [b"b"]]))
    list(cache.record(b"b", end, batches))
    assert cache.bounds == [b"a", b"b"]
