"""When the prefetcher uses its threads, and how those behave on a real database."""

import asyncio
import threading
import weakref
from contextlib import closing
from itertools import count
from math import inf
from random import Random

import pytest

from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.state.read_sets import WriteSampler, items_of_operation
from shardkv.storage import prefetch, rocks
from shardkv.storage.prefetch import (
    HANG_SECONDS,
    LARGE_VALUE_BYTES,
    MAX_KEYS_PER_READ,
    OFFLOAD_FACTOR,
    SECONDS_PER_BYTE,
    SECONDS_PER_KEY,
    SLOW_READ_SECONDS,
    THREADS,
    TRIAL_KEYS,
    Prefetcher,
    RocksBlockCache,
)
from shardkv.storage.rocks import RocksEngine
from shardkv.wire.kv import frames
from shardkv.wire.kv.transactions import Body, pack
from tests.helpers.runners import on_a_real_loop, run_with
from tests.storage.rocks_files import META, stream_into

KEYS = [b"d%04d" % number for number in range(200)]
SLOW = 1 / 128  # The seconds of a slow read. Sums of them have no rounding errors.


class TimedCache:
    """A cache that begins empty, whose next reads take the given times, and all further ones none."""

    def __init__(self, *seconds, size=10):
        self.now, self.seconds, self.size = 0.0, list(seconds), size
        self.cached, self.timed = {}, []
        self.prefetcher = Prefetcher(self, lambda: self.now)

    def on_trial(self):
        self.prefetcher.observe(1.0, [b"value"])
        return self

    def cached_bytes(self, key):
        return self.cached.get(key)

    def load_now(self, key):
        self.timed.append(key)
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


@pytest.mark.parametrize("values", [[], [None], [b"v"], [bytes(100_000), None, bytes(50_000)]])
def test_a_read_is_slow_only_beyond_the_allowance_for_its_keys_and_bytes(values):
    prefetcher, size = TimedCache().prefetcher, sum(len(value or b"") for value in values)
    allowance = SLOW_READ_SECONDS + len(values) * SECONDS_PER_KEY + size * SECONDS_PER_BYTE
    prefetcher.observe(allowance, values)
    assert not prefetcher.is_active
    prefetcher.observe(allowance + 1e-6, values)
    assert prefetcher.is_active


def test_a_database_in_memory_is_never_prefetched():
    prefetcher = Prefetcher()
    prefetcher.observe(1.0, [b"value"])
    prefetcher.sample(KEYS)
    assert not prefetcher.is_active and prefetcher.cold_keys(KEYS) == [] and prefetcher.load(KEYS) is None


@pytest.mark.parametrize("is_still_slow", [False, True])
def test_offloading_lasts_for_a_multiple_of_the_faster_read_and_then_needs_a_new_trial(is_still_slow):
    cache = TimedCache(SLOW, 4 * SLOW, *[SLOW, SLOW] * is_still_slow).on_trial()
    assert cache.prefetcher.cold_keys(KEYS) == KEYS
    cache.now += (OFFLOAD_FACTOR - 1) * SLOW
    assert cache.prefetcher.cold_keys(KEYS) == KEYS and len(cache.timed) == 2
    cache.now += SLOW
    assert cache.prefetcher.cold_keys(KEYS) == (KEYS if is_still_slow else [])


def test_a_new_trial_does_not_count_the_slow_reads_of_the_last_one():
    cache = TimedCache(SLOW, SLOW, SLOW).on_trial()
    assert cache.prefetcher.cold_keys(KEYS) == KEYS
    cache.now += OFFLOAD_FACTOR * SLOW
    assert cache.prefetcher.cold_keys(KEYS) == []


def test_a_trial_adds_up_the_slow_reads_of_several_calls_whatever_is_reported_between_them():
    cache = TimedCache(SLOW, 0, SLOW).on_trial()
    assert cache.prefetcher.cold_keys(KEYS[:2]) == []
    cache.prefetcher.observe(1.0, [b"value"])
    assert cache.prefetcher.cold_keys(KEYS[2:3]) == KEYS[2:3]


