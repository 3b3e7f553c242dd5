"""When the prefetcher uses its threads, and how those behave on a real database."""

from __future__ import annotations

import asyncio
import threading
from math import inf
from random import Random

import pytest

from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.state.read_sets import WriteSampler, items_of_operation
from shardkv.storage import prefetch
from shardkv.storage.prefetch import OFFLOAD_FACTOR, THREADS, TRIAL_KEYS, Prefetcher, RocksBlockCache
from shardkv.storage.rocks import RocksEngine
from shardkv.wire.kv import frames
from shardkv.wire.kv.transactions import Body, pack

KEYS = [b"d%04d" % number for number in range(200)]


class TimedCache:
    """A cache without any key, whose next reads take the given times, and all further ones none."""

    def __init__(self, *seconds, size=10):
        self.now, self.seconds, self.size = 0.0, list(seconds), size
        self.prefetcher = Prefetcher(self, lambda: self.now)

    def cached_bytes(self, key):
        return None

    def load_now(self, key):
        self.now += self.seconds.pop(0) if self.seconds else 0
        return self.size


def test_reads_go_to_the_threads_only_while_they_prove_slow():
    cache = TimedCache(0.001, 0, 0.002)
    assert cache.prefetcher.cold_keys(KEYS) == [] and cache.now == 0
    cache.prefetcher.observe(0.001, [b"value"])
    assert cache.prefetcher.cold_keys(KEYS) == KEYS
    cache.now += OFFLOAD_FACTOR * 0.0011
    assert cache.prefetcher.cold_keys(KEYS) == [] and not cache.prefetcher.is_active


@pytest.mark.parametrize("cache", [TimedCache(0.5), TimedCache(*[0.001] * 100, size=1 << 20)])
def test_neither_one_pause_nor_large_values_count_as_a_slow_disk(cache):
    cache.prefetcher.observe(0.5, [b"value"])
    assert cache.prefetcher.cold_keys(KEYS) == [] and not cache.prefetcher.is_active


class GatedDatabase:
    """Its reads wait until the test lets them pass."""

    def __init__(self, value=b"v"):
        self.gate, self.entered = threading.Semaphore(0), threading.Semaphore(0)
        self.read, self._value = [], value

    def get(self, keys):
        self.read += keys
        self.entered.release()
        self.gate.acquire()
        return [self._value] * len(keys)

    def wait_for_all_threads(self):
        for _ in range(THREADS):
            assert self.entered.acquire(timeout=30)


def with_gated_cache(scenario, value=b"v"):
    database = GatedDatabase(value)
    cache = RocksBlockCache(database)
    try:
        asyncio.run(asyncio.wait_for(scenario(database, cache), 30))
    finally:
        database.gate.release(len(KEYS))
        cache.close()


def test_reads_overlap_and_short_requests_pass_long_ones():
    async def scenario(database, cache):
        long = cache.load(KEYS, inf, False)
        database.wait_for_all_threads()
        short, given_up = cache.load([b"short"], inf, False), cache.load([b"given up"], inf, False)
        given_up.cancel()
        database.gate.release()
        assert database.entered.acquire(timeout=30) and database.read[-1] == b"short"
        database.gate.release(len(KEYS))
        await asyncio.gather(long, short)
        assert sorted(database.read) == [*KEYS, b"short"]

    with_gated_cache(scenario)


def test_a_request_ends_at_its_limit_in_bytes():
    async def scenario(database, cache):
        database.gate.release(len(KEYS))
        await cache.load(KEYS, 1 << 20, False)
        assert set(KEYS[:4]) <= set(database.read) and len(database.read) <= 5 + THREADS

    with_gated_cache(scenario, bytes(1 << 18))


def test_callers_stop_waiting_for_a_disk_that_hangs(monkeypatch):
    async def scenario(database, cache):
        await cache.load(KEYS, inf, True)

    monkeypatch.setattr(prefetch, "HANG_SECONDS", 0.01)
    with_gated_cache(scenario)


