"""What is prefetched for committed entries, and how many of them are then applied together.

Prefetching parses the entries, so an exception there would stop every replica at the same entry.
"""

import asyncio
from itertools import count
from random import Random
from unittest import mock

import pytest

from shardkv.raft.errors import CorruptState
from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.server.apply_prefetch import MAX_ITEMS, MIN_SAMPLED_BYTES, prefetch_entries
from shardkv.server.range_prefetch import SAMPLE_STRIDE, SLOW_SAMPLE_MS
from shardkv.shardctrler.shard_map import Change, Retention
from shardkv.state import commands, layout
from shardkv.state.txn.single_group import MAX_RANGE_BYTES
from shardkv.state.writes import DELETE_PAGE_KEYS
from shardkv.storage.memory import MemoryEngine
from shardkv.storage.prefetch import TRIAL_KEYS, Prefetcher
from shardkv.storage.tombstones import TooManyTombstones
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.kv.transactions import MAX_RANGE_PAIRS, MAX_RANGES_BYTES, Body, ParticipantList, Prepare
from shardkv.wire.kv.ttl import pack_ttl, pack_with_ttl
from shardkv.wire.util.time_slice import SLICE_MS
from tests.helpers.runners import on_a_real_loop
from tests.server.slow_cache import SLOW, Cache, attach_cache
from tests.sim import loop
from tests.sim.environment.disk import SimDisk
from tests.sim.environment.virtual_time import in_virtual_time
from tests.state.one_machine import CREATED, entry, learn, member

ENTRIES = 60
KEYS = [b"", b"\0", b"a", b"b", b"c", b"\xff"]
KINDS = [*frames.OPERATIONS, 0, 25, transactions.PUT_KEEP_TTL, frames.FIRST_BUSY, frames.FORBIDDEN]
SESSION = b"s" * 16


def new_machine(level=LEVEL):
    machine = member(MemoryEngine(SimDisk(Random(0)).open()))
    machine.apply([entry(1, learn(CREATED)), entry(2, commands.raise_level(level))])
    return machine


def random_value(rng, kind):
    """An argument for this kind of operation, which is often truncated, corrupt, or meant for another kind."""
    kind, key = rng.choice([kind, kind, kind, rng.choice(KINDS)]), lambda: rng.choice(KEYS)
    if kind in transactions.KINDS_WITH_BODY:
        ranges = [(key(), key(), rng.randbytes(rng.choice([0, 3, 68]))) for _ in range(rng.choice([0, 1, 9]))]
        write = rng.choice([frames.PUT, frames.DELETE, frames.WITH_TTL, frames.EXPIRE])
        writes = ((write, b"a", random_value(rng, frames.WITH_TTL)[: 5000 * (write != frames.DELETE)]),)
        value = transactions.pack(Body(((b"b", None),), tuple(ranges), writes))
        if kind in transactions.PREPARES:
            value = transactions.pack_prepare(Prepare(1000, ParticipantList(1, ((b"a", b"c"),)), value))
        elif kind == frames.COMPARE:
            value = transactions.pack_comparison((0, 0), value)
    elif kind == frames.DELETE_RANGE:
        value = frames.pack_range(key(), 0)
    else:
        value = pack_ttl(1000) if kind == frames.EXPIRE else pack_with_ttl(1000, frames.PUT, b"v")
    damaged = bytearray(value)
    for _ in range(rng.choice([0, 0, 1, 2])):
        damaged[rng.randrange(len(damaged))] = rng.choice([0, 1, 2, 255])
    return bytes(damaged[: rng.choice([None, None, rng.randrange(len(damaged))])])


