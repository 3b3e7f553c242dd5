"""A monotonic replicated clock, which the leader advances through the log at about the rate of real time.

A group's time is the largest timestamp in its log. The session entries that deduplicate retries expire by this
time, so one wrong wall clock must not be able to move it. The leader therefore advances the group's time by its
monotonic clock. As NTP does, it slews that time towards its wall clock, by at most `SLEW` of the elapsed time,
however wrong the wall clock is.

The time jumps forward only if two independent sources agree: the leader's wall clock, and the highest time that
a client has seen from any group. So a group that was down for a day catches up at once, but neither a wrong
wall clock nor a lying client can move the time alone. Only a group's first timestamp depends on a single wall
clock. Sessions and shard migrations do not need two groups to have the same time (`wire/sessions.py`).

Each entry also carries the wall time, which is kept by other rules (`raft/machine.py::Stamp`).
"""

from collections.abc import Callable

# The maximum correction, as a fraction of the elapsed time. It is far above the drift of a quartz clock, and
# far too small to affect a session.
SLEW = 0.01


class ReplicatedClock:
    """One replica's reading of its group's time. Not thread-safe."""

    def __init__(self, wall_ms: Callable[[], int], monotonic: Callable[[], float]) -> None:
        """`wall_ms` returns milliseconds since the epoch, and may be wrong. `monotonic` returns seconds."""
        self.wall_ms, self._monotonic = wall_ms, monotonic
        self._now_ms = 0.0
        self._read_at = monotonic()

    def now_ms(self, applied_ms: int) -> int:
        """Return the group's current time, or 0 before its first timestamp.

        `applied_ms` is the largest timestamp that this replica has applied.
        """
        # Before the first timestamp the time is unknown: one replica's wall clock alone is not trusted.
        return self.stamp_ms(applied_ms) if applied_ms or self._now_ms else 0

    def stamp_ms(self, applied_ms: int, client_ms: int = 0) -> int:
        """Return the timestamp for the leader's next entry.

        `client_ms` is the highest time that the client has seen from any group, or 0 if it has seen none.
        """
        at = self._monotonic()
        elapsed_ms = max(0.0, (at - self._read_at) * 1000)
        self._read_at = at
        wall_ms = self.wall_ms()
        before_ms = max(self._now_ms, applied_ms)
        if not before_ms:  # The group has no timestamp yet.
            self._now_ms = min(wall_ms, client_ms) if client_ms else wall_ms
            return int(self._now_ms)
        counted_ms = self._now_ms + elapsed_ms if self._now_ms else before_ms
        behind_ms = wall_ms - counted_ms
        counted_ms += max(-SLEW * elapsed_ms, min(behind_ms, SLEW * elapsed_ms))
        # Another leader's timestamps may be ahead of our count, and ours must not be lower.
        self._now_ms = max(counted_ms, before_ms, min(wall_ms, client_ms))
        return int(self._now_ms)
