"""An index of key ranges, which finds the items that touch a range without looking at all the others."""

from bisect import bisect_left, insort

from shardkv.shardctrler.shard_map import inside
from shardkv.wire.kv.transactions import Span


def _overlap(left: Span, right: Span) -> bool:
    return inside(left[0], *right) or inside(right[0], *left)


class SpanIndex[T]:
    """Items by their ranges. Ranges are mostly equal or disjoint, and only the others are searched linearly."""

    def __init__(self) -> None:
        # These dictionaries are ordered sets, so that simulations repeat.
        self._items: dict[Span, dict[T, None]] = {}
        # Each range of `_items` is in exactly one of these two.
        self._disjoint: list[Span] = []  # It is sorted.
        self._others: dict[Span, None] = {}

    def add(self, span: Span, item: T) -> None:
        if span not in self._items:
            if self._disjoint_at(span):
                self._others[span] = None
            else:
                insort(self._disjoint, span)
        self._items.setdefault(span, {})[item] = None

    def remove(self, span: Span, item: T) -> None:
        del self._items[span][item]
        if self._items[span]:
            return
        del self._items[span]
        if span in self._others:
            del self._others[span]
        else:
            del self._disjoint[bisect_left(self._disjoint, span)]

    def find(self, span: Span) -> list[T]:
        """Return the items that touch this range. An item is listed once for each of its ranges that does."""
        spans = self._disjoint_at(span) + [other for other in self._others if _overlap(other, span)]
        return [item for each in spans for item in self._items[each]]

    def _disjoint_at(self, span: Span) -> list[Span]:
        _, end = span
        first = max(0, bisect_left(self._disjoint, span) - 1)  # The preceding range may reach into this one.
        last = bisect_left(self._disjoint, (end, b"")) if end else None
        return [each for each in self._disjoint[first:last] if _overlap(each, span)]
