"""Estimates the wall time at which each log entry was written, rejecting outliers from wrong clocks.

A point-in-time restore uses this to find the last entry of a Raft group's archived log that it must replay.
Each entry has two times (`raft/protocol/clock.py`): its leader's wall clock, which may be wrong, and the
*group's time*, a replicated monotonic clock. Such a pair is a *sample*. Its *offset* is the wall clock minus
the group's time. Normally that is about 0. A wrong wall clock changes it, but so do three legitimate events:

    outage  It rises, because the group's time stands still while there is no leader.
    slew    It moves towards 0 by the leader's own wall clock, at up to 1% of the elapsed time (`SLEW`).
    jump    It falls at once. The group's time catches up with the time that a client has seen at any group,
            but does not pass the leader's wall clock.

An *anchor* is a sample without an entry, whose wall time several machines agree on. `archive_history.py` adds
one for the backup, and one for the *watermark*: the record of the time up to which the archive is complete.

The estimate has four steps:

1. A sliding median filter over the offsets removes single wrong entries of a leader.
2. That leaves *plateaus*: sequences of one leader's entries with about the same offset.
3. Dynamic programming finds the *chain* (subsequence) of plateaus with the best score: 1 for each plateau, less
   0.6 for each change of the offset (`_cost` has the exceptions). A plateau outside that chain is an *outlier*,
   unless `_has_caught_up` applies. An outlier has a wrong wall clock, and gets a correct neighbour's offset.
4. An entry's estimate is the group's time plus that offset. If its wall clock agrees with the estimate within
   `TOLERANCE_MS`, the wall clock is used instead. So are those of the neighbours in the same term, for as long
   as each differs from the one before by no more than slewing explains.

For example, in seconds, with one entry per plateau. The best chain scores 4 - 0.6 for the outage:

    term  group's time  wall clock  offset  in the chain  result
    1              100         100       0  yes              100
    2              110        3710    3600  no               110  This leader's clock is an hour ahead.
    3              120         120       0  yes              120
    4              130         190      60  yes              190  An outage of 60 s came before it.
    4              200         200       0  yes              200  The group's time has jumped.

If the jump were taken for a wrong clock, the last entry would be dated 260. A restore of the latest time would
then lack it.

Limitations:

- A new leader whose clock is ahead looks like an outage, until a later leader or the watermark contradicts it.
  If its plateaus outscore the watermark, a restore of the latest time lacks its last writes.
- An outage can look like such a leader. Suppose that terms 1, 2 and 3 have the offsets 0, 60 and 0, because an
  outage preceded term 2, and the first entry of term 3 jumped. The chain scores 2 without term 2, and 1.8 with
  it. So the entries of term 2 are dated 60 s too early, but none is lost.
- A leader's clock that is set back by less than the pause between two of its entries can look like a jump.
  Its later entries are then dated too early, so a restore may include writes from after the requested time.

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
# A plateau scores 1, so a chain gains by one that needs one change of the offset, and loses if it needs two.
CHANGE_COST = 0.6
# An anchor scores more, because several clocks agree on it. Otherwise a leader whose clock is ahead would
# outscore the watermark with its two plateaus around a jump: they add 2 - CHANGE_COST = 1.4 to a chain.
# Such a leader jumps too, up to a client's correct time. If it is 900 s ahead after an outage of 78 s, its
# offsets are 978 and then 900.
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
    previous: int | None  # The list index (*number*) of the last plateau but one, or None if there is only one.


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
        # Slewing moves the offset by 6 s in 10 minutes. If entries are that far apart, correct offsets at the
        # ends of a median's window differ from it by more than the tolerance.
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
        # `SLEW` is a fraction of real time, but we know only the group's time, which may have run 1% slower. So
        # the exact bound is SLEW / (1 - SLEW). The factor 2 merely rounds that up generously.
        max_change = 2 * SLEW * (self._clock[later] - self._clock[earlier])
        return self._term[earlier] == self._term[later] and abs(change) <= max_change + ROUNDING_MS

    def _runs(self) -> Iterator[tuple[int, int]]:
        """Divide each of the `_terms` at its jumps, into *runs* that the median filter treats separately.

        A median across a jump would replace the offsets on its shorter side by those of the longer side.
        """
        for start, end in self._terms():
            for position in range(start + 1, end):
                # A jump falls below both the previous offset and the run's first one. So 60, 60, 0 (in seconds)
                # ends in a jump, but 0, 3, 0 does not: its middle entry had a clock that was ahead.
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
        # Unlike in `_is_slewed`, `SLEW` is not rounded up. The tolerance covers the difference from the exact
        # bound (0.01% of the time) for samples up to 5 hours apart.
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
                # An offset that dates the outlier after the next correct sample is from before a jump. Any
                # further outliers up to that sample follow the jump too, so they keep the new offset.
                if estimated_end_ms > next_correct_ms + TOLERANCE_MS:
                    correct_offset = offsets[next_correct]
            samples = plateau.last - plateau.first + 1
            offsets[plateau.first : plateau.last + 1] = array("q", [correct_offset]) * samples

    def _has_caught_up(self, plateau: _Plateau, offset_before: int, offsets: array[int]) -> bool:
        """Whether the plateau follows a jump, with which the group's time has caught up with the wall clock.

        Such a plateau is correct even if the best chain omits it. That happens between two outages of about the
        same length: if three leaders have the offsets 60, 0 and 60, the chain scores 2 without the middle one,
        and only 3 - 2 * 0.6 = 1.8 with it.
        """
        first = plateau.first
        wall_continues = first > 0 and self._wall[first] >= self._wall[first - 1]
        was_behind = offset_before > TOLERANCE_MS
        is_on_time = abs(offsets[first]) <= TOLERANCE_MS
        return wall_continues and was_behind and is_on_time

    def _cost(self, earlier: _Plateau, later: _Plateau, is_adjacent: bool, offsets: array[int]) -> float | None:
        """The cost of assuming that both plateaus are correct. None if that is impossible.

        `is_adjacent` says that no plateau lies between them. In these examples, a sample is written as
        (group's time, wall clock) in seconds, and the first row that applies decides:

            earlier      later         offset     explanation                         cost
            (100, 100)   (110, 111)    0 to 1     within the tolerance                0
            (100, 100)   (110, 170)    0 to 60    an outage                           0.6
            (100, 160)   (170, 170)    60 to 0    a jump, adjacent and in one term    0
            (100, 160)   (170, 170)    60 to 0    any other jump                      0.6
            (100, 100)   (1100, 1092)  0 to -8    slewing, at most 1% of 1000 s       0.6
            (100, 3700)  (110, 110)    3600 to 0  none: the wall clock has gone back  None

        Slewing leads away from 0, as in the fifth row, if a leader between the two plateaus had a clock that
        was ahead, and pulled the group's time towards it.
        """
        change = offsets[later.first] - offsets[earlier.last]
        if abs(change) <= TOLERANCE_MS:
            return 0.0
        if change > 0:
            return CHANGE_COST  # An outage explains any rise.

        # The offset has fallen. A jump explains that only if the wall clock has not gone back meanwhile. This
        # compares the two wall times that the filtered offsets give (the group's time plus the offset).
        estimate_continues = self._clock[later.first] + change >= self._clock[earlier.last] - TOLERANCE_MS
        # That estimate can be too early, so the raw wall clocks count too. Suppose a jump from (100, 160) to
        # (131, 161), after which the offset slews from 30 to 0 over 31 entries. Their median is 15, which
        # dates the first one 131 + 15 = 146. That is before 160, although its wall clock shows 161.
        wall_continues = estimate_continues or self._wall[later.first] >= self._wall[earlier.last]
        if is_adjacent and earlier.term == later.term and wall_continues:
            # One leader's wall clock has not gone back, so this counts as a jump. `_can_follow_jump` is not
            # checked, so a clock that was set back during a pause passes too (the module's last limitation).
            return 0.0
        # A later leader's first entry may have jumped too. But the earlier one may as well have been ahead.
        may_have_jumped = wall_continues and _can_follow_jump(offsets[later.first])
        may_have_slewed = -change <= self._slack_ms(earlier.last, later.first)
        return CHANGE_COST if may_have_jumped or may_have_slewed else None


def _can_follow_jump(offset: int) -> bool:
    """A jump never takes the group's time beyond the leader's wall clock, so it leaves no negative offset."""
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