def random_entry(rng, index, level):
    """An entry as any release may have logged it: with any frame version, and with or without elapsed time."""
    if rng.random() < 0.1:
        return Entry(index, 1, EntryKind.NOOP, b"")
    if rng.random() < 0.3:
        tick = commands.tick(rng.choice([0, 2000, 1 << 31]), rng.choice([0, 1, 100]))
        command = rng.choice([tick if level else learn(), commands.copy_sessions(1, b""), commands.check(b"")])
    else:
        sections = []
        for _ in range(rng.randint(1, 3)):
            kinds = rng.choices(rng.choice([KINDS, [rng.choice(KINDS)]]), k=rng.choice([1, 1, 3, 70]))
            keys, values = rng.choices(KEYS[1:], k=len(kinds)), [random_value(rng, kind) for kind in kinds]
            seqs, session = range(1, len(kinds) + 1), rng.choice([frames.NO_SESSION, rng.randbytes(16)])
            sections.append(
                frames.pack_section(rng.choice([1, 1, 9]), session, 0, bytes(kinds), seqs, keys, values)
            )
        version = rng.randint(frames.FIRST_VERSION, frames.VERSION if level else frames.BASE_VERSION)
        frame = frames.pack_frame(frames.WRITE, 0, 1000, sections, version=version)
        frames.check_frame(frame, frames.WRITE, frames.Limits())
        command = commands.frame(frame, 1 << 20)
    pieces = commands.with_elapsed(b"", command, 5) if level == LEVEL else None
    return Entry(index, 1, EntryKind.COMMAND, STAMP.pack(1000 + index, 0) + b"".join(pieces or [command]))


@pytest.mark.costly
@pytest.mark.parametrize("read_seconds", [0.0, 0.001], ids=["idle", "active"])
@pytest.mark.parametrize("level", [0, 1, LEVEL])
@on_a_real_loop
async def test_no_entry_makes_a_prefetch_fail_or_change_a_result(level, read_seconds):
    rng, cache = Random(level), Cache(read_seconds)
    machine, plain = new_machine(level), new_machine(level)
    machine.engine.prefetcher, machine.now_ms = Prefetcher(cache, lambda: cache.now), count().__next__
    entries = [random_entry(rng, index, level) for index in range(3, 3 + ENTRIES)]
    while entries:
        ready, loading = prefetch_entries(machine, entries[: rng.randint(1, 5)])
        if loading is not None:
            await loading
        assert machine.apply(entries[:ready]) == plain.apply(entries[:ready]) != []
        entries = entries[ready:]
    assert machine.engine.dump() == plain.engine.dump() and bool(cache.loads) == bool(read_seconds)


@on_a_real_loop
async def test_a_frame_waits_only_for_the_ranges_that_its_work_budget_lets_it_read():
    machine, keys = new_machine(), [b"k%04d" % number for number in range(frames.MAX_OPERATIONS)]
    machine.now_ms, kinds = count().__next__, bytes([frames.DELETE_RANGE]) * len(keys)
    ends = [frames.pack_range(key + b"z", 0) for key in keys]
    section = frames.pack_section(1, b"s" * 16, 0, kinds, range(1, len(keys) + 1), keys, ends)
    frame = frames.pack_frame(frames.WRITE, 0, 1000, [section], version=frames.BASE_VERSION)
    entries = [entry(3, commands.frame(frame, 1 << 20))]
    with mock.patch.object(machine.engine, "scan", wraps=machine.engine.scan) as scan:
        await prefetch_entries(machine, entries)[1]
    (reply,) = frames.unpack_reply(machine.apply(entries)[0])[1]
    assert 0 < reply.statuses.count(frames.Status.OK) <= scan.call_count < len(keys) / 4


# ---- Batches of entries


def frame_of(*operations):
    """The command for these operations, each with its kind, key and value."""
    kinds, keys, values = zip(*operations, strict=True)
    section = frames.pack_section(1, SESSION, 0, bytes(kinds), range(1, len(keys) + 1), keys, values)
    frame = frames.pack_frame(frames.WRITE, 0, 1000, [section], version=frames.VERSION)
    return commands.frame(frame, 1 << 20)


def many(kind, number, value=b""):
    return frame_of(*((kind, b"k%04d" % n, value) for n in range(number)))


def next_entries(machine, *log):
    return [entry(index, command) for index, command in enumerate(log, machine.applied.index + 1)]


def prefetch(machine, *log):
    """Prefetch for these commands. Returns how many may be applied, and whether they had to wait."""

    async def scenario():
        ready, loading = prefetch_entries(machine, next_entries(machine, *log))
        if loading is not None:
            await loading
        return ready, loading is not None

    return loop.run(scenario())


PUT, TICK = frame_of((frames.PUT, b"a", b"1")), commands.tick(1000, 100)
DELETE_RANGE = frame_of((frames.DELETE_RANGE, b"a", frames.pack_range(b"b", 0)))


