"""Atomic reads of a key's value together with its TTL. The blocking and the async clerk share this module.

The servers return both in one reply (`wire/kv/entries.py`). During a rolling upgrade, a replica of an older
version may reply instead (`legacy.py::SplitEntryReads`). Those versions do not report whether a key is a lock.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Generic

from shardkv.client.errors import BadRequest, ShardKVError
from shardkv.client.generics import ValueT
from shardkv.client.legacy import NO_TTL_REPLY, SplitEntryReads
from shardkv.client.requests import Request, ScanPager, in_windows
from shardkv.wire.kv import frames
from shardkv.wire.kv.entries import WireEntry, is_entry, unpack_entry
from shardkv.wire.kv.frames import ENTRIES, GET, RANGE, RANGE_BACK, TTL, Status
from shardkv.wire.kv.ttl import unpack_remaining_ttl

Reply = tuple[int, bytes] | ShardKVError


@dataclass(frozen=True, slots=True)
class Entry(Generic[ValueT]):
    """The value of a key, its TTL and its version, as they were at one instant."""

    value: ValueT
    """The value. In a namespace, it is decoded."""
    ttl: float | None
    """The remaining TTL in seconds: None if the key does not expire, and 0.0 if under 1 ms is left."""
    is_lock: bool = False
    """Whether the key is a lock, a slot of a semaphore or a registration that has a holder."""
    version: int | None = field(default=None, compare=False, repr=False)
    """The key's version, for `put_if`, `delete_if` and `expect_version`. It rises with each write of the key,
    and never repeats. It is None if it is unknown: below feature level 6, for a transaction's own write, and in
    the transactions and snapshots of servers up to 0.8. Two entries that differ only in it are equal."""


def to_entry(found: WireEntry | None) -> Entry | None:
    if found is None:
        return None
    return Entry(found.value, found.ttl, found.is_lock, found.version)


class EntryReader:
    """Reads the entries of some keys. It does no I/O.

    Send the operations from `next_requests`, and pass their replies to `on_replies`.
    """

    def __init__(self, keys: Sequence[bytes], purpose: bytes) -> None:
        self._purpose = purpose
        self.found: dict[bytes, WireEntry | None] = {}
        self._windows = in_windows(list(dict.fromkeys(keys)))
        self._pending: Sequence[bytes] = next(self._windows, ())
        self._reads_values = False
        self._split_reads = SplitEntryReads()

    def next_requests(self) -> list[Request]:
        """Return the next operations, or an empty list when `found` is complete."""
        kind, argument = (GET, b"") if self._reads_values else (TTL, self._purpose)
        return [(kind, key, argument) for key in self._pending]

    def on_replies(self, replies: Sequence[Reply]) -> None:
        """Process the replies to the last operations. Raises the first error among them."""
        for key, reply in zip(self._pending, replies, strict=True):
            if isinstance(reply, BadRequest) and not self._reads_values:
                reply = NO_TTL_REPLY
            if isinstance(reply, BaseException):
                raise reply
            status, data = reply
            if status == Status.NOT_FOUND:
                self.found[key] = None
            elif self._reads_values:
                self._split_reads.values[key] = data
            elif is_entry(data):
                self.found[key] = unpack_entry(data)
            else:  # An old server has sent only the TTL.
                entry = self._split_reads.on_ttl(key, unpack_remaining_ttl(data))
                if entry is not None:
                    self.found[key] = entry
        self._pending = [key for key in self._pending if key not in self.found]
        # For the keys that remain, reads of values alternate with reads of TTLs. Then the next window begins.
        self._reads_values = bool(self._pending) and not self._reads_values
        self._pending = self._pending or next(self._windows, ())


class EntryPager(ScanPager):
    """Pages through a range, with an `Entry` for each key."""

    def __init__(self, start: bytes, end: bytes, limit: int | None, reverse: bool) -> None:
        super().__init__(start, end, limit, reverse, keys_only=False)

    @staticmethod
    def with_entries(request: Request) -> Request:
        """Turn the request for a plain page into one for a page of entries."""
        kind, key, argument = request
        if kind == RANGE_BACK:
            start, limit, _ = frames.unpack_range(argument)
            return kind, key, frames.pack_range(start, limit, ENTRIES)
        return RANGE, key, frames.pack_range(*frames.unpack_scan(argument), ENTRIES)

    def on_entry_page(self, page: bytes) -> list[tuple[bytes, Entry | None]]:
        return [(key, to_entry(unpack_entry(data))) for key, data in self.on_page(page)]
