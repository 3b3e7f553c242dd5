"""Lanes: they prevent head-of-line blocking among the callers of one clerk.

A batcher is a FIFO queue with few frames in flight, and a server replies to a frame as a whole. So whatever may
take long gets a batcher of its own, as in the bulkhead pattern. A clerk creates one for each group and lane
that it uses. A lane's number is a traffic class plus any of these bits:

    BULK_LANE       a large call, or a read that is expected to have a large result (`result_sizes.py`)
    LOAD_LANE       a large batch with TTLs, which the group slows to the rate at which it can expire keys
    TTL_LANE        a lone write with a TTL that finds many writes queued, and so may be part of a load
    SLOWED_LANE     a write to a shard whose move slows its writers
    SPANNING_LANE   a single-group transaction over several shards, of which any may be slowed unnoticed
    BLOCKED_LANE    an operation that keeps meeting an obstacle, such as a locked key or a frozen shard
    GUARDED_LANE    a commit whose guard may be holding back the frames of other lanes (`commit/tickets.py`)

The lanes that only may be slow cannot be one. A call in `TTL_LANE` or `SPANNING_LANE` may be healthy, so it
must not wait behind the slowed writes of another lane. And the progress of slowed loads must not extend the
deadline of a blocked one.

The bulk lanes also use a second connection if the dialer has `start_bulk_call`, unless the user has a quota of
connections (`wire/rpc/dialer.py`).

Lanes affect neither deduplication nor the order of writes. All lanes share a shard's session, and a write is
sent only once its predecessor has finished or is ahead of it in the same frame (`operations.py`).
"""

from collections.abc import Callable, Sequence

from shardkv.client.core.operations import (
    BLOCKED_LANE,
    BULK_LANE,
    CLAIM_TRAFFIC,
    GUARDED_LANE,
    LOAD_LANE,
    MAX_SMALL_CALL_OPERATIONS,
    SLOWED_LANE,
    WRITE_TRAFFIC,
    ClaimRenewal,
    JointRead,
    LoadWrite,
    Operation,
    TransactionOperation,
    WaitCause,
    Waiter,
)
from shardkv.client.core.requests import Request
from shardkv.client.core.transport.result_sizes import ResultSizes
from shardkv.shardctrler.shard_map import Gid, Shard, ShardId
from shardkv.wire.kv.frames import EXPIRE, LAST_RESULT, WITH_TTL
from shardkv.wire.kv.small_frames import MAX_SMALL_BYTES
from shardkv.wire.kv.transactions import PREPARES

TTL_KINDS = (WITH_TTL, EXPIRE)  # The write throttle charges these for their expiry.

# It takes the arguments of `Operation`.
OperationMaker = Callable[[int, bytes, bytes, float, Waiter], Operation]


def is_large_call(requests: Sequence[Request]) -> bool:
    """Whether the operations of one call belong in a bulk lane."""
    if len(requests) > MAX_SMALL_CALL_OPERATIONS:
        return True
    return sum([len(value) for _, _, value in requests]) > MAX_SMALL_BYTES


def bulk_maker(requests: Sequence[Request], idle_timeout: float | None) -> OperationMaker:
    """Return what creates the operations of a large call. `idle_timeout` is None if its deadline is fixed."""
    if idle_timeout is None or sum([kind in TTL_KINDS for kind, _, _ in requests]) <= MAX_SMALL_CALL_OPERATIONS:
        return _make_bulk

    def make_load(kind: int, key: bytes, value: bytes, deadline: float, waiter: Waiter) -> Operation:
        write = LoadWrite(kind, key, value, deadline, waiter)
        write.lane_bits, write.idle_timeout = BULK_LANE | LOAD_LANE, idle_timeout
        return write

    return make_load


def _make_bulk(kind: int, key: bytes, value: bytes, deadline: float, waiter: Waiter) -> Operation:
    operation = Operation(kind, key, value, deadline, waiter)
    operation.lane_bits = BULK_LANE
    return operation


def update_lane(operation: Operation) -> None:
    """Choose the lane of an operation that is routed again, after a failed attempt or after it was blocked."""
    if operation.failures > 1 and operation.cause is not WaitCause.OVERLOAD:
        if operation.cause in (WaitCause.LOCKED_KEY, WaitCause.MOVE):
            operation.lane_bits |= BLOCKED_LANE
        # The healthy loads must extend neither this write's deadline nor those of the writes blocked behind it.
        delayed: Operation | None = operation
        while delayed is not None:
            if type(delayed) is LoadWrite:
                delayed.lane_bits |= BLOCKED_LANE
            delayed = delayed.successor
    predecessor = operation.predecessor
    if predecessor is not None and predecessor.waiter is not None:
        # It must wait for that write anyway, and in the same lane both can share a frame. But it must not share
        # one with a guarded commit, or it too would overtake the writes before that commit.
        operation.lane_bits |= predecessor.lane_bits & ~GUARDED_LANE


class LaneSelector:
    """Picks the lane of each operation, according to what the clerk has learned from replies."""

    def __init__(self, lookup: Callable[[bytes], tuple[Shard, Gid]]) -> None:
        self._lookup = lookup
        self._slowed_shards: set[ShardId] = set()  # Their groups slow their writers until they have moved.
        self._result_sizes: dict[int, ResultSizes] = {}  # For each kind of read that has had a large result.
        self.has_learned = False  # While this is False, a small operation's lane depends only on its own bits.

    def select(self, operation: Operation, traffic_class: int) -> int:
        """Return the lane of an operation whose shard is set."""
        if type(operation) is ClaimRenewal:
            return CLAIM_TRAFFIC
        if len(operation.value) > MAX_SMALL_BYTES:
            operation.lane_bits |= BULK_LANE
        lane = traffic_class | operation.lane_bits
        if traffic_class == WRITE_TRAFFIC or operation.kind in PREPARES:
            return lane | SLOWED_LANE if self._slowed_shards and self._is_slowed(operation) else lane
        sizes = self._result_sizes.get(operation.kind)
        if sizes is None or lane & BULK_LANE:
            return lane
        if isinstance(operation, JointRead):
            return lane | BULK_LANE if sizes.is_any_large(operation.joint_keys()) else lane
        return lane | BULK_LANE if sizes.is_large(operation.key) else lane

    def _is_slowed(self, write: Operation) -> bool:
        if isinstance(write, TransactionOperation):
            return any(self._lookup(key)[0].id in self._slowed_shards for key in write.written)
        return write.shard in self._slowed_shards

    def on_slowed(self, shard: ShardId) -> bool:
        """Record that the shard's writers are being slowed, and return whether that is new."""
        is_new = shard not in self._slowed_shards
        self._slowed_shards.add(shard)
        self.has_learned = True
        return is_new

    def on_moved(self, shard: ShardId) -> None:
        self._slowed_shards.discard(shard)

    def on_results(self, reads: Sequence[Operation], statuses: bytes, values: Sequence[bytes]) -> bool:
        """Learn from the results of reads, and return whether one of them was unexpectedly large."""
        was_surprised = False
        for read, status, value in zip(reads, statuses, values, strict=True):
            if status > LAST_RESULT or read.lane_bits & BULK_LANE:
                continue  # It has no result, or its lane does not depend on that.
            is_large = len(value) > MAX_SMALL_BYTES
            if is_large and read.kind not in self._result_sizes:
                self._result_sizes[read.kind] = ResultSizes()
                self.has_learned = True
            sizes = self._result_sizes.get(read.kind)
            if sizes is not None and sizes.is_large(read.key) != is_large:
                sizes.record(read.key, is_large)
                was_surprised |= is_large
        return was_surprised
