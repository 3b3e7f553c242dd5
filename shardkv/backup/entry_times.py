"""Estimates the wall time at which each log entry was written, rejecting outliers from wrong clocks.

Each entry has the group's time, which is monotonic and runs at the right speed, and the leader's wall clock,
which may be wrong (`raft/protocol/clock.py`). Such a pair is a *sample*. Its *offset*, the wall clock minus the
group's time, reveals wrong clocks. The estimate has four steps:

1. A sliding median filter over the offsets removes single wrong entries of a leader.
2. That leaves *plateaus*: sequences of one leader's entries with about the same offset.
3. An offset may rise permanently, because the group's time stands still while there is no leader. So dynamic
   programming finds the longest chain of plateaus with the fewest changes. A plateau outside that chain has a
   wrong wall clock, and gets the offset of a neighbour in the chain.
4. An entry's estimate is the group's time plus that offset. If its wall clock agrees with the estimate within
   `TOLERANCE_MS`, or with the wall clock of an adjacent entry which does, the wall clock is used instead.

For example, here the second leader's clock is an hour ahead, and a minute without a leader precedes the fourth:

    term               1       2     3      4
    offset             0  3600 s     0   60 s
    in the best chain  yes    no   yes    yes
    estimated offset   0       0     0   60 s

After such an outage, the offset falls again: slowly, as the leader slews the group's time, or in a *jump*, when
a client confirms the leader's wall clock. Neither is a wrong clock. If it were taken for one, the later entries
would be dated too late by the length of the outage, and a restore of the latest time would lack them.

Limitations: a new leader whose clock is ahead looks like an outage of the group, until a later leader or the
archive's watermark contradicts it. Conversely, an outage looks like such a leader if only one leader follows it
before the next one's first entry jumps. That leader's entries are then dated too early, but none is lost.
If a leader whose clock is ahead does outvote the watermark, a restore of the latest time lacks its last writes.

This module does no I/O.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, insort
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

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
ANCHOR_INDEX = 0  # An anchor is a sample without an entry. No entry has this index.


@dataclass(slots=True)
class _Plateau:
    """Consecutive samples of one leader with about the same offset."""

    first: int  # `first` and `last` are positions of samples, and both belong to the plateau.
    last: int
    term: Term


class _Chain(NamedTuple):
    """The best sequence of plateaus that ends with a given one, if all of them have correct clocks."""

    score: float
    samples: int  # Of two chains with the same score, the one with more samples is better.
    previous: int | None  # The number of the last plateau but one, or None if the chain has only one.


class EntryTimes:
    """Estimates when each entry was written, from timestamps that are added in log order.

    The samples are stored in four parallel arrays, because a log may have millions. A *position* is an index
    into these arrays, whereas an *index* is always that of a log entry.
    """

    def __init__(self) -> None:
        self._index = array("q")
        self._term = array("q")
        self._clock = array("q")  # The group's time in ms.
        self._wall = array("q")  # The leader's wall clock in ms.
        self._anchors = 0  # This counts the anchors, to give each a term of its own.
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
        # No other sample has this negative term, so the anchor forms a plateau by itself.
        self.add(ANCHOR_INDEX, -self._anchors, clock_ms, wall_ms)

    def last_entry_at(self, until_ms: int) -> Index:
        """The last entry that was written at or before `until_ms`, or 0 if there is none."""
        times = self._times()
        for position in reversed(range(len(times))):
            if self._index[position] != ANCHOR_INDEX and times[position] <= until_ms:
                return self._index[position]
        return 0

    def next_after(self, index: Index) -> Index:
        """The first entry with a timestamp after `index`, or 0 if there is none."""
        return next((found for found in self._index if found > index), 0)

    def last_ms(self) -> int:
        """When the newest entry was written, or 0 if there is none."""
        samples = zip(self._index, self._times(), strict=True)
        return max((at_ms for index, at_ms in samples if index != ANCHOR_INDEX), default=0)

    def time_of(self, index: Index) -> int:
        position = self._index.index(index)
        return self._times()[position]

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
        """The offset that each sample would have with a correct wall clock (steps 1 to 3)."""
        offsets = array("q")
        for start, end in self._runs():
            raw_offsets = [self._offset(position) for position in range(start, end)]
            offsets.extend(_medians(raw_offsets))
        plateaus = self._plateaus(offsets)
        if plateaus:
            best_chain = self._best_chain(plateaus, offsets)
            self._correct_outliers(plateaus, best_chain, offsets)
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
                offset_before = min(self._offset(start), self._offset(position - 1))
                offset = self._offset(position)
                has_fallen = offset_before - offset > TOLERANCE_MS
                # A jump moves only the group's time. If the wall clock goes back, it was set.
                wall_continues = self._wall[position] >= self._wall[position - 1]
                if has_fallen and wall_continues and _can_follow_jump(offset):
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
        """Divide the samples at each change of leader, and wherever the offset changes too much."""
        plateaus: list[_Plateau] = []
        for start, end in self._terms():
            term = self._term[start]
            plateaus.append(_Plateau(start, start, term))
            for position in range(start + 1, end):
                change = abs(offsets[position] - offsets[position - 1])
                if change > self._slack_ms(position - 1, position):
                    plateaus.append(_Plateau(position, position, term))
                plateaus[-1].last = position
        return plateaus

    def _best_chain(self, plateaus: list[_Plateau], offsets: array[int]) -> list[int]:
        """The numbers of the plateaus whose wall clocks count as correct, in ascending order."""
        # `chains[n]` is the best chain that ends with plateau n: that plateau alone, or after an earlier chain.
        chains: list[_Chain] = []
        for number, plateau in enumerate(plateaus):
            own_score = ANCHOR_SCORE if self._index[plateau.first] == ANCHOR_INDEX else 1.0
            own_samples = plateau.last - plateau.first + 1
            best = _Chain(own_score, own_samples, previous=None)
            for earlier in range(max(0, number - MAX_LOOKBACK), number):
                is_adjacent = earlier == number - 1
                cost = self._cost(plateaus[earlier], plateau, is_adjacent, offsets)
                if cost is None:
                    continue
                score = chains[earlier].score + own_score - cost
                samples = chains[earlier].samples + own_samples
                if (score, samples) > (best.score, best.samples):
                    best = _Chain(score, samples, previous=earlier)
            chains.append(best)

        # Of equally good chains, the one that ends last wins. Follow it back to its start.
        last = max(range(len(chains)), key=lambda n: (chains[n].score, chains[n].samples, n))
        backwards = [last]
        previous = chains[last].previous
        while previous is not None:
            backwards.append(previous)
            previous = chains[previous].previous
        return backwards[::-1]

    def _correct_outliers(self, plateaus: list[_Plateau], best_chain: list[int], offsets: array[int]) -> None:
        """Overwrite the offsets of the plateaus with wrong clocks, normally by the last correct offset."""
        in_chain = set(best_chain)
        # Outliers at the very start have no correct plateau before them, so they use the first one.
        correct_offset = offsets[plateaus[best_chain[0]].first]
        for number, plateau in enumerate(plateaus):
            if number in in_chain or self._has_caught_up(plateau, correct_offset, offsets):
                correct_offset = offsets[plateau.last]
                continue
            following = bisect_left(best_chain, number)
            if following < len(best_chain):
                next_correct = plateaus[best_chain[following]].first
                next_correct_ms = self._clock[next_correct] + offsets[next_correct]
                estimated_end_ms = self._clock[plateau.last] + correct_offset
                # An offset that dates the outlier after the next correct sample is from before a jump.
                if estimated_end_ms > next_correct_ms + TOLERANCE_MS:
                    correct_offset = offsets[next_correct]
            samples = plateau.last - plateau.first + 1
            offsets[plateau.first : plateau.last + 1] = array("q", [correct_offset]) * samples

    def _has_caught_up(self, plateau: _Plateau, offset_before: int, offsets: array[int]) -> bool:
        """Whether the plateau follows a jump, with which the group's time has caught up with the wall clock.

        Between two outages of about the same length, such a plateau is outside the best chain.
        """
        first = plateau.first
        wall_continues = first > 0 and self._wall[first] >= self._wall[first - 1]
        was_behind = offset_before > TOLERANCE_MS
        is_on_time = abs(offsets[first]) <= TOLERANCE_MS
        return wall_continues and was_behind and is_on_time

    def _cost(self, earlier: _Plateau, later: _Plateau, is_adjacent: bool, offsets: array[int]) -> float | None:
        """The cost of assuming that both plateaus are correct. None if that is impossible."""
        change = offsets[later.first] - offsets[earlier.last]
        if abs(change) <= TOLERANCE_MS:
            return 0.0
        if change > 0:
            return CHANGE_COST  # An outage explains any rise.

        # The offset has fallen. A jump explains that only if the wall clock has not gone back meanwhile.
        estimate_continues = self._clock[later.first] + change >= self._clock[earlier.last] - TOLERANCE_MS
        # During slewing, a run's median is below its first offset, so the samples themselves count too.
        wall_continues = estimate_continues or self._wall[later.first] >= self._wall[earlier.last]
        if is_adjacent and earlier.term == later.term and wall_continues:
            return 0.0  # The group's time has jumped, while one leader's wall clock ran normally.
        # A later leader's first entry may have jumped too. But the earlier one may as well have been ahead.
        may_have_jumped = wall_continues and _can_follow_jump(offsets[later.first])
        may_have_slewed = -change <= self._slack_ms(earlier.last, later.first)
        return CHANGE_COST if may_have_jumped or may_have_slewed else None


def _can_follow_jump(offset: int) -> bool:
    """The group's time never jumps beyond the leader's wall clock."""
    return offset >= -TOLERANCE_MS


def _medians(offsets: list[int]) -> list[int]:
    """For each offset, return the median of the `MEDIAN_WINDOW` offsets around it.

    Near the ends, the first or the last full window is used.
    """
    width = min(MEDIAN_WINDOW, len(offsets))
    middle = width // 2
    window = sorted(offsets[:width])
    # The first window serves all positions up to its own middle.
    medians = [window[middle]] * (middle + 1)
    for entering in range(width, len(offsets)):
        leaving = entering - width
        window.pop(bisect_left(window, offsets[leaving]))
        insort(window, offsets[entering])
        medians.append(window[middle])
    remaining = len(offsets) - len(medians)
    return medians + [window[middle]] * remaining
