"""Reads over many tombstones are correct, run in short pieces, and cost in proportion to what they return."""

import asyncio
import random
from pathlib import Path

import pytest

from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.storage import rocks, tables, tombstones
from shardkv.storage.memory import MemoryEngine
from shardkv.storage.rocks import RocksEngine
from shardkv.storage.tombstones import EmptyRanges, TooManyTombstones
from tests.helpers.cases import cases
from tests.helpers.runners import on_a_real_loop
from tests.helpers.waiting import until
from tests.sim.world import World, in_world
from tests.storage.rocks_files import META, filled, stream_into


def put(engine, changes):
    engine.write([], changes, SnapshotMeta(engine.applied.index + 1, 1))


def in_pieces(read, *ends):
    """The complete result, and how often the read had to yield."""
    pauses = 0
    while True:
        try:
            return list(read(*ends, in_pieces=True)), pauses
        except TooManyTombstones:
            pauses += 1


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(20), fast=5))
def test_cached_empty_ranges_never_hide_a_key(seed):
    rng, gaps, empty = random.Random(seed), EmptyRanges(), set()
    for _ in range(300):
        low, high = sorted(rng.sample(range(40), 2))
        if rng.random() < 0.5:
            gaps.add(b"%02d" % low, b"%02d" % high)
            empty |= set(range(low, high))
        else:
            gaps.invalidate({b"%02d" % low: b"", b"%02d" % high: None})
            empty.discard(low)
        for key in range(40):
            after, before = int(gaps.after(b"%02d" % key)[:2]), gaps.before(b"%02d" % key)
            assert set(range(key, after)) <= empty
            assert set(range(int(before[:2]) + before.endswith(b"\0"), key)) <= empty
            if key in empty and key + 1 in empty:
                assert after > key


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(6), fast=1))
def test_reads_over_runs_of_tombstones_are_correct(seed, tmp_path: Path, monkeypatch):
    """With tiny limits, every read meets runs, cached empty ranges and yields. A dictionary is the
    reference.
    """
    monkeypatch.setattr(rocks, "MIN_RUN_TOMBSTONES", 2)
    monkeypatch.setitem(vars(tombstones.OPTIONS), "piece_tombstones", 100)
    monkeypatch.setitem(vars(tombstones.OPTIONS), "check_after_tombstones", 150)
    monkeypatch.setitem(vars(tombstones.OPTIONS), "sample_stride", 10)
    rng, engine, truth = random.Random(seed), RocksEngine(tmp_path / "db"), dict[bytes, bytes]()

    def batched_keys(start, end, *_, **__):
        return (key for batch in engine.key_batches(start, end, lambda: 7) for key in batch)

    for step in range(400):
        keys = [b"d%03d" % n for n in range(rng.randrange(300), 300)][: rng.choice((1, 5, 80))]
        low, high = sorted(rng.choices([b"d", b"d1", b"d150", b"e", *keys], k=2))
        match rng.randrange(4):
            case 0:
                put(engine, dict.fromkeys(keys, b"%d" % step))
                truth |= dict.fromkeys(keys, b"%d" % step)
            case 1 | 2:
                put(engine, dict.fromkeys(keys))
                truth = {key: value for key, value in truth.items() if key not in keys}
            case 3:
                engine.write([(low, high)], {}, SnapshotMeta(engine.applied.index + 1, 1))
                truth = {key: value for key, value in truth.items() if not low <= key < high}
        there = sorted((key, value) for key, value in truth.items() if low <= key < high)
        assert list(engine.scan(low, high)) == there
        assert list(engine.scan_back(low, high)) == there[::-1]
        assert in_pieces(engine.scan, low, high)[0] == there
        assert in_pieces(engine.scan_back, low, high)[0] == there[::-1]
        assert in_pieces(engine.keys, low, high)[0] == [key for key, _ in there]
        assert in_pieces(batched_keys, low, high)[0] == [key for key, _ in there]
    engine.close()


