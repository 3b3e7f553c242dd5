"""What TTLs cost in reads and writes of the engine, especially for the shards that have none."""

import pytest

from shardkv.state import layout
from shardkv.state.expiry import MAX_TICK_MS
from shardkv.state.timers import MIN_RANGE_TOMBSTONE_KEYS
from shardkv.wire.kv.features import Feature
from tests.state.bare_expiry import BareExpiry

EXACT = Feature.EXACT_DEADLINES.level
HOUR_MS = 3_600_000


def scans_for_ttls(group, descriptor):
    """The number of scans with which the group finds out that this shard has no TTLs."""
    group.engine.clear_records()
    assert not group.expiry.has_ttls(descriptor)
    return len(group.engine.scans)


def test_a_group_without_ttls_does_not_search_for_them():
    group = BareExpiry()
    assert scans_for_ttls(group, group.left) == 0


def test_a_shard_is_searched_for_ttls_once_until_the_shards_change():
    group = BareExpiry()
    group.put(b"z", HOUR_MS)
    assert scans_for_ttls(group, group.left) == 1
    assert scans_for_ttls(group, group.left) == 0
    group.expiry.invalidate_cache()
    assert scans_for_ttls(group, group.left) == 1


@pytest.mark.parametrize("method", ["clear", "revoke_holders"])
def test_a_write_reads_expiry_entries_only_in_a_shard_with_ttls(method):
    group = BareExpiry()
    group.put(b"z", HOUR_MS)
    group.engine.clear_records()
    update_ttls = getattr(group.expiry, method)
    update_ttls(group.left, [b"a"])
    update_ttls(group.right, [])
    update_ttls(group.right, [b"y"])
    assert group.engine.reads == [[layout.expiry_key(b"y")]]


@pytest.mark.parametrize(("ttl_ms", "written_items"), [(99, 3), (100, 1), (101, 1)])
def test_a_renewal_is_one_write_unless_it_makes_the_deadline_earlier(ttl_ms, written_items):
    group = BareExpiry()
    group.expiry.set(group.left, [b"a"], [100])
    group.commit()
    group.expiry.set(group.left, [b"a"], [ttl_ms])
    assert len(group.batch.changes) == written_items


def test_a_tick_does_not_scan_the_tombstones_of_earlier_ticks():
    group = BareExpiry()
    group.put(b"a", 10)
    group.tick(10)
    group.engine.clear_records()
    group.tick(20)
    tombstone = layout.timer_key(10, b"a", False)
    assert not any(start <= tombstone < end for start, end in group.engine.scans)


@pytest.mark.parametrize(
    ("level", "now_ms", "has_ttls"),
    [(EXACT, MAX_TICK_MS - 1, True), (EXACT, MAX_TICK_MS, False), (EXACT - 1, 10, False)],
)
def test_frequent_ticks_check_only_once_a_second_whether_a_shard_still_has_ttls(level, now_ms, has_ttls):
    group = BareExpiry(level)
    group.put(b"a", 10)
    group.put(b"z", HOUR_MS)
    group.tick(now_ms)
    assert group.stored_keys() == [b"z"]
    assert group.expiry.has_ttls(group.left) == has_ttls


def test_once_all_keys_have_expired_a_new_ttl_affects_only_its_own_shard():
    group = BareExpiry()
    group.put(b"a", 10)
    group.tick(10)
    group.put(b"z", HOUR_MS)
    assert not group.expiry.has_ttls(group.left)


def test_a_tick_that_expires_nothing_causes_no_new_search_for_ttls():
    group = BareExpiry()
    group.put(b"a", 10)
    group.put(b"z", HOUR_MS)
    group.tick(MAX_TICK_MS)
    assert scans_for_ttls(group, group.left) == 1
    group.tick(3 * MAX_TICK_MS)
    assert scans_for_ttls(group, group.left) == 0


@pytest.mark.parametrize(("missing_keys", "range_tombstones"), [(1, 0), (0, 1)])
def test_a_tick_deletes_many_timers_with_one_range_tombstone(missing_keys, range_tombstones):
    group = BareExpiry()
    for number in range(MIN_RANGE_TOMBSTONE_KEYS - missing_keys):
        group.put(b"a%d" % number, 10)
    group.tick(10, max_keys=MIN_RANGE_TOMBSTONE_KEYS)
    assert group.timers() == []
    assert len(group.engine.range_tombstones) == range_tombstones


def test_a_tick_before_the_first_deadline_seeks_only_the_first_timer_of_each_class():
    group = BareExpiry()
    group.put(b"a", 10)
    group.engine.clear_records()
    assert group.expiry.keys_due(9, 100) == []
    assert not group.tick(9)
    assert len(group.engine.scans) == 2 and not group.engine.reads
    assert group.expiry.keys_due(1, 100) == [b"a"]
    group.tick(10)
    assert group.stored_keys() == []


@pytest.mark.parametrize("hint_ms", [None, HOUR_MS])
def test_what_a_tick_expires_does_not_depend_on_the_hint_in_memory(hint_ms):
    group = BareExpiry()
    group.put(b"a", 10)
    group.expiry._first_timer_ms = hint_ms
    group.tick(10)
    assert group.stored_keys() == []


def test_a_tick_without_work_notices_that_the_last_ttl_was_removed():
    group = BareExpiry()
    group.put(b"a", HOUR_MS)
    group.expiry.clear(group.left, [b"a"])
    group.tick(10)
    assert not group.expiry.any_ttls
