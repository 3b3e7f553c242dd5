"""The table of a clerk's unfinished operations, and the ways in which one ends. This module does no I/O.

A write has not finished when its caller gets OutcomeUnknown, or is cancelled after the write was sent: an
attempt may still be on its way to a server. From then on, the clerk sends an *abandon* request with the write's
sequence number instead. Whichever of the two arrives first decides the outcome, and only then does the clerk
send later writes to the key. It gives up only when the servers would reject the write as too old.
"""

import logging
from collections.abc import Callable, Container

from shardkv.client.core.operations import (
    ABANDON_SECONDS,
    DETACHED,
    MAX_UNACKED,
    NO_SHARD,
    READ_TRAFFIC,
    REJECTED_QUERY_SECONDS,
    WRITE_TRAFFIC,
    Operation,
    OutcomeQuery,
    PinnedSession,
    Session,
    TransactionOperation,
    WaitCause,
)
from shardkv.client.errors import (
    BadRequest,
    ClusterReplaced,
    DeadlineExceeded,
    OutcomeUnknown,
    PermissionDenied,
    SessionExpired,
    ShardKVError,
    as_outcome_unknown,
    reason_of,
    with_reason,
)
from shardkv.shardctrler.shard_map import ShardId
from shardkv.wire.calls import Rejection
from shardkv.wire.kv.frames import ABANDON, GET, Status

log = logging.getLogger(__name__)

# A clerk that keeps no order among its writes gives up on an abandon request after this long.
UNORDERED_ABANDON_SECONDS = 60.0


class _NoLastWrites(dict[bytes, Operation]):
    """Takes the place of the last write to each key, and stays empty."""

    def __setitem__(self, key: bytes, write: Operation) -> None: ...

    def __missing__(self, key: bytes) -> None: ...


