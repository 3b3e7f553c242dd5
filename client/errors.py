"""The errors of a clerk.

ShardKVError
├── KeyTooLarge          the key is empty or longer than the limit
├── ValueTooLarge        the value, or what an append would make of it, is larger than the limit
├── NotANumber           an incr of a key whose value is not a decimal integer
├── DecodeError          a namespace's codec cannot read a stored value; also a ValueError
├── CounterOverflow      an incr would take the counter out of the 64-bit integers
├── Busy                 too many calls are outstanding, or a quota is used up: wait `retry_after` seconds
├── OutOfSpace           the group's disks are nearly full; reads still work
├── BeingRestored        a restore is writing the key's shard
├── PermissionDenied     the caller is not authenticated, or its role does not permit the operation
├── Unavailable          no server could be reached in time; the operation was not sent
├── DeadlineExceeded     the timeout passed
│   ├── Overloaded       the group is too overloaded to reply in time; also a Busy
│   ├── OutcomeUnknown   the write was sent, and no reply shows whether it was applied
│   │   ├── SessionExpired   a retry came so late that the servers no longer know the outcome
│   │   └── PartlyDeleted    a delete_range stopped after `deleted` keys; keys from `rest` on may remain
│   └── LockTimeout      other callers held the lock for the whole wait
├── LockLost             the lock was lost before the end of its block, and another caller may hold it
├── ClaimLost            a queue's job no longer belongs to this worker
├── TransactionConflict  something that the transaction read has changed since
├── TransactionClosed    the transaction has ended and accepts no more calls
├── TransactionMisused   overlapping calls in one transaction, or one transaction in another
├── TransactionTooLarge  the transaction has too many keys, parts or bytes
├── SnapshotExpired      the snapshot is closed, or the servers no longer have it
├── BadRequest           a server rejected the operation, and would reject a retry too
├── BatchError           not all writes of a batch were applied: `outcomes` has the outcome of each
│   ├── BatchTooLarge    the failed writes had values that are too large; also a ValueTooLarge
│   └── BatchDenied      the failed writes were denied to the caller; also a PermissionDenied
├── Stale                a watch or mirror may be out of date: see its `age`
├── ChangesLost          the servers do not have all changes that a watch, `history` or `undo` needs
├── UndoConflict         a strict `undo` would skip a key that has changed since
├── ClerkClosed          the clerk is closed
└── ForkedClerk          the lock or open transaction belongs to the parent of this forked process

OutcomeUnknown means that the write may or may not have been applied. Any other error means that the operation
was not applied, and never will be. If an earlier attempt went unanswered, the error is the `__cause__` of an
OutcomeUnknown. docs/client.md explains timeouts and cancelled calls. DeadlineExceeded is also a TimeoutError,
and Unavailable a ConnectionError, for code that catches Python's own errors.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from shardkv.wire.calls import Reason, Rejection
from shardkv.wire.kv.frames import DELETE_RANGE, GET, RANGE, RANGE_BACK, SCAN_OP, Status
from shardkv.wire.kv.transactions import KINDS_WITH_BODY
from shardkv.wire.upgrades import NO_VERSIONS_REASON
from shardkv.wire.util.error_kind import ErrorWithKind


@dataclass(frozen=True, slots=True)
class Claim:
    """A picklable handle for a transaction whose outcome is unknown. Pass it to a clerk's `settle`."""

    # The shard of `key` remembers the transaction under the sequence number `seq` of `session`.
    session: bytes
    seq: int
    key: bytes
    issued_ms: int
    # The key ranges of a cross-group transaction's parts. `seq` is then the first part's number.
    spans: tuple[tuple[bytes, bytes], ...] = ()
    user: str = ""  # The user who ran the transaction. The servers keep each user's sessions apart.


class ShardKVError(ErrorWithKind, kind="ShardKVError"):
    """The base class of a clerk's errors. All can be pickled, so that worker processes can pass them on."""

    _reason = Reason.OTHER  # The cause of the server's rejection, for `reason_of`.

    def __reduce__(self) -> tuple[Any, ...]:
        cause = self.__cause__ if isinstance(self.__cause__, ShardKVError) else None
        attributes = dict(self.__dict__)
        # A `Reason` is pickled as its number, which another release may lack, or use for another reason.
        attributes.pop("_reason", None)
        return _again, (type(self), self.args, attributes, cause)


def _again(
    kind: type[ShardKVError],
    args: tuple[object, ...],
    attributes: dict[str, object],
    cause: ShardKVError | None,
) -> ShardKVError:
    """Rebuild a pickled error without its constructor, whose parameters may differ from `args`."""
    error = kind.__new__(kind)
    error.args, error.__cause__ = args, cause
    error.__dict__.update(attributes)
    return error


