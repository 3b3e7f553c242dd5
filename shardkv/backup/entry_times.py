"""Estimates the wall time at which each log entry was written, rejecting outliers from wrong clocks.

Each entry has the group's time, which is monotonic and runs at the right speed, and the leader's wall clock,
which may be wrong (`raft/protocol/clock.py`). Their difference, the *offset*, reveals wrong clocks. A sliding
median filter removes single wrong entries of a leader. That leaves *plateaus*: sequences of one leader's
entries with about the same offset. An offset may rise permanently, because the group's time stands still while
there is no leader. So dynamic programming finds the longest chain of plateaus with the fewest changes. A
plateau outside that chain has a wrong wall clock, and only the group's time counts for its entries.

If an entry's wall clock agrees with that estimate within `TOLERANCE_MS`, the wall clock is used. This module
does no I/O.

Limitation: a new leader whose clock is ahead looks like an outage of the group, until a later leader or the
archive's watermark contradicts it.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, insort
from collections.abc import Iterator
from dataclasses import dataclass

from shardkv.raft.protocol.clock import SLEW
from shardkv.raft.protocol.messages import Index, Term

TOLERANCE_MS = 2000  # Clocks that differ by less than this all count as correct.
MEDIAN_WINDOW = 31  # The median of this many entries ignores up to 15 consecutive wrong ones.
# Each plateau is compared with this many earlier ones, so the run time is linear in the log's length.
MAX_LOOKBACK = 64
# A change of the offset costs this much, and a plateau scores 1. So a plateau that needs two changes loses.
CHANGE_COST = 0.6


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

        It comes from other clocks than the leader's, and counts as much as one leader.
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
            offsets = array("q")
            for start, end in self._terms():
                offsets.extend(_medians([self._wall[n] - self._clock[n] for n in range(start, end)]))
            for start, end, offset in self._outliers(self._plateaus(offsets), offsets):
                offsets[start : end + 1] = array("q", [offset]) * (end + 1 - start)
            self._cached_times = array("q")
            for clock_ms, wall_ms, offset in zip(self._clock, self._wall, offsets, strict=True):
                is_correct = abs(wall_ms - clock_ms - offset) <= TOLERANCE_MS
                self._cached_times.append(wall_ms if is_correct else clock_ms + offset)
        return self._cached_times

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
            for k in range(max(0, n - MAX_LOOKBACK), n):
                cost = self._cost(plateaus[k], plateau, k == n - 1, offsets)
                if cost is None:
                    continue
                chain = plateaus[k].score + 1.0 - cost, plateaus[k].entries + size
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
        offset = offsets[plateaus[min(best_chain)].first]
        for n, plateau in enumerate(plateaus):
            if n in best_chain:
                offset = offsets[plateau.last]
            else:
                yield plateau.first, plateau.last, offset

    def _cost(self, one: _Plateau, other: _Plateau, adjacent: bool, offsets: array[int]) -> float | None:
        """The cost of assuming that both plateaus are correct. None if that is impossible."""
        change = offsets[other.first] - offsets[one.last]
        if abs(change) <= TOLERANCE_MS:
            return 0.0
        if change < 0:
            # Within a term, the group's time may have jumped forward while the wall clock ran normally.
            wall_continues = self._clock[other.first] + change >= self._clock[one.last] - TOLERANCE_MS
            if adjacent and one.term == other.term and wall_continues:
                return 0.0
            if -change > self._slack_ms(one.last, other.first):
                return None
        return CHANGE_COST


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
