"""What the TTLs of a migrating shard cost at its source and its target."""

from unittest import mock

import pytest

from shardkv.state.expiry import MAX_TICK_MS, ROUNDING_MS
from shardkv.wire.kv.frames import PUT
from tests.sim.checks.timer_rules import check_timers
from tests.state.expiring_group import Group, TimedGroup


def test_keys_that_arrive_for_the_first_time_get_their_ttls_without_a_read():
    group = TimedGroup()
    group.put(b"z", 9000)
    expiry, descriptor = group.machine.expiry, group.machine.ownership.descriptors[1]
    with mock.patch.object(group.machine.engine, "multi_get", side_effect=AssertionError):
        expiry.install_new(descriptor, [b"se", b"da", b"db", b"dc"], [5, 300, 0, 200], [0, 0, 0, 1])
        expiry.install_new(descriptor, [b"dd"], [400], [])
    assert expiry.next_tick_ms == 300 + ROUNDING_MS and expiry.ttls_set == 4
    left_ms, tokens = expiry.remaining_and_tokens(expiry.entries([b"a", b"b", b"c", b"d", b"e"]))
    assert left_ms == [300 + ROUNDING_MS, 0, 200 + MAX_TICK_MS, 400 + ROUNDING_MS, 0]
    assert tokens == [0, 0, 1, 0, 0]
    group.tick()
    check_timers(group.machine)


@pytest.mark.parametrize("group_type", [Group, TimedGroup])
def test_arriving_keys_get_the_same_state_as_from_set_which_earlier_releases_call(group_type):
    keys, left_ms, tokens = [b"\0", b"a", b"b", b"\xff"], [9000, 1, 9000, 5], [0, 0, 7, 0]
    old, new = group_type(), group_type()
    descriptor = old.machine.ownership.descriptors[1]
    for group in (old, new):
        group.put(b"other", 5000)
    old.machine.expiry.set(descriptor, keys, left_ms, tokens)
    new.machine.expiry.install_new(descriptor, [b"d" + key for key in keys], left_ms, tokens)
    for group in (old, new):
        group.write(PUT, b"commits the batch", b"")
    assert old.machine.engine.dump() == new.machine.engine.dump()
    assert old.machine.expiry.next_tick_ms == new.machine.expiry.next_tick_ms