def with_reason[Error: ShardKVError](error: Error, reason: Reason) -> Error:
    """Record the cause of the rejection in the error, and return the error."""
    if reason is not Reason.OTHER:
        error._reason = reason
    return error


def with_certificate_reason[Error: ShardKVError](error: Error, last_failure: object) -> Error:
    """Record in a timeout whether a server has rejected our certificate, and return the error.

    `last_failure` is what the error's message quotes. It has a `reason` if it is a `Rejection` or a
    `ControllerUnavailable`. Its other reasons are left out, because callers take them to mean that nothing
    was done.
    """
    if getattr(last_failure, "reason", None) is Reason.CERTIFICATE_REJECTED:
        error._reason = Reason.CERTIFICATE_REJECTED
    return error


def reason_of(error: ShardKVError) -> Reason:
    """Return the cause that `with_reason` has recorded, so that no code has to search the error's message."""
    return error._reason


class KeyTooLarge(ShardKVError, kind="KeyTooLarge"):
    """The key is empty, or longer than the limit. The operation had no effect."""


class ValueTooLarge(ShardKVError, kind="ValueTooLarge"):
    """The value, or the result of an append, is larger than the limit. The operation had no effect."""


class NotANumber(ShardKVError, kind="NotANumber"):
    """The value is not a 64-bit decimal integer, so `incr` cannot add to it. The operation had no effect."""


class DecodeError(ShardKVError, ValueError, kind="DecodeError"):
    """A namespace's codec cannot read a stored value.

    `key` is the value's full key, and `__cause__` is the codec's own error.
    """

    def __init__(self, text: str, key: bytes = b"") -> None:
        """`key` is the full key of the value."""
        super().__init__(text)
        self.key = key


class CounterOverflow(ShardKVError, kind="CounterOverflow"):
    """The increment or the counter's new value does not fit into 64 bits. The operation had no effect."""


class Busy(ShardKVError, kind="Busy"):
    """Too many calls are outstanding, or the quota of the user or of the key's prefix is used up.

    A group that is still starting can raise it too. The operation had no effect. Retry it after `retry_after`
    seconds.
    """

    def __init__(self, text: str, retry_after: float = 0.0) -> None:
        """`retry_after` is the seconds until the servers accept the next operation, or 0 if that is unknown."""
        super().__init__(text)
        self.retry_after = retry_after


class OutOfSpace(ShardKVError, kind="OutOfSpace"):
    """The group's disks are nearly full. The write had no effect.

    Reads still work. So do deletes, unless the disks are too full even for those.
    """


class BeingRestored(ShardKVError, kind="BeingRestored"):
    """The key's shard serves nothing until a restore has finished writing it. The operation had no effect."""


class PermissionDenied(ShardKVError, kind="PermissionDenied"):
    """The caller is not authenticated, or its role does not permit the operation, which had no effect."""


class Unavailable(ShardKVError, ConnectionError, kind="Unavailable"):
    """No server could be reached in time, so the operation was not sent. The message lists what was tried."""


class DeadlineExceeded(ShardKVError, TimeoutError, kind="DeadlineExceeded"):
    """The timeout has passed. The operation had no effect, unless this is an OutcomeUnknown."""


class Overloaded(Busy, DeadlineExceeded, kind="Overloaded"):
    """The group is too overloaded to serve the operation before its timeout. The operation had no effect.

    It can be caught as Busy or as DeadlineExceeded.
    """


def busy_error(text: str, rejection: Rejection) -> Busy:
    """Return the error for a rejection that has a retry time. `text` is the message, and is never inspected."""
    return (Overloaded if rejection.reason is Reason.OVERLOADED else Busy)(text, rejection.retry_after)


class OutcomeUnknown(DeadlineExceeded, kind="OutcomeUnknown"):
    """The write was sent, but no reply shows whether it was applied. It may still take effect later.

    If it takes effect, it does so before any later write of the same clerk to the same key. The later write
    waits until the outcome is known, or fails at its own timeout and does nothing.
    """

    claim: Claim | None = None
    """For a transaction, pass this to `settle` to learn the outcome later, from any process."""


class SessionExpired(OutcomeUnknown, kind="SessionExpired"):
    """A retry came so late that the servers no longer know the write's outcome. They did not apply it again."""


