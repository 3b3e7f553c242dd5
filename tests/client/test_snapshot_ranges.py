"""The ranges of a snapshot of given keys fit into one request, and stay close to those keys."""

from random import Random

import pytest

from shardkv.client.snapshots.handle import ranges_of_keys
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.snapshots import MAX_REQUEST_BYTES, REQUEST


def test_a_few_keys_are_not_widened() -> None:
    assert ranges_of_keys([b"a"], [(b"c", b"")]).spans == ((b"a", b"a\0"), (b"c", b""))


@pytest.mark.parametrize(("count", "size"), [(8000, 80), (400, 4000)])
def test_keys_that_exceed_a_request_stay_within_their_prefixes(count: int, size: int) -> None:
    rng = Random(1)
    keys = [rng.choice([b"orders/", b"users/"]) + rng.randbytes(size) for _ in range(count)]
    ranges = ranges_of_keys(keys, [(b"z" * size, b"")])
    assert REQUEST.size + len(ranges.pack()) <= MAX_REQUEST_BYTES
    assert all(map(ranges.span_of, keys)) and ranges.covers(b"z" * size, b"")
    allowed = KeyRanges.of([(b"orders/", b"orders0"), (b"users/", b"users0"), (b"z", b"")])
    assert all(allowed.covers(*span) for span in ranges)