@pytest.mark.parametrize("is_slow", [False, True])
@pytest.mark.parametrize(
    ("log", "ready"),
    [
        pytest.param([PUT, learn(), PUT], 3, id="nothing ends it"),
        pytest.param([PUT, PUT, TICK, PUT], 2, id="before a tick"),
        pytest.param([TICK, PUT], 1, id="a tick is alone"),
        pytest.param([PUT, DELETE_RANGE, PUT], 2, id="after a scan"),
        pytest.param([DELETE_RANGE, PUT], 1, id="after a first scan"),
        pytest.param([PUT, commands.copy_sessions(1, b""), PUT], 2, id="after a page of sessions"),
    ],
)
def test_a_batch_ends_before_a_tick_and_after_a_scan(log, ready, is_slow):
    machine = new_machine()
    attach_cache(machine, SLOW * is_slow, is_known_slow=is_slow)
    assert prefetch(machine, *log)[0] == ready


@pytest.mark.parametrize(
    ("items", "is_slow", "ready"), [(MAX_ITEMS - 1, True, 2), (MAX_ITEMS, True, 1), (MAX_ITEMS, False, 2)]
)
def test_on_a_slow_disk_a_batch_has_no_more_items_than_stay_in_the_cache(items, is_slow, ready):
    machine = new_machine()
    cache = attach_cache(machine, SLOW * is_slow, is_known_slow=is_slow)
    first = many(frames.DELETE, items - 1)  # The session's entry is an item too.
    assert prefetch(machine, first, frame_of((frames.DELETE, b"last", b""))) == (ready, is_slow)
    assert (b"dlast" in cache.loaded) == (is_slow and ready == 2)


def test_a_frame_waits_for_its_session_the_values_that_it_reads_and_those_that_are_retained():
    machine = new_machine()
    machine.apply(next_entries(machine, learn(Change(2, retention=Retention((b"kept/",), 60, 1 << 20)))))
    cache = attach_cache(machine, SLOW, is_known_slow=True)
    frame = frame_of(
        (frames.PUT, b"blind", b"1"), (frames.APPEND, b"read", b"1"), (frames.PUT, b"kept/a", b"1")
    )
    assert prefetch(machine, frame) == (1, True)
    assert set(cache.loaded) == {layout.session_key(1, SESSION), b"dread", b"dkept/a"}


