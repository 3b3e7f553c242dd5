"""Which requests of two-phase commit take the fast path, and how many values it reads at a time."""

from unittest import mock

import pytest

from shardkv.state.txn import group_participants
from shardkv.state.txn.fast_path import parse_prepare
from shardkv.state.txn.participant import Participant, ShardParticipants
from shardkv.state.txn.single_group import MAX_BATCHED_VALUES
from shardkv.wire.kv.frames import DELETE
from shardkv.wire.kv.transactions import (
    HEADER,
    MAX_INLINE_VALUE_BYTES,
    MAX_PART_KEYS,
    MAX_PARTS,
    PREPARE_HEADER,
    Body,
    fingerprint,
    pack,
    pack_strings,
)
from tests.state.bare_transactions import (
    ISSUED_MS,
    SESSION,
    SPREAD,
    YES,
    BareTransactions,
    prepare,
    puts,
    resolve,
)

ONE_PUT = pack(puts(b"a"))
ONE_SPAN = pack_strings([b"a", b"z"])


def keys(count):
    return [b"a%d" % number for number in range(count)]


def encoded(body=ONE_PUT, first=1, count=1, spans=ONE_SPAN):
    """A prepare request whose fields need not be consistent."""
    return PREPARE_HEADER.pack(ISSUED_MS, first, count, len(spans)) + spans + body


def with_participants(count):
    return encoded(count=count, spans=pack_strings([b"", b""] * count))


def with_expected_value(value_bytes):
    return encoded(pack(Body(expected=((b"a", fingerprint(bytes(value_bytes))),))))


# For each limit: its value, and a function that builds a request with a given value.
LIMITS = {
    "participants": (MAX_PARTS, with_participants),
    "first number": ((1 << 63) - 1, lambda first: encoded(first=first)),
    "keys": (MAX_PART_KEYS, lambda count: encoded(pack(puts(*keys(count))))),
    "expectations": (MAX_BATCHED_VALUES, lambda count: encoded(pack(puts(reads=keys(count))))),
    "expected bytes": (MAX_INLINE_VALUE_BYTES, with_expected_value),
}
NOT_ELIGIBLE = {
    "no participants": with_participants(0),
    "more participants than spans": encoded(count=MAX_PARTS),
    "spans with wrong lengths": encoded(spans=ONE_SPAN + b"z"),
    "no keys": encoded(pack(Body())),
    "an empty written key": encoded(pack(puts(b""))),
    "an empty read key": encoded(pack(puts(reads=[b""]))),
    "a key that is put twice": encoded(pack(puts(b"a", b"a"))),
    "a deletion": encoded(pack(Body(writes=((DELETE, b"a", b""),)))),
    "a range that is counted but missing": encoded(HEADER.pack(0, 1, 1) + ONE_PUT[HEADER.size :]),
    "a trailing byte": encoded() + b"\0",
}


@pytest.mark.parametrize("name", LIMITS)
def test_a_prepare_is_eligible_up_to_each_limit(name):
    limit, request_with = LIMITS[name]
    assert parse_prepare(request_with(limit)) is not None
    assert parse_prepare(request_with(limit + 1)) is None


@pytest.mark.parametrize("name", NOT_ELIGIBLE)
def test_a_malformed_or_unusual_prepare_is_left_to_the_general_rules(name):
    assert parse_prepare(NOT_ELIGIBLE[name]) is None


def test_a_truncated_prepare_is_left_to_the_general_rules():
    whole = encoded()
    for length in range(len(whole)):
        assert parse_prepare(whole[:length]) is None


@pytest.mark.parametrize("reads", [[b"b"], [b"b", b"b"], [b"a", b"b"]])
def test_a_read_key_is_stored_once_unless_it_is_also_written(reads):
    *_, packed = parse_prepare(encoded(pack(puts(b"a", reads=reads))))
    stored = Participant.decode(SESSION, 1, packed.encode())
    assert stored.reads == (b"b",)
    assert stored.writes == {b"a": b"2"}


def test_only_the_unusual_prepare_of_a_section_needs_the_general_rules():
    group = BareTransactions()
    group.put_permanent(b"a")
    group.send(prepare(2, puts(b"c")), acked_below=1)
    with mock.patch.object(group_participants, "prepare", wraps=group_participants.prepare) as general:
        replies = group.send(prepare(1, puts(b"b", reads=[b"a"])), prepare(3, puts(b"d", b"z")))
    assert replies == [YES, SPREAD]
    assert general.call_count == 1


def test_the_commit_of_a_put_does_not_need_the_general_rules():
    group = BareTransactions()
    with mock.patch.object(ShardParticipants, "resolve", autospec=True) as general:
        group.send(prepare(1, puts(b"a")), resolve(1))
    general.assert_not_called()
    assert group.batch.value(b"a") == b"2"


def test_the_values_of_many_prepares_are_read_in_bounded_batches():
    group = BareTransactions()
    read_keys = keys(2 * MAX_BATCHED_VALUES + 1)
    group.put_permanent(*read_keys)
    group.open_session()
    requests = [prepare(number, puts(reads=[key])) for number, key in enumerate(read_keys, 1)]
    assert group.send(*requests) == [YES] * len(requests)
    assert [len(items) for items in group.engine.reads] == [MAX_BATCHED_VALUES, MAX_BATCHED_VALUES, 1]
