"""The holds of a mirror during a reload, with replies in orders that a cluster rarely produces."""

from itertools import count
from unittest import mock

import pytest

from shardkv.client.mirrors import holds
from shardkv.client.watches.manager import Change, Delivery
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.watches import NamedTransaction, TransactionReport, WatchSegment, WatchUpdate

LOW, HIGH, ALL = (b"", b"m"), (b"m", b""), (b"", b"")  # The ranges of two groups, and of the mirror.
TRANSACTION = 7  # It has a part in each group.


class Scene:
    """Passes replies to the holds of a mirror. Each method returns the keys that may then be shown."""

    def __init__(self, is_loaded=True):
        self.holds, self._polls = holds.Holds(ALL), count(1)
        if is_loaded:
            self.page(ALL)

    def receive(self, span, update, keys=()):
        poll, events = next(self._polls), [Change(key, b"value", None, 0) for key in keys]
        delivery = Delivery(WatchSegment((span,)), update, poll, events)
        return {event.key for event in self.holds.receive([delivery], poll, 0.0, 0.0, needs_probe=False)}

    def page(self, span, *keys):
        report = TransactionReport(has_unnamed=True, prepared=frozenset())
        return self.receive(span, WatchUpdate(reset=span, report=report), keys)

    def part(self, span, key, transaction=TRANSACTION):
        report = TransactionReport([NamedTransaction(transaction, 0, 1, [ALL])], prepared=frozenset())
        return self.receive(span, WatchUpdate(report=report), [key])

    def probe(self, span, prepared=()):
        report = TransactionReport(prepared=frozenset(prepared), is_probed=True)
        return self.receive(span, WatchUpdate(report=report))


def test_a_late_part_waits_for_the_reload_that_has_taken_the_first_part():
    scene, other = Scene(), TRANSACTION + 1
    assert not scene.part(LOW, b"a") and not scene.part(LOW, b"b", other)
    assert not scene.page(LOW, b"c")
    assert not scene.probe(HIGH, prepared=[TRANSACTION, other])
    assert not scene.part(HIGH, b"x"), "the other transaction still blocks the reload"
    assert scene.part(HIGH, b"y", other) == {b"a", b"b", b"c", b"x", b"y"}


def test_an_own_write_keeps_waiting_when_a_reload_takes_the_change_of_its_key():
    scene = Scene()
    scene.part(LOW, b"a")
    awaited = scene.holds.await_key(b"a", 0, 0.0)
    scene.probe(LOW)
    scene.page(LOW, b"a")
    assert not scene.probe(HIGH, prepared=[TRANSACTION]) and awaited in scene.holds
    assert scene.part(HIGH, b"x") == {b"a", b"x"} and awaited not in scene.holds


def test_a_hold_forgets_the_own_writes_that_have_given_up():
    scene = Scene()
    scene.part(LOW, b"a")
    awaited = scene.holds.await_key(b"a", 0, 0.0)
    scene.probe(LOW)
    assert scene.holds.hold_of(b"a").blocks == {awaited}
    scene.holds.cancel(awaited)
    assert not scene.holds.hold_of(b"a").blocks


def test_a_transaction_that_blocks_a_reload_is_probed_at_once():
    scene = Scene()
    scene.page(LOW)
    scene.part(HIGH, b"x")
    due, _ = scene.holds.probes(0.0)
    assert due == KeyRanges((ALL,))


def test_a_long_reload_does_not_collect_the_holds_of_whole_transactions():
    scene = Scene()
    scene.page(LOW)
    with mock.patch.object(holds, "MAX_HELD_BYTES", 3 * holds.HOLD_BYTES):
        for transaction in range(1, 5):
            assert not scene.part(LOW, b"a", transaction) and not scene.part(HIGH, b"x", transaction)
            assert not scene.holds.is_full
    assert scene.probe(HIGH) == {b"a", b"x"}


@pytest.mark.parametrize("is_loaded", [True, False])
def test_only_a_repeated_listing_of_a_loaded_mirror_counts_towards_the_limit(is_loaded):
    scene, keys = Scene(is_loaded), [b"%01000d" % number for number in range(20)]
    with mock.patch.object(holds, "MAX_HELD_BYTES", 5 * holds.HOLD_BYTES):
        scene.page(LOW, *keys)
        assert not scene.holds.is_full
        scene.page(LOW, *keys)
        assert scene.holds.is_full == is_loaded


@pytest.mark.parametrize("has_changes", [True, False])
def test_a_reply_without_a_report_that_divides_its_segment_is_a_proof_unless_it_has_changes(has_changes):
    """Servers of 0.18 send no reports. Delete in 0.20."""
    scene = Scene()
    scene.page(LOW, b"a")
    changes = [(1, b"x", b"value")] if has_changes else []
    update = WatchUpdate(changes, cursor=mock.sentinel.cursor, segments=(WatchSegment((HIGH,)),))
    shown = scene.receive(HIGH, update, [key for _, key, _ in changes])
    assert (b"a" in shown) != has_changes
