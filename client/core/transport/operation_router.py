"""Routes each attempt of an operation to a batcher of its group, chosen by `lanes.py`.

`route` looks up the group in the cached shard map. If the shard has moved or no replica replies, the batcher's
`ReplyHandler.retry` returns the operation to `reroute`, which routes it again after the backoff. This repeats
until a reply or the deadline ends the operation. A transaction over several groups goes to the `Coordinator`.
"""

import asyncio
from collections.abc import Callable
from random import Random

from shardkv.client.core.commit.coordinator import Coordinator
from shardkv.client.core.commit.tickets import WaitQueueClient
from shardkv.client.core.in_doubt import RangeDelete
from shardkv.client.core.limits import LimitLearner
from shardkv.client.core.operation_table import OperationTable
from shardkv.client.core.operations import (
    BULK_LANE,
    CLAIM_TRAFFIC,
    GUARDED_LANE,
    LOAD_LANE,
    MAX_SMALL_CALL_OPERATIONS,
    PARTICIPANT_TRAFFIC,
    READ_TRAFFIC,
    SLOWED_LANE,
    SPANNING_LANE,
    TRAFFIC_CLASS_MASK,
    TRAFFIC_CLASSES,
    TTL_LANE,
    WRITE_TRAFFIC,
    ClaimRenewal,
    GroupClocks,
    IdempotentTransaction,
    LoadWrite,
    Operation,
    OutcomeQuery,
    TransactionOperation,
)
from shardkv.client.core.transport.batcher import Batcher, LoadBatcher
from shardkv.client.core.transport.flow_control import PauseDetector
from shardkv.client.core.transport.lanes import TTL_KINDS, LaneSelector, update_lane
from shardkv.client.core.transport.options import BatcherOptions
from shardkv.client.core.transport.replica_selector import ReplicaSelector
from shardkv.client.core.transport.router import HEDGE_SECONDS, Router
from shardkv.client.errors import DeadlineExceeded, InSeveralGroups, Unavailable, with_certificate_reason
from shardkv.shardctrler.shard_map import NO_GROUP, Gid, Shard, ShardId
from shardkv.wire.kv.frames import ABANDON, RANGE_BACK, READ, WRITE
from shardkv.wire.kv.small_frames import MAX_SMALL_BYTES
from shardkv.wire.kv.transactions import PREPARES
from shardkv.wire.rpc.interface import Dialer

BATCHER_OPTIONS = BatcherOptions()
# The delay before routing is retried, while no group serves the shard or the size limits are unknown.
REROUTE_SECONDS = 0.05
# Up to this many keys, looking each one up is faster than checking that all lie in one shard.
FEW_KEYS = 8
# Every kind of operation with a lower number is routed by its key alone, so one comparison finds the fast path.
# The kinds from here on include reverse scans, transactions and writes with TTLs, which need further checks.
_FIRST_CHECKED_KIND = RANGE_BACK