@pytest.mark.costly
@pytest.mark.parametrize("back", [False, True])
@pytest.mark.parametrize("name", cases([b"dlog/%08d", b"dlog\0\0%08d"], fast=1))
def test_a_client_read_skips_many_tombstones_in_short_pieces(tmp_path: Path, monkeypatch, name, back):
    # Prevent the early flush, which would remove the tombstones.
    monkeypatch.setitem(vars(tombstones.OPTIONS), "check_after_tombstones", 1 << 30)
    engine, crossed = RocksEngine(tmp_path / "db"), list[int]()
    monkeypatch.setattr(
        rocks, "open_iterator", lambda *given: crossed.append(given[2]) or tables.open_iterator(*given)
    )
    names = [name % n for n in range(60_000)]
    put(engine, dict.fromkeys(names, b""))
    put(engine, dict.fromkeys(names))
    put(engine, {b"dbefore": b"x", b"dother": b"x"})
    read, ends = (engine.scan_back, (b"d", b"dlog0")) if back else (engine.scan, (b"dlog", b"e"))
    found, pauses = in_pieces(read, *ends)
    assert found == [(b"dbefore" if back else b"dother", b"x")]
    assert pauses >= len(names) / tombstones.OPTIONS.piece_tombstones / tombstones.OPTIONS.pieces_per_call
    assert set(crossed) == {tombstones.MIN_RUN_TOMBSTONES, tombstones.OPTIONS.piece_tombstones}, (
        "no call into RocksDB may cross more"
    )
    assert (
        crossed.count(tombstones.OPTIONS.piece_tombstones)
        < 20 * len(names) / tombstones.OPTIONS.piece_tombstones
    )
    assert in_pieces(read, *ends) == (found, 0), "the empty range is cached now"
    engine.close()


@pytest.mark.costly
def test_a_size_estimate_skips_many_tombstones_in_short_pieces(tmp_path: Path, monkeypatch):
    """The leader estimates sizes on its event loop, and the first live key lies after all the tombstones."""
    monkeypatch.setitem(vars(tombstones.OPTIONS), "check_after_tombstones", 1 << 30)
    monkeypatch.setattr(tables, "RETRY_BOUNDS_SECONDS", 0.0)
    engine, crossed = RocksEngine(tmp_path / "db"), list[int]()
    names = [b"djob/%08d" % n for n in range(30_000)]
    put(engine, dict.fromkeys(names, b""))
    put(engine, dict.fromkeys(names) | {b"dlast/%03d" % n: bytes(1000) for n in range(1000)})
    asyncio.run(engine.flush())
    monkeypatch.setattr(
        rocks, "open_iterator", lambda *given: crossed.append(given[2]) or tables.open_iterator(*given)
    )
    found = [engine.estimate_bytes(b"dlast", b"e") for _ in range(100)]
    assert set(crossed) == {tombstones.MIN_RUN_TOMBSTONES, tombstones.OPTIONS.piece_tombstones}, (
        "no call into RocksDB may cross more"
    )
    assert found[0] < found[-1] and engine.estimate_bytes(b"d", b"dlast") == 0, (
        "the estimate finally knows the first key"
    )
    engine.close()


@pytest.mark.costly
def test_interleaved_reads_over_different_runs_do_not_delay_each_other(tmp_path: Path, monkeypatch):
    monkeypatch.setitem(vars(tombstones.OPTIONS), "check_after_tombstones", 1 << 30)
    monkeypatch.setitem(vars(tombstones.OPTIONS), "piece_tombstones", 1000)
    engine, crossed = RocksEngine(tmp_path / "db"), list[int]()
    first = engine._skipper._first
    monkeypatch.setattr(
        engine._skipper, "_first", lambda start, end, limit: crossed.append(limit) or first(start, end, limit)
    )
    queues = [b"dtenant-%d/region/queue/" % n for n in range(3)]
    names = [queue + b"%08d" % n for queue in queues for n in range(10_000)]
    put(engine, dict.fromkeys(names, b""))
    put(engine, dict.fromkeys(names) | {queue + b"last": b"" for queue in queues})
    waiting = list(queues)
    while waiting:
        queue = waiting.pop(0)
        try:
            assert next(engine.scan(queue, b"e", in_pieces=True))[0] == queue + b"last"
        except TooManyTombstones:
            waiting.append(queue)
    assert set(crossed) == {1000}, "no call into RocksDB may cross more"
    engine.close()


@pytest.mark.costly
def test_cached_empty_ranges_are_dropped_with_their_database(tmp_path: Path):
    """A snapshot brings keys into a range that this replica had cached as empty."""
    sending_engine, target = filled(tmp_path / "sender"), RocksEngine(tmp_path / "receiver")
    there = list(sending_engine.scan(b"d", b"e"))
    put(target, dict.fromkeys([key for key, _ in there], b""))
    put(target, dict.fromkeys([key for key, _ in there]))
    assert list(target.scan(b"d", b"e")) == list(target.scan_back(b"d", b"e")) == []

    async def install() -> None:
        source, sink = await sending_engine.open_snapshot(), target.open_sink(META)
        await stream_into(source, sink, lambda data: data)
        target.install(META, sink)
        source.close()

    asyncio.run(install())
    assert list(target.scan(b"d", b"e")) == there and list(target.scan_back(b"d", b"e")) == there[::-1]
    sending_engine.close()
    target.close()


