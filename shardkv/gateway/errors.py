"""The errors of gRPC calls: a status code, a message for people, and trailing metadata for programs.

docs/guide/grpc.md lists the reasons. They are part of the public API.

A program sees only the error of its last call, but a write may consist of several: gRPC repeats a call under a
retry policy, and a caller repeats one with the same identity. `CallFailed.for_whole_write` accounts for them.
"""

from enum import Enum
from typing import Any, NoReturn

import grpc

from shardkv.wire.calls import Reason, busy_text
from shardkv.wire.kv.frames import UNRECORDED_STATUSES, Status
from shardkv.wire.sessions import MAX_SEQ_WINDOW
from shardkv.wire.upgrades import NO_VERSIONS_REASON

# The size limit of an error message, which may quote the request. gRPC's encoding can triple it, and a client
# drops all trailers, including the reason, if they exceed 8 KiB.
MAX_MESSAGE_BYTES = 2000


class ErrorCode(Enum):
    """A machine-readable reason why a call failed. It is sent in the trailer `shardkv-error`."""

    UNKNOWN = "outcome-unknown"  # The write may have been applied.
    NOT_REACHABLE = "not-reachable"  # No group served the call before its deadline.
    LOCKED = "locked"
    RESTORING = "restoring"
    BUSY = "busy"
    OUT_OF_SPACE = "out-of-space"
    CONFLICT = "conflict"
    NOT_LEADER = "not-leader"
    WRONG_GROUP = "wrong-group"
    DENIED = "denied"
    INVALID = "invalid"
    TOO_LARGE = "too-large"
    NOT_A_NUMBER = "not-a-number"
    OVERFLOW = "overflow"
    SESSION_EXPIRED = "session-expired"
    UNACKNOWLEDGED = "too-many-unacknowledged"
    SNAPSHOT_EXPIRED = "snapshot-expired"
    CHANGES_LOST = "changes-lost"
    NOT_FOUND = "not-found"
    UNIMPLEMENTED = "unimplemented"
    REFUSED = "refused"
    INTERNAL = "internal"


class Scope(Enum):
    """Which calls an error shows to have no effect, now or later."""

    CALL = "this call"
    IDENTITY = "all calls with its identity"  # A group has recorded the failure under that identity.
    REQUEST = "all calls with its request"  # No group accepts the request.


# These reasons already leave the outcome open.
INCONCLUSIVE = (ErrorCode.UNKNOWN, ErrorCode.SESSION_EXPIRED, ErrorCode.INTERNAL)
# These reasons invite the caller to try again, so they cannot be final for an identity.
TEMPORARY = (ErrorCode.NOT_REACHABLE, ErrorCode.LOCKED, ErrorCode.RESTORING)

GRPC_CODES = {
    ErrorCode.UNKNOWN: grpc.StatusCode.UNAVAILABLE,
    ErrorCode.NOT_REACHABLE: grpc.StatusCode.UNAVAILABLE,
    ErrorCode.LOCKED: grpc.StatusCode.UNAVAILABLE,
    ErrorCode.RESTORING: grpc.StatusCode.UNAVAILABLE,
    ErrorCode.BUSY: grpc.StatusCode.RESOURCE_EXHAUSTED,
    ErrorCode.OUT_OF_SPACE: grpc.StatusCode.RESOURCE_EXHAUSTED,
    ErrorCode.CONFLICT: grpc.StatusCode.ABORTED,
    ErrorCode.NOT_LEADER: grpc.StatusCode.FAILED_PRECONDITION,
    ErrorCode.WRONG_GROUP: grpc.StatusCode.FAILED_PRECONDITION,
    ErrorCode.DENIED: grpc.StatusCode.PERMISSION_DENIED,
    ErrorCode.INVALID: grpc.StatusCode.INVALID_ARGUMENT,
    ErrorCode.TOO_LARGE: grpc.StatusCode.INVALID_ARGUMENT,
    ErrorCode.NOT_A_NUMBER: grpc.StatusCode.FAILED_PRECONDITION,
    ErrorCode.OVERFLOW: grpc.StatusCode.OUT_OF_RANGE,
    ErrorCode.SESSION_EXPIRED: grpc.StatusCode.FAILED_PRECONDITION,
    ErrorCode.UNACKNOWLEDGED: grpc.StatusCode.RESOURCE_EXHAUSTED,
    ErrorCode.SNAPSHOT_EXPIRED: grpc.StatusCode.FAILED_PRECONDITION,
    ErrorCode.CHANGES_LOST: grpc.StatusCode.OUT_OF_RANGE,
    ErrorCode.NOT_FOUND: grpc.StatusCode.NOT_FOUND,
    ErrorCode.UNIMPLEMENTED: grpc.StatusCode.UNIMPLEMENTED,
    ErrorCode.REFUSED: grpc.StatusCode.FAILED_PRECONDITION,
    ErrorCode.INTERNAL: grpc.StatusCode.UNKNOWN,
}

