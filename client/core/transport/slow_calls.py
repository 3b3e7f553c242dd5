"""The clerk's rate-limited warning about calls that wait long, with the cause that the clerk knows.

No call is timed, because that would cost every put and get. Instead, the sweep for deadlines takes a *sample*
of all outstanding operations, and takes the next one when these have finished. A sample that gets old contains
a slow call. A quota or overload may also delay each of many calls only briefly, so those waits are added up.

A wait for a lock's holder or for a watch's next event is no operation, and so never causes a warning.
"""

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf

from shardkv.client.core.operations import DETACHED, LEASE_TRAFFIC, PARTICIPANT_TRAFFIC, Operation, WaitCause
from shardkv.wire.kv.transactions import PREPARES

log = logging.getLogger("shardkv.client.transport.slow_calls")  # The manual shows this name.


@dataclass(frozen=True, slots=True)
class SlowCallOptions:
    """The tuning values of the warning."""

    # A wait of this length is long. An election or the cutover of a move normally takes less.
    long_seconds: float = 2.0
    # Without a known reason, the warning waits this long, because the next reply may show one.
    unexplained_seconds: float = 4.0
    # The waits for a quota or for an overloaded group are added up over periods of this length.
    period_seconds: float = 5.0
    # A clerk logs at most one warning in this time.
    warning_interval_seconds: float = 60.0


OPTIONS = SlowCallOptions()


class SlowCallMonitor:
    """Watches the outstanding operations of one clerk."""

    def __init__(
        self, outstanding: Mapping[Operation, int], explain: Callable[[Operation], str], sweep_seconds: float
    ) -> None:
        """`outstanding` has each operation's traffic class, oldest first. `explain` says why one waits."""
        self._outstanding, self._explain, self._sweep_seconds = outstanding, explain, sweep_seconds
        self._sample: list[Operation] = []
        # Waits are counted in sweeps, so that a pause of this process is not blamed on the cluster.
        self._sample_sweeps = 0  # The age of the sample.
        self._rejected_sweeps = 0  # The waits for a quota or an overloaded group in the current period.
        self._period_end = -inf
        self._next_warning_at = -inf

    def on_sweep(self, now: float) -> None:
        """Log the warning if it is due. Call this every `sweep_seconds` while operations are outstanding."""
        self._sample = list(filter(self._outstanding.__contains__, self._sample))
        if not any(map(self._has_caller, self._sample)):
            self._sample = list(self._outstanding)
            self._sample_sweeps = 0
        oldest = next(filter(self._has_caller, self._sample), None)
        if oldest is None:
            return
        self._sample_sweeps += 1
        if oldest.cause in (WaitCause.QUOTA, WaitCause.OVERLOAD):
            if now >= self._period_end:
                self._rejected_sweeps = 0
                self._period_end = now + OPTIONS.period_seconds
            self._rejected_sweeps += 1
            waited = max(self._sample_sweeps, self._rejected_sweeps) * self._sweep_seconds
        else:
            waited = self._sample_sweeps * self._sweep_seconds
        if waited >= OPTIONS.long_seconds and now >= self._next_warning_at:
            self._warn(oldest, waited, now)

    def _warn(self, oldest: Operation, waited: float, now: float) -> None:
        # An operation that was never rejected may be queued behind one that was.
        rejected = (each for each in self._sample if each.cause and self._has_caller(each))
        reason = self._explain(next(rejected, oldest))
        if reason or waited >= OPTIONS.unexplained_seconds:
            self._next_warning_at = now + OPTIONS.warning_interval_seconds
            reason = reason or f"there is no reply yet (shard {oldest.shard})"
            log.warning("calls to shardkv have waited for %.0f s: %s", waited, reason)

    def _has_caller(self, operation: Operation) -> bool:
        """Whether a call waits for the operation. None waits for a lease's renewal, or an abandon request."""
        traffic_class = self._outstanding[operation]
        if traffic_class == PARTICIPANT_TRAFFIC:
            return operation.kind in PREPARES
        if operation.waiter is DETACHED:
            # The coordinator takes over a transaction's caller and deadline. Its prepares show other causes.
            return operation.deadline == inf and operation.cause is WaitCause.LOCKED_KEY
        return traffic_class != LEASE_TRAFFIC