@on_a_real_loop
async def test_all_reads_see_a_write_at_once(tmp_path: Path):
    """While an event loop runs, writes reach RocksDB a moment later."""
    engine = RocksEngine(tmp_path / "db")
    for n, read in enumerate(
        (engine.scan, engine.scan_back, engine.keys, lambda low, _: engine.view().scan(low))
    ):
        put(engine, {b"d%d" % n: b""})
        assert len(list(read(b"d", b"e"))) == n + 1
    engine.close()


@pytest.mark.costly
def test_taking_the_first_key_costs_the_same_however_many_were_taken_before(tmp_path: Path, monkeypatch):
    monkeypatch.setitem(vars(tombstones.OPTIONS), "check_after_tombstones", 1 << 30)
    engine = RocksEngine(tmp_path / "db")
    names = [b"djob/%08d" % n for n in range(20_000)]
    put(engine, dict.fromkeys(names, b""))
    crossed = list[bytes]()
    cross = engine._skipper.skip
    monkeypatch.setattr(
        engine._skipper, "skip", lambda start, *rest: crossed.append(start) or cross(start, *rest)
    )
    for name in names[:5000]:
        assert next(engine.scan(b"djob/", b"djob0"))[0] == name
        put(engine, {name: None})
    assert len(crossed) <= 2 * 5000 / tombstones.MIN_RUN_TOMBSTONES, (
        "a key in memory counts twice, for its value and its tombstone"
    )
    assert crossed == sorted(set(crossed)), "no deleted key is crossed twice"
    engine.close()


@pytest.mark.costly
def test_a_table_with_a_long_run_of_tombstones_is_compacted_automatically(tmp_path: Path):
    engine = RocksEngine(tmp_path / "db")
    names = [b"djob/%08d" % n for n in range(2 * tombstones.OPTIONS.check_after_tombstones)]
    put(engine, dict.fromkeys(names, b"") | {b"dlast": b""})
    for at in range(0, len(names), 1000):
        put(engine, dict.fromkeys(names[at : at + 1000]))

    def marks() -> int:
        return sum(table["num_deletions"] for table in engine._db.live_files())

    until(
        lambda: engine._db.live_files() and marks() < tombstones.OPTIONS.check_after_tombstones / 10, seconds=20
    )
    engine.close()


@pytest.mark.costly
def test_reads_that_have_to_yield_return_the_same_results(monkeypatch):
    """The in-memory engine has no tombstones, so here it simulates a run at any position."""
    rng, pauses = random.Random(5), [0]

    def pausing(read):
        def paused(self, start, end, in_pieces=False):
            for found in read(self, start, end):
                if in_pieces and rng.random() < 0.01:
                    pauses[0] += 1
                    raise TooManyTombstones
                yield found

        return paused

    for name in ("scan", "keys"):
        monkeypatch.setattr(MemoryEngine, name, pausing(getattr(MemoryEngine, name)))

    @in_world(groups=(1, 2), controllers=1, shards=4)
    async def scenario(world: World) -> None:
        clerk = world.clerk()
        names = [b"%c%02d" % (first, n) for first in b"\x10\x50\x90\xd0" for n in range(50)]
        for name in names:
            await clerk.put(name, name)
        for _ in range(20):
            assert [key async for key, _ in clerk.scan()] == names
            assert [key async for key in clerk.scan(names[30], names[170], keys_only=True)] == names[30:170]
            assert await clerk.count() == len(names)
            async with clerk.transaction() as tx:
                assert len(await tx.scan(names[0], names[49])) == 49
                tx.put(names[0], b"49")

    scenario()
    assert pauses[0] > 100


def test_an_early_flush_is_delayed_while_earlier_ones_keep_compactions_busy() -> None:
    """Otherwise a million keys that expire at once would rewrite the whole database after every 10,000 of
    them.
    """
    runs, keys = tombstones.TombstoneCounter(), [b"k"] * tombstones.OPTIONS.check_after_tombstones
    assert runs.add(keys, 0)
    runs.take()
    runs.start_cooldown(3600 * tombstones.OPTIONS.compaction_bytes_per_second)
    asked = [runs.add(keys, 0) for _ in range(10)]
    assert not any(asked[:-1]) and asked[-1], "a long run would delay the read that has to cross it"


@pytest.mark.costly
@pytest.mark.parametrize("direction", ["scan", "scan_back"])
def test_a_read_crosses_tombstones_that_differ_only_in_trailing_zeros(tmp_path, direction):
    engine = RocksEngine(tmp_path / "db")
    keys = [b"d5" + bytes(length) for length in range(600)]
    for _ in range(5):
        put(engine, dict.fromkeys(keys, b""))
        put(engine, dict.fromkeys(keys))
    put(engine, {b"d1": b"first", b"d9": b"last"})
    found, pauses = in_pieces(getattr(engine, direction), b"d", b"e")
    engine.close()
    assert dict(found) == {b"d1": b"first", b"d9": b"last"}
    assert pauses > 0
