"""The exact rules of `Expiry`: deadlines, lock holders, deferred keys, and what it reports to the leader."""

import pytest

from shardkv.state import layout
from shardkv.state.expiry import GRACE_MS
from shardkv.state.ownership import RestoreLock, State
from shardkv.state.timers import DEFERRED
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.ttl import COARSE_MIN_MS, MIN_TTL_MS
from tests.doubles import double_of
from tests.state.bare_expiry import BareExpiry, remaining_ms_of

EXACT = Feature.EXACT_DEADLINES.level
SWEEP = Feature.TIMER_SWEEP.level


def with_deferred(*keys, level=SWEEP):
    """A group in which these keys came due at 10 ms, while a transaction had locked them."""
    group = BareExpiry(level)
    for key in keys:
        group.put(key, 10)
    group.locked.update(keys)
    group.tick(10)
    assert group.timers() == [(DEFERRED, key) for key in keys]
    return group


# ---- Deadlines and holders


@pytest.mark.parametrize(
    ("level", "min_ttl_ms", "deadline_version"), [(EXACT - 1, COARSE_MIN_MS, None), (EXACT, MIN_TTL_MS, b"")]
)
def test_short_ttls_and_deadline_versions_begin_with_exact_deadlines(level, min_ttl_ms, deadline_version):
    expiry = BareExpiry(level).expiry
    assert expiry.min_ttl_ms == min_ttl_ms
    assert expiry.deadline_version(b"a") == deadline_version


@pytest.mark.parametrize(("now_ms", "remaining_ms"), [(8, 2), (9, 1), (10, 1), (11, 1)])
def test_a_key_that_migrates_at_its_deadline_does_not_become_permanent(now_ms, remaining_ms):
    group = BareExpiry()
    group.put(b"a", 10)
    group.expiry.begin_entry(now_ms)
    assert remaining_ms_of(group.expiry, [b"a", b"without a TTL"]) == [remaining_ms, 0]


def test_a_new_ttl_keeps_the_holder_only_if_the_value_is_unchanged():
    group = BareExpiry()
    group.put(b"a", 3000, token=7)
    group.put(b"b", 3000, token=8)
    group.expiry.change(group.left, {b"a": 5000, b"b": 5000}, unchanged=[b"a"])
    assert group.expiry.fencing_tokens([b"a", b"b"]) == [7, 0]


def test_a_lock_that_is_taken_from_its_holder_expires_in_turn_with_ordinary_keys():
    group = BareExpiry()
    group.put(b"a", 3000, token=7)
    group.put(b"b", 2000)
    assert group.timers() == [(3000, b"a"), (2000, b"b")]
    group.expiry.revoke_holders(group.left, [b"a"])
    assert group.timers() == [(2000, b"b"), (3000, b"a")]


@pytest.mark.parametrize(("level", "timers"), [(SWEEP - 1, [(10, b"a")]), (SWEEP, [])])
def test_a_dropped_range_loses_its_timers_from_the_level_of_the_sweep_on(level, timers):
    group = BareExpiry(level)
    group.put(b"a", 10)
    group.expiry.drop_range(b"", b"h")
    assert group.timers() == timers


def test_a_stale_timer_does_not_reschedule_a_key_that_has_returned():
    group = BareExpiry(SWEEP - 1)
    group.put(b"a", 10)
    group.expiry.drop_range(b"", b"h")
    group.put(b"a", 20)
    group.put(b"a", 30)  # A renewal keeps the timer.
    group.tick(10)
    assert group.timers() == [(20, b"a")]


# ---- Keys that cannot expire


@pytest.mark.parametrize(("now_ms", "kept"), [(3999, [b"a"]), (4000, [])])
def test_a_lock_expires_from_the_end_of_the_grace_period_on(now_ms, kept):
    group = BareExpiry()
    group.put(b"a", 3000, token=7)
    group.left.grace_until_ms = 4000
    group.tick(now_ms)
    assert group.stored_keys() == kept


