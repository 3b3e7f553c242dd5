"""Detects that a group rejects the clerk's certificate, for callers that would otherwise retry for ever.

Watches and lock waiters outlast any outage. A revoked or expired certificate looks much like one, because a
server just closes the connection during the handshake, as it does when it crashes or sheds connections. So a
rejection is final only once a majority of the replicas have repeated it over some seconds. Every attempt
reloads the TLS files, so a renewal during that time prevents the error.

Only polls are counted. A lock's waiter also sends reads and writes, which the clerk repeats until their
timeout. `unless_rejected` ends the wait for those, so that the waiter returns to its polls.
"""

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass
from math import inf

from shardkv.client.core.operations import Operation
from shardkv.wire.calls import CertificateRejected, Code, ConnectionBroken, HandshakeFailed, Reason, Rejection
from shardkv.wire.rpc.retries import CallResult


@dataclass(frozen=True)
class RejectionOptions:
    """How persistent the rejections of one replica must be."""

    min_count: int = 3
    # A rejection that follows sooner is not counted. It may only repeat the result of the same dial.
    min_gap_seconds: float = 1.0
    # After this time without a rejection, the count starts again. It covers a round of dials that time out.
    max_gap_seconds: float = 15.0


OPTIONS = RejectionOptions()


@dataclass(frozen=True, slots=True)
class _Streak:
    count: int = 0
    last_at: float = -inf


class CertificateRejections:
    """Counts the rejections by each replica since it has last behaved otherwise."""

    def __init__(self) -> None:
        self._streaks: dict[str, _Streak] = {}

    def record(self, result: CallResult, replicas: Collection[str], now: float) -> str:
        """Record an attempt at one of `replicas`. Returns an error's text if the rejection is final, or ""."""
        if result.error is None:
            # After a success, the other replicas are not tried again, so their counts would become stale.
            for address in replicas if result.code is Code.OK else [result.address]:
                self._streaks.pop(address, None)
        if not isinstance(result.error, CertificateRejected):
            if isinstance(result.error, ConnectionBroken | HandshakeFailed):
                # A server rejects a certificate at the same step every time. One that also closes connections
                # earlier or later is shedding them.
                self._streaks.pop(result.address, None)
            return ""
        self._forget_old(now)
        streak = self._streaks.get(result.address, _Streak())
        if now - streak.last_at >= OPTIONS.min_gap_seconds:
            self._streaks[result.address] = _Streak(streak.count + 1, now)
        counts = [self._streaks.get(replica, _Streak()).count for replica in replicas]
        persistent = [count for count in counts if count >= OPTIONS.min_count]
        if 2 * len(persistent) <= len(replicas):
            return ""
        return f"the servers reject this client's certificate ({result.error}): renew it, and try again"

    def _forget_old(self, now: float) -> None:
        self._streaks = {
            address: streak
            for address, streak in self._streaks.items()
            if now - streak.last_at <= OPTIONS.max_gap_seconds
        }


class CertificateSuspected(Exception):
    """A replica has rejected the clerk's certificate. That is not final, so a waiter catches it and polls."""


@asynccontextmanager
async def unless_rejected(operation: Operation) -> AsyncIterator[None]:
    """Cancel the block, and raise CertificateSuspected, if a rejected certificate is what delays `operation`.

    It checks every `min_gap_seconds`, so the rejections of the next poll count.
    """
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        if _is_delayed_by_rejection(operation):
            scope.reschedule(loop.time())
        else:
            timer = loop.call_later(OPTIONS.min_gap_seconds, check)

    timer = loop.call_later(OPTIONS.min_gap_seconds, check)
    try:
        async with asyncio.timeout(None) as scope:
            yield
    except TimeoutError:
        if not scope.expired():
            raise  # The operation itself has timed out.
        raise CertificateSuspected("a replica has rejected this client's certificate") from None
    finally:
        timer.cancel()


def _is_delayed_by_rejection(operation: Operation) -> bool:
    if not operation.reason:
        # A write is not sent while an earlier one to its key, such as an abandoned acquisition, is unfinished.
        operation = operation.unfinished_predecessor() or operation
    last_failure = operation.reason
    return isinstance(last_failure, Rejection) and last_failure.reason is Reason.CERTIFICATE_REJECTED
