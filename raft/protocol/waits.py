"""Latency measurement: how long the work of one replica waits, and for what. `pace.py` acts on the results.

A *sample* is the duration of one wait. For example, a `Wait` whose samples last from time 1 to 4 and from 4 to
5 gives these estimates:

    now  low  high
    3    2    2     The running sample counts with its age.
    4    0    3     One long sample raises only `high`.
    5    1    3
    7    0    0     The samples have expired, `HOLD_SECONDS` after the last one ended.

The module is pure. All times are seconds on one monotonic clock.
"""

from collections import deque
from math import inf

# A measurement stands for this long if no newer one follows.
HOLD_SECONDS = 2.0
# A standing wait is the minimum over this many intervals of this length. Only those with a sample count.
STANDING_INTERVALS = 4
INTERVAL_SECONDS = 1.0


class StandingWait:
    """The shortest wait of the last few seconds, as in CoDel. The status reports it, as no burst raises it."""

    def __init__(self) -> None:
        # This holds the shortest sample of each interval, newest last. The initial zeros keep the result at 0
        # until every interval has a sample.
        self._minima = deque([0.0] * STANDING_INTERVALS, maxlen=STANDING_INTERVALS)
        self._interval_ends_at = -inf

    def add(self, seconds: float, now: float) -> None:  # Hot path
        if now >= self._interval_ends_at:
            self._interval_ends_at = now + INTERVAL_SECONDS
            self._minima.append(seconds)
        elif seconds < self._minima[-1]:
            self._minima[-1] = seconds

    @property
    def seconds(self) -> float:
        """The wait, or 0 while the samples are too few."""
        return min(self._minima)


class Wait:
    """Times one kind of wait, with one sample in progress at a time.

    It gives a low and a high estimate. Both include the age of the sample in progress, because a wait that
    never ends would otherwise never be noticed.
    """

    def __init__(self, standing: StandingWait | None = None) -> None:
        """`standing` gets each sample. Only the method of that name needs it."""
        self._began_at = inf  # It is infinite while no sample is in progress.
        self.goal = 0  # The value of the counter that ends the sample of `follow`, or 0.
        # These are the durations of the last two complete samples, and the time at which the last one ended.
        self._last = 0.0
        self._before_last = 0.0
        self._ended_at = -inf
        self._standing = standing

    def begin(self, now: float) -> None:
        self._began_at = now

    def end(self, now: float) -> None:
        self._before_last = self._last
        self._last = now - self._began_at
        self._began_at = inf
        self._ended_at = now
        if self._standing is not None:
            self._standing.add(self._last, now)

    def follow(self, reached: int, goal: int, now: float) -> None:  # Hot path: runs per `Ready`.
        """Time how long a counter, such as the applied index, takes to reach the present `goal`."""
        # A sample keeps the goal with which it began. Under load, a goal that moved would never be reached.
        if self.goal:
            if reached < self.goal:
                return
            self.goal = 0
            self.end(now)
        if goal > reached:
            self.goal = goal
            self._began_at = now

    def age(self, now: float) -> float:
        """How long the sample in progress has lasted, or 0 if there is none."""
        return max(0.0, now - self._began_at)

    def low(self, now: float, hold_seconds: float = HOLD_SECONDS) -> float:
        """The shorter of the last two samples. So a single long wait stops counting when it ends."""
        return self._estimate(min(self._last, self._before_last), now, hold_seconds)

    def high(self, now: float, hold_seconds: float = HOLD_SECONDS) -> float:
        """The longer of the last two samples."""
        return self._estimate(max(self._last, self._before_last), now, hold_seconds)

    def was_within(self, seconds: float) -> bool:
        """Whether one of the last two samples, however old, took at most this long."""
        has_last = self._ended_at > -inf  # A missing sample has the duration 0, and must not count.
        return (has_last and self._last <= seconds) or 0 < self._before_last <= seconds

    def standing(self, now: float, hold_seconds: float = HOLD_SECONDS) -> float:
        """The shortest sample of the last few seconds. The one in progress does not raise it."""
        assert self._standing is not None
        return min(self._standing.seconds, self.low(now, hold_seconds))

    def _estimate(self, earlier: float, now: float, hold_seconds: float) -> float:
        """Combine the estimate from `earlier` samples with the one in progress, or let it expire."""
        is_in_progress = self._began_at < inf
        if is_in_progress:
            return max(now - self._began_at, earlier)
        return earlier if now - self._ended_at < hold_seconds else 0.0


class RoundTrips:
    """The RTT from a leader to one follower. It is timed with heartbeats, whose replies wait for no disk."""

    def __init__(self) -> None:
        self.min_seconds = inf  # This stands for the distance: what the link takes when nothing is wrong.
        # The number of the heartbeat that is being timed. Without one it is infinite, so no reply reaches it.
        self.awaited_seq: float = inf
        self._sent_at = 0.0
        self.standing = StandingWait()
        # A *receipt* reports that entries are still crossing the link (`on_receipt`). These are the times of
        # the first and the last one of the latest unbroken series.
        self._saturated_at = -inf
        self._receipt_at = -inf

    def on_heartbeat(self, seq: int, now: float) -> None:
        """Time this heartbeat, unless an earlier one is still unanswered."""
        if self.awaited_seq == inf:
            self.awaited_seq = seq
            self._sent_at = now

    def on_reply(self, now: float) -> None:
        """Record that the follower has echoed `awaited_seq` or a later number."""
        seconds = now - self._sent_at
        self.awaited_seq = inf
        self.min_seconds = min(self.min_seconds, seconds)
        self.standing.add(seconds, now)

    def on_receipt(self, now: float) -> None:
        """Record that entries are crossing the link slowly. Heartbeats then bypass them, so no RTT shows it."""
        if now - self._receipt_at >= INTERVAL_SECONDS:
            self._saturated_at = now
        self._receipt_at = now

    def saturated_seconds(self, now: float) -> float:
        """For how long receipts have kept arriving, or 0 if they have stopped."""
        still_arrive = now - self._receipt_at < INTERVAL_SECONDS
        return now - self._saturated_at if still_arrive else 0.0
