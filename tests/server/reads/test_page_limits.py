"""Scans, snapshots, views, digests and measurements stop exactly at their limits of pairs, bytes or time."""

import asyncio
from dataclasses import replace
from itertools import count

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.server import state_views
from shardkv.server.reads import pages
from shardkv.server.reports import sizes
from shardkv.server.snapshots.options import DEFAULT_OPTIONS
from shardkv.server.snapshots.store import OpenSnapshot, SnapshotStore
from shardkv.state import commands, layout
from shardkv.state.values import HEADER, MARKER
from shardkv.storage.tombstones import TooManyTombstones
from shardkv.wire.kv import frames
from shardkv.wire.kv.entries import unpack_entry
from shardkv.wire.kv.frames import ENTRIES, GET, PUT, RANGE, RANGE_BACK, Status, pack_range
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.util.time_slice import SLICE_MS, TimeSlice
from tests.server.one_replica import SLOW_READ_SECONDS, OneReplica, read_frame, read_section, sections_in
from tests.sim.environment.virtual_time import in_virtual_time
from tests.state.one_machine import write

KEYS, VALUE = [b"a", b"b", b"c", b"d"], bytes(8)
PAIRS = [(key, VALUE) for key in KEYS]
STORED_BYTES = 10  # This is the size of one pair in the engine, whose keys have a prefix of one byte.

# ---- Scans


def scan(replica, kind, limit=0, max_bytes=1000, flags=0, time=None):
    key, other_end = (b"z", b"") if kind == RANGE_BACK else (b"", b"z")
    descriptor, argument = replica.machine.served_descriptor(b"a"), pack_range(other_end, limit, flags)
    return pages.read_page(replica.machine, descriptor, kind, key, argument, max_bytes, time or TimeSlice())[0]


@pytest.mark.parametrize("kind", [RANGE, RANGE_BACK])
@pytest.mark.parametrize(
    ("limits", "pairs"),
    [({"limit": 2}, 2), ({"max_bytes": 2 * STORED_BYTES}, 2), ({"max_bytes": 2 * STORED_BYTES + 1}, 3)],
)
def test_a_page_ends_when_it_reaches_a_limit(kind, limits, pairs):
    is_last, cursor, found = frames.unpack_page(scan(OneReplica(PAIRS), kind, **limits))
    if kind == RANGE:
        assert (is_last, cursor, list(found)) == (False, KEYS[pairs], PAIRS[:pairs])
    else:
        assert (is_last, cursor, list(found)) == (False, KEYS[-pairs], PAIRS[::-1][:pairs])


def test_a_page_whose_time_is_up_still_has_one_key():
    replica = OneReplica(PAIRS)

    def slow_scan(kind, flags=0):
        return scan(replica, kind, flags=flags, time=TimeSlice(count(0, SLICE_MS).__next__))

    assert list(frames.unpack_page(slow_scan(RANGE))[2]) == PAIRS[:1]
    assert list(frames.unpack_page(slow_scan(RANGE_BACK))[2]) == PAIRS[-1:]
    assert frames.unpack_tally(slow_scan(RANGE, frames.COUNT)) == (False, b"b", 1)
    assert frames.unpack_columns(slow_scan(RANGE, frames.KEYS_ONLY)) == (False, b"b", [b"a"], [b""])


@pytest.mark.parametrize("limit", [0, 1, 2, 3, 4, 70, 199, 200, 201])
def test_a_page_of_keys_ends_where_the_page_of_their_pairs_does(limit):
    replica = OneReplica([(b"a%03d" % number, b"") for number in range(200)])
    assert scan(replica, RANGE, limit, 1 << 20, frames.KEYS_ONLY) == scan(replica, RANGE, limit, 1 << 20)


