"""The write throttle's meter for compactions: it limits bulk writers by the tables in level 0, as TiKV does.

RocksDB's own write stall sleeps in the writing thread. Here that is the event loop, so reads and heartbeats
would stop too. The leader therefore limits the rate of large frames (`server/throttle.py`) long before that
stall begins (`storage/database.py::STALL_TABLES`). Frames that may renew a lock or a claim are exempt, and so
are those that are small enough for group commit.

The leader sees only its own engine. A follower with a much slower disk can still stall.
"""

from dataclasses import dataclass

from shardkv.server.throttle import Bill, Bucket, ThrottleReason
from shardkv.storage.engine import Engine
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import FrameHeader
from shardkv.wire.kv.small_frames import MAX_SMALL_BYTES


@dataclass(frozen=True, slots=True)
class CompactionThrottleOptions:
    """When the throttle begins, and how much it slows writers."""

    # The throttle begins with this many tables in level 0, at this rate. Both are RocksDB's defaults.
    min_tables: int = 20
    bytes_per_second: int = 16 << 20
    # The rate halves whenever level 0 grows by this many tables, until it matches that of the compactions.
    halving_tables: int = 4


OPTIONS = CompactionThrottleOptions()


class CompactionMeter:
    """Prices large frames by their size, while compactions lag."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._bucket = Bucket(ThrottleReason.COMPACTION)

    def bills(self, frame: bytes, header: FrameHeader) -> list[Bill]:
        if len(frame) <= MAX_SMALL_BYTES:
            return []
        excess_tables = self._engine.uncompacted_tables() - OPTIONS.min_tables
        if excess_tables < 0 or frames.has_kind(frame, frames.LEASE_KINDS):
            return []
        slowdown: float = 2 ** (excess_tables / OPTIONS.halving_tables)
        return [Bill(self._bucket, slowdown * len(frame) / OPTIONS.bytes_per_second)]
