"""At-most-once publishing: one call of `delay()` adds at most one job to each of its queues.

A write whose outcome is unknown must not be made anew. Even the same key would not help, because a worker may
have finished and deleted the first job meanwhile. Only the clerk's session knows what has become of the write:

    outside a task  The clerk retries one put for as long as the retry policy allows (`retry_policy.py`). After
                    that, the caller gets an error, and kombu does not publish again.
    inside a task   An error would lose work, so the wait has no limit (`outages.py`). But it must notice a cold
                    shutdown. So the write is a transaction, whose outcome `settle` finds after any timeout.
"""

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import NoReturn, Protocol

from shardkv import Atomic, OutcomeUnknown, SessionExpired, ShardClerk, ShardKVError, ValueTooLarge
from shardkv_addons.celery import messages
from shardkv_addons.celery.errors import PublicationFailed, RetriesEnded, too_large
from shardkv_addons.celery.internals import is_in_task
from shardkv_addons.celery.messages import Envelope
from shardkv_addons.celery.options import TUNING
from shardkv_addons.celery.outages import OUTAGE_ERRORS, outlast_outage, outlast_outage_in_task
from shardkv_addons.celery.retry_policy import current_retry_policy

# kombu uses the same dict of properties for all attempts of one publication, and for no other. This property
# holds the error that has ended the publication for good.
FAILURE_PROPERTY = "shardkv_failure"

log = logging.getLogger("shardkv.celery.publications")


class Write(Protocol):
    """Stores a message under a new key: as a part of the transaction `within`, or else at once."""

    def __call__(self, *, within: Atomic | None = None, timeout: float | None = None) -> None: ...


def prepare[T](call: Callable[[], T]) -> T:
    """Make a request that precedes the writes of a publication, and is safe to repeat."""
    try:
        return outlast_outage_in_task(call)
    except OUTAGE_ERRORS as error:
        _extend_message(error, "No message was sent, so a task that was being published will not run")
        raise


def raise_earlier_failure(envelope: Envelope) -> None:
    """Refuse to repeat a publication that has failed for good. A policy's `retry_errors` can ask for that."""
    failure = envelope["properties"].get(FAILURE_PROPERTY)
    if not isinstance(failure, Exception):
        return
    policy = current_retry_policy()
    if policy is not None and policy.max_retries is None:
        time.sleep(TUNING.retry_seconds)  # kombu repeats these errors without a pause.
        raise RetriesEnded(str(failure)) from failure.__cause__
    raise failure.with_traceback(None)


class Publication:
    """The writes of one message. A message has several if its exchange routes it to several queues."""

    def __init__(self, clerk: ShardClerk, envelope: Envelope) -> None:
        self._clerk = clerk
        self._envelope = envelope
        self._policy = current_retry_policy()
        self._began = time.monotonic()
        self._has_written = False
        self._unsettled: OutcomeUnknown | None = None  # The error of a commit whose outcome is still unknown.

    def send(self, writes: list[Write]) -> None:
        """Apply each write at most once. The error after an outage says whether the task may run."""
        try:
            for write in writes:
                if is_in_task():
                    outlast_outage(partial(self._commit_once, write))
                else:
                    write(timeout=self._timeout())
                self._has_written = True
        except ShardKVError as error:
            if self._has_written or self._unsettled is not None or isinstance(error, OutcomeUnknown):
                self._fail_as_unknown(error)
            if isinstance(error, ValueTooLarge):
                raise too_large(messages.describe(self._envelope), error) from None
            if isinstance(error, OUTAGE_ERRORS):
                self._fail_as_unsent(error)
            raise

    def _timeout(self) -> float:
        if self._policy is None:
            return self._clerk.timeout
        remaining = self._policy.total_seconds(self._clerk.timeout) - self._elapsed_seconds()
        return max(remaining, self._clerk.timeout)

    def _elapsed_seconds(self) -> float:
        return time.monotonic() - self._began

    # ---- Inside a task

    def _commit_once(self, write: Write) -> None:
        """Commit the write, unless the previous call has done so. This is safe to repeat after any error."""
        if self._unsettled is not None:
            was_applied = self._settle(self._unsettled)
            self._unsettled = None
            if was_applied:
                return
        atomic = self._clerk.atomic()
        write(within=atomic)
        try:
            atomic.commit()
        except OutcomeUnknown as error:
            self._unsettled = error
            raise

    def _settle(self, unknown: OutcomeUnknown) -> bool:
        """Return whether the commit was applied. If nobody knows that any more, the publication fails."""
        if unknown.claim is not None:
            with suppress(SessionExpired):
                return self._clerk.settle(unknown)
        log.warning(
            "the cluster no longer knows whether it has stored %s, which is not sent again",
            messages.describe(self._envelope),
        )
        # This is no error of an outage, so it ends the wait. Sending the task again could start it twice.
        raise ShardKVError(f"the cluster no longer knows the outcome of a write ({unknown})")

    # ---- Failures

    def _fail_as_unknown(self, error: ShardKVError) -> NoReturn:
        unknown = error if isinstance(error, OutcomeUnknown) else OutcomeUnknown(str(error))
        what = messages.describe(self._envelope)
        _extend_message(
            unknown,
            f"The cluster may have stored {what}, so the task may run. Send it again only if it can run twice",
        )
        self._fail_for_good(unknown)

    def _fail_as_unsent(self, error: ShardKVError) -> NoReturn:
        what = messages.describe(self._envelope)
        _extend_message(error, f"The cluster has not stored {what}, so the task will not run")
        # kombu may retry after a prompt rejection. After a longer wait, the clerk has used the policy's time.
        has_time_limit = self._timeout() < inf
        if has_time_limit and self._elapsed_seconds() > self._clerk.timeout:
            self._fail_for_good(error)
        raise error

    def _fail_for_good(self, error: ShardKVError) -> NoReturn:
        """Raise what kombu would raise after its last attempt, and prevent any further one."""
        failure = error
        if self._policy is not None:
            failure = PublicationFailed(str(error))
            failure.__cause__ = error
        self._envelope["properties"][FAILURE_PROPERTY] = failure
        raise failure


def _extend_message(error: Exception, sentence: str) -> None:
    """Change the error in place, so that it keeps its class and its attributes."""
    error.args = (f"{error}. {sentence}",)
