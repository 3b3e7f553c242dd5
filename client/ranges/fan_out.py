"""Scatter-gather for range reads: cuts a range into pieces along the shards, and bounds their reads. Pure.

The shard map is only a hint here. The pieces are key ranges that tile the whole range, and each is read until a
server reports its end. So no key is missed or read twice, however the shards move, split or merge meanwhile.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter

from shardkv.shardctrler.shard_map import Gid, Shard
from shardkv.wire.kv.watches import Span


@dataclass(frozen=True, slots=True)
class FanOutOptions:
    """The bounds on the concurrent reads of one call."""

    max_groups: int = 32  # A count reads from this many groups at once.
    max_width: int = 64  # One request to a group has at most this many pieces.
    # A request has this many pieces for each that the last one has finished. So small shards share requests,
    # while a group with large shards works on only one page at a time.
    growth: int = 4
    min_empty_pages: int = 4  # After this many empty pages in a row, a scan probes the shards ahead.
    max_probes: int = 1024  # It probes at most this many at once.
    probe_share: float = 0.25  # The probes may take this share of a page's timeout.


OPTIONS = FanOutOptions()


def next_width(finished_pieces: int) -> int:
    """The number of pieces in the next request to a group, whose last reply has finished this many."""
    return max(1, min(OPTIONS.growth * finished_pieces, OPTIONS.max_width))


def probe_count(empty_pages: int) -> int:
    """The number of pieces to probe after this many empty ones in a row."""
    if empty_pages < OPTIONS.min_empty_pages:
        return 0
    return min(OPTIONS.growth * empty_pages, OPTIONS.max_probes)


def pieces_of(shards: Sequence[Shard], span: Span, reverse: bool = False) -> Iterator[tuple[Span, Gid]]:
    """Cut a range that is not empty, and yield each piece with its group. `shards` are all, in key order."""
    start, end = span
    first = bisect_right(shards, start, key=attrgetter("start")) - 1
    stop = bisect_left(shards, end, key=attrgetter("start")) if end else len(shards)
    positions = range(first, stop)
    for at in reversed(positions) if reverse else positions:
        low = start if at == first else shards[at].start
        # The shard's own end would not do, because shards overlap while `rebuild-map` runs.
        high = end if at == stop - 1 else shards[at + 1].start
        yield (low, high), shards[at].gid
