"""Estimates the wall time at which each log entry was written, rejecting outliers from wrong clocks.

Each entry has the group's time, which is monotonic and runs at the right speed, and the leader's wall clock,
which may be wrong (`raft/protocol/clock.py`). Their difference, the *offset*, reveals wrong clocks. A sliding
median filter removes single wrong entries of a leader. That leaves *plateaus*: sequences of one leader's
entries with about the same offset. An offset may rise permanently, because the group's time stands still while
there is no leader. So dynamic programming finds the longest chain of plateaus with the fewest changes. A
plateau outside that chain has a wrong wall clock, and only the group's time counts for its entries.

After such an outage, the offset falls again: slowly, as the leader slews the group's time, or in a *jump*, when
a client confirms the leader's wall clock. Neither is a wrong clock. If it were taken for one, the later entries
would be dated too late by the length of the outage, and a restore of the latest time would lack them.

If an entry's wall clock agrees with the estimate within `TOLERANCE_MS`, or with that of an adjacent entry which
does, the wall clock is used. This module does no I/O.

Limitations: a new leader whose clock is ahead looks like an outage of the group, until a later leader or the
archive's watermark contradicts it. Conversely, an outage looks like such a leader if only one leader follows it
before the next one's first entry jumps. That leader's entries are then dated too early, but none is lost.
If a leader whose clock is ahead does outvote the watermark, a restore of the latest time lacks its last writes.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, insort
from collections.abc import Iterator
from dataclasses import dataclass

from shardkv.raft.protocol.clock import SLEW
from shardkv.raft.protocol.messages import Index, Term

TOLERANCE_MS = 2000  # Clocks that differ by less than this all count as correct.
ROUNDING_MS = 2  # Both clocks of a sample are rounded to whole milliseconds.
MEDIAN_WINDOW = 31  # The median of this many entries ignores up to 15 consecutive wrong ones.
# Each plateau is compared with this many earlier ones, so the run time is linear in the log's length.
MAX_LOOKBACK = 64
# A change of the offset costs this much, and a plateau scores 1. So a plateau that needs two changes loses.
CHANGE_COST = 0.6
# An anchor scores more, because several clocks agree on it. Otherwise a leader whose clock is ahead would
# outvote the watermark with the two plateaus around a jump, which together score 2 - CHANGE_COST.
ANCHOR_SCORE = 1.5


@dataclass(slots=True)
class _Plateau:
    """Consecutive samples of one leader with about the same offset."""

    first: int  # `first` and `last` are positions of samples.
    last: int
    term: Term
    score: float = 1.0
    entries: int = 0  # This counts the entries in the best chain that ends here.
    previous: int = -1  # The index of the previous plateau in the best chain that ends here.


class EntryTimes:
    """Estimates when each entry was written, from timestamps that are added in log order."""

    def __init__(self) -> None:
        self._index, self._term = array("q"), array("q")
        self._clock, self._wall = array("q"), array("q")
        self._anchors = 0
        self._cached_times: array[int] | None = None

    def add(self, index: Index, term: Term, clock_ms: int, wall_ms: int) -> None:
        """Add the timestamp of entry `index`."""
        self._index.append(index)
        self._term.append(term)
        self._clock.append(clock_ms)
        self._wall.append(wall_ms)
        self._cached_times = None

    def anchor(self, clock_ms: int, wall_ms: int) -> None:
        """Add a reference point between entries: at the group's time `clock_ms`, the wall time was `wall_ms`.

        It comes from other clocks than the leader's, and counts somewhat more than one leader.
        """
        self._anchors += 1
        self.add(0, -self._anchors, clock_ms, wall_ms)

    def last_entry_at(self, until_ms: int) -> Index:
        """The last entry that was written at or before `until_ms`, or 0 if there is none."""
        times = self._times()
        for position in range(len(times) - 1, -1, -1):
            if self._index[position] and times[position] <= until_ms:
                return self._index[position]
        return 0

    def next_after(self, index: Index) -> Index:
        """The first entry with a timestamp after `index`, or 0 if there is none."""
        return next((found for found in self._index if found > index), 0)

    def last_ms(self) -> int:
        """When the newest entry was written, or 0 if there is none."""
        return max((at_ms for index, at_ms in zip(self._index, self._times(), strict=True) if index), default=0)

    def time_of(self, index: Index) -> int:
        return self._times()[self._index.index(index)]

    # ---- Estimation

    def _times(self) -> array[int]:
        """The estimated wall time of every sample. It is cached until the next `add`."""
        if self._cached_times is None:
            offsets = self._estimated_offsets()
            is_correct = self._correct_wall_clocks(offsets)
            self._cached_times = array("q")
            for position, offset in enumerate(offsets):
                estimate_ms = self._clock[position] + offset
                self._cached_times.append(self._wall[position] if is_correct[position] else estimate_ms)
        return self._cached_times

    def _offset(self, position: int) -> int:
        return self._wall[position] - self._clock[position]

    def _estimated_offsets(self) -> array[int]:
        offsets = array("q")
        for start, end in self._runs():
            offsets.extend(_medians([self._offset(position) for position in range(start, end)]))
        for start, end, offset in self._outliers(self._plateaus(offsets), offsets):
            offsets[start : end + 1] = array("q", [offset]) * (end + 1 - start)
        return offsets

    def _correct_wall_clocks(self, offsets: array[int]) -> bytearray:
        """Flag the samples whose wall clock is correct, given the estimated offsets."""
        is_correct = bytearray(
            abs(self._offset(position) - offset) <= TOLERANCE_MS for position, offset in enumerate(offsets)
        )
        # While the offset is slewed, the median of rare entries differs from the offsets at its window's ends.
        # So each correct sample vouches for its neighbours, first forwards and then backwards.
        for later in range(1, len(offsets)):
            if is_correct[later - 1] and not is_correct[later]:
                is_correct[later] = self._is_slewed(later - 1, later)
        for later in range(len(offsets) - 1, 0, -1):
            if is_correct[later] and not is_correct[later - 1]:
                is_correct[later - 1] = self._is_slewed(later - 1, later)
        return is_correct

    def _is_slewed(self, earlier: int, later: int) -> bool:
        """Whether one leader has stamped both samples, and slewing explains the change of the offset."""
        change = self._offset(later) - self._offset(earlier)
        # The group's time runs faster or slower than the wall clock meanwhile, so twice the rate is allowed.
        max_change = 2 * SLEW * (self._clock[later] - self._clock[earlier])
        return self._term[earlier] == self._term[later] and abs(change) <= max_change + ROUNDING_MS

    def _runs(self) -> Iterator[tuple[int, int]]:
        """Like `_terms`, but a jump begins a new run. A median across it would hide its shorter side."""
        for start, end in self._terms():
            for position in range(start + 1, end):
                # A return to the run's first offset is no jump: it follows an entry whose clock was ahead.
                fall = min(self._offset(start), self._offset(position - 1)) - self._offset(position)
                wall_continues = self._wall[position] >= self._wall[position - 1]
                if fall > TOLERANCE_MS and wall_continues and _can_follow_jump(self._offset(position)):
                    yield start, position
                    start = position
            yield start, end

    def _terms(self) -> Iterator[tuple[int, int]]:
        """The positions of each leader's entries, as (first, last + 1)."""
        start = 0
        for position in range(1, len(self._term) + 1):
            if position == len(self._term) or self._term[position] != self._term[start]:
                yield start, position
                start = position

    def _slack_ms(self, one: int, other: int) -> float:
        """How much the offset may change between two samples if both clocks are correct."""
        return TOLERANCE_MS + SLEW * max(0, self._clock[other] - self._clock[one])

    def _plateaus(self, offsets: array[int]) -> list[_Plateau]:
        plateaus: list[_Plateau] = []
        for start, end in self._terms():
            plateaus.append(_Plateau(start, start, self._term[start]))
            for n in range(start + 1, end):
                if abs(offsets[n] - offsets[n - 1]) > self._slack_ms(n - 1, n):
                    plateaus.append(_Plateau(n, n, self._term[start]))
                plateaus[-1].last = n
        return plateaus

    def _outliers(self, plateaus: list[_Plateau], offsets: array[int]) -> Iterator[tuple[int, int, int]]:
        """The plateaus outside the best chain: (first position, last position, correct offset)."""
        for n, plateau in enumerate(plateaus):
            size = plateau.entries = plateau.last - plateau.first + 1
            own_score = plateau.score = 1.0 if self._index[plateau.first] else ANCHOR_SCORE
            for k in range(max(0, n - MAX_LOOKBACK), n):
                cost = self._cost(plateaus[k], plateau, k == n - 1, offsets)
                if cost is None:
                    continue
                chain = plateaus[k].score + own_score - cost, plateaus[k].entries + size
                if chain > (plateau.score, plateau.entries):
                    plateau.score, plateau.entries = chain
                    plateau.previous = k
        if not plateaus:
            return
        at = max(range(len(plateaus)), key=lambda n: (plateaus[n].score, plateaus[n].entries, n))
        best_chain: set[int] = set()
        while at >= 0:
            best_chain.add(at)
            at = plateaus[at].previous
        chain_order = sorted(best_chain)
        offset = offsets[plateaus[chain_order[0]].first]
        for n, plateau in enumerate(plateaus):
            if n in best_chain or self._has_caught_up(plateau, offset, offsets):
                offset = offsets[plateau.last]
                continue
            following = bisect_left(chain_order, n)
            if following < len(chain_order):
                next_correct = plateaus[chain_order[following]].first
                next_ms = self._clock[next_correct] + offsets[next_correct]
                if self._clock[plateau.last] + offset > next_ms + TOLERANCE_MS:
                    offset = offsets[next_correct]  # The earlier offset is from before a jump.
            yield plateau.first, plateau.last, offset

    def _has_caught_up(self, plateau: _Plateau, lag_ms: int, offsets: array[int]) -> bool:
        """Whether the plateau follows a jump that has ended the lag.

        Between two outages of about the same length, such a plateau is outside the best chain.
        """
        first = plateau.first
        wall_continues = first > 0 and self._wall[first] >= self._wall[first - 1]
        return wall_continues and abs(offsets[first]) <= TOLERANCE_MS < lag_ms

    def _cost(self, one: _Plateau, other: _Plateau, adjacent: bool, offsets: array[int]) -> float | None:
        """The cost of assuming that both plateaus are correct. None if that is impossible."""
        change = offsets[other.first] - offsets[one.last]
        if abs(change) <= TOLERANCE_MS:
            return 0.0
        if change < 0:
            # Within a term, the group's time may have jumped forward while the wall clock ran normally.
            estimate_continues = self._clock[other.first] + change >= self._clock[one.last] - TOLERANCE_MS
            # During slewing, a run's median is below its first offset, so the samples themselves count too.
            wall_continues = estimate_continues or self._wall[other.first] >= self._wall[one.last]
            if adjacent and one.term == other.term and wall_continues:
                return 0.0
            # A later leader's first entry may have jumped too. But the earlier one may as well have been ahead.
            may_have_jumped = wall_continues and _can_follow_jump(offsets[other.first])
            if -change > self._slack_ms(one.last, other.first) and not may_have_jumped:
                return None
        return CHANGE_COST


def _can_follow_jump(offset: int) -> bool:
    """The group's time never jumps beyond the leader's wall clock."""
    return offset >= -TOLERANCE_MS


def _medians(offsets: list[int]) -> list[int]:
    """For each offset, return the median of the `MEDIAN_WINDOW` offsets around it.

    Near the ends, the first or the last full window is used.
    """
    width = min(MEDIAN_WINDOW, len(offsets))
    window = sorted(offsets[:width])
    medians = [window[width // 2]] * (width // 2 + 1)
    for n in range(width, len(offsets)):
        window.pop(bisect_left(window, offsets[n - width]))
        insort(window, offsets[n])
        medians.append(window[width // 2])
    return medians + [window[width // 2]] * (len(offsets) - len(medians))