# The reason and the message for each status with which a group rejects an operation.
REJECTIONS: dict[int, tuple[ErrorCode, str]] = {
    Status.LOCKED: (ErrorCode.LOCKED, "the key stayed locked by a transaction until the deadline: try again"),
    Status.SESSION_EXPIRED: (
        ErrorCode.SESSION_EXPIRED,
        "the write is too old to be retried, and may have been done: read the key",
    ),
    Status.BAD_OPERATION: (ErrorCode.INVALID, "the operation is malformed: check the range of `ttl_ms`"),
    Status.VALUE_TOO_LARGE: (
        ErrorCode.TOO_LARGE,
        "this write would make the value larger than the server allows, "
        "which across groups is at most 8 MiB with its overhead, or its transaction has too much data",
    ),
    Status.ABANDONED: (ErrorCode.REFUSED, "another call has used this identity: use a new `seq`"),
    Status.IDENTITY_REUSED: (
        ErrorCode.REFUSED,
        "another request has used this identity or Idempotency-Key: give each request a new `seq` or key",
    ),
    Status.NOT_A_NUMBER: (ErrorCode.NOT_A_NUMBER, "the key's value is not a 64-bit decimal integer"),
    Status.OVERFLOW: (ErrorCode.OVERFLOW, "the counter's new value would not fit into 64 bits"),
    Status.KEY_SIZE: (ErrorCode.INVALID, "the key is empty, or longer than the server allows"),
    Status.VALUE_SIZE: (ErrorCode.TOO_LARGE, "the value is larger than the server allows"),
    Status.DENIED: (ErrorCode.DENIED, "this user may not use that key"),
    Status.NOT_ANSWERED: (
        ErrorCode.UNACKNOWLEDGED,
        f"the identity's number is {MAX_SEQ_WINDOW} or more above acked_below: "
        "raise acked_below to acknowledge writes that got a reply",
    ),
    Status.NO_VERSIONS: (ErrorCode.REFUSED, NO_VERSIONS_REASON),
    Status.RESTORING: (
        ErrorCode.RESTORING,
        "a restore is writing this key's shard: try again when it has finished",
    ),
    Status.OUT_OF_SPACE: (
        ErrorCode.OUT_OF_SPACE,
        "the group's disks are nearly full, so it rejects this write until there is space",
    ),
}


