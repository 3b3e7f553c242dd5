"""Deadlines: a periodic sweep times out a clerk's overdue operations, so that none needs a timer of its own."""

import asyncio
from collections.abc import Callable
from math import inf
from random import Random

from shardkv.client.core.in_doubt import HELD_REASON
from shardkv.client.core.operation_table import OperationTable, log
from shardkv.client.core.operations import (
    DETACHED,
    PARTICIPANT_TRAFFIC,
    WRITE_TRAFFIC,
    LoadWrite,
    Operation,
    WaitCause,
)
from shardkv.client.core.requests import quoted
from shardkv.client.core.transport.operation_router import OperationRouter
from shardkv.client.core.transport.router import Router
from shardkv.client.core.transport.slow_calls import SlowCallMonitor
from shardkv.client.errors import (
    Busy,
    ClusterReplaced,
    DeadlineExceeded,
    OutcomeUnknown,
    ShardKVError,
    Unavailable,
    busy_error,
    with_certificate_reason,
    with_reason,
)
from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable, no_result_text
from shardkv.wire.calls import Rejection
from shardkv.wire.kv.frames import RANGE_BACK
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.util.tasks import cancel

# The interval at which deadlines are checked.
SWEEP_SECONDS = 0.05
# The interval grows by that much for so many outstanding operations, which bounds the sweeps' share of the CPU.
SWEEP_OPERATIONS = 25_000
# The longest wait for the clean-up of a `with` block that a timeout has ended, instead of a second timeout.
_CLEAN_UP_SECONDS = 1.0


def clean_up_timeout(timeout: float, error_type: type[BaseException] | None) -> float:
    """How long the end of a block waits for its clean-up, which then continues in the background.

    A timeout does not prove an outage. After a short wait on a healthy cluster, the program's next call still
    finds the block's lock or jobs free.
    """
    has_timed_out = error_type is not None and issubclass(error_type, DeadlineExceeded | Unavailable)
    return min(timeout, _CLEAN_UP_SECONDS) if has_timed_out else timeout


def _describe(operation: Operation) -> str:
    shard = f" (shard {operation.shard})" if operation.shard else ""
    below = "below " if operation.kind == RANGE_BACK else ""
    return f"{below}key {quoted(operation.key)}{shard}"


