"""An immutable interval set over keys, and its wire format. Pure."""

import struct
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from heapq import heappop, heappush
from operator import itemgetter

from shardkv.wire.kv.frames import MalformedFrame
from shardkv.wire.kv.transactions import Span, pack_strings, unpack_strings

COUNT = struct.Struct("<I")
_start_of = itemgetter(0)


@dataclass(frozen=True, slots=True)
class KeyRanges:
    """A set of keys, as sorted ranges [start, end) that do not overlap or touch. An empty end is unbounded."""

    spans: tuple[Span, ...] = ()

    @classmethod
    def of(cls, spans: Iterable[Span]) -> KeyRanges:
        """The union of any ranges."""
        merged: list[Span] = []
        for start, end in sorted(span for span in spans if not span[1] or span[0] < span[1]):
            if merged and (not merged[-1][1] or start <= merged[-1][1]):
                first, last = merged[-1]
                merged[-1] = first, max(last, end) if last and end else b""
            else:
                merged.append((start, end))
        return cls(tuple(merged))

    def __iter__(self) -> Iterator[Span]:
        return iter(self.spans)

    def __len__(self) -> int:
        return len(self.spans)

    def span_of(self, key: bytes) -> Span | None:
        """The range that contains `key`, if any."""
        at = bisect_right(self.spans, key, key=_start_of) - 1
        return self.spans[at] if at >= 0 and (not self.spans[at][1] or key < self.spans[at][1]) else None

    def clip(self, start: bytes, end: bytes) -> Iterator[Span]:
        """The intersection with [start, end), in key order."""
        for at in range(max(0, bisect_right(self.spans, start, key=_start_of) - 1), len(self.spans)):
            low, high = self.spans[at]
            if end and low >= end:
                return
            low, high = max(low, start), min(high, end) if high and end else high or end
            if not high or low < high:
                yield low, high

    def overlaps(self, start: bytes, end: bytes) -> bool:
        return next(self.clip(start, end), None) is not None

    def covers(self, start: bytes, end: bytes) -> bool:
        """Whether the set has every key of [start, end), which must not be empty."""
        return next(self.clip(start, end), None) == (start, end)

    def complement(self) -> KeyRanges:
        """All other keys."""
        gaps: list[Span] = []
        gap_start = b""
        for start, end in self.spans:
            if start:
                gaps.append((gap_start, start))
            if not end:
                return KeyRanges(tuple(gaps))
            gap_start = end
        return KeyRanges((*gaps, (gap_start, b"")))

    def pack(self) -> bytes:
        return COUNT.pack(len(self.spans)) + pack_strings([key for span in self.spans for key in span])

    @classmethod
    def unpack(cls, data: bytes) -> KeyRanges:
        """Raises MalformedFrame."""
        if len(data) < COUNT.size:
            raise MalformedFrame("key ranges without their count")
        keys = unpack_strings(data, 2 * COUNT.unpack_from(data)[0], COUNT.size, len(data))
        return cls.of(zip(keys[::2], keys[1::2], strict=True))

    def to_field(self) -> bytes:
        """Pack the set for a protobuf field, which is absent if the set is empty."""
        return self.pack() if self.spans else b""

    @classmethod
    def from_field(cls, data: bytes) -> KeyRanges:
        return cls.unpack(data) if data else NO_KEYS


EVERY_KEY = KeyRanges(((b"", b""),))
NO_KEYS = KeyRanges()


class Coverage:
    """A sweep line that finds when ranges, which arrive in any order, cover a set of keys.

    It handles each range once, whereas forming the union after each arrival would take quadratic time.
    """

    def __init__(self, wanted: KeyRanges) -> None:
        self._missing = deque(wanted)  # These are the wanted keys from the lowest that is not covered.
        self._ahead: list[Span] = []  # A heap of the ranges that begin above that key.

    @property
    def is_complete(self) -> bool:
        return not self._missing

    def add(self, spans: Iterable[Span]) -> None:
        for span in spans:
            heappush(self._ahead, span)
        while self._missing and self._ahead:
            start, end = self._missing[0]
            low, high = self._ahead[0]
            if low > start:
                return
            if not high or b"" < end <= high:
                self._missing.popleft()
            else:
                self._missing[0] = max(start, high), end
                heappop(self._ahead)
