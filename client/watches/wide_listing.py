"""Batches the listing of a watch, so that one poll reads the current pairs of many small shards. Pure.

A server lists one page of one shard for each segment of a poll. So the clerk cuts a segment into several for
the poll, and turns the reply into the updates that successive polls of the whole segment would have brought.
The events, their order and their tokens are the same as with those.
"""

from collections.abc import Sequence
from dataclasses import replace

from shardkv.client.ranges.fan_out import pieces_of
from shardkv.shardctrler.shard_map import Shard
from shardkv.wire.kv.watches import Span, WatchSegment, WatchUpdate


class CutSegment:
    """A segment as a poll requests it: its first shards one by one, and then all the rest."""

    def __init__(self, segment: WatchSegment, shards: Sequence[Shard], width: int) -> None:
        """It has at most `width` parts. A segment that has a cursor stays whole."""
        self.parts: list[WatchSegment] = []
        self._rests: list[tuple[Span, ...]] = []  # The ranges that follow each part.
        self._shards = shards
        self.finished_shards = 0  # How many shards the reply has listed to their end, or redirected.
        rest = segment.ranges
        while segment.cursor is None and rest and len(self.parts) + 1 < width:
            piece, _ = next(pieces_of(shards, rest[0]))
            _, piece_end = piece
            _, range_end = rest[0]
            rest = rest[1:] if piece_end == range_end else ((piece_end, range_end), *rest[1:])
            self.parts.append(replace(segment, ranges=(piece,)))
            self._rests.append(rest)
        if rest:
            self.parts.append(replace(segment, ranges=rest) if self.parts else segment)
            self._rests.append(())

    def successive_updates(self, updates: Sequence[WatchUpdate]) -> list[WatchUpdate]:
        """Given an update for each part, return updates of which each continues the last segment of the one
        before. They end with the first part that is not finished, which keeps the listing in key order.
        """
        if self.parts[0].cursor is not None:
            return list(updates)
        if any(update.is_denied for update in updates):
            return [WatchUpdate(is_denied=True)]
        successive = []
        for part, rest, update in zip(self.parts, self._rests, updates, strict=True):
            if not update.segments:
                break  # The reply had no room for this part.
            first_piece, _ = next(pieces_of(self._shards, part.ranges[0]))
            if update.reset in (first_piece, None):
                self.finished_shards += 1
            segments = list(update.segments)
            is_unfinished = segments[-1].cursor is None and segments[-1].gid == part.gid
            if is_unfinished:
                rest = _concatenate(segments.pop().ranges, rest)
            if rest:
                segments.append(WatchSegment(rest, None, part.gid))
            successive.append(replace(update, segments=tuple(segments)))
            if is_unfinished:
                break
        return successive or [WatchUpdate()]


def _concatenate(lower: tuple[Span, ...], higher: tuple[Span, ...]) -> tuple[Span, ...]:
    """Join two lists of ranges, and merge the two ranges in the middle if they touch."""
    if not higher:
        return lower
    start, lower_end = lower[-1]
    higher_start, end = higher[0]
    if lower_end != higher_start:
        return lower + higher
    return (*lower[:-1], (start, end), *higher[1:])