class PartlyDeleted(OutcomeUnknown, kind="PartlyDeleted"):
    """A `delete_range` stopped before the end of its range. `__cause__` is the error that stopped it.

    All keys below `rest` are deleted, and `deleted` is their number. The cause shows whether the page that
    begins at `rest` may have been deleted. The keys after that page are untouched. To continue, call
    `delete_range` again from `rest`.
    """

    def __init__(self, deleted: int, rest: bytes, cause: ShardKVError) -> None:
        super().__init__(f"{deleted} keys were deleted; delete again from {rest!r}, where it stopped: {cause}")
        self.deleted, self.rest = deleted, rest


class LockTimeout(DeadlineExceeded, kind="LockTimeout"):
    """Other callers held the lock for the whole `wait`. This caller neither holds it nor will get it later."""


class LockLost(ShardKVError, kind="LockLost"):
    """The lock was lost before its block ended, so another holder may have done the same work concurrently."""


class ClaimLost(ShardKVError, kind="ClaimLost"):
    """A queue's job no longer belongs to this worker. The call had no effect on the jobs in `jobs`.

    Usually another worker has taken the job, because this one was paused or cut off for over half the TTL.
    """

    def __init__(self, text: str, jobs: Sequence[Any] = ()) -> None:
        """`jobs` are those jobs of the call that were lost."""
        super().__init__(text)
        self.jobs = tuple(jobs)


class TransactionConflict(ShardKVError, kind="TransactionConflict"):
    """Something that the transaction read has changed. It had no effect and never will, so run it again.

    `key` is the key that has changed, or the start of the range that has.
    """

    def __init__(self, text: str, key: bytes = b"") -> None:
        """`key` is the key that has changed, or the start of the range that has."""
        super().__init__(text, key)
        self.key = key

    def __str__(self) -> str:
        return str(self.args[0])


class TransactionMisused(ShardKVError, kind="TransactionMisused"):
    """Calls of one transaction overlapped, or transactions were nested. The call had no effect."""


class TransactionClosed(ShardKVError, kind="TransactionClosed"):
    """The transaction or the batch has ended, and accepts no more calls. The call had no effect."""


class TransactionTooLarge(ShardKVError, kind="TransactionTooLarge"):
    """The transaction has too many keys, shards or bytes. It had no effect.

    A transaction that is large or spans groups is sent in at most 64 parts. Each part has up to 256 reads and
    writes of one group. A new part also begins when its keys and values exceed twice the servers' limit for one
    value, or 7 MiB including the stored values that it expires or appends to.
    """


class SnapshotExpired(ShardKVError, kind="SnapshotExpired"):
    """The snapshot is closed, or no replica has it any more. Take a new one, and start reading again."""


class BadRequest(ShardKVError, kind="BadRequest"):
    """A server rejected the operation, and would reject a retry too. The operation had no effect."""


class BatchError(ShardKVError, kind="BatchError"):
    """Some writes of a batch were not applied, or have an unknown outcome. `outcomes` has one per write."""

    def __init__(self, outcomes: Sequence[bool | int | ShardKVError | None]) -> None:
        """`outcomes` has, for each write in order, what its own call would have returned or raised."""
        self.outcomes = tuple(outcomes)
        errors = [outcome for outcome in outcomes if isinstance(outcome, ShardKVError)]
        unknown = sum(isinstance(error, OutcomeUnknown) for error in errors)
        super().__init__(
            f"of {len(outcomes)} writes, {len(outcomes) - len(errors)} were done, {len(errors) - unknown} "
            f"were not, {unknown} may have been; the first error: {type(errors[0]).__name__}: {errors[0]}"
        )


class BatchTooLarge(BatchError, ValueTooLarge, kind="BatchTooLarge"):
    """All failed writes of a batch would have made their values too large."""


class BatchDenied(BatchError, PermissionDenied, kind="BatchDenied"):
    """All failed writes of a batch were denied to the caller."""


def batch_error(outcomes: Sequence[bool | int | ShardKVError | None]) -> BatchError:
    """Build the error for a batch: BatchTooLarge or BatchDenied if all its failures are of that kind."""
    kinds = {type(outcome) for outcome in outcomes if isinstance(outcome, ShardKVError)}
    if kinds == {ValueTooLarge}:
        return BatchTooLarge(outcomes)
    if kinds == {PermissionDenied}:
        return BatchDenied(outcomes)
    return BatchError(outcomes)


class Stale(ShardKVError, kind="Stale"):
    """A watch or mirror may be out of date: it is older than its `max_age`, or its event loop has ended.

    It remains open, and recovers once it has caught up with the cluster.
    """


class ChangesLost(ShardKVError, kind="ChangesLost"):
    """The servers do not have all changes that `history`, `undo` or a watch with `reset=False` needs.

    The watch has ended. To go on, watch without `after`, which lists the current keys.
    """