def test_in_a_frozen_shard_a_due_lock_is_retried_later_and_another_key_is_deferred():
    group = BareExpiry()
    group.put(b"a", 3000, token=7)
    group.put(b"b", 3000)
    group.left.state = State.FROZEN
    group.tick(3000)
    assert group.timers() == [(3000 + GRACE_MS, b"a"), (DEFERRED, b"b")]


def test_the_deferred_keys_of_a_frozen_shard_do_not_delay_those_of_its_neighbours():
    group = with_deferred(b"a", b"h", b"i", b"p")
    group.locked.clear()
    group.middle.state = State.FROZEN
    group.expiry.shards_changed()
    group.tick(10)
    assert group.stored_keys() == [b"h", b"i"]


def test_the_search_for_deferred_keys_skips_adjacent_frozen_shards_with_one_seek():
    group = with_deferred(b"a", b"h")
    group.left.state = State.FROZEN
    group.middle.state = State.FROZEN
    group.expiry.shards_changed()
    group.tick(10)
    assert layout.timer_key(DEFERRED, b"h", False) not in [start for start, _ in group.engine.scans]


def test_deferred_keys_are_not_examined_again_until_their_obstacle_may_be_gone():
    group = with_deferred(b"a")
    deferred = layout.timer_key(DEFERRED, b"a", False)
    group.engine.clear_records()
    group.tick(20)
    assert not any(start <= deferred < end for start, end in group.engine.scans)


@pytest.mark.parametrize("level", [SWEEP - 1, SWEEP])
def test_a_dropped_range_loses_its_deferred_timers(level):
    group = with_deferred(b"a", b"h", level=level)
    group.expiry.drop_range(b"", b"h")
    assert group.timers() == [(DEFERRED, b"h")]


def test_a_restore_stops_the_count_and_the_ticks_until_it_ends():
    group = BareExpiry()
    group.put(b"a", 10)
    group.expiry.begin_entry(10)

    group.right.restore_lock = double_of(RestoreLock)
    group.expiry.shards_changed()
    group.tick(500)
    assert group.expiry.counted_ms == 10
    assert group.expiry.next_tick_ms is None
    assert group.stored_keys() == [b"a"]

    group.right.restore_lock = None
    group.expiry.shards_changed()
    group.tick(500)
    assert group.expiry.counted_ms == 500
    assert group.stored_keys() == []


# ---- What the leader paces its ticks by


def test_a_renewal_counts_as_a_ttl_but_not_as_a_new_timer():
    group = BareExpiry()
    for key in b"a", b"b", b"a":
        group.put(key, 10)
    assert (group.expiry.ttls_set, group.expiry.new_timers) == (3, 2)


def test_the_next_tick_is_due_with_the_earliest_timer():
    group = BareExpiry()
    for key, due_ms in (b"a", 20), (b"b", 10), (b"c", 30):
        group.put(key, due_ms)
    for due_ms in 10, 20, 30:
        assert group.expiry.next_tick_ms == due_ms
        group.tick(due_ms)
    assert group.expiry.next_tick_ms is None
    assert not group.expiry.any_ttls


def test_keys_are_reported_as_late_only_while_there_is_a_backlog():
    group = BareExpiry()
    for key, due_ms in (b"a", 10), (b"b", 20), (b"c", 30):
        group.put(key, due_ms)
    assert group.tick(100, max_keys=2)
    assert group.expiry.late_ms == 80
    assert not group.tick(100, max_keys=2)
    assert group.expiry.late_ms == 0


def test_a_tick_that_only_counts_time_reports_no_backlog():
    assert not BareExpiry().tick(100, max_keys=0)


def test_a_group_with_only_deferred_keys_needs_ticks_after_a_restart():
    group = with_deferred(b"a")
    group.restart()
    assert group.expiry.any_ttls
    assert group.expiry.next_tick_ms == 0


def test_a_sweep_needs_ticks_even_after_the_last_key_has_expired():
    group = BareExpiry()
    group.put(b"a", 10)
    group.expiry.sweep_all_timers()
    group.tick(10)
    assert group.timers() == []
    assert group.expiry.any_ttls
    group.restart()
    assert group.expiry.any_ttls