@pytest.mark.parametrize("max_bytes", [1, 5, 6, 499, 500, 501])
def test_a_page_of_keys_has_as_many_as_fit_and_at_least_one(max_bytes):
    keys = [b"a%03d" % number for number in range(400)]
    page = scan(OneReplica([(key, VALUE) for key in keys]), RANGE, 0, max_bytes, frames.KEYS_ONLY)
    is_last, cursor, found, _ = frames.unpack_columns(page)
    assert not is_last and [*found, cursor] == keys[: max(1, max_bytes // 5) + 1]


def test_long_keys_after_short_ones_do_not_overfill_a_page_of_keys():
    keys = [b"a%03d" % number for number in range(63)] + [b"b%02d" % n + bytes(65_532) for n in range(70)]
    page = scan(OneReplica([(key, b"") for key in keys]), RANGE, 0, 4 << 20, frames.KEYS_ONLY)
    assert len(page) < 2 * pages.SCAN_PAGE_BYTES


def test_a_count_ends_at_its_limit():
    assert frames.unpack_tally(scan(OneReplica(PAIRS), RANGE, 2, flags=frames.COUNT)) == (False, b"c", 2)


@pytest.mark.parametrize("page_keys", [1, 2, 3, 4, 5, 70, 199, 200])
def test_the_pages_of_a_count_tile_its_range_wherever_their_batches_end(page_keys, monkeypatch):
    monkeypatch.setattr(pages, "COUNT_PAGE_KEYS", page_keys)
    keys = [b"a%03d" % number for number in range(200)]
    machine = OneReplica([(key, VALUE) for key in keys]).machine
    for at in range(0, len(keys), page_keys):
        tally, _ = pages.count_page(machine, machine.served_descriptor(b"a"), keys[at], b"b", 0)
        rest = keys[at + page_keys :]
        assert frames.unpack_tally(tally) == (not rest, min(rest, default=b""), len(keys) - at - len(rest))


def test_a_long_count_keeps_its_progress_at_a_run_of_tombstones_and_a_short_one_starts_again(monkeypatch):
    def key_batches(start, end, size):
        yield [b"d" + key for key in KEYS]
        raise TooManyTombstones

    replica = OneReplica(PAIRS)
    monkeypatch.setattr(replica.engine, "key_batches", key_batches)
    with pytest.raises(TooManyTombstones):
        scan(replica, RANGE, flags=frames.COUNT)
    monkeypatch.setattr(pages, "SCAN_PAGE_PAIRS", len(KEYS) - 1)
    assert frames.unpack_tally(scan(replica, RANGE, flags=frames.COUNT)) == (False, b"d", 3)


@pytest.mark.parametrize("kind", [RANGE, RANGE_BACK])
@pytest.mark.parametrize("level", [5, 6])
def test_a_scan_returns_a_value_that_looks_like_a_version_header_unchanged(kind, level):
    replica, value = OneReplica(level=level), HEADER.pack(MARKER, 7) + b"value"
    replica.log(write(1, PUT, b"k", value))
    assert list(frames.unpack_page(scan(replica, kind))[2]) == [(b"k", value)]
    ((_, packed),) = frames.unpack_page(scan(replica, kind, flags=ENTRIES))[2]
    entry = unpack_entry(packed)
    assert entry.value == value and (entry.version is not None) == (level == 6) and entry.version != 7


# ---- Read snapshots

SNAPSHOT = b"i" * 16


def with_snapshot():
    replica = OneReplica(PAIRS)
    store = SnapshotStore(replica, replica.machine, DEFAULT_OPTIONS)
    replica.machine.on_snapshot_opened(SNAPSHOT, KeyRanges.of([(b"", b"")]), 0)
    return replica, store


async def answered(store, kind=GET, keys=KEYS):
    """The number of operations that one read of the snapshot executes."""
    argument = b"" if kind == GET else pack_range(b"", 1)
    (section,) = sections_in(await store.read(read_frame(read_section(kind, keys, argument, SNAPSHOT))))
    done = section.statuses.count(Status.OK)
    assert list(section.statuses[done:]) == [Status.NOT_ANSWERED] * (len(keys) - done)
    return done


@pytest.mark.parametrize(("page_bytes", "gets"), [(2 * len(VALUE), 2), (2 * len(VALUE) + 1, 3)])
@in_virtual_time
async def test_the_gets_of_a_snapshot_end_at_the_size_of_a_page(page_bytes, gets, monkeypatch):
    monkeypatch.setattr(pages, "SCAN_PAGE_BYTES", page_bytes)
    assert await answered(with_snapshot()[1]) == gets


@in_virtual_time
async def test_a_read_of_a_snapshot_has_the_pages_or_gets_of_one_time_slice():
    replica, store = with_snapshot()
    assert (await answered(store), await answered(store, RANGE)) == (len(KEYS), len(KEYS))
    replica.wall_ms = count(0, SLICE_MS).__next__
    assert (await answered(store), await answered(store, RANGE)) == (2, 1)


@in_virtual_time
async def test_slow_gets_of_a_snapshot_reveal_a_slow_disk_but_a_slow_page_does_not():
    replica, store = with_snapshot()
    prefetcher = replica.engine.prefetcher
    prefetcher.clock = count(0, SLOW_READ_SECONDS).__next__
    await answered(store, RANGE)
    assert not prefetcher.is_active
    await answered(store)
    assert prefetcher.is_active


@in_virtual_time
async def test_on_a_slow_disk_the_reads_of_a_snapshot_are_prefetched_and_run_one_per_iteration():
    replica, store = with_snapshot()
    replica.slow_down()
    await answered(store)
    assert replica.prefetched_keys == len(KEYS)
    reads, finished = [asyncio.ensure_future(answered(store)) for _ in range(3)], set()
    for _ in range(20):
        await asyncio.sleep(0)
        finished.add(sum(read.done() for read in reads))
    assert finished == {0, 1, 2, 3}


def test_the_pages_of_a_snapshot_search_a_range_without_ttls_only_once(monkeypatch):
    """Each search would step over all tombstones up to the next expiry entry, even beyond the page."""
    keys = [b"a%03d" % number for number in range(3 * pages.MIN_KEYS_FOR_SEEK)]
    machine = OneReplica([(key, VALUE) for key in keys]).machine
    snapshot, seeks = OpenSnapshot(machine, KeyRanges.of([(b"", b"")]), 0, 0), []
    scan_view = snapshot.view.scan
    monkeypatch.setattr(snapshot.view, "scan", lambda start: seeks.append(start) or scan_view(start))
    for first in keys[:: pages.MIN_KEYS_FOR_SEEK]:
        _, page = snapshot.read(RANGE, first, pack_range(b"", pages.MIN_KEYS_FOR_SEEK, ENTRIES), TimeSlice())
        assert len(frames.unpack_page(page)[2]) == pages.MIN_KEYS_FOR_SEEK
    assert [item for item in seeks if not item.startswith(b"d")] == [layout.expiry_key(keys[0])]


# ---- Views, digests and sizes


@pytest.mark.parametrize(("page_bytes", "pairs"), [(2 * STORED_BYTES, 2), (2 * STORED_BYTES + 1, 3)])
@in_virtual_time
async def test_a_page_of_a_view_ends_at_its_size(page_bytes, pairs, monkeypatch):
    monkeypatch.setattr(state_views, "OPTIONS", replace(state_views.OPTIONS, page_bytes=page_bytes))
    machine = OneReplica(PAIRS).machine
    reply = state_views.Views(machine, state_views.Checks(machine)).handle(pb.ViewRequest(cursor=b"da"))
    is_last, cursor, found = frames.unpack_page(reply.page)
    assert (is_last, cursor, len(found)) == (False, b"d" + KEYS[pairs], pairs)


@pytest.mark.parametrize(("extra_bytes", "pairs"), [(0, 1), (1, 2)])
@in_virtual_time
async def test_a_step_of_a_digest_ends_at_its_size(extra_bytes, pairs, monkeypatch):
    replica, request = OneReplica(PAIRS), pb.CheckRequest(id=bytes(state_views.ID_BYTES))
    key, value = next(replica.engine.view().scan(b""))
    options = replace(state_views.OPTIONS, step_bytes=len(key + value) + extra_bytes)
    monkeypatch.setattr(state_views, "OPTIONS", options)
    checks = state_views.Checks(replica.machine)
    replica.log(commands.check(request.id))
    checks.handle(request)
    await asyncio.sleep(options.step_sleep_seconds / 2)
    assert checks.handle(request).pairs == pairs


@pytest.mark.parametrize("load", ["none", "other entries", "reads", "writes"])
@in_virtual_time
async def test_a_digest_sleeps_until_its_replica_has_been_quiet_for_a_while(load, monkeypatch):
    replica, request = OneReplica(PAIRS), pb.CheckRequest(id=bytes(state_views.ID_BYTES))
    options = replace(
        state_views.OPTIONS, step_pairs=1, step_sleep_seconds=1, probe_seconds=1.5, quiet_seconds=2.5
    )
    monkeypatch.setattr(state_views, "OPTIONS", options)
    checks = state_views.Checks(replica.machine)
    replica.log(commands.check(request.id))
    checks.handle(request)
    await asyncio.sleep(1.5)
    assert checks.handle(request).pairs == 2
    if load == "reads":
        replica.machine.loads[1].count_get(b"a", 1)
    elif load == "writes":
        replica.machine.loads[1].writes += 1
    elif load == "other entries":
        replica.log(commands.check(request.id))
    await asyncio.sleep(3)
    assert checks.handle(request).state == (pb.COMPUTING if load in ("reads", "writes") else pb.COMPLETE)
    await asyncio.sleep(1)
    assert checks.handle(request).state == pb.COMPLETE


@pytest.mark.parametrize(
    ("limit", "value", "keys"), [("STEP_PAIRS", 2, 2), ("STEP_BYTES", 2 * 9, 2), ("STEP_BYTES", 2 * 9 + 1, 3)]
)
@in_virtual_time
async def test_a_step_of_a_measurement_ends_at_its_limit(limit, value, keys, monkeypatch):
    monkeypatch.setattr(sizes, limit, value)
    measured = sizes.ShardSizes(OneReplica(PAIRS).machine)
    measured.all()
    await asyncio.sleep(sizes.SHARD_SLEEP_SECONDS + sizes.QUIET_SLEEP_SECONDS / 2)
    assert measured.all() == {1: sizes.ShardSize(keys * 9, keys, is_partial=True)}