@pytest.mark.parametrize(("keys", "calls"), [(0, TRIAL_KEYS), (1, TRIAL_KEYS), (TRIAL_KEYS // 2, 2)])
def test_a_trial_without_slow_reads_ends_after_its_number_of_keys(keys, calls):
    prefetcher = TimedCache().on_trial().prefetcher
    for _ in range(calls):
        assert prefetcher.is_active
        prefetcher.cold_keys(KEYS[:keys])
    assert not prefetcher.is_active


def test_a_trial_times_all_keys_of_a_short_read_and_a_sample_from_all_over_a_long_one():
    short, long = TimedCache().on_trial(), TimedCache().on_trial()
    short.prefetcher.cold_keys(KEYS[:TRIAL_KEYS])
    assert short.timed == KEYS[:TRIAL_KEYS]
    long.prefetcher.cold_keys(KEYS)
    positions = list(map(KEYS.index, long.timed))
    assert len(positions) == TRIAL_KEYS
    assert {at % 4 for at in positions} == {4 * at // len(KEYS) for at in positions} == {0, 1, 2, 3}


def test_a_trial_reads_few_large_values_but_follows_up_a_slow_one():
    size = TRIAL_KEYS // 2 * LARGE_VALUE_BYTES
    fast = TimedCache(size=size).on_trial()
    assert fast.prefetcher.cold_keys(KEYS) == [] and len(fast.timed) == 2
    assert TimedCache(0, SLOW, SLOW, size=size).on_trial().prefetcher.cold_keys(KEYS) == KEYS


@pytest.mark.parametrize(("seconds", "timed", "is_active"), [((), 5, False), ((0, SLOW), 2, True)])
def test_a_sample_ends_at_its_first_slow_read_which_begins_a_trial(seconds, timed, is_active):
    cache = TimedCache(*seconds)
    cache.prefetcher.sample(KEYS[:5])
    assert (cache.timed, cache.prefetcher.is_active) == (KEYS[:timed], is_active)


def test_samples_are_rarer_the_larger_the_values_are():
    cache = TimedCache(size=2 * LARGE_VALUE_BYTES)
    for first in range(7):
        cache.prefetcher.sample(KEYS[first:])
    assert cache.timed == KEYS[0:7:3]


@pytest.mark.parametrize(("max_bytes", "cold"), [(9, [b"a"]), (19, [b"a", b"c"]), (20, [b"a", b"c", b"e"])])
def test_cold_keys_are_listed_once_and_only_as_far_as_the_caller_will_read(max_bytes, cold):
    cache = TimedCache(SLOW, SLOW).on_trial()
    cache.cached = {b"b": 10, b"d": 10}
    assert cache.prefetcher.cold_keys([b"a", b"b", b"a", b"b", b"c", b"d", b"e"], max_bytes) == cold


@on_a_real_loop
async def test_a_caller_waits_for_its_cold_keys_and_for_nothing_else():
    cache, loads = TimedCache(SLOW, SLOW).on_trial(), []
    cache.cached, loaded = {b"warm": 1}, asyncio.get_running_loop().create_future()
    cache.load = lambda keys, max_bytes, is_urgent: loads.append((keys, max_bytes, is_urgent)) or loaded
    cold = asyncio.create_task(cache.prefetcher.prefetch([b"warm", b"cold"], 100))
    warm = asyncio.create_task(cache.prefetcher.prefetch([b"warm"], 100))
    await asyncio.sleep(0)
    assert warm.done() and not cold.done() and loads == [([b"cold"], 100, False)]
    loaded.set_result(None)
    await asyncio.gather(warm, cold)


class GatedDatabase:
    """Its reads wait until the test lets them pass."""

    def __init__(self, value=b"v"):
        self.gate, self.entered = threading.Semaphore(0), threading.Semaphore(0)
        self.read, self.batches, self.threads, self._value = [], [], set(), value

    def get(self, keys):
        self.read += keys
        self.batches.append(len(keys))
        self.threads.add(threading.current_thread())
        self.entered.release()
        self.gate.acquire()
        return [self._value] * len(keys)

    def wait_for_all_threads(self):
        for _ in range(prefetch.THREADS):
            assert self.entered.acquire(timeout=30)


def with_gated_cache(scenario, value=b"v"):
    database = GatedDatabase(value)
    cache = RocksBlockCache(database)
    try:
        asyncio.run(asyncio.wait_for(scenario(database, cache), 30))
    finally:
        database.gate.release(len(KEYS))
        cache.close()


@run_with(with_gated_cache)
async def test_reads_overlap_and_short_requests_pass_long_ones(database, cache, *, monkeypatch):
    # On a busy machine, starting the threads can take longer than the long request would let others pass.
    monkeypatch.setattr(prefetch, "YIELD_SECONDS_PER_KEY", 60.0)
    long = cache.load(KEYS, inf, False)
    database.wait_for_all_threads()
    short, given_up = cache.load([b"short"], inf, False), cache.load([b"given up"], inf, False)
    given_up.cancel()
    database.gate.release()
    assert database.entered.acquire(timeout=30) and database.read[-1] == b"short"
    database.gate.release(len(KEYS))
    await asyncio.gather(long, short)
    assert sorted(database.read) == [*KEYS, b"short"]


def test_a_request_ends_at_its_limit_in_bytes():
    async def scenario(database, cache):
        database.gate.release(len(KEYS))
        await cache.load(KEYS, 1 << 20, False)
        assert set(KEYS[:4]) <= set(database.read) and len(database.read) <= 5 + THREADS

    with_gated_cache(scenario, bytes(1 << 18))


def test_reads_stop_waiting_for_a_disk_that_hangs_but_committed_entries_do_not(monkeypatch):
    async def scenario(database, cache):
        for_entries = cache.load(KEYS, inf, True)
        await cache.load(KEYS, inf, False)
        assert not for_entries.done()

    monkeypatch.setattr(prefetch, "HANG_SECONDS", 0.01)
    with_gated_cache(scenario)


@run_with(with_gated_cache)
async def test_closing_waits_for_running_reads_and_releases_all_callers(database, cache):
    loading = cache.load(KEYS, inf, False)
    database.wait_for_all_threads()
    closing = asyncio.create_task(asyncio.to_thread(cache.close))
    while not cache._is_closed:
        await asyncio.sleep(0)
    assert not closing.done()
    database.gate.release(len(KEYS))
    await asyncio.gather(closing, loading)
    assert len(database.read) == THREADS and cache.load(KEYS, inf, False).done()


@pytest.fixture
def one_thread(monkeypatch):
    """The order of the reads then depends on the queue alone."""
    monkeypatch.setattr(prefetch, "THREADS", 1)


class StoppedClock:
    """Replaces the clock of the running event loop."""

    def __init__(self):
        loop = asyncio.get_running_loop()
        self._now = loop.time()
        loop.time = lambda: self._now

    async def advance(self, seconds):
        self._now += seconds
        for _ in range(3):  # The timers fire, and then the callbacks of the futures that they resolve.
            await asyncio.sleep(0)


@run_with(with_gated_cache)
async def test_urgent_requests_go_first_and_a_long_one_yields_only_for_a_while(database, cache, *, one_thread):
    clock, loads = StoppedClock(), [cache.load([b"running"], inf, False)]
    database.wait_for_all_threads()
    loads.append(cache.load([b"long"] * 20, inf, False))
    loads += [cache.load([key], inf, False) for key in (b"short", b"as short")]
    loads.append(cache.load([b"urgent"] * 20, inf, True))
    await clock.advance(HANG_SECONDS / 2)
    loads.append(cache.load([b"late"], inf, True))
    database.gate.release(len(KEYS))
    await asyncio.gather(*loads)
    assert list(dict.fromkeys(database.read)) == b"running,urgent,short,as short,long,late".split(b",")


@pytest.mark.parametrize(
    ("size", "batches"),
    [(LARGE_VALUE_BYTES, [1, MAX_KEYS_PER_READ, MAX_KEYS_PER_READ]), (LARGE_VALUE_BYTES + 1, [1] * 9)],
)
def test_a_thread_reads_several_values_at_once_only_after_small_ones(one_thread, size, batches):
    async def scenario(database, cache):
        database.gate.release(len(KEYS))
        await cache.load(KEYS[: sum(batches)], inf, False)
        assert database.batches == batches

    with_gated_cache(scenario, bytes(size))


@pytest.mark.parametrize(("max_bytes", "keys"), [(199_999, 2), (200_000, 3)])
def test_a_request_ends_with_the_value_that_exceeds_its_limit(one_thread, max_bytes, keys):
    async def scenario(database, cache):
        database.gate.release(len(KEYS))
        await cache.load(KEYS, max_bytes, False)
        assert database.read == KEYS[:keys]

    with_gated_cache(scenario, bytes(100_000))


def test_the_same_threads_share_the_keys_of_each_request_evenly(monkeypatch):
    async def scenario(database, cache):
        for keys in 2, 6, 4, 6:
            database.batches.clear()
            loading = cache.load(KEYS[:keys], inf, False)
            database.wait_for_all_threads()
            assert database.batches == [keys // 2] * 2 and not loading.done()
            database.gate.release(2)
            await loading
        cache.close()
        assert len(database.threads) == 2 and not any(thread.is_alive() for thread in database.threads)

    monkeypatch.setattr(prefetch, "THREADS", 2)
    with_gated_cache(scenario)


@run_with(with_gated_cache)
async def test_a_caller_waits_until_its_last_read_has_ended(database, cache, *, one_thread):
    clock, loading = StoppedClock(), cache.load(KEYS[:2], inf, False)
    for _ in range(2):
        database.wait_for_all_threads()
        await clock.advance(0)
        assert not loading.done()
        database.gate.release()
    await loading


@run_with(with_gated_cache)
async def test_callers_wait_for_a_slow_disk_but_not_through_any_of_its_hangs(database, cache, *, one_thread):
    clock, loading = StoppedClock(), cache.load(KEYS, inf, False)
    database.wait_for_all_threads()
    for _ in range(3):
        database.gate.release()
        database.wait_for_all_threads()
        await clock.advance(HANG_SECONDS)
        assert not loading.done()
    await clock.advance(HANG_SECONDS)
    assert loading.done()
    later = cache.load(KEYS, inf, False)
    await clock.advance(HANG_SECONDS)
    assert later.done()


@run_with(with_gated_cache)
async def test_a_finished_request_is_not_kept_in_memory(database, cache, *, one_thread):
    database.gate.release()
    loading = cache.load(KEYS[:1], inf, False)
    await loading
    cache.close()
    reference = weakref.ref(loading)
    del loading
    await asyncio.sleep(0)
    assert reference() is None


@run_with(with_gated_cache)
async def test_callers_do_not_wait_if_the_system_has_no_thread_to_spare(database, cache, *, monkeypatch):
    def fail(thread):
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail)
        assert cache.load(KEYS, inf, False).done() and not database.read


def test_a_fault_is_left_for_the_callers_own_read_to_report(one_thread):
    class Unreadable:
        def get(self, *arguments):
            raise Exception("Corruption: block checksum mismatch")

        key_may_exist = get

    async def scenario():
        with closing(RocksBlockCache(Unreadable())) as cache:
            assert cache.cached_bytes(b"key") == cache.load_now(b"key") == 0
            assert await cache.load(KEYS[:3], inf, False) is None

    asyncio.run(scenario())


@pytest.mark.parametrize(("method", "argument"), [("get", b"d1"), ("multi_get", [b"d1", b"d2"])])
def test_an_engine_reports_its_slow_reads_to_its_prefetcher(tmp_path, monkeypatch, method, argument):
    with closing(RocksEngine(tmp_path)) as engine:
        for seconds, is_slow in (SLOW_READ_SECONDS, False), (2 * SLOW_READ_SECONDS, True):
            monkeypatch.setattr(rocks, "perf_counter", count(0, seconds).__next__)
            getattr(engine, method)(argument)
            assert engine.prefetcher.is_active == is_slow


def test_the_threads_of_a_replaced_database_and_of_a_closed_one_end(tmp_path):
    def threads():
        return {thread for thread in threading.enumerate() if thread.name == "prefetch"}

    async def scenario(engine):
        others = threads()
        engine.write([], {KEYS[0]: b"value"}, META)
        await engine.prefetcher.load(KEYS[:1])
        snapshot, sink = await engine.open_snapshot(), engine.open_sink(META)
        await stream_into(snapshot, sink, lambda data: data)
        snapshot.close()
        engine.install(META, sink)
        await engine.prefetcher.load(KEYS[:1])
        return others

    with closing(RocksEngine(tmp_path)) as engine:
        others = asyncio.run(scenario(engine))
        assert threads() - others
    assert not threads() - others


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
        assert [cache.load_now(key) for key in (KEYS[99], b"e")] == [5000, 0]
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
            length = rng.choice([1, 7, 64, 150])
            kinds = bytes(rng.choices([frames.DELETE, frames.INCR, frames.WITH_TTL], k=length))
            keys, values = ([rng.randbytes(rng.randint(1, 20)) for _ in kinds] for _ in range(2))
            sections.append(frames.pack_section(1, bytes(16), 0, kinds, range(length), keys, values))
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