class OperationTable:
    """The unfinished operations of one clerk, with their order at each key and their sessions.

    An operation is in `outstanding` for as long as it has a waiter, and `last_writes` has only such operations.
    """

    def __init__(
        self, clerk_id: bytes, clock: Callable[[], float], reroute: Callable[[list[Operation], float], None]
    ) -> None:
        """`reroute` gets the writes that need no longer wait or continue in another form, and a delay."""
        self._clerk_id, self._clock, self._reroute = clerk_id, clock, reroute
        self._abandon_seconds = ABANDON_SECONDS
        # Each unfinished operation, with its traffic class. Any thread may test whether this is empty.
        self.outstanding: dict[Operation, int] = {}
        self.last_writes: dict[bytes, Operation] = {}  # The last unfinished write to each key.
        self._sessions: dict[ShardId, Session] = {}
        self._session_count = 0  # The number of sessions created so far.

    def disable_write_order(self) -> None:
        """Let no write wait for this clerk's earlier writes to its keys. Call this before the first write.

        It suits a clerk that acts for unrelated callers, where one that is stuck must not hold up the others.
        """
        self.last_writes = _NoLastWrites()
        self._abandon_seconds = UNORDERED_ABANDON_SECONDS

    def is_write(self, operation: Operation) -> bool:
        return self.outstanding[operation] == WRITE_TRAFFIC

    def add(self, operation: Operation, traffic_class: int) -> None:  # Hot path: runs per operation.
        """Count an operation as outstanding, and order it behind the writes to its key, but do not send it."""
        self.outstanding[operation] = traffic_class
        if traffic_class == WRITE_TRAFFIC:
            last_writes = self.last_writes
            operation.predecessor = last_writes.get(operation.key)
            last_writes[operation.key] = operation

    # ---- Sessions

    def session_of(self, shard: ShardId) -> Session:
        """Return the session for new writes to this shard."""
        session = self._sessions.get(shard)
        if session is None or session.next_seq - session.acked_below > MAX_UNACKED:
            session = self._renew_session(shard)
        return session

    def _renew_session(self, shard: ShardId) -> Session:
        self._session_count += 1
        session = self._sessions[shard] = Session(self._clerk_id, shard, self._session_count)
        return session

    def retain_sessions(self, shards: Container[ShardId]) -> None:
        """Drop the sessions of all other shards.

        A write keeps the session in which it got its number, so its retries are still deduplicated. A new
        session always has a new id.
        """
        for shard in [shard for shard in self._sessions if shard != NO_SHARD and shard not in shards]:
            del self._sessions[shard]

    # ---- Outcomes

    def complete(self, members: list[Operation], statuses: bytes, values: list[bytes]) -> None:
        """Complete operations of one section with their results. A second result, from a retry, is ignored."""
        outstanding, last_writes = self.outstanding, self.last_writes
        session = members[0].session
        is_ordered = session is not None and session.is_ordered
        finished: list[int] = []
        unblocked: list[Operation] = []
        # Hot path: runs per operation.
        for operation, status, value in zip(members, statuses, values, strict=True):
            waiter = operation.waiter
            if waiter is not None:
                operation.waiter = None
                del outstanding[operation]
                if is_ordered:
                    finished.append(operation.seq)
                    if operation.successor is not None or operation.predecessor is not None:
                        self._unlink(operation, unblocked)
                    elif last_writes[operation.key] is operation:
                        del last_writes[operation.key]
                if not waiter.done():  # Otherwise the caller was cancelled.
                    waiter.set_result((status, value))
        if session is not None and finished:
            session.finish(finished)
            if unblocked:
                self._reroute(unblocked, 0.0)

    def fail(self, operation: Operation, error: Exception) -> None:
        """Fail an operation that was not applied and never will be, or whose result is permanently lost."""
        unblocked: list[Operation] = []
        self.end(operation, error, unblocked)
        if unblocked:
            self._reroute(unblocked, 0.0)

    def on_rejected(self, operation: Operation, error: ShardKVError) -> None:
        """Handle a rejection that a retry would get too.

        An earlier attempt may have been applied, or may still be.
        """
        is_denied_query = isinstance(operation, OutcomeQuery) and isinstance(error, PermissionDenied)
        if (
            operation.outcome_unknown
            and operation.waiter is not None
            and self.is_write(operation)
            and not is_denied_query
        ):
            if operation.waiter is not DETACHED:
                self.abandon(operation, as_outcome_unknown(error))
                self._reroute([operation], 0.0)
                return
            # These errors show that the servers would reject the write itself too, now and later.
            if not isinstance(error, BadRequest | ClusterReplaced | SessionExpired):
                self._ask_again_later(operation, error)
                return
            log.info("gave up on a write of unknown outcome: %s", error)
        self.fail(operation, error)

    def _ask_again_later(self, abandoned: Operation, error: ShardKVError) -> None:
        """Repeat a rejected abandon request. The obstacle may be gone when the write itself arrives."""
        self._reroute([abandoned], REJECTED_QUERY_SECONDS)
        if isinstance(error, PermissionDenied):  # That error is more useful to the later writes than a timeout.
            for later in abandoned.unblock_successors():
                self.on_rejected(later, with_reason(PermissionDenied(str(error)), reason_of(error)))

    def shed(self, operation: Operation, reason: Rejection, at: float) -> None:
        """End an operation that was never sent, but delay its error until `at`, to slow down retry loops."""
        waiter = operation.waiter
        assert waiter is not None
        operation.waiter = DETACHED
        self.fail(operation, DeadlineExceeded(reason.text))
        # A placeholder that is never routed holds the waiter until the sweep times it out.
        placeholder = Operation(GET, operation.key, b"", at, waiter)
        placeholder.shard, placeholder.reason = operation.shard, reason
        placeholder.cause = WaitCause.OVERLOAD
        self.outstanding[placeholder] = READ_TRAFFIC

    def on_abandoned(self, operation: Operation) -> None:
        """Handle the servers' confirmation that this write was not applied, and never will be."""
        if isinstance(operation, TransactionOperation) and operation.waiter is not DETACHED:
            # Its keys lie in several groups, and the single-group attempt applied nothing.
            operation.restart()
            self._reroute([operation], 0.0)
        else:
            self.complete([operation], bytes([Status.ABANDONED]), [b""])

    def should_send_cancelled(self, operation: Operation) -> bool:
        """Return whether to send an operation whose caller was cancelled.

        A write that was already sent becomes an abandon request.
        """
        if operation.sent and self.is_write(operation):
            self.abandon(operation, None)
            return True
        self.fail(operation, DeadlineExceeded("the call was cancelled"))
        return False

    def end(self, operation: Operation, error: Exception, unblocked: list[Operation]) -> None:
        """End an operation, with `error` if its caller still waits. Add writes blocked on it to `unblocked`."""
        waiter = operation.waiter
        if waiter is None:
            return
        operation.waiter = None
        if self.outstanding.pop(operation) == WRITE_TRAFFIC:
            if operation.session is not None:
                operation.session.finish((operation.seq,))
            self._unlink(operation, unblocked)
        if not waiter.done():
            waiter.set_exception(error)

    def _unlink(self, operation: Operation, unblocked: list[Operation]) -> None:
        """Remove a finished write from its chain, and add the writes blocked on it to `unblocked`, in order."""
        operation.unlink(self.last_writes)
        unblocked += operation.unblock_successors()

    def abandon(self, operation: Operation, error: OutcomeUnknown | None) -> None:
        """Turn a write into an abandon request, which stays outstanding until the outcome is known.

        The caller is detached, and gets `error` if it is still waiting.
        """
        waiter = operation.waiter
        assert waiter is not None
        if isinstance(operation, TransactionOperation):
            self._keep_outcome(operation)
            if error is not None:
                error.claim = operation.outcome_handle()
        operation.waiter = DETACHED
        # A query stays one: the number of a cross-group transaction's part is only for the coordinator to use.
        if not isinstance(operation, OutcomeQuery):
            operation.kind, operation.value = ABANDON, b""
        operation.deadline = self._clock() + self._abandon_seconds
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
