"""A client's estimate of a group's replicated clock (`raft/protocol/clock.py`)."""

from collections.abc import Callable

# A client counts only this fraction of the elapsed time, since its clock may run faster than the group's.
CLIENT_CLOCK_RATE = 0.9


class EstimatedClock:
    """A client's estimate of a group's time, from the group's last reply and the time since."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        """`monotonic` returns seconds."""
        self._monotonic = monotonic
        self._clock_ms = 0
        self._observed_at = 0.0

    def observe(self, clock_ms: int) -> None:
        """Record the time in a group's reply. A delayed reply with an earlier time has no effect."""
        if clock_ms > self._clock_ms:
            self._clock_ms, self._observed_at = clock_ms, self._monotonic()

    def now_ms(self) -> int:
        """Return the group's current time or slightly less, or 0 if the group has not replied yet."""
        if not self._clock_ms:
            return 0
        return self._clock_ms + int((self._monotonic() - self._observed_at) * 1000 * CLIENT_CLOCK_RATE)