class OperationRouter:
    """The batchers of one clerk, and the choice among them."""

    def __init__(
        self,
        operations: OperationTable,
        router: Router,
        clocks: GroupClocks,
        limits: LimitLearner,
        wait_queue: WaitQueueClient,
        coordinator: Coordinator,
        dialer: Dialer,
        rng: Random,
        after_callers: Callable[[Callable[[], None]], object],
    ) -> None:
        self.operations, self.router, self.clocks = operations, router, clocks
        self._limits, self._wait_queue, self._coordinator = limits, wait_queue, coordinator
        self._dialer, self._rng, self.after_callers = dialer, rng, after_callers
        self._send_request = dialer.start_call
        self._loop = asyncio.get_running_loop()
        self.lanes = LaneSelector(router.lookup)
        self.batchers: dict[tuple[Gid, int], Batcher] = {}  # Keyed by group and lane.
        self.active_batchers = 0
        self.pauses = PauseDetector()
        self.full_groups: set[Gid] = set()  # Their last reply to writes has rejected one for lack of space.
        self._unrouted: list[Operation] = []  # The remaining operations of `route_all`. The last one is next.
        self._is_routing = False

    # ---- Routing

    def route(self, operation: Operation, traffic_class: int) -> None:  # Hot path: runs per operation.
        """Queue an outstanding operation in the batcher of its group and lane. The map must be loaded."""
        size = len(operation.value)
        if size > self._limits.max_operation_bytes and not operation.sent:
            self._wait_for_limits(operation)
            return
        if operation.kind >= _FIRST_CHECKED_KIND:
            found = (
                self._locate(operation)
                if traffic_class != PARTICIPANT_TRAFFIC
                else self._locate_part(operation)
            )
            if found is None:
                return
            shard, gid = found
            if operation.kind in TTL_KINDS:
                self._divert_ttl_write(operation, gid)
            elif type(operation) is ClaimRenewal:
                traffic_class = CLAIM_TRAFFIC
        else:
            shard, gid = self.router.lookup(operation.key)
        if gid == NO_GROUP:
            operation.reason = f"no group serves shard {shard.id}"
            self.router.refresh()
            self._loop.call_later(REROUTE_SECONDS, self.route_all, [operation])
            return
        operation.shard = shard.id
        lane = traffic_class
        if operation.lane_bits or size > MAX_SMALL_BYTES or self.lanes.has_learned:
            lane = self.lanes.select(operation, traffic_class)
        batcher = self.batchers.get((gid, lane))
        if batcher is None:
            batcher = self._add_batcher(gid, lane)
        batcher.enqueue(operation)

    def route_all(self, operations: list[Operation]) -> None:
        """Route operations that have waited or failed, unless they have ended meanwhile.

        Routing a write can end it, which releases the next write to its key. A nested call therefore leaves its
        operations to the running one, because a long chain of such writes would overflow the stack.
        """
        self._unrouted += reversed(operations)
        if self._is_routing:
            return
        self._is_routing = True
        try:
            while self._unrouted:
                self._route_again(self._unrouted.pop())
        finally:
            self._is_routing = False

    def _route_again(self, operation: Operation) -> None:
        waiter = operation.waiter
        if waiter is None:
            return
        if operation.kind == ABANDON and not operation.outcome_unknown:
            # The attempt that was in flight applied nothing.
            self.operations.fail(operation, DeadlineExceeded("not done"))
        elif not waiter.done() or self.operations.should_send_cancelled(operation):
            update_lane(operation)
            self.route(operation, self.operations.outstanding[operation])

    def reroute(self, operations: list[Operation], delay: float) -> None:
        if delay > 0:
            self._loop.call_later(delay, self.route_all, operations)
        else:
            self.route_all(operations)

    def _wait_for_limits(self, operation: Operation) -> None:
        """Hold back an operation that exceeds the limits known so far, or fail it if they are current."""
        if self._limits.is_refreshing():
            operation.reason = "the servers have not reported their size limits"
            self._loop.call_later(REROUTE_SECONDS, self.route_all, [operation])
        else:
            self.operations.fail(operation, self._limits.too_large(operation.kind, operation.value))

    def _locate(self, operation: Operation) -> tuple[Shard, Gid] | None:
        """Return where to send a multi-key operation, or None if it must wait or goes to the coordinator."""
        if operation.kind == RANGE_BACK:
            return self.router.lookup_below(operation.key)
        if isinstance(operation, OutcomeQuery | IdempotentTransaction):
            self._coordinator.begin(operation)
            return None
        if not isinstance(operation, TransactionOperation):
            return self.router.lookup(operation.key)
        operation.link(self.operations.last_writes)
        if self._wait_queue.active and self._wait_queue.may_overtake(operation.body):
            operation.lane_bits |= GUARDED_LANE
        primary = self.router.lookup(operation.key)
        if self._lies_in_one_group(operation, primary[0]):
            if not primary[0].contains_all(operation.written):
                operation.lane_bits |= SPANNING_LANE
            operation.pack()
            return primary
        if operation.outcome_unknown:
            # The reply will show whether the earlier attempt was applied.
            operation.kind, operation.value = ABANDON, b""
            return primary
        # No earlier single-group attempt was applied, or ever will be.
        if not operation.may_send_or_block():
            return None  # It is routed again once earlier writes have finished.
        if operation.wants_results and not operation.may_span_groups:
            # Its caller will read the keys, and must see those writes.
            self.operations.fail(operation, InSeveralGroups("the transaction was not done"))
        else:
            self._coordinator.begin(operation)
        return None

    def _lies_in_one_group(self, operation: TransactionOperation, primary: Shard) -> bool:
        """Return whether one group serves all keys of the transaction, according to the cached shard map."""
        if operation.is_scattered or operation.body.needs_votes:
            return False
        body = operation.body
        if body.count > FEW_KEYS and operation.lies_in(primary):
            return True
        keys = [*operation.written, *[key for key, _ in body.expected]]
        return self.router.in_one_group(keys, [(start, end) for start, end, _ in body.ranges])

    def pack_if_plain(self, write: Operation) -> bool:
        """Encode a write with several keys if it can be sent like one of a single key, and return whether so.

        Any thread may call this. The group rejects a transaction if the cached shard map is wrong about it.
        """
        if type(write) is not TransactionOperation:
            return type(write) is RangeDelete
        body = write.body
        # A commit during its grant must follow the messages of its ticket, which the core's stream carries.
        if write.lane_bits or not write.is_small or body.ranges or self._wait_queue.active:
            return False
        places = map(self.router.peek, [*write.written, *[key for key, _ in body.expected]])
        if len({place and place[1] for place in places}) > 1:
            return False
        write.pack()
        return True

    def _locate_part(self, operation: Operation) -> tuple[Shard, Gid] | None:
        """Return where to send a request of two-phase commit. Fail a prepare that never reached its group.

        That group is unreachable, and a retry would keep the other participants' keys locked meanwhile.
        """
        shard, gid = self.router.lookup(operation.key)
        if (
            operation.kind in PREPARES
            and operation.failures
            and not operation.outcome_unknown
            and gid in self.clocks.unreachable
        ):
            error = Unavailable(f"group {gid} does not answer: {operation.reason}")
            self.operations.fail(operation, with_certificate_reason(error, operation.reason))
            return None
        return shard, gid

    # ---- Batchers

    def batcher_for(self, operation: Operation) -> Batcher | None:
        """Return the batcher that an outstanding operation would be routed to, if it exists."""
        _, gid = self.router.locate(operation.key)
        return self.batchers.get((gid, self.lanes.select(operation, self.operations.outstanding[operation])))

    def extend_deadline(self, write: LoadWrite) -> None:
        """Give an outstanding write of a large batch with TTLs more time, if its batcher has made progress."""
        batcher = self.batcher_for(write)
        if isinstance(batcher, LoadBatcher):
            batcher.extend_deadline(write)

    def answered_by_group(self) -> dict[Gid, int]:
        """Return how many operations each group has served through a batcher. This is thread-safe."""
        counts: dict[Gid, int] = {}
        for (gid, _), batcher in list(self.batchers.items()):
            counts[gid] = counts.get(gid, 0) + batcher.flow.completed
        return counts

    def close(self) -> None:
        """Ignore all further replies."""
        for batcher in self.batchers.values():
            batcher.close()

    def _add_batcher(self, gid: Gid, lane: int) -> Batcher:
        traffic_class = lane & TRAFFIC_CLASS_MASK
        kind, method, is_spread, fallback_method = TRAFFIC_CLASSES[traffic_class]
        leader = self.router.leader(gid, self._rng)
        rtt_to = self._dialer.rtt
        replicas = ReplicaSelector(self._rng, method, is_spread, fallback_method, rtt_to, leader)
        send, small_calls = self._send_request, None
        if lane & BULK_LANE:
            send = self._dialer.start_bulk_call
            small_calls = (
                self.batchers.get((gid, traffic_class)) or self._add_batcher(gid, traffic_class)
            ).flow
        withdraw_at = self._dialer.withdraw_unsent
        make = LoadBatcher if lane & LOAD_LANE else Batcher
        batcher = make(self, gid, kind, send, self._rng, replicas, BATCHER_OPTIONS, withdraw_at, small_calls)
        self.batchers[gid, lane] = batcher
        return batcher

    def _divert_ttl_write(self, write: Operation, gid: Gid) -> None:
        """Keep separate calls with TTLs from filling frames, which the group would throttle like a batch."""
        if not write.lane_bits and write.predecessor is None:
            batcher = self.batchers.get((gid, WRITE_TRAFFIC))
            if batcher is not None and len(batcher.queue) >= MAX_SMALL_CALL_OPERATIONS:
                write.lane_bits = TTL_LANE

    def on_silence(self, gid: Gid, address: str) -> None:
        """Spare the reads their own wait for a replica that has not replied to another kind of call."""
        batcher = self.batchers.get((gid, READ_TRAFFIC)) or self._add_batcher(gid, READ_TRAFFIC)
        batcher.on_silence(address)

    def report_overdue_replies(self, now: float) -> None:
        for (gid, _), batcher in self.batchers.items():
            if batcher.unanswered_seconds(now) >= HEDGE_SECONDS:
                self.router.on_reply_overdue(gid, [batcher.last_shard])

    def drop_former_groups(self) -> None:
        """Drop the idle batchers of groups that left long ago."""
        for (gid, lane), batcher in list(self.batchers.items()):
            if self.router.is_former(gid) and not batcher.queue and not batcher.flow.frames_in_flight:
                del self.batchers[gid, lane]

    # ---- What replies teach

    def on_wrong_group(self, shard: ShardId, gid: Gid, hint: Gid, addresses: tuple[str, ...]) -> None:
        self.lanes.on_moved(shard)
        self.router.on_wrong_group(shard, gid, hint, addresses)

    def on_slowed(self, shard: ShardId) -> None:
        if self.lanes.on_slowed(shard):
            self._change_lanes(WRITE)

    def on_result_sizes(self, reads: list[Operation], statuses: bytes, values: list[bytes]) -> None:
        if self.lanes.on_results(reads, statuses, values):
            self._change_lanes(READ)

    def _change_lanes(self, frame_kind: int) -> None:
        """Move the queued reads or writes that the lane selector has just learned to be large or throttled."""
        bit = BULK_LANE if frame_kind == READ else SLOWED_LANE
        moving: list[Operation] = []
        for (_, lane), batcher in self.batchers.items():
            traffic_class = lane & TRAFFIC_CLASS_MASK
            if not lane & bit and TRAFFIC_CLASSES[traffic_class][0] == frame_kind:
                for _ in range(len(batcher.queue)):
                    operation = batcher.queue.popleft()
                    must_move = self.lanes.select(operation, traffic_class) & bit
                    if type(operation) is LoadWrite and isinstance(batcher, LoadBatcher):
                        batcher.extend_deadline(operation)  # Its next batcher may have had no reply yet.
                    (moving if must_move else batcher.queue).append(operation)
        self.route_all(moving)

    def reroute_queued(self, gid: Gid) -> None:
        """Route the operations that are queued for a group again, because some of its shards are elsewhere."""
        queued: list[Operation] = []
        for (batcher_gid, _), batcher in self.batchers.items():
            if batcher_gid == gid:
                queued += batcher.drain()
        self.route_all(queued)
