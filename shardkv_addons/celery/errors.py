"""The errors that the broker and the backend add to those of Celery and the clerk."""

from kombu.exceptions import EncodeError, OperationalError

from shardkv import BatchError, ShardKVError, ValueTooLarge

STORED_MODULE = "shardkv.celery.errors"  # Stored results name this as the module of their exception.


class TooLarge(ValueTooLarge, EncodeError):
    """A message or a result exceeds the cluster's limit for a value, and was not stored.

    It is an EncodeError, because Celery then records an ordinary failure of the task that produced the data.
    """

    __module__ = STORED_MODULE


class PublicationFailed(OperationalError, ShardKVError):
    """The final error of a publication. It is no connection error, so kombu does not publish again.

    `__cause__` is the clerk's error. The task may run only if that is an OutcomeUnknown.
    """

    __module__ = STORED_MODULE


class BroadcastFailed(PublicationFailed, BatchError):
    """The final error of a task for all workers. Programs catch any failed broadcast as a BatchError."""

    __module__ = STORED_MODULE


class RetriesEnded(BaseException):
    """Ends kombu's retry loop after a final error, which a policy's `retry_errors` would catch for ever.

    It is no `Exception`, so `retry_errors` does not match it. But the transport lists it as a connection error.
    When such an error persists after a reconnection, kombu gives up, and raises its own OperationalError.
    A policy that lists `BaseException` matches even this error, so its call never ends.
    """


class TaskBuried(Exception):
    """The result of a task that has used up its attempts, or that had no `acks_late` and has lost its worker.

    Its job stays until it is put back or discarded.
    """

    __module__ = STORED_MODULE


def is_provisional(error: object) -> bool:
    """Whether this error, or its cause, is a burial. The task may yet be put back, or its worker may return."""
    return isinstance(error, TaskBuried) or isinstance(getattr(error, "__cause__", None), TaskBuried)


def too_large(what: str, cause: ValueTooLarge) -> TooLarge:
    """Return the error for `what`, which is a phrase such as "the result of task 7"."""
    return TooLarge(f"{what} is too large ({cause}): store the data elsewhere, and pass a reference to it")
