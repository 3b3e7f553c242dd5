"""Gathers the results of a transaction's writes from its participants' votes (`Report.RESULTS`).

All writes to one key lie in one part, and keep their order there. So the n-th result for a key belongs to the
transaction's n-th write to that key, however the transaction was split.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence

from shardkv.client.core.commit.participants import Attempt
from shardkv.wire.kv.transactions import Body, pack_write_results, unpack, unpack_write_results


class VotedResults:
    """The results of one transaction."""

    def __init__(self, body: Body) -> None:
        self._body = body
        self._keys: list[list[bytes]] = []  # For each part of the current attempt, the key of each write.

    def begin(self, packed_parts: Sequence[bytes]) -> list[bool]:
        """Begin an attempt with these parts, and return whether each one has writes."""
        self._keys = [[key for _, key, _ in unpack(packed).writes] for packed in packed_parts]
        return list(map(bool, self._keys))

    def join(self, attempt: Attempt) -> bytes:
        """The packed results of a committed attempt, or empty bytes if those of a part are missing."""
        by_key = defaultdict[bytes, deque[int]](deque)
        for seq, keys in zip(attempt.participants.numbers, self._keys, strict=True):
            results = unpack_write_results(attempt.statuses[seq][1]) if seq in attempt.statuses else []
            if len(results) != len(keys):
                return b""
            for key, result in zip(keys, results, strict=True):
                by_key[key].append(result)
        return pack_write_results([by_key[key].popleft() for _, key, _ in self._body.writes])
