"""The versions, previous values and reports on transactions in a watch's poll and in its reply."""

from contextlib import suppress
from random import Random

import pytest

from shardkv.wire.kv.frames import MalformedFrame
from shardkv.wire.kv.watches import (
    WATCHER_BYTES,
    NamedTransaction,
    Poll,
    TransactionReport,
    WatchSegment,
    WatchUpdate,
    pack_poll,
    pack_updates,
    unpack_poll,
    unpack_updates,
)

CHANGES = [(5, b"a", b"1"), (5, b"b", None)]


@pytest.mark.parametrize("versions", [[], [7, 8]])
@pytest.mark.parametrize("previous", [[], [b"\0", b"\1old"]])
def test_versions_and_previous_values_are_each_optional(versions, previous):
    sent = [WatchUpdate(CHANGES), WatchUpdate(CHANGES, versions=versions, previous=previous)]
    received = unpack_updates(pack_updates(sent))
    assert [(each.changes, list(each.versions), list(each.previous)) for each in received] == [
        (CHANGES, [], []),
        (CHANGES, versions, previous),
    ]


@pytest.mark.parametrize("fields", [{"versions": [7]}, {"versions": [7, 8, 9]}, {"previous": [b"\0"]}])
def test_a_reply_is_malformed_unless_it_has_them_for_all_changes_or_for_none(fields):
    with pytest.raises(MalformedFrame, match="do not match its changes"):
        unpack_updates(pack_updates([WatchUpdate(CHANGES, **fields)]))


@pytest.mark.parametrize("wants_previous", [False, True])
def test_a_poll_requests_previous_values_only_if_its_watcher_wants_them(wants_previous):
    poll = Poll(bytes(WATCHER_BYTES), 1000, [WatchSegment(((b"a", b"b"),))], wants_previous)
    assert unpack_poll(pack_poll(poll)) == poll


@pytest.mark.parametrize("wants_previous", [False, True])
def test_only_the_segments_of_mirrors_have_a_scope(wants_previous):
    ranges = ((b"a", b"b"),)
    segments = [WatchSegment(ranges), WatchSegment(ranges, scope=(b"", b""), is_probe=True)]
    poll = Poll(bytes(WATCHER_BYTES), 1000, segments, wants_previous)
    assert unpack_poll(pack_poll(poll)) == poll


def test_reports_survive_a_round_trip_and_a_damaged_one_is_at_most_malformed():
    rng, named = Random(0), [NamedTransaction(2**64 - 1, 0, 2, ((b"a", b""),)), NamedTransaction(1, 2, 0, ())]
    reports = [
        None,
        TransactionReport([]),
        TransactionReport(named, True, frozenset()),
        TransactionReport(named, False, frozenset({1, 9}), True, ((b"b", b"c"),)),
    ]
    packed = pack_updates([WatchUpdate(CHANGES, report=report) for report in reports])
    assert [update.report for update in unpack_updates(packed)] == reports
    for _ in range(500):
        damaged = bytearray(packed)
        damaged[rng.randrange(len(packed))] = rng.randrange(256)
        with suppress(MalformedFrame):
            unpack_updates(bytes(damaged))
