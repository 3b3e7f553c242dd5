"""Fits any transaction's keys into one reservation, by merging neighbors into ranges, as in lock escalation.

A cover also contains keys that the transaction does not use. That only makes their writers wait for its turn.
This module is pure.
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import nlargest
from itertools import chain, pairwise

from shardkv.wire.kv.frames import PUT
from shardkv.wire.kv.reservations import READ_COVER, WRITE_COVER
from shardkv.wire.kv.transactions import MAX_PART_KEYS, pack_fields

Range = tuple[bytes, bytes]  # An empty end is unbounded.

# The most covers of each kind. The operation keeps room for a leader to cut them at a user's 64 prefixes.
MAX_COVERS = 32
MAX_EXACT = MAX_PART_KEYS - 2 * MAX_COVERS  # The most keys and ranges that are not merged.
MAX_BYTES = 64 << 10  # With long keys, a footprint has fewer covers, so that it stays near this size.


def pack_footprint(
    writes: Sequence[bytes], reads: Sequence[bytes], ranges: Sequence[Range], is_wide: bool = False
) -> bytes:
    """Pack a footprint that contains these keys and ranges of one group. It is exact if they fit.

    If the whole transaction `is_wide`, the footprint has at least one cover, so that its turn is equally long
    in all groups.
    """
    lengths = list(map(len, chain(writes, reads, *ranges)))
    if len(writes) + len(reads) + len(ranges) <= MAX_EXACT and sum(lengths) <= MAX_BYTES:
        tagged = [(start, end, b"") for start, end in ranges]
        if is_wide:
            first = next(chain(ranges, ((key, key + b"\0") for key in chain(writes, reads))))
            tagged.append((*first, READ_COVER))
    else:
        # Each cover has two bounds, and there are as many single writes as covers of one kind.
        count = max(2, min(MAX_COVERS, MAX_BYTES // (5 * max(lengths))))
        written = set(writes)
        only_read = [(key, key + b"\0") for key in reads if key not in written]
        tagged = [(*each, READ_COVER) for each in cover([*only_read, *ranges], count)]
        if len(writes) > count:
            tagged += [(*each, WRITE_COVER) for each in cover([(key, key + b"\0") for key in writes], count)]
        # Servers before 0.8 see only these as writes. They count as reads too, which wait for locks.
        writes, reads = writes[:count], writes[:count]
    return pack_fields([(key, None) for key in reads], tagged, [(PUT, key, b"") for key in writes])


def cover(ranges: list[Range], count: int) -> list[Range]:
    """Return at most `count` disjoint ranges that contain the given ones, and leave out the widest gaps."""
    merged: list[Range] = []
    for start, end in sorted(ranges):
        if not merged or b"" < merged[-1][1] < start:
            merged.append((start, end))
        elif merged[-1][1] and not b"" < end <= merged[-1][1]:
            merged[-1] = merged[-1][0], end
    if len(merged) <= count:
        return merged
    width = max(map(len, chain(*merged)))

    def gap_before(index: int) -> int:
        low, high = merged[index - 1][1], merged[index][0]
        return int.from_bytes(high.ljust(width, b"\0")) - int.from_bytes(low.ljust(width, b"\0"))

    cuts = sorted(nlargest(count - 1, range(1, len(merged)), key=gap_before))
    return [(merged[first][0], merged[after - 1][1]) for first, after in pairwise([0, *cuts, len(merged)])]
