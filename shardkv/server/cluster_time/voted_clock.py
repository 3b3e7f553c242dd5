"""A wall clock that is corrected by a vote of several machines' clocks, as in NTP's clock selection.

If most clocks agree with ours, ours is used as it is. Otherwise the time moves to their median. An even number
of clocks has two medians, and the time then moves only if it is not between them. So one of two clocks cannot
move it either. Between votes, a step of our wall clock is ignored, because the monotonic clock reveals it.

All clocks are compared as *offsets* from our monotonic clock. This module does no I/O.
"""

from collections.abc import Callable, Sequence
from statistics import median_high, median_low
from typing import NamedTuple

# Two clocks agree if they differ by at most this, as those with a time service do. A larger change of our wall
# clock against the monotonic clock is a step.
AGREEMENT_MS = 100
# A clock that is behind the log by more than this is certainly wrong.
MAX_BEHIND_LOG_MS = 2000


class Reading(NamedTuple):
    """The bounds of a clock's offset. It was read at some time between a request and its reply."""

    min_offset_ms: float
    max_offset_ms: float


class VotedClock:
    """One replica's physical time. It is our wall clock until the first vote."""

    def __init__(self, wall_ms: Callable[[], int], monotonic: Callable[[], float]) -> None:
        """`wall_ms` returns milliseconds since the epoch, and may be wrong. `monotonic` returns seconds."""
        self._wall_ms, self._monotonic = wall_ms, monotonic
        self.has_voted = False
        self._own_offset_ms = self._read_own_offset()  # The offset of our wall clock at the last poll.
        self._correction_ms = 0  # How far our wall clock was behind then.
        self._max_offset_ms = self._own_offset_ms  # The highest offset of any clock in the last vote.

    def now_ms(self) -> int:  # Hot path: runs per entry.
        wall_ms = self._wall_ms()
        step_ms = wall_ms - 1000 * self._monotonic() - self._own_offset_ms
        if -AGREEMENT_MS <= step_ms <= AGREEMENT_MS:
            return wall_ms + self._correction_ms
        return wall_ms + self._correction_ms - round(step_ms)

    def step_ms(self) -> float:  # Hot path: runs per entry.
        """How far our wall clock has been set, in either direction, since the last poll."""
        return abs(self._wall_ms() - 1000 * self._monotonic() - self._own_offset_ms)

    def latest_ms(self) -> int:
        """The latest time that any of the clocks shows."""
        return max(self._wall_ms(), int(1000 * self._monotonic() + self._max_offset_ms))

    def is_decided(self, others: Sequence[Reading], machines: int) -> bool:
        """Whether a majority of that many machines agrees, so that the missing readings do not matter."""
        own_ms = self._read_own_offset()
        readings = [Reading(own_ms, own_ms), *others]
        return any(_count_agreeing(readings, each.min_offset_ms) > machines // 2 for each in readings)

    def vote(self, others: Sequence[Reading], logged_ms: int) -> None:
        """Set the time by our clock and those of other machines. `logged_ms` is the log's latest time."""
        monotonic_ms = 1000 * self._monotonic()
        own_ms = self._read_own_offset()
        readings = [Reading(own_ms, own_ms), *others]
        low_ms = median_low(each.min_offset_ms for each in readings)
        high_ms = median_high(each.max_offset_ms for each in readings)
        if _count_agreeing(readings, own_ms) > len(readings) // 2:
            offset_ms = own_ms
        elif self.has_voted:
            # `now_ms` follows small steps of our wall clock, which would add up over many votes.
            offset_ms = max(low_ms, min(self._own_offset_ms + self._correction_ms, high_ms))
        elif monotonic_ms + low_ms < logged_ms - MAX_BEHIND_LOG_MS:
            offset_ms = high_ms
        else:
            offset_ms = low_ms  # A time that is too early can be corrected, but one that is too late cannot.
        self.has_voted = True
        self._own_offset_ms, self._correction_ms = own_ms, round(offset_ms - own_ms)
        self._max_offset_ms = max(each.max_offset_ms for each in readings)

    def abstain(self) -> None:
        """Keep the time after a poll with too few replies, and measure further steps from now on."""
        own_ms = self._read_own_offset()
        step_ms = own_ms - self._own_offset_ms
        if abs(step_ms) > AGREEMENT_MS:
            self._correction_ms -= round(step_ms)
        self._own_offset_ms = own_ms

    def _read_own_offset(self) -> float:
        return self._wall_ms() - 1000 * self._monotonic()


def _count_agreeing(readings: Sequence[Reading], offset_ms: float) -> int:
    return sum(low - AGREEMENT_MS <= offset_ms <= high + AGREEMENT_MS for low, high in readings)