class UndoConflict(ShardKVError, kind="UndoConflict"):
    """An `undo` cannot revert whole transactions. Its message names the keys that are in the way."""


class ClerkClosed(ShardKVError, kind="ClerkClosed"):
    """The clerk is closed. The operation had no effect."""


class ClusterReplaced(ShardKVError, kind="ClusterReplaced"):
    """Another cluster has taken the addresses of the clerk's, as after a restore. The call had no effect.

    A clerk stays with its first cluster, because its locks, jobs and versions mean nothing in another. Restart
    the program, or create a new clerk.
    """


class ForkedClerk(ShardKVError, kind="ForkedClerk"):
    """A forked child used a lock or a job that its parent holds, or a transaction that its parent opened. The
    call had no effect. The clerk itself keeps working in the child.
    """


def as_outcome_unknown(error: ShardKVError) -> OutcomeUnknown:
    """Wrap the error in an OutcomeUnknown, because an earlier attempt may have applied the write."""
    if isinstance(error, OutcomeUnknown):
        return error
    unknown = OutcomeUnknown(f"{error}; an earlier attempt got no reply and may have done the write")
    unknown.__cause__ = error
    return unknown


def outcome_handle_of(unknown: Claim | OutcomeUnknown, user: str) -> Claim:
    """Return the claim that `user` wants to settle. Raises TypeError, ValueError or PermissionDenied."""
    claim = unknown.claim if isinstance(unknown, OutcomeUnknown) else unknown
    if not isinstance(claim, Claim | None):
        raise TypeError(
            f"pass an OutcomeUnknown or its claim, not {unknown!r}: after any other error nothing was done"
        )
    if claim is None:
        raise ValueError(
            "the error has no claim: it does not come from a transaction, or the servers have forgotten the "
            "outcome"
        )
    # The servers would find no such sequence number, and wrongly report that nothing was applied.
    if claim.user != user:
        names = [repr(name) if name else "nobody" for name in (claim.user, user)]
        raise PermissionDenied(f"the transaction ran with the login of {names[0]}: {names[1]} cannot settle it")
    return claim


# ---- The errors for the statuses with which a server rejects an operation


RANGE_KINDS = {SCAN_OP, RANGE, RANGE_BACK, DELETE_RANGE}


class InSeveralGroups(ShardKVError, kind="InSeveralGroups"):
    """Nothing was applied, because only a single-group transaction can return the results of its writes."""


def error_for_status(status: int, kind: int = GET) -> ShardKVError:
    """Return the error for a status, given the operation's kind.

    For an operation on several keys, the server does not report which key it rejected.
    """
    match status:
        case Status.DENIED if kind in RANGE_KINDS:
            return PermissionDenied(
                "this user may not use the whole range: choose a range within the user's prefixes (`--prefix`)"
            )
        case Status.DENIED if kind in KINDS_WITH_BODY:
            return PermissionDenied(
                "this user may not use all keys of the transaction: an admin can change the user's role or "
                "prefixes (`shardkv admin user set`)"
            )
        case Status.SESSION_EXPIRED:
            return SessionExpired(
                "the write is too old to be retried safely, and may have been done: read the key before you "
                "write again"
            )
        case Status.VALUE_TOO_LARGE:
            return ValueTooLarge(
                "this write would make the value larger than the limit: spread the value over several keys"
            )
        case Status.BAD_OPERATION:
            return BadRequest(
                "the server cannot read the operation: check that the client and the servers have the same "
                "version"
            )
        case Status.NO_VERSIONS:
            return BadRequest(NO_VERSIONS_REASON)
        case Status.NOT_A_NUMBER:
            return NotANumber("the key's value is not a 64-bit decimal integer")
        case Status.OVERFLOW:
            return CounterOverflow("the counter's new value would not fit into 64 bits")
        case Status.KEY_SIZE:
            return KeyTooLarge("the key is empty, or longer than the servers allow")
        case Status.VALUE_SIZE:
            return ValueTooLarge("the value is larger than the servers allow")
        case Status.DENIED:
            return PermissionDenied(
                "this user may not use that key: an admin can change the user's role or prefixes (`shardkv "
                "admin user set`)"
            )
        case Status.OUT_OF_SPACE:
            return OutOfSpace(
                "the group's disks are nearly full, so it rejects this write until there is space "
                "(`shardkv admin status` names the disks, and says what the group still accepts)"
            )
        case Status.RESTORING:
            return BeingRestored(
                "a restore is writing this shard: try again when it has finished (`shardkv admin status` "
                "shows it)"
            )
        case _:
            return BadRequest(
                f"the server replied with status {status}, which this client does not know: use a newer client"
            )
