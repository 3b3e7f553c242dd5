"""The core of a clerk: it admits operations, loads the shard map, and commits transactions.

`submit` passes an operation to three parts, which all run on one event loop:

    `OperationTable`    keeps it until it ends, and orders it behind the earlier writes to its key
    `OperationRouter`   routes it to the batcher that sends it, and does so again after each failed attempt
    `DeadlineSweeper`   times it out

A call that must wait for a write whose own call has ended is first held by `InDoubtWrites`.

As admission control, more than `MAX_OUTSTANDING` operations at a time raise `Busy` (but see `Overflow`).

An operation is one read, write or transaction. Watches, locks and read snapshots also make RPCs of their own,
which bypass these parts. The subclass in `extended_core.py` adds them.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Coroutine, Iterable, Sequence
from random import Random
from typing import Any

from shardkv.client.core.commit.coordinator import Coordinator
from shardkv.client.core.commit.tickets import WaitQueueClient
from shardkv.client.core.deadlines import DeadlineSweeper
from shardkv.client.core.in_doubt import Barrier, InDoubtWrites, RangeDelete, UnresolvedWrite
from shardkv.client.core.limits import LimitLearner
from shardkv.client.core.operation_table import OperationTable
from shardkv.client.core.operations import (
    ABANDON_SECONDS,
    CONTROLLER,
    DETACHED,
    PARTICIPANT_TRAFFIC,
    READ_TRAFFIC,
    WRITE_TRAFFIC,
    GroupClocks,
    Operation,
    OutcomeQuery,
    TransactionOperation,
    WaitCause,
)
from shardkv.client.core.runtime import forks
from shardkv.client.core.runtime.restarting import RestartingTask
from shardkv.client.core.transport.direct import DirectPath
from shardkv.client.core.transport.operation_router import OperationRouter
from shardkv.client.core.transport.overflow import Overflow
from shardkv.client.core.transport.router import Router
from shardkv.client.errors import (
    Busy,
    ClerkClosed,
    DeadlineExceeded,
    ForkedClerk,
    PermissionDenied,
    ShardKVError,
    Unavailable,
    as_outcome_unknown,
    with_certificate_reason,
    with_reason,
)
from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerClient, ControllerUnavailable
from shardkv.shardctrler.queries.shared_map import SharedMap
from shardkv.shardctrler.shard_map import Config, Gid, Shard
from shardkv.wire.kv.frames import Status
from shardkv.wire.kv.transactions import Span
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.util.shield import shielded
from shardkv.wire.util.tasks import cancel_and_wait

# An attempt to load the shard map lasts as long as any caller waits, but at least this long.
LOAD_SECONDS = 8.0
# The limit on a clerk's outstanding operations.
MAX_OUTSTANDING = 200_000
# How long `close` may spend on releasing leases and snapshots, and again on resolving transactions. After that,
# the former expire, and the shards resolve transactions themselves.
CLOSE_SECONDS = 1.0

DETACHED_ERROR = DeadlineExceeded("no caller waits for the transaction")
AfterCallers = Callable[[Callable[[], None]], object]


class ClerkCore:
    """The state and logic that the blocking and the async clerk share. It runs on one event loop."""

    def __init__(
        self, controllers: Sequence[str], dialer: Dialer, rng: Random, after_callers: AfterCallers | None = None
    ) -> None:
        """`after_callers` delays the next frame until callers that just got results have submitted again.

        The default is the loop's `call_soon`, which runs after the callers' tasks.
        """
        self.loop = asyncio.get_running_loop()
        self.rng = rng
        self._dialer = dialer
        self._controller = ControllerClient(controllers, dialer, rng)
        self._router = Router(self._controller)
        self.locate = self._router.locate
        self._router.on_prune = self._prune
        self.limits = LimitLearner(dialer, self._shard_map)
        clerk_id = self._clerk_id = rng.randbytes(16)
        self.operations = OperationTable(
            clerk_id, self.loop.time, lambda *each: self.operation_router.reroute(*each)
        )
        self.in_doubt = InDoubtWrites(self.operations)
        self.clocks = GroupClocks(self.loop.time)
        self._overflow = Overflow(
            MAX_OUTSTANDING, self.operations.outstanding, self.locate, self.clocks.unreachable
        )
        if dialer.has_real_time:
            self.clocks.wall_clock = time.time
        self.wait_queue = WaitQueueClient(
            dialer.start_call, self._router, rng, self._wait_for_map, self.operations.last_writes
        )
        self._coordinator = Coordinator(self, self._router, rng)
        self.operation_router = OperationRouter(
            self.operations,
            self._router,
            self.clocks,
            self.limits,
            self.wait_queue,
            self._coordinator,
            dialer,
            rng,
            after_callers or self.loop.call_soon,
        )
        self._router.on_found = self.operation_router.reroute_queued
        self.deadlines = DeadlineSweeper(
            self.operations,
            self._router,
            self.operation_router,
            self._controller,
            dialer,
            rng,
            self._before_sweep,
        )
        self._background: dict[asyncio.Future[None], None] = {}  # An ordered set, so that simulations repeat.
        self._loading: asyncio.Future[None] | None = None
        self.direct: DirectPath[Any] | None = None  # Only the blocking clerk sets this.
        self._closing: asyncio.Future[None] | None = None
        self._forks = forks.generation
        self._closed = False
        self._unresolved_at_close: list[UnresolvedWrite] = []
        self._is_giving_up = False  # Whether `close` has begun, and `_give_up_holdings` has not ended.

    # ---- For the blocking and the async clerk

    def submit(self, operation: Operation, traffic_class: int) -> None:  # Hot path: runs per operation.
        """Start an operation, whose `waiter` gets the result or any later error.

        Raises Busy, ClerkClosed or ForkedClerk.
        """
        if forks.generation != self._forks:
            self.check_process()
        if self._closed:
            raise ClerkClosed("the clerk is closed")
        operations = self.operations
        if len(operations.outstanding) >= self._overflow.limit and not self._overflow.admits(operation):
            raise Busy(
                f"{len(operations.outstanding)} operations of this clerk are outstanding, which is the limit: "
                "wait until some are done"
            )
        if self.direct is not None and self.direct.attempts:
            # Blocking callers have sent these from their own threads. They began earlier, so order them first.
            self.direct.link()
        if (
            (type(operation) is not Operation or self.in_doubt.wide_writes)
            and traffic_class == WRITE_TRAFFIC
            and self._hold_behind_in_doubt_writes(operation)
        ):
            return
        operations.add(operation, traffic_class)
        if self.deadlines.timer is None:
            self.deadlines.start()
        if self._router.config is None:
            if isinstance(operation, TransactionOperation):
                operation.link(operations.last_writes)
            self.load_map()
        else:
            self.operation_router.route(operation, traffic_class)

    def _hold_behind_in_doubt_writes(self, operation: Operation) -> bool:
        """Take a new write or barrier unless it can be routed now, and return whether it was taken."""
        may_overtake = (
            isinstance(operation, TransactionOperation)
            and bool(self.wait_queue.active)
            and self.wait_queue.may_overtake(operation.body)
        )
        in_doubt = self.in_doubt.ahead_of(operation, may_overtake)
        if isinstance(operation, RangeDelete):
            self.in_doubt.add_wide_write(operation, [operation.span])
        if not in_doubt and isinstance(operation, Barrier):
            assert operation.waiter is not None
            operation.waiter.set_result((Status.OK, b""))
            return True
        if not in_doubt:
            return False
        self.operations.add(operation, READ_TRAFFIC if isinstance(operation, Barrier) else WRITE_TRAFFIC)
        if isinstance(operation, TransactionOperation):
            operation.link(self.operations.last_writes)
        self.in_doubt.hold(operation, in_doubt)
        self.deadlines.start()
        if self._router.config is None:
            self.load_map()
        return True

    def may_have_in_doubt_writes(self, keys: Collection[bytes], spans: Collection[Span]) -> bool:
        """Return False only if a `Barrier` would pass at once. Any thread may call this."""
        if not keys and not spans:
            return False
        # An attempt enters the table before it leaves `attempts`, so this order misses none.
        if self.direct is not None and any(attempt.is_cancelled for attempt in list(self.direct.attempts)):
            return True
        return self.in_doubt.may_exist(keys, spans)

    def unresolved_writes(self) -> list[UnresolvedWrite]:
        """Return the writes that may still take effect. The core's event loop must have ended."""
        return self._unresolved_at_close or self.in_doubt.unresolved()

    def adopt(self, writes: Iterable[UnresolvedWrite]) -> None:
        """Find out the outcomes of an earlier core's writes, and keep later calls behind them."""
        for claim, spans in writes:
            query = OutcomeQuery(claim, self.loop.time() + ABANDON_SECONDS, DETACHED)
            self.operations.add(query, WRITE_TRAFFIC)
            self.in_doubt.add_wide_write(query, spans)
            self.deadlines.start()
            self.load_map()

    def lies_in_one_shard(self, start: bytes, end: bytes) -> bool:
        """Whether `end_in_shard` is known to return `end`. Any thread may call this."""
        place = self._router.peek(start)
        return place is not None and bool(end) and place == self._router.peek(end)

    async def end_in_shard(self, start: bytes, end: bytes, timeout: float) -> bytes:
        """Return the end of the part of a range that lies in the shard of `start`. Raises ShardKVError."""
        await self._wait_for_map(timeout)
        shard, _ = self._router.lookup(start)
        return min(filter(None, (end, shard.end)), default=b"")

    def share_map(self, shared: SharedMap) -> None:
        """See `Router.share_map`. Call this before the first operation."""
        self._router.share_map(shared)

    @property
    def is_map_denied(self) -> bool:
        """Whether the controllers have denied the last refresh of the shard map."""
        return isinstance(self._router.error, AccessDenied)

    def answered_by_group(self) -> dict[Gid, int]:
        """Return how many operations each group has served. This is thread-safe."""
        counts = self.operation_router.answered_by_group()
        for gid, completed in list(self.direct.completed.items()) if self.direct is not None else ():
            counts[gid] = counts.get(gid, 0) + completed
        return counts

    @property
    def cached_map(self) -> Config:
        assert self._router.config is not None, "an operation must have loaded the shard map"
        return self._router.config

    async def cached_shards(self) -> Sequence[Shard]:
        """Return the shards in key order. Later changes do not modify them, so any thread may read them."""
        return self.cached_map.in_order

    async def ping_controllers(self, timeout: float) -> None:
        """Send the controllers a request that every user may send.

        Raises AccessDenied, BadQuery or ControllerUnavailable.
        """
        await self._controller.changes(self._router.config_num(), 0.0, timeout, limit=1, is_firm=True)

    def check_process(self) -> None:  # Hot path: runs per operation.
        if forks.generation != self._forks:
            raise ForkedClerk(
                "this began before a fork, and belongs to the parent: begin it again in the child"
            )

    def keep_running(self, work: Callable[[], Coroutine[Any, Any, None]]) -> asyncio.Future[None]:
        """Run `work` as a `RestartingTask`, which ends with the clerk at the latest."""
        task = RestartingTask(work)
        self._background[task] = None
        task.add_done_callback(self._background.pop)
        return task

    async def close(self) -> None:
        """End the outstanding operations, then close the connections. A later call waits for the first."""
        if forks.generation != self._forks:  # A parent's connections stay open.
            return
        if self._closing is None:
            self._closed = self._is_giving_up = True
            # If a cancellation stopped this halfway, the leases would be renewed for ever.
            self._closing = RestartingTask(self._close)
        if not self._closing.done():
            await shielded(self._closing)

    async def _close(self) -> None:
        """Each step may be repeated."""
        if self.direct is not None:
            await self.direct.close()
        await self._end_streams()
        self.wait_queue.close()
        await self.limits.close()
        await self._give_up_holdings()
        self._is_giving_up = False
        self._unresolved_at_close = self.unresolved_writes()
        await self._coordinator.close(CLOSE_SECONDS)
        self.deadlines.stop()
        for operation in list(self.operations.outstanding):
            self.deadlines.withdraw(operation)
            if operation not in self.operations.outstanding:
                continue  # It was waiting for an operation that has just ended, and has ended with it.
            error: ShardKVError = ClerkClosed("the clerk was closed while the operation was outstanding")
            if self.operations.is_write(operation) and operation.sent:
                error = as_outcome_unknown(error)
                error.claim = (
                    operation.outcome_handle() if isinstance(operation, TransactionOperation) else None
                )
            self.operations.fail(operation, error)
        self.operation_router.close()
        await cancel_and_wait(*self._background)
        await self._router.close()
        await self._dialer.close()

    # ---- The steps of `close`, and of the program's exit, that `extended_core.py` overrides

    async def release_at_exit(self) -> None:
        """End the registrations of a clerk that the exiting program has left open."""

    async def _end_streams(self) -> None:
        """End the watches, on which callers may wait without a deadline."""

    async def _give_up_holdings(self) -> None:
        """Release the clerk's leases and read snapshots. `submit_upkeep` and `submit_internal` still work."""

    # ---- For the transaction coordinator, locks and queues

    def submit_upkeep(self, transaction: TransactionOperation) -> None:
        """Like `submit`, for a transaction that renews or releases leases. `close` may still send one."""
        if self._is_giving_up and self._router.config is not None:
            self.operations.add(transaction, WRITE_TRAFFIC)
            self.deadlines.start()
            self.operation_router.route(transaction, WRITE_TRAFFIC)
        else:
            self.submit(transaction, WRITE_TRAFFIC)

    def submit_internal(self, operation: Operation, traffic_class: int = PARTICIPANT_TRAFFIC) -> None:
        """Submit a two-phase commit's request to one participant, or an operation on a lease.

        This never raises Busy, because the transaction or the request for the lease was already admitted.
        """
        self.operations.outstanding[operation] = traffic_class
        if operation.deadline < self.deadlines.next_part_deadline or self.deadlines.timer is None:
            self.deadlines.start(part_deadline=operation.deadline)
        shard, gid = self._router.lookup(operation.key)  # Hot path: runs twice per participant.
        batcher = self.operation_router.batchers.get((gid, traffic_class))
        if batcher is None or operation.lane_bits or self.operation_router.lanes.has_learned:
            self.operation_router.route(operation, traffic_class)
        else:
            operation.shard = shard.id
            batcher.enqueue(operation)

    def time_out_part(self, part: Operation) -> None:
        """Time out an overdue request to a participant now, and not at the next periodic check of deadlines.

        No later write waits for such a request, so none needs to be sent.
        """
        self.deadlines.withdraw_and_time_out(part, unblocked=[])

    def withdraw_if_blocked(
        self, commit: TransactionOperation, stuck_seconds: float, make_error: Callable[[], Exception]
    ) -> None:
        """Fail a commit that waits for a lock or behind a stuck write, if no attempt of it can be applied.

        A write is stuck if its caller has given up, or if its two-phase commit has run for `stuck_seconds`.
        A commit whose line advances keeps its place, unless it `is_cut_off`.
        """
        if commit.waiter is None or commit.sent:
            return
        is_cut_off = self.is_cut_off(commit)
        if commit.waiter is DETACHED:
            if is_cut_off or commit.cause is WaitCause.LOCKED_KEY:
                self._coordinator.withdraw(commit, make_error)
            return
        first = commit.unfinished_predecessor() or commit
        is_stuck = first.waiter is DETACHED
        if isinstance(first, TransactionOperation) and first.two_phase is not None:
            is_stuck = self.loop.time() - first.two_phase.began_at >= stuck_seconds
        if is_stuck or is_cut_off or first.cause is WaitCause.LOCKED_KEY or commit in self.in_doubt.held:
            self.operations.fail(commit, make_error())

    def is_cut_off(self, commit: TransactionOperation) -> bool:
        """Whether a commit needs both a group that is unreachable and one that is not."""
        unreachable = self.clocks.unreachable
        return bool(unreachable) and len({self.locate(key)[1] in unreachable for key in commit.body.keys}) > 1

    def finish_transaction(self, transaction: Operation) -> None:
        """Finish a transaction whose outcome is known and reported, and send the later writes to its keys."""
        self.operations.fail(transaction, DETACHED_ERROR)

    # ---- Housekeeping

    def _before_sweep(self) -> None:
        if self.direct is not None and self.direct.attempts:
            self.direct.take_over_cancelled()
        self._overflow.forget_counts()
        released = self.in_doubt.release()
        if self._router.config is not None:  # Otherwise they are routed once the map is loaded.
            self.operation_router.route_all(released)

    def _prune(self, config: Config) -> None:
        """Drop what the clerk keeps for shards and groups that no longer exist."""
        self.operations.retain_sessions(config.by_id)
        if self.direct is not None:
            self.direct.retain_sessions(config.by_id)
        self.operation_router.drop_former_groups()

    # ---- Loading the shard map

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
        """Wait for the first shard map, for an RPC that bypasses the `OperationTable`. Raises ShardKVError."""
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
        self.load_map()
        assert self._loading is not None
        await asyncio.wait([self._loading], timeout=deadline - self.loop.time())
        if self._router.config is None:
            failure = self._router.error or "no reply in time"
            raise with_certificate_reason(Unavailable(f"the shard map was not loaded: {failure}"), failure)

    def load_map(self) -> None:
        """Start to load the first shard map. Operations that are submitted meanwhile wait for it."""
        if self._loading is None:
            self._loading = self.keep_running(self._run_load)

    async def _run_load(self) -> None:
        while True:
            # Each attempt starts from scratch, and a large map takes long over a slow link.
            awaited = [each for each in self.operations.outstanding if each.waiter is not DETACHED]
            latest = max((operation.deadline for operation in awaited), default=0.0)
            try:
                await self._router.load(max(latest - self.loop.time(), LOAD_SECONDS))
                break
            except ControllerUnavailable as error:
                self._router.error = error
            except AccessDenied as error:
                # The login may have become valid by the next call, so the next call loads the map again.
                for operation in list(self.operations.outstanding):
                    if operation.waiter is not DETACHED:  # An adopted write stays, and waits for that call.
                        self.operations.fail(operation, with_reason(PermissionDenied(str(error)), error.reason))
                self._loading = None
                return
        self.clocks.observe(CONTROLLER, self._controller.clock_ms)
        self._dialer.cluster = self._controller.cluster
        self.operation_router.route_all(
            [each for each in self.operations.outstanding if each not in self.in_doubt.held]
        )
