"""The identity of an open read snapshot: which group has which keys.

It can be encoded as an opaque token. This module does no I/O.
"""

import base64
import struct
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple
from zlib import crc32

from shardkv.client.core.requests import quoted
from shardkv.client.errors import PermissionDenied
from shardkv.shardctrler.shard_map import NO_GROUP, Gid
from shardkv.wire.kv.frames import after_prefix
from shardkv.wire.kv.key_ranges import NO_KEYS, KeyRanges
from shardkv.wire.kv.snapshots import ID_BYTES, MAX_REQUEST_BYTES, REQUEST
from shardkv.wire.kv.transactions import Span

TOKEN_VERSION = 1
TOKEN_HEADER = struct.Struct(f"<B{ID_BYTES}s?")  # The fields are the version, the id and `is_whole_scope`.
TOKEN_PART = struct.Struct("<QQI")  # The fields are the group, the log index and the bytes of the ranges.


class SnapshotPart(NamedTuple):
    """One group's share of a snapshot."""

    gid: Gid
    log_index: int  # The entry at which the group's replicas opened the snapshot.
    ranges: KeyRanges


@dataclass(frozen=True)
class SnapshotHandle:
    """All that a clerk needs to read a snapshot. It grants no permission, and contains no address."""

    id: bytes
    parts: tuple[SnapshotPart, ...]
    is_whole_scope: bool = False  # The snapshot has all keys that its user could read, and not a given range.

    @cached_property
    def ranges(self) -> KeyRanges:
        return KeyRanges.of(span for part in self.parts for span in part.ranges)

    @cached_property
    def _starts(self) -> list[tuple[bytes, int]]:
        return sorted((start, at) for at, part in enumerate(self.parts) for start, _ in part.ranges)

    def part_of(self, key: bytes) -> SnapshotPart:
        """The part that has `key`. Raises ValueError or PermissionDenied if the snapshot does not have it."""
        if self.ranges.span_of(key) is None:
            raise self._outside(f"key {quoted(key)}")
        return self.parts[self._starts[bisect_right(self._starts, (key, len(self.parts))) - 1][1]]

    def pieces(self, start: bytes, end: bytes) -> list[tuple[Span, SnapshotPart]]:
        """Divide the snapshot's keys in a range by parts, in key order."""
        return sorted((span, part) for part in self.parts for span in part.ranges.clip(start, end))

    def check_range(self, start: bytes, end: bytes) -> None:
        """Raise ValueError or PermissionDenied if a range reaches outside the snapshot.

        A result for only some of the range would be mistaken for a complete one. An empty bound stands for the
        snapshot's own.
        """
        if (not end or start < end) and not self._has_range(start, end):
            raise self._outside(f"the range from {quoted(start)} to {quoted(end)}")

    def _has_range(self, start: bytes, end: bytes) -> bool:
        if start and end:
            return self.ranges.covers(start, end)
        if self.is_whole_scope or not self.ranges:
            return True
        low, high = self.ranges.spans[0][0], self.ranges.spans[-1][1]
        is_inside = (not start or start >= low) and (not end or not high or end <= high)
        return is_inside and self.ranges.overlaps(start, end)

    def _outside(self, subject: str) -> Exception:
        if self.is_whole_scope:
            return PermissionDenied(f"{subject} is outside the prefixes that the snapshot's user could read")
        return ValueError(f"{subject} is outside the range of the snapshot: take a snapshot of a wider range")

    def encode(self) -> str:
        """Return the token. Its first part has no group and no keys, and a checksum as its log index."""
        parts = (SnapshotPart(NO_GROUP, crc32(self._pack(self.parts)), NO_KEYS), *self.parts)
        return base64.urlsafe_b64encode(self._pack(parts)).decode()

    def _pack(self, parts: Sequence[SnapshotPart]) -> bytes:
        packed = TOKEN_HEADER.pack(TOKEN_VERSION, self.id, self.is_whole_scope)
        for part in parts:
            ranges = part.ranges.pack()
            packed += TOKEN_PART.pack(part.gid, part.log_index, len(ranges)) + ranges
        return packed

    @classmethod
    def decode(cls, token: str) -> SnapshotHandle:
        """Decode a token that `encode` has made. Raises ValueError."""
        try:
            packed = base64.urlsafe_b64decode(token)
            version, id, is_whole_scope = TOKEN_HEADER.unpack_from(packed)
            if version != TOKEN_VERSION:
                raise ValueError(f"it has version {version}")
            parts = tuple(_unpack_parts(packed))
            handle = cls(id, parts[1:], is_whole_scope)
            if base64.urlsafe_b64decode(handle.encode()) != packed:
                raise ValueError("it is truncated or corrupt")
            return handle
        except (struct.error, ValueError) as error:
            raise ValueError(f"this is not the token of a snapshot: {error}") from None


def _unpack_parts(packed: bytes) -> Iterator[SnapshotPart]:
    offset = TOKEN_HEADER.size
    while offset < len(packed):
        gid, index, size = TOKEN_PART.unpack_from(packed, offset)
        offset += TOKEN_PART.size + size
        yield SnapshotPart(gid, index, KeyRanges.unpack(packed[offset - size : offset]))


def ranges_of_bounds(start: bytes, end: bytes) -> KeyRanges | None:
    """Return the ranges from `start` to `end`. Without bounds, return None: all that the user may read."""
    return KeyRanges.of([(start, end)]) if start or end else None


def ranges_of_keys(keys: Sequence[bytes], spans: Sequence[Span] = ()) -> KeyRanges:
    """The ranges of a snapshot of these keys and ranges.

    If they do not fit into one request, they are widened by shortening their bounds. One range around all of
    them would include the keys between a user's prefixes, which that user may not read.
    """
    ranges = KeyRanges.of([*spans, *((key, key + b"\0") for key in keys)])
    while REQUEST.size + len(ranges.pack()) > MAX_REQUEST_BYTES:
        size = max(len(bound) for span in ranges for bound in span) * 3 // 4
        ranges = KeyRanges.of(
            (start[:size], end if len(end) <= size else after_prefix(end[:size])) for start, end in ranges
        )
    return ranges