def test_closing_waits_for_running_reads_and_releases_all_callers():
    async def scenario(database, cache):
        loading = cache.load(KEYS, inf, False)
        database.wait_for_all_threads()
        closing = asyncio.create_task(asyncio.to_thread(cache.close))
        while not cache._is_closed:
            await asyncio.sleep(0)
        assert not closing.done()
        database.gate.release(len(KEYS))
        await asyncio.gather(closing, loading)
        assert len(database.read) == THREADS and cache.load(KEYS, inf, False).done()

    with_gated_cache(scenario)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_real_database_is_loaded_and_can_be_closed_or_replaced_meanwhile(tmp_path, caplog, is_replaced):
    async def scenario():
        engine, source = RocksEngine(tmp_path / "engine"), RocksEngine(tmp_path / "source")
        for index, each in enumerate((engine, source), 1):
            each.write([], dict.fromkeys(KEYS, bytes([index]) * 5000), SnapshotMeta(index, 1))
            await each.flush()
        cache = engine._block_cache
        assert [cache.cached_bytes(key) for key in (KEYS[50], KEYS[99], b"e")] == [None, None, 0]
        await engine.prefetcher.load(KEYS[40:60])
        assert [cache.cached_bytes(key) for key in (KEYS[50], KEYS[99])] == [5000, None]
        snapshot = await source.open_snapshot()
        sink = engine.open_sink(snapshot.meta)
        for offset in range(0, snapshot.size, 100_000):
            await sink.write(await snapshot.read(offset, 100_000))
        await sink.finish()
        snapshot.close()
        loading = engine.prefetcher.load(KEYS * 1000)
        if is_replaced:
            engine.install(source.applied, sink)
            await loading
            assert engine.get(KEYS[0]) == b"\2" * 5000
        else:
            sink.abort()
        engine.close()
        source.close()
        await loading

    asyncio.run(asyncio.wait_for(scenario(), 30))
    assert "cannot close" not in caplog.text


@pytest.mark.parametrize("seed", range(10))
def test_a_sample_has_the_items_of_evenly_spaced_operations(seed):
    rng, sampler, sampled, operations = Random(seed), WriteSampler(), [], []
    for _ in range(5):
        sections = []
        for _ in range(rng.randint(1, 4)):
            count = rng.choice([1, 7, 64, 150])
            kinds = bytes(rng.choices([frames.DELETE, frames.INCR, frames.WITH_TTL], k=count))
            keys, values = ([rng.randbytes(rng.randint(1, 20)) for _ in kinds] for _ in range(2))
            sections.append(frames.pack_section(1, bytes(16), 0, kinds, range(count), keys, values))
            operations += zip(kinds, keys, values, strict=True)
        sampled += sampler.items(b"head" + frames.pack_frame(frames.WRITE, 1, 0, sections), False, 4)
    picked = operations[TRIAL_KEYS::TRIAL_KEYS]
    assert sampled == [item for operation in picked for item in items_of_operation(*operation, False)]


def test_no_operation_makes_a_prediction_fail():
    """An exception would stop every replica that applies the entry."""
    rng = Random(1)
    body = pack(Body(((b"read", b"v"),), (), ((frames.PUT, b"put", b"v"), (frames.DELETE, b"deleted", b""))))
    assert items_of_operation(frames.TRANSACT, b"put", body, False) == [b"dread", b"ddeleted"]
    for _ in range(5000):
        value = bytearray(rng.choice([b"", bytes(16), bytes(22)]) + body)
        for _ in range(rng.randrange(3)):
            value[rng.randrange(len(value))] = rng.choice([0, 1, 2, 255])
        value = bytes(value[: rng.choice([None, rng.randrange(len(value))])])
        items = items_of_operation(rng.randrange(26), b"key", value, True)
        assert all(item[:1] in (b"d", b"x") for item in items)