@pytest.mark.parametrize("is_slow", [False, True])
@pytest.mark.parametrize("entries", [1, TRIAL_KEYS + 1])
def test_a_long_batch_finds_out_by_a_sample_whether_the_disk_has_turned_slow(entries, is_slow):
    machine = new_machine()
    cache = attach_cache(machine, SLOW * is_slow)
    log = [many(frames.DELETE, (TRIAL_KEYS + 1) // entries)] * entries
    assert prefetch(machine, *log) == (entries, is_slow)
    assert (b"dk0000" in cache.loaded) if is_slow else len(cache.timed) == 1


# ---- Ticks


def machine_with_ttls(keys):
    """A machine with this many keys that are due in half a second."""
    machine = new_machine()
    machine.apply(next_entries(machine, many(frames.WITH_TTL, keys, pack_with_ttl(500, frames.PUT, b"v"))))
    machine.apply(next_entries(machine, TICK))  # This uses up the slack that a new TTL gets.
    return machine


def test_a_tick_waits_for_the_keys_that_it_will_expire():
    machine = machine_with_ttls(3)
    cache = attach_cache(machine, SLOW, is_known_slow=True)
    assert prefetch(machine, commands.tick(100, 2)) == (1, False)
    assert prefetch(machine, commands.tick(1000, 2)) == (1, True)
    assert sorted(cache.loaded) == [b"dk0000", b"dk0001", b"xk0000", b"xk0001"]


def test_a_sweep_of_stale_timers_finds_out_that_the_disk_is_slow_and_waits_for_its_entries():
    machine = machine_with_ttls(5)
    machine.expiry.sweep_all_timers()
    cache = attach_cache(machine, SLOW)
    assert prefetch(machine, commands.tick(0, 100)) == (1, False)
    assert prefetch(machine, commands.tick(0, 100, sweep_timers=4)) == (1, True)
    assert b"xk0003" in cache.loaded and b"xk0004" not in cache.loaded


def test_the_time_since_the_previous_entry_counts_for_the_keys_of_a_tick():
    machine = machine_with_ttls(1)
    attach_cache(machine, SLOW, is_known_slow=True)
    assert prefetch(machine, b"".join(commands.with_elapsed(b"", commands.tick(100, 2), 900))) == (1, True)


@pytest.mark.parametrize(("keys", "waits"), [(TRIAL_KEYS // 2 - 1, False), (TRIAL_KEYS // 2, True)])
def test_only_a_tick_with_many_keys_finds_out_whether_the_disk_has_turned_slow(keys, waits):
    machine = machine_with_ttls(keys)
    cache = attach_cache(machine, SLOW)
    assert prefetch(machine, commands.tick(1000, 100)) == (1, waits)
    assert bool(cache.timed) == waits and len(cache.loaded) == 2 * keys * waits


def test_on_a_fast_disk_the_timers_of_a_tick_are_not_all_read_twice(monkeypatch):
    machine, read = machine_with_ttls(100), []
    cache, keys = attach_cache(machine, 0.0), machine.engine.keys
    monkeypatch.setattr(
        machine.engine, "keys", lambda *given: (read.append(key) or key for key in keys(*given))
    )
    assert prefetch(machine, commands.tick(1000, 100)) == (1, False)
    assert 0 < len(read) <= TRIAL_KEYS // 2 and len(cache.timed) == 2


@pytest.mark.parametrize(("passed_ms", "tick_ms"), [(100, 0), (1000, 30)], ids=["no keys", "cold keys"])
def test_the_duration_of_a_tick_includes_its_wait_for_the_disk(passed_ms, tick_ms):
    """The leader sizes the next tick by that duration."""
    machine, tick = machine_with_ttls(3), commands.tick(passed_ms, 100)
    attach_cache(machine, SLOW, is_known_slow=True)
    machine.now_ms = lambda: 500
    prefetch(machine, tick)
    machine.now_ms = lambda: 530
    machine.apply(next_entries(machine, tick))
    assert machine.tick_ms == tick_ms


# ---- Ranges


class Scans:
    """Lists the scans of a machine's engine, each of which takes `ms` on the machine's clock."""

    def __init__(self, machine, ms):
        self.starts, self.pairs, self.fault = [], {}, None
        self._scan, machine.engine.scan = machine.engine.scan, self._counted_scan
        machine.now_ms = lambda: ms * len(self.starts)

    def _counted_scan(self, start, end, in_pieces=False):
        self.starts.append(start[1:])
        self.pairs[start[1:]] = 0  # The number of pairs in the latest scan from this key.
        if self.fault is not None:
            raise self.fault
        for pair in self._scan(start, end, in_pieces):
            self.pairs[start[1:]] += 1
            yield pair


STARTS = [b"%02d" % n for n in range(2 * SAMPLE_STRIDE)]
PADDING = frames.PUT, b"padding", bytes(MIN_SAMPLED_BYTES)
RANGE_DELETES = [(frames.DELETE_RANGE, start, frames.pack_range(start + b"~", 0)) for start in STARTS]


def reading_ranges(kind, pairs=0):
    """A transaction that has seen this many pairs in each range."""
    fingerprint = pairs.to_bytes(4, "little") + bytes(64)
    body = transactions.pack(Body(ranges=tuple((start, start + b"~", fingerprint) for start in STARTS)))
    if kind in transactions.PREPARES:
        body = transactions.pack_prepare(Prepare(1000, ParticipantList(1, ((b"0", b"z"),)), body))
    return kind, STARTS[0], body


def store(machine, values):
    machine.engine.write([], {layout.data_key(key): value for key, value in values.items()}, machine.applied)


@pytest.mark.parametrize(
    "operations",
    [RANGE_DELETES, [reading_ranges(frames.TRANSACT_OVER_RANGES)], [reading_ranges(frames.PREPARE)]],
    ids=["deletes", "transaction", "participant"],
)
def test_all_ranges_are_read_in_advance_only_if_a_sample_of_them_is_slow(operations):
    fast, slow, frame = new_machine(), new_machine(), frame_of(*operations, PADDING)
    fast_scans, slow_scans = Scans(fast, 0), Scans(slow, SLOW_SAMPLE_MS)
    assert prefetch(fast, frame) == (1, False) and len(fast_scans.starts) == len(STARTS) // SAMPLE_STRIDE
    assert prefetch(slow, frame) == (1, True) and slow_scans.starts[1:] == STARTS


def test_a_value_that_looks_like_a_transaction_has_no_ranges():
    machine, (_, key, body) = new_machine(), reading_ranges(frames.TRANSACT_OVER_RANGES)
    scans = Scans(machine, SLOW_SAMPLE_MS)
    assert prefetch(machine, frame_of(RANGE_DELETES[0], (frames.PUT, key, body), PADDING)) == (1, False)
    assert not scans.starts


@pytest.mark.parametrize("size", [MIN_SAMPLED_BYTES - 1, MIN_SAMPLED_BYTES])
def test_a_small_entry_is_applied_without_any_sample(size):
    machine = new_machine()
    scans, unpadded = Scans(machine, 0), frame_of(*RANGE_DELETES, (frames.PUT, b"padding", b""))
    padding = bytes(size - STAMP.size - len(unpadded))
    prefetch(machine, frame_of(*RANGE_DELETES, (frames.PUT, b"padding", padding)))
    assert bool(scans.starts) == (size == MIN_SAMPLED_BYTES)


@pytest.mark.parametrize(
    ("operations", "pairs"),
    [
        (RANGE_DELETES, DELETE_PAGE_KEYS),
        ([reading_ranges(frames.TRANSACT_OVER_RANGES, 3)], 3),
        ([reading_ranges(frames.TRANSACT_OVER_RANGES, 1 << 30)], MAX_RANGE_PAIRS),
    ],
)
def test_a_range_is_read_only_one_pair_further_than_the_entry_will_use(operations, pairs):
    machine = new_machine()
    store(machine, {b"00%04d" % n: b"" for n in range(pairs + 5)})
    scans = Scans(machine, SLOW_SAMPLE_MS)
    prefetch(machine, frame_of(*operations, PADDING))
    assert scans.pairs[b"00"] == pairs + 1


@pytest.mark.parametrize(("excess", "pairs"), [(0, 2), (1, 1)])
def test_the_read_of_a_range_ends_beyond_the_size_that_a_transaction_may_read(excess, pairs):
    machine = new_machine()
    store(machine, {b"00a": bytes(MAX_RANGE_BYTES - len(b"d00a") + excess), b"00b": b"", b"00c": b""})
    scans = Scans(machine, SLOW_SAMPLE_MS)
    prefetch(machine, frame_of(*RANGE_DELETES, PADDING))
    assert scans.pairs[b"00"] == pairs


@pytest.mark.parametrize(("excess", "last"), [(0, STARTS[-1]), (1, STARTS[1])])
def test_no_further_range_is_read_beyond_the_size_that_a_frame_may_read(excess, last):
    machine, half = new_machine(), MAX_RANGES_BYTES // 2 - len(b"d00")
    store(machine, {b"00": bytes(half), b"01": bytes(half + excess)})
    scans = Scans(machine, SLOW_SAMPLE_MS)
    prefetch(machine, frame_of(*RANGE_DELETES, PADDING))
    assert scans.starts[-1] == last


@pytest.mark.parametrize("fault", [CorruptState("1.sst", "a bad block"), OSError(), TooManyTombstones()])
def test_a_fault_in_a_range_is_left_for_the_entry_to_report(fault):
    machine = new_machine()
    scans = Scans(machine, SLOW_SAMPLE_MS)
    scans.fault = fault
    assert prefetch(machine, frame_of(*RANGE_DELETES, PADDING)) == (1, True) and scans.starts[1:] == STARTS


@in_virtual_time
async def test_ranges_are_read_after_the_cold_keys_and_in_slices_of_time():
    machine, keys_loaded = new_machine(), asyncio.get_running_loop().create_future()
    attach_cache(machine, SLOW, is_known_slow=True).load = lambda *_: keys_loaded
    scans = Scans(machine, 1)
    _, loading = prefetch_entries(machine, next_entries(machine, frame_of(*RANGE_DELETES)))
    sampled = len(scans.starts)
    await asyncio.sleep(1.0)
    assert len(scans.starts) == sampled and not loading.done()
    keys_loaded.set_result(None)
    progress = []
    while not loading.done():
        await asyncio.sleep(0)
        progress.append(len(scans.starts) - sampled)
    assert progress == [*range(SLICE_MS, len(STARTS), SLICE_MS), len(STARTS)]
