"""The core of a clerk: routes each operation to its key's group, retries it, and enforces its deadline.

`submit` looks up the group in the cached shard map (`Router`), and queues the operation in a batcher for that
group. If the shard has moved or no replica replies, the batcher returns the operation, and it is routed again.
Transactions over several groups go to the two-phase commit `Coordinator`. All of this runs on one event loop.
As admission control, more than `max_outstanding` operations at a time raise `Busy` (but see `Overflow`).

A write has not finished when its caller gets OutcomeUnknown, or is cancelled after the write was sent: an
attempt may still be on its way to a server. From then on, the clerk sends an *abandon* request with the write's
sequence number instead. Whichever of the two arrives first decides the outcome, and only then does the clerk
send later writes to the key.

Limitation: after `ABANDON_SECONDS` without a reply, the clerk sends the later writes anyway. A server that was
suspended for longer may then apply the old write after a newer one, unless its shard has learned that the old
number is acknowledged (`acked_below`).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Sequence
from math import inf
from random import Random
from typing import Any
from weakref import WeakSet

from shardkv.client import forks
from shardkv.client.coordination.leases import LeaseKeepAlive
from shardkv.client.coordination.renewals import RenewalScheduler
from shardkv.client.coordination.watches import DEFAULT_MODE, ResumePoint, WatchBuffer, WatchManager, WatchMode
from shardkv.client.errors import (
    Busy,
    ClerkClosed,
    DeadlineExceeded,
    ForkedClerk,
    OutcomeUnknown,
    PermissionDenied,
    ShardKVError,
    Unavailable,
    as_outcome_unknown,
    busy_error,
    with_certificate_reason,
    with_reason,
)
from shardkv.client.history import HistoryPager, PastChange
from shardkv.client.limits import LimitLearner
from shardkv.client.operations import (
    BULK_LANE,
    CLAIM_TRAFFIC,
    CONTROLLER,
    DETACHED,
    GUARDED_LANE,
    LOAD_LANE,
    MAX_SMALL_CALL_OPERATIONS,
    MAX_UNACKED,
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
    InSeveralGroups,
    LoadWrite,
    Operation,
    OutcomeQuery,
    PinnedSession,
    Session,
    TransactionOperation,
    WaitCause,
)
from shardkv.client.queues.clock import JobClock
from shardkv.client.requests import quoted
from shardkv.client.snapshots.calls import GroupCalls, SnapshotOptions
from shardkv.client.snapshots.client import SnapshotClient
from shardkv.client.transport.batcher import NO_SHARD, Batcher, LoadBatcher
from shardkv.client.transport.direct import DirectPath
from shardkv.client.transport.lanes import TTL_KINDS, LaneSelector, update_lane
from shardkv.client.transport.options import BatcherOptions
from shardkv.client.transport.overflow import Overflow
from shardkv.client.transport.replica_selector import ReplicaSelector
from shardkv.client.transport.router import HEDGE_SECONDS, Router
from shardkv.client.transport.slow_calls import SlowCallMonitor
from shardkv.client.txn.coordinator import Coordinator
from shardkv.client.txn.reservations import ReservationClient
from shardkv.shardctrler.client import (
    AccessDenied,
    BadQuery,
    ControllerClient,
    ControllerUnavailable,
    no_result_text,
)
from shardkv.shardctrler.shard_map import NO_GROUP, Config, Gid, Shard, ShardId
from shardkv.shardctrler.shared_map import SharedMap
from shardkv.wire.calls import Dialer, Rejection
from shardkv.wire.kv.frames import ABANDON, GET, RANGE_BACK, READ, WRITE, Status
from shardkv.wire.kv.small_frames import MAX_SMALL_BYTES
from shardkv.wire.kv.transactions import PREPARES
from shardkv.wire.kv.watches import Span
from shardkv.wire.rpc.dialer import (
    TcpDialer,
    rtt_lookup_of,
    start_bulk_call_of,
    start_call_of,
    withdraw_unsent_of,
)
from shardkv.wire.util.loggers import logger_with_aliases
from shardkv.wire.util.shield import shielded
from shardkv.wire.util.tasks import cancel, cancel_and_wait

log = logger_with_aliases(__name__, "shardkv.client.clerk_core")

BATCHER_OPTIONS = BatcherOptions()
# The interval at which deadlines are checked.
SWEEP_SECONDS = 0.05
# The interval grows by that much for so many outstanding operations, which bounds the sweeps' share of the CPU.
SWEEP_OPERATIONS = 25_000
# The delay before routing is retried, while no group serves the shard or the size limits are unknown.
REROUTE_SECONDS = 0.05
# An attempt to load the shard map lasts as long as any caller waits, but at least this long.
LOAD_SECONDS = 8.0
# The default limit on a clerk's outstanding operations.
MAX_OUTSTANDING = 200_000
# After this long, the clerk gives up on a write whose outcome is unknown, and sends later writes to its key.
ABANDON_SECONDS = 60.0

DETACHED_ERROR = DeadlineExceeded("no caller waits for the transaction")
# Up to this many keys, looking each one up is faster than checking them all against the primary key's shard.
FEW_KEYS = 8
# How long `close` may spend on releasing leases, and again on resolving transactions. After that, leases expire
# and the shards resolve transactions themselves.
CLOSE_SECONDS = 1.0


class _NoLastWrites(dict[bytes, Operation]):
    """Takes the place of the last write to each key, and stays empty."""

    def __setitem__(self, key: bytes, write: Operation) -> None: ...

    def __missing__(self, key: bytes) -> None: ...


class ClerkCore:
    """The state and logic that the blocking and the async clerk share. It runs on one event loop."""

    def __init__(
        self,
        controllers: Sequence[str],
        dialer: Dialer,
        rng: Random,
        max_outstanding: int = MAX_OUTSTANDING,
        after_callers: Callable[[Callable[[], None]], object] | None = None,
    ) -> None:
        """`after_callers` defers a flush until callers that just got results have submitted again.

        The default is the loop's `call_soon`, which runs after the callers' tasks.
        """
        self.loop = asyncio.get_running_loop()
        self.after_callers = after_callers or self.loop.call_soon
        self._rng = rng
        self._dialer = dialer
        self._send_request = start_call_of(dialer)
        self._rtt_to = rtt_lookup_of(dialer)
        self._withdraw_at = withdraw_unsent_of(dialer)
        self._controller = ControllerClient(controllers, dialer, rng)
        self._router = Router(self._controller)
        self._router.on_prune = self._prune
        self._router.on_found = self._reroute_queued
        self.limits = LimitLearner(dialer, self._shard_map)
        self._clerk_id = rng.randbytes(16)
        self._sessions: dict[ShardId, Session] = {}
        self._session_count = 0  # The number of sessions created so far.
        self._batchers: dict[tuple[Gid, int], Batcher] = {}  # Keyed by group and lane.
        self._lanes = LaneSelector(self._router.lookup)
        self.active_batchers = 0
        self._outstanding: dict[Operation, int] = {}  # Each unfinished operation, with its traffic class.
        self._last_writes: dict[bytes, Operation] = {}  # The last unfinished write to each key.
        self._max_outstanding = max_outstanding
        self.clocks = GroupClocks(self.loop.time)
        self._overflow = Overflow(self._outstanding, self.locate, self.clocks.unreachable)
        if isinstance(dialer, TcpDialer):  # A simulated network has a time of its own.
            self.clocks.wall_clock = time.time
        self.reservations = ReservationClient(
            self._send_request, self._router, rng, self._wait_for_map, self._last_writes
        )
        self._coordinator = Coordinator(self, self._router, rng)
        self._watches = WatchManager(dialer, self._router, rng)
        self._queued_watches = WeakSet[WatchManager]()
        self.renewals = RenewalScheduler()
        self.keep_alive = LeaseKeepAlive(
            self, self._clerk_id, rng, self._send_request, self._router, self.renewals
        )
        self.job_clock = JobClock(rng)
        self.snapshots = SnapshotClient(dialer, self._router, rng, self._wait_for_map)
        self._history_calls = GroupCalls(dialer, self._router, rng, SnapshotOptions())
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._slow_calls = SlowCallMonitor(self._outstanding, self._explain_wait, SWEEP_SECONDS)
        # No outstanding part of a transaction has an earlier deadline than this.
        self._next_part_deadline = inf
        self._loading: asyncio.Task[None] | None = None
        self.direct: DirectPath[Any] | None = None  # The blocking driver sets this.
        self._closing: asyncio.Task[None] | None = None
        self._forks = forks.generation
        self._closed = False
        self._is_giving_up = False  # Whether `close` has begun, and is not done with the leases and the claims.

    @property
    def rng(self) -> Random:
        return self._rng

    # ---- For the drivers

    def submit(self, operation: Operation, traffic_class: int) -> None:  # Hot path: runs per operation.
        """Start an operation, whose `waiter` gets the result or any later error.

        Raises Busy, ClerkClosed or ForkedClerk.
        """
        if forks.generation != self._forks:
            self.check_process()
        if self._closed:
            raise ClerkClosed("the clerk is closed")
        limit = self._max_outstanding
        if len(self._outstanding) >= limit and not self._overflow.admits(operation, limit):
            raise Busy(
                f"{len(self._outstanding)} operations of this clerk are outstanding, which is the limit: wait "
                "until some are done"
            )
        if self.direct is not None and self.direct.attempts:
            self.direct.link()  # Calls on the direct path began earlier, so order them first.
        self.adopt(operation, traffic_class)
        if self._router.config is None:
            if isinstance(operation, TransactionOperation):
                operation.link(self._last_writes)
            self._load()
        else:
            self._route(operation, traffic_class)

    def share_map(self, shared: SharedMap) -> None:
        """See `Router.share_map`. Call this before the first operation."""
        self._router.share_map(shared)

    def preload_map(self) -> None:
        """Start to load the shard map before an operation needs it."""
        self._load()

    @property
    def is_map_denied(self) -> bool:
        """Whether the controllers have denied the last refresh of the shard map."""
        return isinstance(self._router.error, AccessDenied)

    def disable_write_order(self) -> None:
        """Let no write wait for this clerk's earlier writes to its keys. Call this before the first write.

        It suits a clerk that acts for unrelated callers, where one that is stuck must not hold up the others.
        """
        self._last_writes = _NoLastWrites()

    def answered_by_group(self) -> dict[Gid, int]:
        """Return how many operations each group has served. This is thread-safe."""
        counts: dict[Gid, int] = {}
        for (gid, _), batcher in list(self._batchers.items()):
            counts[gid] = counts.get(gid, 0) + batcher.flow.completed
        for gid, completed in list(self.direct.completed.items()) if self.direct is not None else ():
            counts[gid] = counts.get(gid, 0) + completed
        return counts

    def locate(self, key: bytes) -> tuple[ShardId, Gid]:  # Hot path: runs per operation.
        """Return the shard and the group of a key. Before the shard map is loaded, they are 0 and NO_GROUP."""
        if self._router.config is None:
            return 0, NO_GROUP
        shard, gid = self._router.lookup(key)
        return shard.id, gid

    async def cached_shards(self) -> Sequence[Shard]:
        """Return the shards in key order. Later changes do not modify them, so any thread may read them."""
        assert self._router.config is not None, "an operation must have loaded the shard map"
        return self._router.config.in_order

    async def ping_controllers(self, timeout: float) -> None:
        """Send the controllers a request that every user may send.

        Raises AccessDenied, BadQuery or ControllerUnavailable.
        """
        await self._controller.changes(self.config_num(), 0.0, timeout, limit=1, is_firm=True)

    def check_process(self) -> None:  # Hot path: runs per operation.
        if forks.generation != self._forks:
            raise ForkedClerk(
                "this began before a fork, and belongs to the parent: begin it again in the child"
            )

    async def watch(
        self, span: Span, resume_point: ResumePoint | None, mode: WatchMode = DEFAULT_MODE
    ) -> WatchBuffer:
        """Start a watch. The clerk must have read something before, so that the shard map is loaded."""
        if self._closed:
            raise ClerkClosed("the clerk is closed")
        return self._watches.begin(self._controller.cluster, span, resume_point, mode)

    async def read_history(self, pager: HistoryPager, timeout: float) -> list[PastChange]:
        """Return the next changes of a listing. Raises ShardKVError."""
        self._history_calls.check_open()
        deadline = self.loop.time() + timeout
        await self._wait_for_map(timeout)
        return await pager.next_page(self._controller, self._history_calls, deadline - self.loop.time())

    async def queued_watch(self, span: Span) -> WatchBuffer:
        """Start a queued watch, whose watchers are notified one at a time. The shard map must be loaded."""
        if self._closed:
            raise ClerkClosed("the clerk is closed")
        manager = WatchManager(self._dialer, self._router, self._rng, is_queued=True)
        self._queued_watches.add(manager)
        return manager.begin(self._controller.cluster, span, None)

    async def close(self) -> None:
        """End the outstanding operations, then close the connections."""
        if self._closed or forks.generation != self._forks:  # A parent's connections stay open.
            return
        self._closed = self._is_giving_up = True
        # If the caller's cancellation stopped this halfway, the leases would be renewed for ever.
        self._closing = self.loop.create_task(self._close())
        await shielded(self._closing)

    async def _close(self) -> None:
        if self.direct is not None:
            await self.direct.close()
        for manager in (self._watches, *self._queued_watches):
            await manager.close()
        self.reservations.close()
        await self.snapshots.close()
        await self._history_calls.close()
        await self.limits.close()
        await self._give_up_leases_and_claims()
        await self._coordinator.close(CLOSE_SECONDS)
        cancel(self._sweep_timer)
        for operation in list(self._outstanding):
            self._withdraw(operation)
            if operation not in self._outstanding:
                continue  # It was waiting for an operation that has just ended, and has ended with it.
            error: ShardKVError = ClerkClosed("the clerk was closed while the operation was outstanding")
            if self._is_write(operation) and operation.sent:
                error = as_outcome_unknown(error)
                error.claim = operation.claim() if isinstance(operation, TransactionOperation) else None
            self.fail(operation, error)
        for batcher in self._batchers.values():
            batcher.close()
        await cancel_and_wait(self._loading)
        await self._router.close()
        await self._dialer.close()

    async def _give_up_leases_and_claims(self) -> None:
        # The keep-alive may have waiters and releases under way, even if it holds no lease.
        holders = dict.fromkeys([self.keep_alive, *self.renewals.stop()])
        try:
            await asyncio.gather(*[holder.close(CLOSE_SECONDS) for holder in holders])
        finally:
            self._is_giving_up = False

    # ---- For the coordinator, the lease keep-alive and the queues

    def submit_upkeep(self, transaction: TransactionOperation) -> None:
        """Like `submit`, for a transaction that renews or ends claims on jobs. `close` may still send one."""
        if self._is_giving_up and self._router.config is not None:
            self.adopt(transaction, WRITE_TRAFFIC)
            self._route(transaction, WRITE_TRAFFIC)
        else:
            self.submit(transaction, WRITE_TRAFFIC)

    def submit_internal(self, operation: Operation, traffic_class: int = PARTICIPANT_TRAFFIC) -> None:
        """Submit a part of a transaction, or a lease operation.

        This never raises Busy, because the transaction or the acquisition was already admitted.
        """
        self._outstanding[operation] = traffic_class
        if operation.deadline < self._next_part_deadline:
            self._next_part_deadline = operation.deadline
        if self._sweep_timer is None:
            self._sweep_timer = self.loop.call_later(SWEEP_SECONDS, self._sweep)
        shard, gid = self._router.lookup(operation.key)  # Hot path: runs twice per part.
        batcher = self._batchers.get((gid, traffic_class))
        if batcher is None or operation.lane_bits or self._lanes.has_learned:
            self._route(operation, traffic_class)
        else:
            operation.shard = shard.id
            batcher.enqueue(operation)

    def finish_transaction(self, transaction: Operation) -> None:
        """Finish a transaction whose outcome is known and reported, and send the later writes to its keys."""
        unparked: list[Operation] = []
        self._end(transaction, DETACHED_ERROR, unparked)
        if unparked:
            self._route_all(unparked)

    # ---- For the direct path

    @property
    def outstanding(self) -> Collection[Operation]:
        """A live view of the unfinished operations. Any thread may test whether it is empty."""
        return self._outstanding

    @property
    def peek(self) -> Callable[[bytes], tuple[ShardId, Gid] | None]:
        """See `Router.peek`."""
        return self._router.peek

    def batcher_of(self, gid: Gid, traffic_class: int) -> Batcher | None:
        return self._batchers.get((gid, traffic_class))

    def adopt(self, operation: Operation, traffic_class: int) -> None:  # Hot path: runs per operation.
        """Count an operation as outstanding, and order it behind the writes to its key, but do not send it."""
        self._outstanding[operation] = traffic_class
        if traffic_class == WRITE_TRAFFIC:
            last_writes = self._last_writes
            operation.predecessor = last_writes.get(operation.key)
            last_writes[operation.key] = operation
        if self._sweep_timer is None:
            self._sweep_timer = self.loop.call_later(SWEEP_SECONDS, self._sweep)

    def expire(self, operation: Operation) -> None:
        """Time out an operation that no batcher has. A write that was sent continues as an abandon request."""
        unparked: list[Operation] = []
        self._time_out(operation, unparked)
        self._route_all([operation, *unparked])

    # ---- For the batchers

    def config_num(self) -> int:
        return self._router.config.num if self._router.config else 0

    def addresses(self, gid: Gid) -> tuple[str, ...]:
        return self._router.addresses(gid)

    def session_of(self, shard: ShardId) -> Session:
        session = self._sessions.get(shard)
        if session is None or session.next_seq - session.acked_below > MAX_UNACKED:
            session = self._renew_session(shard)
        return session

    def _renew_session(self, shard: ShardId) -> Session:
        self._session_count += 1
        session = self._sessions[shard] = Session(self._clerk_id, shard, self._session_count)
        return session

    def on_wrong_group(self, shard: ShardId, gid: Gid, hint: Gid, addresses: tuple[str, ...]) -> None:
        self._lanes.on_moved(shard)
        self._router.on_wrong_group(shard, gid, hint, addresses)

    def on_slowed(self, shard: ShardId) -> None:
        if self._lanes.on_slowed(shard):
            self._change_lanes(WRITE)

    def on_result_sizes(self, reads: list[Operation], statuses: bytes, values: list[bytes]) -> None:
        if self._lanes.on_results(reads, statuses, values):
            self._change_lanes(READ)

    def on_group_unavailable(self, gid: Gid, operations: Sequence[Operation], is_unreachable: bool) -> None:
        self.clocks.unreachable.add(gid)
        self._router.drop_redirects_to(gid)
        self._router.refresh()
        shards = {operation.shard for operation in operations}
        self._router.on_unavailable(gid, shards)
        if is_unreachable:
            self._router.search(gid, shards)

    def on_unknown_leader(self, gid: Gid, address: str) -> None:
        self._router.learn_leader(gid, address)

    def reroute(self, operations: list[Operation], delay: float) -> None:
        if delay > 0:
            self.loop.call_later(delay, self._route_all, operations)
        else:
            self._route_all(operations)

    def complete(self, members: list[Operation], statuses: bytes, values: list[bytes]) -> None:
        """Complete operations of one section with their results. A second result, from a retry, is ignored."""
        outstanding, last_writes = self._outstanding, self._last_writes
        session = members[0].session
        is_ordered = session is not None and session.is_ordered
        finished: list[int] = []
        unparked: list[Operation] = []
        # Hot path: runs per operation.
        for operation, status, value in zip(members, statuses, values, strict=True):
            waiter = operation.waiter
            if waiter is not None:
                operation.waiter = None
                del outstanding[operation]
                if is_ordered:
                    finished.append(operation.seq)
                    if last_writes[operation.key] is operation:
                        # Earlier writes have finished, or their results are still to come.
                        del last_writes[operation.key]
                    if operation.successor is not None or operation.predecessor is not None:
                        self._unlink(operation, unparked)
                if not waiter.done():  # Otherwise the caller was cancelled.
                    waiter.set_result((status, value))
        if session is not None and finished:
            session.finish(finished)
            if unparked:
                self._route_all(unparked)

    def fail(self, operation: Operation, error: Exception) -> None:
        """Fail an operation that was not applied and never will be, or whose result is permanently lost."""
        unparked: list[Operation] = []
        self._end(operation, error, unparked)
        self._route_all(unparked)

    def on_rejected(self, operation: Operation, error: ShardKVError) -> None:
        """Handle a rejection that a retry would get too.

        An earlier attempt may have been applied, or may still be.
        """
        is_denied_query = isinstance(operation, OutcomeQuery) and isinstance(error, PermissionDenied)
        if (
            operation.outcome_unknown
            and operation.waiter is not None
            and self._is_write(operation)
            and not is_denied_query
        ):
            if operation.waiter is not DETACHED:
                self._abandon(operation, as_outcome_unknown(error))
                self._route_all([operation])
                return
            log.info("gave up on a write of unknown outcome: %s", error)
        self.fail(operation, error)

    def shed(self, operation: Operation, reason: Rejection, at: float) -> None:
        """End an operation that was never sent, but delay its error until `at`, to slow down retry loops."""
        waiter = operation.waiter
        assert waiter is not None
        operation.waiter = DETACHED
        self.fail(operation, DeadlineExceeded(reason.text))
        # A placeholder that is never routed holds the waiter until `_sweep` times it out.
        placeholder = Operation(GET, operation.key, b"", at, waiter)
        placeholder.shard, placeholder.reason = operation.shard, reason
        placeholder.cause = WaitCause.OVERLOAD
        self._outstanding[placeholder] = READ_TRAFFIC

    def on_scattered(self, operation: Operation) -> None:
        """Record that no single group serves all keys of the transaction now, because a shard is migrating."""
        if isinstance(operation, TransactionOperation):
            operation.is_scattered = True

    def on_abandoned(self, operation: Operation) -> None:
        """Handle the servers' confirmation that this write was not applied, and never will be."""
        if isinstance(operation, TransactionOperation) and operation.waiter is not DETACHED:
            # Its keys lie in several groups, and the single-group attempt applied nothing.
            operation.restart()
            self._route_all([operation])
        else:
            self.complete([operation], bytes([Status.ABANDONED]), [b""])

    def should_send_cancelled(self, operation: Operation) -> bool:
        """Return whether to send an operation whose caller was cancelled.

        A write that was already sent becomes an abandon request.
        """
        if operation.sent and self._is_write(operation):
            self._abandon(operation, None)
            return True
        self.fail(operation, DeadlineExceeded("the call was cancelled"))
        return False

    # ---- Finishing operations

    def _is_write(self, operation: Operation) -> bool:
        return self._outstanding[operation] == WRITE_TRAFFIC

    def _end(self, operation: Operation, error: Exception, unparked: list[Operation]) -> None:
        """End an operation, with `error` if its caller still waits. Add writes parked on it to `unparked`."""
        waiter = operation.waiter
        if waiter is None:
            return
        operation.waiter = None
        if self._outstanding.pop(operation) == WRITE_TRAFFIC:
            if operation.session is not None:
                operation.session.finish((operation.seq,))
            if self._last_writes[operation.key] is operation:
                del self._last_writes[operation.key]
            self._unlink(operation, unparked)
        if not waiter.done():
            waiter.set_exception(error)

    def _unlink(self, operation: Operation, unparked: list[Operation]) -> None:
        """Remove a finished write from its chain, and add the writes parked on it to `unparked`, in order."""
        operation.unlink(self._last_writes)
        unparked += operation.unpark_successors()

    def _abandon(self, operation: Operation, error: OutcomeUnknown | None) -> None:
        """Turn a write into an abandon request, which stays outstanding until the outcome is known.

        The caller is detached, and gets `error` if it is still waiting.
        """
        waiter = operation.waiter
        assert waiter is not None
        if isinstance(operation, TransactionOperation):
            self._keep_outcome(operation)
            if error is not None:
                error.claim = operation.claim()
        operation.waiter = DETACHED
        operation.kind, operation.value = ABANDON, b""
        operation.deadline = self.loop.time() + ABANDON_SECONDS
        if error is not None and not waiter.done():
            waiter.set_exception(error)

    def _keep_outcome(self, operation: TransactionOperation) -> None:
        """Keep the outcome available to holders of the claim.

        Its sequence number is never acknowledged, so later writes use a new session.
        """
        session = operation.session
        assert session is not None, "a write that was sent must have a session"
        for shard, current in self._sessions.items():
            if current is session:
                self._renew_session(shard)
                break
        operation.session = PinnedSession(session.id)

    def _prune(self, config: Config) -> None:
        """Drop the sessions of shards that no longer exist, and the idle batchers of former groups.

        A write keeps the session in which it got its number, so its retries are still deduplicated. A new
        session always has a new id.
        """
        for shard in [shard for shard in self._sessions if shard != NO_SHARD and shard not in config.by_id]:
            del self._sessions[shard]
        if self.direct is not None:
            self.direct.retain_sessions(config.by_id)
        for (gid, lane), batcher in list(self._batchers.items()):
            if self._router.is_former(gid) and not batcher.queue and not batcher.flow.frames_in_flight:
                del self._batchers[gid, lane]

    # ---- Routing

    def _lies_in_one_group(self, operation: TransactionOperation, primary: Shard) -> bool:
        """Return whether one group serves all keys of the transaction, according to the cached shard map."""
        if operation.is_scattered:
            return False
        body = operation.body
        if body.count > FEW_KEYS and operation.lies_in(primary):
            return True
        keys = [*operation.written, *[key for key, _ in body.expected]]
        return self._router.in_one_group(keys, [(start, end) for start, end, _ in body.ranges])

    def _locate(self, operation: Operation) -> tuple[Shard, Gid] | None:
        """Return where to send a multi-key operation, or None if it must wait or goes to the coordinator."""
        if operation.kind == RANGE_BACK:
            return self._router.lookup_below(operation.key)
        if isinstance(operation, OutcomeQuery | IdempotentTransaction):
            self._coordinator.begin(operation)
            return None
        if not isinstance(operation, TransactionOperation):
            return self._router.lookup(operation.key)
        operation.link(self._last_writes)
        if self.reservations.active and self.reservations.may_overtake(operation.body):
            operation.lane_bits |= GUARDED_LANE
        primary = self._router.lookup(operation.key)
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
        if operation.wants_results:
            self.fail(operation, InSeveralGroups("the transaction was not done"))
        elif operation.may_send_or_park():  # A parked one is routed again once earlier writes have finished.
            self._coordinator.begin(operation)
        return None

    def _locate_part(self, operation: Operation) -> tuple[Shard, Gid] | None:
        """Return where to send a part, or fail a prepare that never reached its unreachable group.

        Retrying that prepare would keep the other parts' keys locked meanwhile.
        """
        shard, gid = self._router.lookup(operation.key)
        if (
            operation.kind in PREPARES
            and operation.failures
            and not operation.outcome_unknown
            and gid in self.clocks.unreachable
        ):
            error = Unavailable(f"group {gid} does not answer: {operation.reason}")
            self.fail(operation, with_certificate_reason(error, operation.reason))
            return None
        return shard, gid

    def _route_all(self, operations: list[Operation]) -> None:
        for operation in operations:
            waiter = operation.waiter
            if waiter is None:
                continue
            if operation.kind == ABANDON and not operation.outcome_unknown:
                # The attempt that was in flight applied nothing.
                self.fail(operation, DeadlineExceeded("not done"))
            elif not waiter.done() or self.should_send_cancelled(operation):
                update_lane(operation)
                self._route(operation, self._outstanding[operation])

    def _route(self, operation: Operation, traffic_class: int) -> None:  # Hot path: runs per operation.
        size = len(operation.value)
        if size > self.limits.max_operation_bytes and not operation.sent:
            self._wait_for_limits(operation)
            return
        if operation.kind >= RANGE_BACK:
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
            shard, gid = self._router.lookup(operation.key)
        if gid == NO_GROUP:
            operation.reason = f"no group serves shard {shard.id}"
            self._router.refresh()
            self.loop.call_later(REROUTE_SECONDS, self._route_all, [operation])
            return
        operation.shard = shard.id
        lane = traffic_class
        if operation.lane_bits or size > MAX_SMALL_BYTES or self._lanes.has_learned:
            lane = self._lanes.select(operation, traffic_class)
        batcher = self._batchers.get((gid, lane))
        if batcher is None:
            batcher = self._add_batcher(gid, lane)
        batcher.enqueue(operation)

    def _add_batcher(self, gid: Gid, lane: int) -> Batcher:
        traffic_class = lane & TRAFFIC_CLASS_MASK
        kind, method, is_spread, fallback_method = TRAFFIC_CLASSES[traffic_class]
        leader = self._router.leader(gid, self._rng)
        replicas = ReplicaSelector(self._rng, method, is_spread, fallback_method, self._rtt_to, leader)
        send, small_calls = self._send_request, None
        if lane & BULK_LANE:
            send = start_bulk_call_of(self._dialer)
            small_calls = (self.batcher_of(gid, traffic_class) or self._add_batcher(gid, traffic_class)).flow
        make = LoadBatcher if lane & LOAD_LANE else Batcher
        batcher = make(
            self, gid, kind, send, self._rng, replicas, BATCHER_OPTIONS, self._withdraw_at, small_calls
        )
        self._batchers[gid, lane] = batcher
        return batcher

    def _batcher_for(self, operation: Operation) -> Batcher | None:
        """Return the batcher that an outstanding operation would be routed to, if it exists."""
        _, gid = self.locate(operation.key)
        return self._batchers.get((gid, self._lanes.select(operation, self._outstanding[operation])))

    def _divert_ttl_write(self, write: Operation, gid: Gid) -> None:
        """Keep lone writes with TTLs from filling frames, which the group would slow like those of a load."""
        if not write.lane_bits and write.predecessor is None:
            batcher = self._batchers.get((gid, WRITE_TRAFFIC))
            if batcher is not None and len(batcher.queue) >= MAX_SMALL_CALL_OPERATIONS:
                write.lane_bits = TTL_LANE

    def _change_lanes(self, frame_kind: int) -> None:
        """Move the queued reads or writes that the lane selector has just learned to be large or slowed."""
        bit = BULK_LANE if frame_kind == READ else SLOWED_LANE
        moving: list[Operation] = []
        for (_, lane), batcher in self._batchers.items():
            traffic_class = lane & TRAFFIC_CLASS_MASK
            if not lane & bit and TRAFFIC_CLASSES[traffic_class][0] == frame_kind:
                for _ in range(len(batcher.queue)):
                    operation = batcher.queue.popleft()
                    must_move = self._lanes.select(operation, traffic_class) & bit
                    if type(operation) is LoadWrite and isinstance(batcher, LoadBatcher):
                        batcher.extend_deadline(operation)  # Its next lane may have had no reply yet.
                    (moving if must_move else batcher.queue).append(operation)
        self._route_all(moving)

    def _reroute_queued(self, gid: Gid) -> None:
        """Route the operations that are queued for a group again, because some of its shards are elsewhere."""
        queued: list[Operation] = []
        for (batcher_gid, _), batcher in self._batchers.items():
            if batcher_gid == gid:
                queued += batcher.drain()
        self._route_all(queued)

    def _report_overdue_replies(self, now: float) -> None:
        for (gid, _), batcher in self._batchers.items():
            if batcher.unanswered_seconds(now) >= HEDGE_SECONDS:
                self._router.on_reply_overdue(gid, [batcher.last_shard])

    def _wait_for_limits(self, operation: Operation) -> None:
        """Hold back an operation that exceeds the limits known so far, or fail it if they are current."""
        if self.limits.is_refreshing():
            operation.reason = "the servers have not reported their size limits"
            self.loop.call_later(REROUTE_SECONDS, self._route_all, [operation])
        else:
            self.fail(operation, self.limits.too_large())

    async def _shard_map(self, timeout: float) -> Config:
        """Return the cached shard map, or fetch it if that has no groups.

        Raises AccessDenied or ControllerUnavailable.
        """
        if self._router.has_shared_map:
            await self._wait_for_map(timeout)
        config = self._router.config
        if config is not None and config.groups:
            return config
        return await self._controller.query(None, timeout, is_firm=True)

    async def _wait_for_map(self, timeout: float) -> None:
        """Wait for the first shard map, in a call that is not an operation. Raises ShardKVError."""
        if self._router.config is not None:
            return
        deadline = self.loop.time() + timeout
        try:
            if not self._router.has_shared_map:
                await self.ping_controllers(timeout)  # Loading reports its errors only to operations.
        except AccessDenied as error:
            raise with_reason(PermissionDenied(str(error)), error.reason) from None
        except (BadQuery, ControllerUnavailable) as error:
            not_loaded = Unavailable(f"the shard map was not loaded: {error}")
            raise with_certificate_reason(not_loaded, error) from None
        if self._closed:
            raise ClerkClosed("the clerk is closed")
        self._load()
        assert self._loading is not None
        await asyncio.wait([self._loading], timeout=deadline - self.loop.time())
        if self._router.config is None:
            failure = self._router.error or "no reply in time"
            raise with_certificate_reason(Unavailable(f"the shard map was not loaded: {failure}"), failure)

    def _load(self) -> None:
        """Start to load the first shard map. Operations that are submitted meanwhile wait for it."""
        if self._loading is None:
            self._loading = self.loop.create_task(self._load_map())

    async def _load_map(self) -> None:
        while True:
            # Each attempt starts from scratch, and a large map takes long over a slow link.
            latest = max((operation.deadline for operation in self._outstanding), default=0.0)
            try:
                await self._router.load(max(latest - self.loop.time(), LOAD_SECONDS))
                break
            except ControllerUnavailable as error:
                self._router.error = error
            except AccessDenied as error:
                # The login may have become valid by the next call, so the next call loads the map again.
                for operation in list(self._outstanding):
                    self.fail(operation, with_reason(PermissionDenied(str(error)), error.reason))
                self._loading = None
                return
        self.clocks.observe(CONTROLLER, self._controller.clock_ms)
        if hasattr(self._dialer, "cluster"):
            self._dialer.cluster = self._controller.cluster
        self._route_all(list(self._outstanding))

    # ---- Deadlines

    def _sweep(self) -> None:
        """End the operations whose deadline has passed or whose caller was cancelled."""
        if self.direct is not None and self.direct.attempts:
            self.direct.take_over_cancelled()
        now = self.loop.time()
        unparked: list[Operation] = []
        outstanding, parts_are_due = self._outstanding, self._next_part_deadline <= now
        # Under load there are thousands of parts, so skip them unless one of their deadlines has passed.
        for operation in [
            each
            for each, traffic_class in outstanding.items()
            if parts_are_due or traffic_class != PARTICIPANT_TRAFFIC
        ]:
            waiter = operation.waiter
            if waiter is None or (operation.deadline > now and not waiter.done()):
                continue
            if type(operation) is LoadWrite and not waiter.done():
                batcher = self._batcher_for(operation)
                if isinstance(batcher, LoadBatcher):
                    batcher.extend_deadline(operation)
                if operation.deadline > now:
                    continue
            self._withdraw_and_time_out(operation, unparked)
        if parts_are_due:
            deadlines = [
                part.deadline
                for part, traffic_class in outstanding.items()
                if traffic_class == PARTICIPANT_TRAFFIC
            ]
            self._next_part_deadline = min(deadlines, default=inf)
        self._route_all(unparked)
        self._report_overdue_replies(now)
        self._overflow.forget_counts()
        seconds = SWEEP_SECONDS * (1 + len(outstanding) // SWEEP_OPERATIONS)
        self._sweep_timer = self.loop.call_later(seconds, self._sweep) if outstanding else None
        self._slow_calls.on_sweep(now)

    def time_out_part(self, part: Operation) -> None:
        """End an overdue part of a transaction without waiting for the sweep. No write is parked on a part."""
        self._withdraw_and_time_out(part, unparked=[])

    def _withdraw_and_time_out(self, operation: Operation, unparked: list[Operation]) -> None:
        waiter = operation.waiter
        if self._outstanding[operation] in (WRITE_TRAFFIC, PARTICIPANT_TRAFFIC):
            self._withdraw(operation)
        if operation.waiter is waiter:  # The withdrawal may already have ended it.
            self._time_out(operation, unparked)

    def _explain_wait(self, operation: Operation) -> str:
        """Why an outstanding operation waits, or "" if unknown. The text is for a log, so it has no key."""
        if self._router.config is None:
            error = self._router.error or self._controller.current_failure or "no reply"
            return f"the controllers have not sent the shard map ({error})"
        if not operation.reason:  # A write may be parked behind one whose caller has given up.
            operation = operation.unfinished_predecessor() or operation
        shard, gid = self.locate(operation.key)
        cause = operation.cause
        batcher = self._batcher_for(operation)
        # The last reason is outdated if the leader has served other operations since.
        is_outdated = cause is WaitCause.NO_LEADER and batcher is not None and bool(batcher.steady_leader())
        reason = "" if is_outdated else str(operation.reason).strip()
        if not reason and batcher is not None:
            cause = batcher.cause_of_delay()
        place = f"shard {shard}, group {gid}"
        if cause is None:
            return f"{reason} ({place})" if reason else ""
        return f"{cause.value} ({place}: {reason})" if reason else f"{cause.value} ({place})"

    def _time_out(self, operation: Operation, unparked: list[Operation]) -> None:
        """End the caller's wait, and add the writes that need no longer wait to `unparked`."""
        in_flight = operation.sent and self._is_write(operation)
        if in_flight and operation.waiter is not DETACHED:
            reason = operation.reason or self._describe_silence(operation)
            text = (
                f"{self._describe(operation)}: the write was sent, but it is unknown whether it was done: "
                f"{reason}"
            )
            self._abandon(operation, with_certificate_reason(OutcomeUnknown(text), operation.reason))
            return
        if in_flight:
            reason = f"{self._describe(operation)}: {operation.reason}"
            log.warning("gave up on a write of unknown outcome after %g s: %s", ABANDON_SECONDS, reason)
        self._end(operation, self._timeout_error(operation), unparked)

    def _describe_silence(self, operation: Operation) -> str:
        """The reason for an operation that has had no reply. The clerk may be cut off from the leader alone."""
        route = self._router.peek(operation.key)
        if route is None or not operation.sent:
            return "no reply in time"
        _, gid = route
        leader = self._router.leader(gid, self._rng).address
        return f"no reply in time (the presumed leader is {leader})" if leader else "no reply in time"

    def _withdraw(self, operation: Operation) -> None:
        """Withdraw the frames that still wait for a connection to the operation's group.

        They must not be sent after the caller has got an error that says that nothing was done.
        """
        if operation.sent and not operation.outcome_unknown:
            for address in self.addresses(self._router.lookup(operation.key)[1]):
                self._withdraw_at(address)

    def _timeout_error(self, operation: Operation) -> ShardKVError:
        """Build the error for an operation that timed out, from the reason of its last failure."""
        reason = operation.reason or self._router.error or self._describe_silence(operation)
        if not operation.reason and self._is_write(operation) and operation.has_unfinished_predecessor():
            reason = "an earlier write of this clerk has to end first"
        if self._router.config is None:
            # A call that has ended has tried more controllers than the one that is still running.
            error = self._router.error or self._controller.current_failure
            if error is None:
                reason = f"no reply in time from {', '.join(self._controller.addresses)}"
            elif isinstance(error, ControllerUnavailable) and error.tried:
                # The error's own text gives the duration of only one attempt.
                reason = f"{no_result_text(error.has_replied)} ({error.tried})"
            if isinstance(error, ControllerUnavailable) and error.retry_after:
                return Busy(f"the controllers are busy: {reason}", error.retry_after)
            not_sent = Unavailable(f"{self._describe(operation)}: not sent: {reason}")
            return with_certificate_reason(not_sent, error)
        if isinstance(reason, Rejection) and reason.retry_after:
            return busy_error(f"{self._describe(operation)}: {reason}", reason)
        late = DeadlineExceeded(f"{self._describe(operation)}: not done before the timeout: {reason}")
        if isinstance(reason, Rejection):
            return with_reason(late, reason.reason)
        return with_certificate_reason(late, reason)

    @staticmethod
    def _describe(operation: Operation) -> str:
        shard = f" (shard {operation.shard})" if operation.shard else ""
        below = "below " if operation.kind == RANGE_BACK else ""
        return f"{below}key {quoted(operation.key)}{shard}"
