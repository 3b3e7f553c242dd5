"""Hashes of an engine's contents, like etcd's HashKV, for comparing replicas and backups. Pure.

A digest is BLAKE2b over the pairs in key order. Each pair is prefixed with its lengths, so that different lists
of pairs never give the same bytes. The data of each shard has its own digest, so that a comparison can name the
shard that differs. One more digest, the *remainder*, covers everything else: session entries, shard
descriptors, journals, the replicated clock and the membership. The applied index is not included: views leave
that key out, and the caller compares the index first.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from itertools import pairwise

from shardkv.state import layout
from shardkv.state.ownership import ShardDescriptor, State
from shardkv.wire.kv.packed_pairs import PackedPairs

LENGTHS = struct.Struct("<II")
DIGEST_BYTES = 16
ABOVE_ALL = b"\xff"  # This sorts after every engine key.


@dataclass(frozen=True, slots=True)
class ShardRange:
    """The range of one shard, in client keys. An empty end is open."""

    shard: int
    start: bytes
    end: bytes


@dataclass(frozen=True, slots=True)
class Digest:
    pairs: int
    value: bytes


def shard_ranges_of(descriptors: Iterable[ShardDescriptor]) -> list[ShardRange]:
    """The disjoint ranges that get their own digests: those of all shards of which the group may have data."""
    shard_ranges: list[ShardRange] = []
    for descriptor in sorted(descriptors, key=lambda descriptor: (descriptor.start, descriptor.shard)):
        if descriptor.state is State.ABSENT:
            continue
        start = descriptor.start
        if shard_ranges:
            if not shard_ranges[-1].end:
                break
            start = max(start, shard_ranges[-1].end)
        if descriptor.contains(start):
            shard_ranges.append(ShardRange(descriptor.shard, start, descriptor.end))
    return shard_ranges


class Digester:
    """Computes a digest for each range and one for the remainder, from engine pairs added in key order."""

    def __init__(self, shard_ranges: Sequence[ShardRange]) -> None:
        """`shard_ranges` must be sorted and disjoint."""
        ranges = [layout.data_range(shard_range.start, shard_range.end) for shard_range in shard_ranges]
        self._lows = [low for low, _ in ranges]
        self._highs = [high for _, high in ranges]
        self._hashes = [blake2b(digest_size=DIGEST_BYTES) for _ in range(len(shard_ranges) + 1)]
        self._pairs = [0] * (len(shard_ranges) + 1)
        self._at = len(shard_ranges)  # The digest that took the last pair. The last digest is the remainder.
        self._low, self._high = b"", b""

    @property
    def pairs(self) -> int:
        """How many pairs were added so far."""
        return sum(self._pairs)

    def add(self, pairs: Iterable[tuple[bytes, bytes]]) -> None:  # Hot path: runs per pair.
        pack = LENGTHS.pack
        pending: list[bytes] = []
        for key, value in pairs:
            if not self._low <= key < self._high:
                self._hash(pending)
                pending = []
                self._select(key)
            pending += (pack(len(key), len(value)), key, value)
        self._hash(pending)

    def add_packed(self, pairs: PackedPairs) -> None:  # Hot path: runs per pair.
        """Like `add`, but faster if all pairs belong to the same digest as the previous one."""
        if not pairs or pairs.last_key >= self._high:
            self.add(pairs)
            return
        # A page already has each pair's lengths in the form of `LENGTHS`, and each key next to its value.
        page = pairs.page
        pieces = [b""] * (2 * len(pairs))
        pieces[::2] = struct.Struct(f"{LENGTHS.size}s" * len(pairs)).unpack(pairs.packed_lengths)
        pieces[1::2] = [page[start:end] for start, end in pairwise(pairs.offsets)]
        self._hashes[self._at].update(b"".join(pieces))
        self._pairs[self._at] += len(pairs)

    def _hash(self, pending: list[bytes]) -> None:
        self._hashes[self._at].update(b"".join(pending))
        self._pairs[self._at] += len(pending) // 3

    def _select(self, key: bytes) -> None:
        """Select the digest that `key` belongs to, and the bounds within which that choice stays valid."""
        after = bisect_right(self._lows, key)
        if after and key < self._highs[after - 1]:
            self._at, self._low, self._high = after - 1, self._lows[after - 1], self._highs[after - 1]
        else:
            self._at, self._low = len(self._lows), key
            self._high = self._lows[after] if after < len(self._lows) else ABOVE_ALL

    def shard_digests(self) -> list[Digest]:
        """The digests of the shards, in the order of their ranges."""
        return self._digests()[:-1]

    def remainder(self) -> Digest:
        """The digest of everything outside the shards' data."""
        return self._digests()[-1]

    def _digests(self) -> list[Digest]:
        found = zip(self._pairs, self._hashes, strict=True)
        return [Digest(count, hashed.digest()) for count, hashed in found]
