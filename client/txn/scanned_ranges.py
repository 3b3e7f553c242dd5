"""The ranges that a transaction has scanned, as disjoint intervals, and their expectations for the commit.

A range must be prepared in one part with all reads and writes in it, and so must ranges that overlap. So
overlapping pages are merged as they are read, and the commit cuts the result into pieces that fit into parts.
This module does no I/O.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from shardkv.shardctrler.shard_map import overlap
from shardkv.wire.kv.transactions import MAX_RANGE_BYTES, MAX_RANGE_PAIRS, fingerprint_of_pairs

Pair = tuple[bytes, bytes]

IMPOSSIBLE = fingerprint_of_pairs([(b"", b"")])  # No range has this fingerprint, because no key is empty.


class _Range(NamedTuple):
    """A range with all its pairs. An empty end is unbounded."""

    start: bytes
    end: bytes
    pairs: list[Pair]
    has_changed: bool = False  # Whether two of its pages disagree, so that the commit must fail.

    def between(self, start: bytes, end: bytes) -> list[Pair]:
        after = bisect_left(self.pairs, (end,)) if end else len(self.pairs)
        return self.pairs[bisect_left(self.pairs, (start,)) : after]

    def merged(self, other: _Range) -> _Range:
        """Return the union with an overlapping range."""
        lower, upper = (self, other) if self.start <= other.start else (other, self)
        disagree = lower.between(upper.start, upper.end) != upper.between(lower.start, lower.end)
        end = max(lower.end, upper.end) if lower.end and upper.end else b""
        above = upper.between(lower.end, b"") if lower.end else []
        return _Range(lower.start, end, lower.pairs + above, disagree or self.has_changed or other.has_changed)

    def server_cuts(self) -> Iterator[bytes]:
        """Yield the keys that begin a new piece, because the servers validate only so much in one range."""
        count = size = 0
        for key, value in self.pairs:
            if count == MAX_RANGE_PAIRS or size > MAX_RANGE_BYTES:
                yield key
                count = size = 0
            count += 1
            size += len(key) + len(value)


class ScannedRanges:
    """Disjoint ranges in key order. Adjacent ones stay apart, because a shard may end between them."""

    def __init__(self) -> None:
        self._ranges: list[_Range] = []

    def add(self, start: bytes, end: bytes, pairs: list[Pair]) -> None:
        """Record that `pairs` are all the pairs from `start` to `end`."""
        ranges = self._ranges
        first = bisect_left(ranges, start, key=lambda each: each.start)
        if first and overlap(start, end, ranges[first - 1].start, ranges[first - 1].end):
            first -= 1
        after = bisect_left(ranges, end, key=lambda each: each.start) if end else len(ranges)
        union = _Range(start, end, pairs)
        for overlapped in ranges[first:after]:
            union = union.merged(overlapped)
        ranges[first:after] = [union]

    def expectations(self, cuts: Sequence[bytes] = ()) -> Iterator[tuple[bytes, bytes, bytes]]:
        """Yield the start, the end and the fingerprint of each piece. Each of the sorted `cuts` begins one."""
        for each in self._ranges:
            after = bisect_left(cuts, each.end) if each.end else len(cuts)
            inner = sorted({*cuts[bisect_right(cuts, each.start) : after], *each.server_cuts()})
            for start, end in zip([each.start, *inner], [*inner, each.end], strict=True):
                expected = IMPOSSIBLE if each.has_changed else fingerprint_of_pairs(each.between(start, end))
                yield start, end, expected
