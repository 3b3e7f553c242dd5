"""What the TTLs of a migrating shard cost at its source and its target."""

from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.server.migration import source
from shardkv.server.migration.options import MigrationOptions
from shardkv.state.codec import cursor_to_pb
from shardkv.state.expiry import MAX_TICK_MS, ROUNDING_MS
from shardkv.state.ownership import DATA, Cursor
from shardkv.state.values import HEADER_BYTES
from shardkv.wire.kv.frames import PUT
from tests.sim.checks.timer_rules import check_timers
from tests.state.expiring_group import Group, TimedGroup
from tests.state.one_machine import LOST, learn

OPTIONS = MigrationOptions(min_table_bytes_per_ttl=400, ttl_sample_keys=4)


@pytest.mark.parametrize(
    ("stored_bytes", "ttls", "is_table"),
    [(50, 0, True), (99, 1, False), (100, 1, True), (399, 4, False), (400, 4, True)],
)
def test_small_values_with_ttls_are_sent_as_pages(stored_bytes, ttls, is_table):
    group, value = Group(), bytes(stored_bytes - HEADER_BYTES)
    group.write(PUT, b"before the cursor", bytes(5000))
    for n in range(6):
        if n < ttls:
            group.put(b"k%d" % n, 9000, value)
        else:
            group.write(PUT, b"k%d" % n, value)
    group.do(learn(LOST))
    start = {"from": cursor_to_pb(Cursor(DATA, b"dk"))}
    request = pb.PullRequest(shard=1, epoch=2, can_finish=True, table_pages=2, **start)
    with mock.patch.object(type(group.machine.engine), "has_tables", True):
        assert source.sends_table(group.machine, request, OPTIONS) == is_table


def test_keys_that_arrive_for_the_first_time_get_their_ttls_without_a_read():
    group = TimedGroup()
    group.put(b"z", 9000)
    expiry, descriptor = group.machine.expiry, group.machine.ownership.descriptors[1]
    with mock.patch.object(group.machine.engine, "multi_get", side_effect=AssertionError):
        expiry.install_new(descriptor, [b"se", b"da", b"db", b"dc"], [5, 300, 0, 200], [0, 0, 0, 1])
        expiry.install_new(descriptor, [b"dd"], [400], [])
    assert expiry.next_tick_ms == 300 + ROUNDING_MS and expiry.ttls_set == 4
    left_ms, tokens = expiry.remaining_and_tokens([b"a", b"b", b"c", b"d", b"e"])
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
