"""Notices that this process has stood still, so that flow control does not blame a group for a late reply.

A long garbage collection or a blocking call in an event loop delays the replies that are on their way. If
their latency counted, the clerk would shed calls that a healthy group could serve at once.
"""

from __future__ import annotations

from math import inf

PAUSE_SECONDS = 1.0  # A timer that is later than this shows a pause. A busy event loop is far less late.


class PauseDetector:
    """Watches one periodic timer, which must run whenever frames are in flight."""

    def __init__(self) -> None:
        self._due_at = inf
        self._resumed_at = -inf  # When the last pause was noticed.

    def expect_timer(self, due_at: float, now: float) -> None:
        """Record when the timer fires next, or `inf` if it stops."""
        self._check(now)
        self._due_at = due_at

    def has_paused(self, since: float, now: float) -> bool:
        self._check(now)  # After a pause, replies are handled before the overdue timer.
        return self._resumed_at > since

    def _check(self, now: float) -> None:
        if now - self._due_at > PAUSE_SECONDS:
            self._due_at, self._resumed_at = inf, now
