"""A page of a range deletion grows while its keys are cheap, and has the same effect as several small ones."""

from math import isqrt
from random import Random

import pytest

from shardkv.shardctrler.shard_map import Retention
from shardkv.state import layout, touches, writes
from shardkv.state.change_buffer import CHANGE_OVERHEAD_BYTES
from shardkv.state.machine import ShardMachine
from shardkv.state.touches import TouchedRange
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import DELETE_RANGE, PUT, WITH_TTL, Status
from shardkv.wire.kv.transactions import Body
from shardkv.wire.kv.ttl import pack_with_ttl
from tests.state.versioned_groups import Groups, Replica

LEVEL = Feature.LARGE_DELETES.level
KEYS = [b"k%02d" % number for number in range(30)]


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    """A page has up to five steps of four keys."""
    for name, value in (("DELETE_PAGE_KEYS", 4), ("MAX_DELETE_PAGE_KEYS", 20), ("MAX_STEP_TTLS", 1)):
        monkeypatch.setattr(writes, name, value)


def fill(groups, keys=KEYS, expiring=()):
    for key in keys:
        if key in expiring:
            groups.write(WITH_TTL, key, pack_with_ttl(60_000, PUT, b"v"))
        else:
            groups.write(PUT, key, b"v")
    return groups


def delete_page(groups, limit=0, start=b"k", end=b"l"):
    status, tally = groups.write(DELETE_RANGE, start, frames.pack_range(end, limit))
    assert status == Status.OK
    return frames.unpack_tally(tally)


def page_of(count):
    return False, KEYS[count], count


@pytest.mark.parametrize(("limit", "count"), [(0, 20), (3, 3), (4, 4), (5, 5), (9, 9), (21, 20)])
def test_a_page_ends_at_its_limit_and_has_one_step_below_the_level(limit, count):
    assert delete_page(fill(Groups(LEVEL)), limit) == page_of(count)
    assert delete_page(fill(Groups(LEVEL - 1)), limit) == page_of(min(count, 4))


def test_a_large_page_ends_at_its_size(monkeypatch):
    groups = fill(Groups(LEVEL))
    item = layout.data_key(KEYS[0])
    monkeypatch.setattr(writes, "DELETE_PAGE_BYTES", 6 * len(item + groups.machine(1).engine.get(item)))
    assert delete_page(groups) == page_of(6)


@pytest.mark.parametrize(("expiring", "count"), [(KEYS, 4), ([KEYS[4], KEYS[7]], 8), (KEYS[3:5], 20)])
def test_a_step_with_many_ttls_is_the_last(expiring, count):
    assert delete_page(fill(Groups(LEVEL), expiring=expiring)) == page_of(count)


@pytest.mark.parametrize(("prefix", "count"), [(b"k", 4), (b"k09", 12), (b"other", 20)])
def test_a_step_with_a_retained_key_is_the_last(prefix, count):
    groups = fill(Groups(LEVEL))
    groups._change(retention=Retention((prefix,), 60, 1 << 20))
    assert delete_page(groups) == page_of(count)


def test_a_page_of_a_migrating_shard_has_one_step():
    groups = fill(Groups(LEVEL, LEVEL))
    groups.begin_move(b"k", 2)
    assert delete_page(groups) == page_of(4)


def test_a_large_page_ends_before_a_locked_key():
    groups = fill(Groups(LEVEL))
    assert groups.prepare(Body(writes=((PUT, KEYS[10], b"new"),)))
    assert delete_page(groups) == page_of(10)


@pytest.mark.parametrize("seed", range(10))
def test_large_pages_leave_the_same_keys_timers_and_changes_as_small_ones(seed):
    rng = Random(seed)
    expiring = rng.sample(KEYS, rng.choice([0, 3, 10]))
    start, end = rng.choice(KEYS[:5]), rng.choice(KEYS[-10:])
    results = []
    for limit in (0, writes.DELETE_PAGE_KEYS):
        groups = fill(Groups(LEVEL), expiring=expiring)
        machine, is_last, cursor = groups.machine(1), False, start
        while not is_last:
            is_last, cursor, _ = delete_page(groups, limit, cursor, end)
        stored = [*machine.engine.scan(b"d", b"e"), *machine.engine.scan(b"x", b"z")]
        watched = machine.change_buffer.changes_after([(b"", b"")], 0, 0, 1 << 20)
        results.append((stored, [change[1:] for change in watched.changes], watched.versions))
    assert results[0] == results[1]


def test_the_change_buffer_counts_only_the_keys_of_a_large_page():
    groups = fill(Groups(LEVEL))
    buffer = groups.machine(1).change_buffer
    before = buffer._bytes
    delete_page(groups)
    entry_bytes = len(groups.replicas[1].entries[-1].data)
    assert buffer._bytes - before == entry_bytes + 20 * (CHANGE_OVERHEAD_BYTES + len(KEYS[0]))


@pytest.mark.parametrize("count", [4, 5, 20])
def test_a_page_touches_its_keys_and_none_between(count):
    groups = fill(Groups(LEVEL))
    ring = groups.machine(1).touches
    before = ring.position
    delete_page(groups, count, start=KEYS[1])
    assert [key for key in KEYS if not ring.is_untouched(key, before)] == KEYS[1 : count + 1]
    assert all(ring.is_untouched(key + suffix, before) for key in KEYS for suffix in (b"\0", b"x"))
    assert all(ring.is_untouched(key, ring.position) for key in KEYS)


def test_replicas_agree_on_the_last_touched_ranges_however_they_batch_and_restart(monkeypatch):
    monkeypatch.setattr(touches, "RANGE_KEYS", 15)
    groups = Groups(LEVEL)
    machine = groups.machine(1)
    positions = [machine.touches.position]
    pages = [KEYS[at : at + 5] for at in range(0, len(KEYS), 5)]
    for done, page in enumerate(pages, 1):
        delete_page(fill(groups, page))
        positions.append(machine.touches.position)
        batched = Replica(1, groups.replicas[1].entries).machine
        assert list(batched.engine.scan(b"r", b"s")) == list(machine.engine.scan(b"r", b"s"))
        for ring in (machine.touches, ShardMachine(1, batched.engine).touches):
            for at, position in enumerate(positions):
                touched = KEYS if done - at >= 3 else KEYS[5 * at : 5 * done]
                assert [key for key in KEYS if not ring.is_untouched(key, position)] == touched
    assert len(list(machine.engine.scan(*layout.ALL_TOUCHED_RANGES))) == 3


def test_a_range_takes_a_token_of_over_32_bits_without_the_warning_of_python_3_15():
    assert touches.TouchedRange.of(1, KEYS, 1 << 50).may_have(KEYS[3])


@pytest.mark.parametrize("token", range(5))
def test_a_fingerprint_has_a_prime_modulus_and_counts_only_between_the_bounds(token):
    first, last = b"key/1000", b"key/2000"
    touched = TouchedRange.of(1, [first, last], token)
    assert all(touched.modulus % divisor for divisor in range(2, isqrt(touched.modulus) + 1))
    twin_beyond_last = (int.from_bytes(last) + touched.modulus).to_bytes(len(last))
    assert touched.may_have(last) and not touched.may_have(twin_beyond_last)
