"""The merged ranges of a transaction hold at the servers exactly if all of its pages would."""

from itertools import pairwise
from random import Random

import pytest

from shardkv.client.txn.scanned_ranges import ScannedRanges
from shardkv.shardctrler.shard_map import inside
from shardkv.state.txn.single_group import evaluate
from shardkv.wire.kv.frames import Status
from shardkv.wire.kv.transactions import MAX_RANGE_BYTES, MAX_RANGE_PAIRS, Body

KEYS = [bytes([letter]) for letter in b"abcdefgh"]


def pairs_in(stored, start, end):
    return [(key, value) for key, value in sorted(stored.items()) if inside(key, start, end)]


def holds(expectations, stored):
    body = Body(ranges=tuple(expectations))
    return evaluate(body, stored.get, lambda start, end: pairs_in(stored, start, end), 0).status == Status.OK


def with_one_change(stored, rng):
    changed = {**stored, rng.choice(KEYS): rng.choice([b"1", b"2", None])}
    return {key: value for key, value in changed.items() if value is not None}


def test_the_expectations_are_disjoint_and_hold_exactly_if_all_pages_do():
    rng = Random(1)
    outcomes = set()
    for _ in range(500):
        states = [dict.fromkeys(rng.sample(KEYS, 5), b"1")]
        ranges, pages = ScannedRanges(), []
        for _ in range(rng.randint(1, 4)):
            first, last = sorted(rng.sample(range(len(KEYS) + 2), 2))
            start, end = [b"", *KEYS, b""][first], [b"", *KEYS, b""][last]
            pages.append((start, end, pairs_in(states[-1], start, end)))
            ranges.add(*pages[-1])
            states.append(with_one_change(states[-1], rng))
        expectations = list(ranges.expectations(sorted(rng.sample(KEYS, 2))))
        assert all(b"" < end <= start for (_, end, _), (start, _, _) in pairwise(expectations))
        assert all(start < end or not end for start, end, _ in expectations)
        for stored in states:
            pages_hold = all(pairs_in(stored, start, end) == pairs for start, end, pairs in pages)
            assert holds(expectations, stored) == pages_hold
            outcomes.add(pages_hold)
    assert outcomes == {True, False}


def test_adjacent_pages_stay_apart_because_a_shard_may_end_between_them():
    ranges = ScannedRanges()
    for start, end in ((b"b", b"c"), (b"a", b"b"), (b"c", b"d")):
        ranges.add(start, end, [])
    assert len(list(ranges.expectations())) == 3


@pytest.mark.parametrize(
    ("value_sizes", "pieces"),
    [
        ([0] * MAX_RANGE_PAIRS, 1),
        ([0] * (MAX_RANGE_PAIRS + 1), 2),
        ([0] * (2 * MAX_RANGE_PAIRS), 2),
        ([MAX_RANGE_BYTES - 4, 0], 1),
        ([MAX_RANGE_BYTES - 3, 0, 0], 2),
    ],
)
def test_a_union_is_cut_where_the_servers_would_stop_validating(value_sizes, pieces):
    stored = {b"%04d" % number: bytes(size) for number, size in enumerate(value_sizes)}
    ranges = ScannedRanges()
    ranges.add(b"", b"", sorted(stored.items()))
    expectations = list(ranges.expectations())
    assert len(expectations) == pieces and holds(expectations, stored)
