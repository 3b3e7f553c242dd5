"""Slows bulk writers while compactions lag, by the number of tables in level 0, as TiKV's flow control does.

RocksDB's own write stall sleeps in the writing thread. Here that is the event loop, so reads and heartbeats
would stop too. The leader therefore limits the rate of large frames long before that stall begins
(`storage/database.py::STALL_TABLES`). Like `expiry/throttle.py`, it holds their replies, and rejects further
frames if that is not enough. Frames that may renew a lock or a claim are exempt, and so are those that are
small enough for group commit.

The leader sees only its own engine. A follower with a much slower disk can still stall.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from shardkv.raft.errors import Busy
from shardkv.storage.engine import Engine
from shardkv.wire.calls import busy_text
from shardkv.wire.kv import frames
from shardkv.wire.kv.small_frames import MAX_SMALL_BYTES


@dataclass(frozen=True, slots=True)
class CompactionThrottleOptions:
    """When the throttle begins, and how much it slows writers."""

    # The throttle begins with this many tables in level 0, at this rate. Both are RocksDB's defaults.
    min_tables: int = 20
    bytes_per_second: int = 16 << 20
    # The rate halves whenever level 0 grows by this many tables, until it matches that of the compactions.
    halving_tables: int = 4
    # A reply is held for at most this long, because early clients retry after a second.
    max_hold_seconds: float = 0.5


OPTIONS = CompactionThrottleOptions()


class CompactionThrottle:
    """A leaky bucket, kept as the time until which the admitted frames have used up the rate."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._now = asyncio.get_running_loop().time
        self._paid_until = self._now()

    def admit(self, frame: bytes) -> float:
        """Charge a well-formed frame, and return for how many seconds to hold its reply. Raises Busy."""
        if len(frame) <= MAX_SMALL_BYTES:
            return 0.0
        excess_tables = self._engine.uncompacted_tables() - OPTIONS.min_tables
        if excess_tables < 0 or frames.has_kind(frame, frames.LEASE_KINDS):
            return 0.0
        now = self._now()
        debt_seconds = max(0.0, self._paid_until - now)
        if debt_seconds > OPTIONS.max_hold_seconds:
            reason = "overloaded: data arrives faster than this replica can compact it"
            raise Busy(busy_text(reason, OPTIONS.max_hold_seconds))
        slowdown: float = 2 ** (excess_tables / OPTIONS.halving_tables)
        debt_seconds += slowdown * len(frame) / OPTIONS.bytes_per_second
        self._paid_until = now + debt_seconds
        return min(debt_seconds, OPTIONS.max_hold_seconds)