class DeadlineSweeper:
    """Times out operations, and tells their callers why. Call `start` after adding one to the table."""

    def __init__(
        self,
        operations: OperationTable,
        router: Router,
        operation_router: OperationRouter,
        controller: ControllerClient,
        dialer: Dialer,
        rng: Random,
        before_sweep: Callable[[], None],
    ) -> None:
        self._operations, self._router, self._operation_router = operations, router, operation_router
        self._controller, self._rng, self._before_sweep = controller, rng, before_sweep
        self._withdraw_at = dialer.withdraw_unsent
        self._loop = asyncio.get_running_loop()
        self._slow_calls = SlowCallMonitor(self._operations.outstanding, self._explain_wait, SWEEP_SECONDS)
        # Hot paths read these two, to save a call of `start`.
        self.timer: asyncio.TimerHandle | None = None  # It runs while any operation is outstanding.
        self.next_part_deadline = inf  # No outstanding part of a transaction has an earlier deadline.

    def start(self, part_deadline: float = inf) -> None:
        """Sweep until the table is empty. A new part (`ClerkCore.submit_internal`) must give its deadline."""
        self.next_part_deadline = min(self.next_part_deadline, part_deadline)
        if self.timer is None:
            self._schedule(SWEEP_SECONDS)

    def stop(self) -> None:
        cancel(self.timer)

    def _schedule(self, seconds: float) -> None:
        """Sweep after that time, or never if it is `inf`."""
        now = self._loop.time()
        self.timer = self._loop.call_later(seconds, self._sweep) if seconds < inf else None
        self._operation_router.pauses.expect_timer(now + seconds, now)

    def _sweep(self) -> None:
        """End the operations whose deadline has passed or whose caller was cancelled."""
        self._before_sweep()
        now = self._loop.time()
        unblocked: list[Operation] = []
        outstanding, parts_are_due = self._operations.outstanding, self.next_part_deadline <= now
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
                self._operation_router.extend_deadline(operation)
                if operation.deadline > now:
                    continue
            self.withdraw_and_time_out(operation, unblocked)
        if parts_are_due:
            deadlines = [
                part.deadline
                for part, traffic_class in outstanding.items()
                if traffic_class == PARTICIPANT_TRAFFIC
            ]
            self.next_part_deadline = min(deadlines, default=inf)
        self._operation_router.route_all(unblocked)
        self._operation_router.report_overdue_replies(now)
        seconds = SWEEP_SECONDS * (1 + len(outstanding) // SWEEP_OPERATIONS)
        self._schedule(seconds if outstanding else inf)
        self._slow_calls.on_sweep(now)

    def expire(self, operation: Operation) -> None:
        """Time out an operation that no batcher has. A write that was sent continues as an abandon request."""
        unblocked: list[Operation] = []
        self._time_out(operation, unblocked)
        self._operation_router.route_all([operation, *unblocked])

    def withdraw_and_time_out(self, operation: Operation, unblocked: list[Operation]) -> None:
        waiter = operation.waiter
        if self._operations.outstanding[operation] in (WRITE_TRAFFIC, PARTICIPANT_TRAFFIC):
            self.withdraw(operation)
        if operation.waiter is waiter:  # The withdrawal may already have ended it.
            self._time_out(operation, unblocked)

    def withdraw(self, operation: Operation) -> None:
        """Withdraw the frames that still wait for a connection to the replica of the operation's attempt.

        They must not be sent after the caller has got an error that says that nothing was done.
        """
        if operation.sent and not operation.outcome_unknown:
            self._withdraw_at(operation.address)

    def _time_out(self, operation: Operation, unblocked: list[Operation]) -> None:
        """End the caller's wait, and add the writes that need no longer wait to `unblocked`."""
        in_flight = operation.sent and self._operations.is_write(operation)
        if in_flight and operation.waiter is not DETACHED:
            reason = operation.reason or self._describe_silence(operation)
            text = (
                f"{_describe(operation)}: the write was sent, but it is unknown whether it was done: {reason}"
            )
            self._operations.abandon(operation, with_certificate_reason(OutcomeUnknown(text), operation.reason))
            return
        if in_flight:
            reason = f"{_describe(operation)}: {operation.reason}"
            log.warning("gave up on a write of unknown outcome: %s", reason)
        self._operations.end(operation, self._timeout_error(operation), unblocked)

    # ---- Explaining a wait

    def _timeout_error(self, operation: Operation) -> ShardKVError:
        """Build the error for an operation that timed out, from the reason of its last failure."""
        reason = operation.reason or self._router.error or self._describe_silence(operation)
        if not operation.reason and self._operations.is_write(operation) and operation.unfinished_predecessor():
            reason = HELD_REASON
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
            kind = ClusterReplaced if self._controller.is_replaced else Unavailable
            not_sent = kind(f"{_describe(operation)}: not sent: {reason}")
            return with_certificate_reason(not_sent, error)
        if isinstance(reason, Rejection) and reason.retry_after:
            return busy_error(f"{_describe(operation)}: {reason}", reason)
        late = DeadlineExceeded(f"{_describe(operation)}: not done before the timeout: {reason}")
        if isinstance(reason, Rejection):
            return with_reason(late, reason.reason)
        return with_certificate_reason(late, reason)

    def _explain_wait(self, operation: Operation) -> str:
        """Why an outstanding operation waits, or "" if unknown. The text is for a log, so it has no key."""
        if self._router.config is None:
            error = self._router.error or self._controller.current_failure or "no reply"
            return f"the controllers have not sent the shard map ({error})"
        if not operation.reason:  # A write may be blocked behind one whose caller has given up.
            operation = operation.unfinished_predecessor() or operation
        shard, gid = self._router.locate(operation.key)
        cause = operation.cause
        batcher = self._operation_router.batcher_for(operation)
        # The last reason is outdated if the leader has served other operations since.
        is_outdated = cause is WaitCause.NO_LEADER and batcher is not None and bool(batcher.steady_leader())
        reason = "" if is_outdated else str(operation.reason).strip()
        if not reason and batcher is not None:
            cause = batcher.cause_of_delay()
        place = f"shard {shard}, group {gid}"
        if cause is None:
            return f"{reason} ({place})" if reason else ""
        return f"{cause.value} ({place}: {reason})" if reason else f"{cause.value} ({place})"

    def _describe_silence(self, operation: Operation) -> str:
        """The reason for an operation that has had no reply. The clerk may be cut off from the leader alone."""
        route = self._router.peek(operation.key)
        if route is None or not operation.sent:
            return "no reply in time"
        _, gid = route
        leader = self._router.leader(gid, self._rng).address
        return f"no reply in time (the presumed leader is {leader})" if leader else "no reply in time"
