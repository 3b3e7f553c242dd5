"""The client's fallbacks for servers and pickles of older releases. Each names the last release that needs it.

A clerk meets such servers during a rolling upgrade, or if it was upgraded before its cluster. It works with
every release from 0.2 on, so none of these may be deleted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import groupby
from math import inf

from shardkv.client.operations import Operation
from shardkv.wire.kv.entries import WireEntry
from shardkv.wire.kv.frames import Status
from shardkv.wire.kv.short_ttls import round_up_frame
from shardkv.wire.kv.versions import needs_versions

# Servers up to 0.2 have neither TTLs nor locks, and reject a TTL read. This reply replaces the rejection.
NO_TTL_REPLY = Status.OK, b""
# Servers up to 0.3 do not report whether a key is a lock. Fencing tokens follow the clock in microseconds, so a
# value that begins with a smaller number is an ordinary one.
MIN_FENCE = 10**12


@dataclass(frozen=True, slots=True)
class LegacyOptions:
    """The tuning values of the fallbacks."""

    # After a server has rejected TTLs under 1 s, a batcher rounds them up for this long.
    round_up_ttls_seconds: float = 10.0
    # Servers up to 0.16, and groups below level 13, reject a frame in which an expire follows another write to
    # its key. A batcher then sends such writes one after the other for this long, before it tries again.
    # The time is short, because a leader that has just restarted may not know its level yet.
    order_expires_seconds: float = 1.0
    # Without lock queues, a waiter polls at this interval even if its watch reports nothing.
    poll_seconds: float = 10.0
    # A clerk may keep reacquiring the same lock for this long before it yields.
    max_streak_seconds: float = 2.0
    # A clerk that yields waits for this long, so that other clerks get a chance.
    yield_seconds: float = 0.15


OPTIONS = LegacyOptions()


class SplitEntryReads:
    """Assembles entries from separate reads, because servers up to 0.3 return a TTL without its value.

    The TTL is read before and after the value. The value is accepted only if both reads agree on whether the
    key expires, so an expiring key never looks permanent.
    """

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        self._had_ttl: dict[bytes, bool] = {}  # Whether the key had a TTL before its value was read.

    def on_ttl(self, key: bytes, ttl_ms: int | None) -> WireEntry | None:
        """Return the entry, or None if the value has to be read next."""
        has_ttl = ttl_ms is not None
        had_ttl = self._had_ttl.get(key)  # It is None at the key's first read.
        self._had_ttl[key] = has_ttl
        return WireEntry(self.values.pop(key), ttl_ms) if had_ttl is has_ttl else None


class TtlRounding:
    """Rounds TTLs under 1 s up, because servers up to 0.3 reject them. The time is that of the event loop."""

    _until = -inf

    def on_rejected(self, now: float) -> None:
        self._until = now + OPTIONS.round_up_ttls_seconds

    def apply(self, frame: bytes, now: float) -> bytes:
        return round_up_frame(frame) if now < self._until else frame


def has_condition(operation: Operation) -> bool:
    return needs_versions(operation.kind, operation.value)


def leading_run(operations: Iterable[Operation]) -> int:
    """Count the first operations that may share a frame for servers up to 0.7, of which there is at least one.

    Those servers reject a whole frame if it has a condition on a version. So conditions get frames of their
    own, or a steady stream of them would starve the other operations.
    """
    _, run = next(groupby(operations, has_condition))
    return len(list(run))


class LockStreaks:
    """Makes locks roughly fair, because servers up to 0.4 have no lock queues.

    A clerk that releases a key and reacquires it at once would always beat the waiters that watch the key. So
    it yields once such a *streak* of acquisitions has lasted for a while.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        # The locks that were just released, each with the start of its streak and the timer that ends it.
        self._streaks: dict[bytes, tuple[float, asyncio.TimerHandle]] = {}

    async def before_acquiring(self, key: bytes, may_yield: bool) -> float:
        """Yield to other clerks if that is due, and return when the current streak began."""
        start = self._take(key)
        if self._loop.time() - start < OPTIONS.max_streak_seconds or not may_yield:
            return start
        await asyncio.sleep(OPTIONS.yield_seconds)
        return self._loop.time()

    def on_released(self, key: bytes, start: float) -> None:
        self._take(key)
        self._streaks[key] = start, self._loop.call_later(OPTIONS.yield_seconds, self._streaks.pop, key)

    def _take(self, key: bytes) -> float:
        start, timer = self._streaks.pop(key, (self._loop.time(), None))
        if timer is not None:
            timer.cancel()
        return start
