"""Fits any transaction's keys into one request, by merging neighbors into ranges, as in lock escalation.

A transaction whose keys are contended queues for them (`tickets.py`): it asks their groups for a grant on
those keys, during which other writers of them wait. The request lists the keys in a *footprint*, whose size is
limited (`wire/kv/wait_queue.py`). If they do not fit, neighbors are merged into ranges, called *covers*. With
room for two covers, the keys a, b, c, x and y become the ranges from a through c, and from x through y.

A cover also contains keys that the transaction does not use. That only makes their writers wait for its grant.
This module is pure.
"""

from collections.abc import Sequence
from heapq import nlargest
from itertools import chain, pairwise

from shardkv.wire.kv.frames import PUT
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.transactions import MAX_PART_KEYS, pack_fields
from shardkv.wire.kv.wait_queue import READ_COVER, WRITE_COVER

Range = tuple[bytes, bytes]  # An empty end is unbounded.

# The most covers of each kind. The operation keeps room for a leader to cut them at a user's 64 prefixes.
MAX_COVERS = 32
MAX_EXACT = MAX_PART_KEYS - 2 * MAX_COVERS  # The most keys and ranges that are not merged.
MAX_BYTES = 64 << 10  # With long keys, a footprint has fewer covers, so that it stays near this size.


def pack_footprint(
    writes: Sequence[bytes], reads: Sequence[bytes], ranges: Sequence[Range], is_wide: bool = False
) -> bytes:
    """Pack a footprint that contains these keys and ranges of one group. It is exact if they fit.

    A transaction `is_wide` if it has more keys or ranges, in all groups together, than `MAX_KEYS` in
    `tickets.py`. The footprint then has at least one cover, so that its grant is equally long in all
    groups.
    """
    lengths = [len(key) for key in chain(writes, reads, *ranges)]  # A range counts with both its bounds.
    item_count = len(writes) + len(reads) + len(ranges)
    if item_count <= MAX_EXACT and sum(lengths) <= MAX_BYTES:
        return _pack_exact(writes, reads, ranges, is_wide)
    # A footprint has five keys per `count`: two bounds for each kind of cover, and one single write.
    count = max(2, min(MAX_COVERS, MAX_BYTES // (5 * max(lengths))))
    return _pack_covers(writes, reads, ranges, count)


def _pack_exact(
    writes: Sequence[bytes], reads: Sequence[bytes], ranges: Sequence[Range], is_wide: bool
) -> bytes:
    tagged = [(start, end, b"") for start, end in ranges]
    if is_wide:
        # Any cover makes the grant a long one. This one adds no key, because it repeats the first item.
        start, end = ranges[0] if ranges else _range_of((writes or reads)[0])
        tagged.append((start, end, READ_COVER))
    return _pack(writes, reads, tagged)


def _pack_covers(writes: Sequence[bytes], reads: Sequence[bytes], ranges: Sequence[Range], count: int) -> bytes:
    """Pack a footprint with at most `count` covers of reads, covers of writes, and single writes."""
    written = set(writes)
    only_read = [_range_of(key) for key in reads if key not in written]
    tagged = [(start, end, READ_COVER) for start, end in cover([*only_read, *ranges], count)]
    if len(writes) > count:
        write_ranges = [_range_of(key) for key in writes]
        tagged += [(start, end, WRITE_COVER) for start, end in cover(write_ranges, count)]
    # These count as reads too, which wait for locks.
    single_writes = writes[:count]
    return _pack(single_writes, single_writes, tagged)


def _pack(writes: Sequence[bytes], reads: Sequence[bytes], tagged: list[tuple[bytes, bytes, bytes]]) -> bytes:
    """Pack a footprint in the format of a transaction's body. A range has its tag in place of a fingerprint."""
    return pack_fields([(key, None) for key in reads], tagged, [(PUT, key, b"") for key in writes])


def _range_of(key: bytes) -> Range:
    return key, key + b"\0"


def cover(ranges: list[Range], count: int) -> list[Range]:
    """Return at most `count` disjoint ranges that contain the given ones, and leave out the widest gaps."""
    merged = list(KeyRanges.of(ranges))
    if len(merged) <= count:
        return merged
    width = max(len(bound) for bound in chain(*merged))

    def as_number(bound: bytes) -> int:
        return int.from_bytes(bound.ljust(width, b"\0"))  # Padding to one width keeps the order of keys.

    def gap_before(index: int) -> int:
        _, previous_end = merged[index - 1]
        start, _ = merged[index]
        return as_number(start) - as_number(previous_end)

    # A new cover begins after each of the widest gaps.
    cuts = sorted(nlargest(count - 1, range(1, len(merged)), key=gap_before))
    covers = []
    for first, after in pairwise([0, *cuts, len(merged)]):
        start, _ = merged[first]
        _, end = merged[after - 1]
        covers.append((start, end))
    return covers
