"""Admission control for a clerk that has reached its limit of outstanding operations.

Those operations may all be waiting for one dead group, frozen shard or locked key, or belong to bulk calls.
So a small call that would not wait with them is admitted beyond the limit. So are loads with TTLs, which their
group slows on purpose. Both have a limit of their own, which keeps the memory bounded.
"""

from collections import Counter
from collections.abc import Callable, Collection, Container

from shardkv.client.core.operations import BULK_LANE, LOAD_LANE, Operation, WaitCause
from shardkv.shardctrler.shard_map import Gid, ShardId
from shardkv.wire.kv.small_frames import MAX_SMALL_BYTES

# These are multiples of the clerk's limit.
LOAD_FACTOR = 4  # Loads are admitted up to this total. By default, that suffices for 48 loads of any size.
TOTAL_FACTOR = LOAD_FACTOR + 1  # Nothing is admitted beyond this total.
CROWD_FACTOR = 0.01  # A small call is rejected if so many others are at its shard, or wait for its key.


class Overflow:
    """Decides which operations may exceed the limit. It costs nothing below the limit."""

    def __init__(
        self,
        limit: int,
        outstanding: Collection[Operation],
        locate: Callable[[bytes], tuple[ShardId, Gid]],
        unreachable: Container[Gid],
    ) -> None:
        self.limit = limit
        self._outstanding, self._locate, self._unreachable = outstanding, locate, unreachable
        # The operations of small calls, by the key that they wait for, or else by their shard.
        self._counts: Counter[bytes | ShardId] | None = None

    def admits(self, operation: Operation) -> bool:
        """Return whether to admit the operation. If so, count it."""
        shard, gid = self._locate(operation.key)
        if gid in self._unreachable:
            return False
        if operation.lane_bits & LOAD_LANE:
            return len(self._outstanding) < LOAD_FACTOR * self.limit
        # A lone write gets its lane only after it has been admitted.
        is_large = operation.lane_bits & BULK_LANE or len(operation.value) > MAX_SMALL_BYTES
        if is_large or len(self._outstanding) >= TOTAL_FACTOR * self.limit:
            return False
        if self._counts is None:
            self._counts = Counter(
                each.key if each.cause is WaitCause.LOCKED_KEY or each.predecessor is not None else each.shard
                for each in self._outstanding
                if not each.lane_bits & BULK_LANE
            )
        if self._counts[shard] + self._counts[operation.key] >= CROWD_FACTOR * self.limit:
            return False
        self._counts[shard] += 1
        return True

    def forget_counts(self) -> None:
        """Call this periodically, because operations are not subtracted when they finish."""
        self._counts = None