class CallFailed(Exception):
    """A call, or one operation of a batch, failed."""

    def __init__(
        self,
        code: ErrorCode,
        text: str,
        *,
        address: str = "",
        retry_after: float = 0.0,
        status: grpc.StatusCode | None = None,
        scope: Scope | None = None,
        cause: Reason = Reason.OTHER,
    ) -> None:
        """`address` is the replica to call instead, and `retry_after` the seconds to wait. `status` overrides
        the usual status code of the reason, and `scope` its usual scope. `cause` is the reason of a clerk's
        error, which is not sent to the caller.
        """
        super().__init__(text)
        self.code, self.address, self.retry_after = code, address, retry_after
        self.cause = cause
        self.status = status or GRPC_CODES[code]
        self.scope = scope or (Scope.REQUEST if code is ErrorCode.INVALID else Scope.CALL)

    @classmethod
    def from_status(cls, status: int) -> CallFailed:
        """The error for a status with which a group has rejected an operation."""
        if status not in REJECTIONS:
            return cls(ErrorCode.REFUSED, f"the group replied with status {status}")
        if status in (Status.KEY_SIZE, Status.VALUE_SIZE, Status.BAD_OPERATION):
            return cls(*REJECTIONS[status], scope=Scope.REQUEST)
        kind = IdentityReused if status == Status.IDENTITY_REUSED else cls
        return kind(*REJECTIONS[status], scope=Scope.CALL if status in UNRECORDED_STATUSES else Scope.IDENTITY)

    @classmethod
    def busy(cls, reason: str, seconds: float) -> CallFailed:
        """The error for a call that exceeds a limit, and may be repeated after `seconds`."""
        return cls(ErrorCode.BUSY, busy_text(reason, seconds), retry_after=seconds)

    @classmethod
    def not_queued(cls, code: ErrorCode, text: str, retry_after: float = 0.0) -> CallFailed:
        """The error for a request that a replica has no capacity for. Unlike a quota, this is UNAVAILABLE,
        which is the status that the retry policies of programs name.
        """
        return cls(code, text, retry_after=retry_after, status=grpc.StatusCode.UNAVAILABLE)

    def as_unknown(self) -> CallFailed:
        """This error for a call whose write may have been applied by an earlier attempt."""
        if self.code is ErrorCode.UNKNOWN:
            return self
        text = f"the write may have been done, so repeat it only with the same identity: {self}"
        return CallFailed(ErrorCode.UNKNOWN, text, address=self.address, retry_after=self.retry_after)

    def for_whole_write(self, has_identity: bool, is_repetition: bool) -> CallFailed:
        """This error of a writing call, or an unknown outcome if another call may apply the same write.

        gRPC marks its own repetitions, but a caller's are not recognizable. So with an identity, a call that
        fails temporarily must assume that another one is still running, perhaps at another replica.
        """
        is_final = self.scope is Scope.REQUEST or (self.scope is Scope.IDENTITY and has_identity)
        if is_final or self.code in INCONCLUSIVE:
            return self
        return self.as_unknown() if is_repetition or (has_identity and self.code in TEMPORARY) else self


class IdentityReused(CallFailed):
    """A shard has bound the request's identity, or its idempotency key, to another request."""


def drop_tracebacks(error: BaseException | None) -> None:
    """Free what an error's frames hold. They form reference cycles, and the garbage collector ignores sizes."""
    while error is not None:
        error.__traceback__ = None
        error = error.__context__


def is_repetition(context: Any) -> bool:
    """Whether gRPC has sent this call before, under a retry or hedging policy (gRPC proposal A6)."""
    metadata = context.invocation_metadata() or ()
    return any(key == "grpc-previous-rpc-attempts" and value != "0" for key, value in metadata)


async def abort(context: Any, error: CallFailed) -> NoReturn:
    """End the call with this error."""
    trailers = [("shardkv-error", error.code.value)]
    if error.address:
        trailers.append(("shardkv-address", error.address))
    if error.retry_after:  # Send the server pushback of gRPC proposal A6, which some clients obey.
        trailers.append(("grpc-retry-pushback-ms", str(max(1, round(error.retry_after * 1000)))))
    text = str(error).encode(errors="replace")[:MAX_MESSAGE_BYTES].decode(errors="ignore")
    await context.abort(error.status, text, tuple(trailers))
    raise AssertionError("`abort` always raises")
