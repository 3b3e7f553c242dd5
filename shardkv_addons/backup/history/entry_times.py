"""Estimates the wall time at which each log entry was written, rejecting outliers from wrong clocks.

An entry that is dated with the cluster time (`state/entry_time.py`) needs no estimate, and keeps its time. The
rest of this text is about the entries from before that feature level.

A point-in-time restore uses this to find the last entry of a Raft group's archived log that it must replay.
Each entry has two times (`raft/protocol/clock.py`): its leader's wall clock, which may be wrong, and the
*group's time*, a replicated monotonic clock. Such a pair is a *sample*. Its *offset* is the wall clock minus
the group's time. With correct clocks, only three events change the offset:

    new leader  It may rise by any amount, because a restarted replica resumes at the time of the last entry.
    slew        It moves towards 0, at up to 1% of the elapsed time (`SLEW`).
    jump        It falls at once, but not below 0: the group's time catches up with one that a client has seen.

Any other change is a *contradiction*, and so is a wall clock that goes back. A wall clock counts as correct
unless there is a contradiction, so a log that correct clocks have written is dated exactly.

An *anchor* is a sample without an entry, whose wall time several machines agree on. `log_reader.py` adds
one for the backup, and one for the *watermark*: the record of the time up to which the archive is complete.
A *reading* is a sample of the leader that the archiver has compared with the other machines' clocks, so its
error is known. Only the archivers of 0.10 to 0.18 took readings.

The estimate has four steps:

1. The samples are divided into runs of consecutive samples, within which one leader's offset only slews. So the
   wall clock has the same error throughout a run. A run with a reading is *measured*, and is corrected by it.
   Then the runs on both sides of each remaining contradiction are *suspects*.
2. Dynamic programming finds the *chain* (subsequence) of runs with the best score. Each run adds to the score,
   and each change of the offset at a suspect subtracts from it.
3. A run outside that chain is an *outlier*. Its error is the difference from the offset of a neighbour.
4. Each entry is kept between the readings around it.

For example, in seconds, with one entry per run:

    term  group's time  wall clock  offset  suspect  result
    1              100         100       0  no          100
    2              110        3710    3600  yes         110  This outlier's clock is an hour ahead.
    3              120         120       0  yes         120
    4              130         190      60  no          190  This leader has restarted.
    4              200         200       0  no          200  The group's time has jumped.

Limitation: a wrong clock need not cause a contradiction. A leader that is ahead by less than the pause after
its last entry looks like one that has restarted. A clock that is set back while the group's time lags can look
like a jump. Readings confine such an error to the round in which a clock was set, or the leader changed.

This module does no I/O.
"""

import math
from array import array
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from shardkv.raft import Index, Term
from shardkv.raft.protocol.clock import SLEW

TOLERANCE_MS = 2000  # Clocks that differ by less than this all count as correct.
# Two correct clocks may differ by this much, so a restore examines the entries this far around its time.
WINDOW_MS = 2 * TOLERANCE_MS
# A change of the offset up to this size does not end a run. It is well below the tolerance, so that a few such
# changes do not add up to a wrong clock.
JITTER_MS = TOLERANCE_MS // 4
# A run scores 1. If its leader contradicts itself, it needs this many samples for that, and else scores less.
FULL_SCORE_SAMPLES = 16
ANCHOR_SCORE = 1.5  # An anchor outvotes one leader, but not two.
MEASURED_SCORE = 2 * ANCHOR_SCORE
# A chain gains by a suspect that needs one change of the offset, and loses by one that needs two.
CHANGE_COST = 0.6
# Each run is compared with this many earlier ones, so the run time is linear in the log's length.
MAX_LOOKBACK = 64
NO_INDEX = 0  # This is the index of a sample without an entry.
NO_TERM = -1  # This is the term of an anchor, which any replica may have supplied.


class Reading(NamedTuple):
    """A leader's sample, and the wall time that most machines showed at that moment."""

    term: Term
    clock_ms: int
    wall_ms: int
    majority_ms: int

    @property
    def error_ms(self) -> int:
        """How far the leader's wall clock was ahead, or 0 if it counts as correct."""
        difference_ms = self.wall_ms - self.majority_ms
        return difference_ms if abs(difference_ms) > TOLERANCE_MS else 0


class _Sample(NamedTuple):
    """The group's time and a wall clock, read together."""

    clock_ms: int
    wall_ms: int

    @property
    def offset_ms(self) -> int:
        return self.wall_ms - self.clock_ms


@dataclass(slots=True)
class _Run:
    """Consecutive samples of one leader whose wall clock has the same error, or one anchor."""

    term: Term
    first: _Sample
    last: _Sample
    samples: int = 1
    score: float = 1.0
    reading: Reading | None = None  # The first reading of a measured run.
    is_suspect: bool = False
    error_ms: int = 0  # The wall clock was this far ahead. It is already subtracted from `first` and `last`.

    def has_leader_of(self, other: _Run) -> bool:
        return self.term == other.term != NO_TERM

    def is_continued_by(self, term: Term, sample: _Sample, reading: Reading | None) -> bool:
        """Whether the next sample, which may be a reading, has the same leader and the same error."""
        if term != self.term or not _has_only_slewed(self.last, sample, JITTER_MS):
            return False
        if reading is None:
            return True
        if self.reading is not None:
            return abs(reading.error_ms - self.reading.error_ms) <= JITTER_MS
        # Over a longer time, slewing can hide that the clock has drifted or was set.
        return _max_slew_ms(self.first, sample) <= TOLERANCE_MS

    def correct(self, error_ms: int) -> None:
        """Subtract an error from the wall times, unless it is within the tolerance."""
        if abs(error_ms) > TOLERANCE_MS:
            self.error_ms += error_ms
            self.first = _Sample(self.first.clock_ms, self.first.wall_ms - error_ms)
            self.last = _Sample(self.last.clock_ms, self.last.wall_ms - error_ms)


class _Chain(NamedTuple):
    """The best sequence of runs that ends with a given one, if all of them have correct clocks."""

    score: float
    samples: int  # Of two chains with the same score, the one with more samples is better.
    previous: int  # The list index (*number*) of the last run but one, or -1 if there is only one.


class EntryTimes:
    """Estimates when each entry was written, from timestamps that are added in log order.

    The samples are stored in parallel arrays, because a log may have millions. A *position* is an index into
    these arrays, whereas an *index* is always that of a log entry.
    """

    def __init__(self, exact_from: float = math.inf) -> None:
        """`exact_from` is the first entry that is dated with the cluster time."""
        self._exact_from = exact_from
        self._index = array("q")
        self._term = array("q")
        self._clock = array("q")  # The group's time in ms.
        self._wall = array("q")  # The leader's wall clock in ms.
        self._readings: dict[int, Reading] = {}  # The keys are positions, in ascending order.
        self._cached_times: array[int] | None = None
        self._contradictions: list[int] = []  # The positions of the samples on both sides of each one.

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
        self.add(NO_INDEX, NO_TERM, clock_ms, wall_ms)

    def add_reading(self, reading: Reading) -> None:
        """Add a reading that was taken after the last entry so far, and before the next one."""
        self._readings[len(self._index)] = reading
        self.add(NO_INDEX, reading.term, reading.clock_ms, reading.wall_ms)

    def last_entry_at(self, until_ms: int) -> Index:
        """The last entry that was written at or before `until_ms`, or 0 if there is none."""
        times = self._times()
        for position in reversed(range(len(times))):
            if self._index[position] != NO_INDEX and times[position] <= until_ms:
                return self._index[position]
        return 0

    def next_after(self, index: Index) -> Index:
        """The first entry with a timestamp after `index`, or 0 if there is none."""
        return next((found for found in self._index if found > index), 0)

    def last_ms(self) -> int:
        """When the newest entry was written, or 0 if there is none."""
        samples = zip(self._index, self._times(), strict=True)
        return max((at_ms for index, at_ms in samples if index != NO_INDEX), default=0)

    def contradictions_ms(self) -> list[int]:
        """The times around which the clocks contradict each other, so that the estimate is a guess."""
        times = self._times()
        return [times[position] for position in self._contradictions]

    def _times(self) -> array[int]:
        """The estimated wall time of every sample. It is cached until the next one is added."""
        if self._cached_times is None:
            runs = self._runs()
            _mark_suspects(runs)
            self._contradictions = self._find_contradictions(runs)
            if any(run.is_suspect for run in runs):
                _correct_outliers(runs, _best_chain(runs))
            times = self._cached_times = array("q")
            for run in runs:
                start = len(times)
                times.extend(wall_ms - run.error_ms for wall_ms in self._wall[start : start + run.samples])
            self._clamp_between_readings(times)
            for position, index in enumerate(self._index):
                if index >= self._exact_from:
                    times[position] = self._wall[position]
        return self._cached_times

    def _find_contradictions(self, runs: list[_Run]) -> list[int]:
        """Call this before the outliers are corrected."""
        exact = (position for position, index in enumerate(self._index) if index >= self._exact_from)
        first_exact = next(exact, len(self._index))
        positions: list[int] = []
        start = 0  # The position of the later run's first sample.
        for earlier, later in pairwise(runs):
            start += earlier.samples
            is_estimated = start < first_exact and NO_TERM not in (earlier.term, later.term)
            if is_estimated and not _can_follow(earlier, later):
                positions += start - 1, start
        return positions

    def _runs(self) -> list[_Run]:
        """Divide the samples into runs, and correct the measured ones."""
        runs: list[_Run] = []
        for position, term in enumerate(self._term):
            sample = _Sample(self._clock[position], self._wall[position])
            reading = self._readings.get(position)
            if term == NO_TERM:
                runs.append(_Run(term, sample, sample, score=ANCHOR_SCORE))
            elif runs and runs[-1].is_continued_by(term, sample, reading):
                run = runs[-1]
                run.last = sample
                run.samples += 1
                run.reading = run.reading or reading
            else:
                runs.append(_Run(term, sample, sample, reading=reading))
        for run in runs:
            if run.reading is not None:
                run.score = MEASURED_SCORE
                run.correct(run.reading.error_ms)
        return runs

    def _clamp_between_readings(self, times: array[int]) -> None:
        for before, after in pairwise(self._readings):
            earliest_ms, latest_ms = times[before], times[after]
            if latest_ms < earliest_ms:
                continue  # All clocks were set back in between.
            for position in range(before + 1, after):
                times[position] = max(earliest_ms, min(times[position], latest_ms))


# ---- What correct clocks can do


def _max_slew_ms(earlier: _Sample, later: _Sample) -> float:
    # `SLEW` is a fraction of real time, and the group's time may have run slower by that fraction.
    return max(0, later.clock_ms - earlier.clock_ms) * SLEW / (1 - SLEW)


def _has_only_slewed(earlier: _Sample, later: _Sample, tolerance_ms: int) -> bool:
    """Whether the offset is unchanged, or has moved towards 0 no faster than it can slew."""
    change_ms = abs(later.offset_ms - earlier.offset_ms)
    if change_ms <= tolerance_ms:
        return True
    low_ms, high_ms = sorted((0, earlier.offset_ms))
    is_towards_zero = low_ms - tolerance_ms <= later.offset_ms <= high_ms + tolerance_ms
    return is_towards_zero and change_ms <= _max_slew_ms(earlier, later) + tolerance_ms


def _can_follow(earlier: _Run, later: _Run) -> bool:
    """Whether correct clocks explain the change of the offset between two runs."""
    before, after = earlier.last, later.first
    if _has_only_slewed(before, after, TOLERANCE_MS):
        return True
    if after.offset_ms > before.offset_ms:
        return not later.has_leader_of(earlier)
    if later.term == NO_TERM and after.clock_ms < before.clock_ms:
        return True  # The watermark's time was read before its last entries were written.
    wall_continues = after.wall_ms >= before.wall_ms - TOLERANCE_MS
    return wall_continues and after.offset_ms >= -TOLERANCE_MS


# ---- Finding and correcting the wrong clocks


def _mark_suspects(runs: list[_Run]) -> None:
    for earlier, later in pairwise(runs):
        if _can_follow(earlier, later):
            continue
        for run in (earlier, later):
            run.is_suspect = True
            if later.has_leader_of(earlier) and run.reading is None:
                run.score = min(1.0, run.samples / FULL_SCORE_SAMPLES)


def _cost(earlier: _Run, later: _Run, pulled_ms: int) -> float:
    """The cost of assuming that both runs are correct, and that all between them are outliers.

    A wrong clock pulls the group's time along. The offset has slewed by `pulled_ms` within those outliers.
    """
    before, after = earlier.last, later.first
    unexplained_ms = after.offset_ms - before.offset_ms - pulled_ms
    if abs(unexplained_ms) <= TOLERANCE_MS or _has_only_slewed(before, after, TOLERANCE_MS):
        return 0.0
    # Two contradictions are possible with correct clocks in both runs. The offset rises within a term if the
    # machine was suspended. It slews below 0 if a clock was ahead during a pause between the entries.
    min_offset_ms = before.offset_ms - _max_slew_ms(before, after) - TOLERANCE_MS
    if _can_follow(earlier, later) or after.offset_ms >= min_offset_ms:
        return CHANGE_COST
    if earlier.reading is not None and later.reading is not None:
        # All clocks were set back. At this cost, a chain follows them unless another change undoes this one.
        return MEASURED_SCORE - CHANGE_COST / 2
    return math.inf


def _best_chain(runs: list[_Run]) -> list[int]:
    """The numbers of the runs whose wall clocks count as correct, in ascending order."""
    # `chains[n]` is the best chain that ends with run n: that run alone, or after an earlier chain.
    chains: list[_Chain] = []
    last_suspect = -1
    for number, run in enumerate(runs):
        if run.is_suspect:
            last_suspect = number
        best = _Chain(run.score, run.samples, previous=-1)
        pulled_ms = 0
        for earlier in reversed(range(max(0, number - MAX_LOOKBACK), number)):
            chain = chains[earlier]
            has_suspect = earlier <= last_suspect
            cost = _cost(runs[earlier], run, pulled_ms) if has_suspect else 0.0
            score = round(chain.score + run.score - cost, 6)  # A rounding error must not break a tie.
            best = max(best, _Chain(score, chain.samples + run.samples, previous=earlier))
            pulled_ms += runs[earlier].last.offset_ms - runs[earlier].first.offset_ms
        chains.append(best)

    # Of equally good chains, the one that ends last wins. Follow it back to its start.
    number = max(range(len(chains)), key=lambda n: (chains[n].score, chains[n].samples, n))
    backwards = []
    while number >= 0:
        backwards.append(number)
        number = chains[number].previous
    return backwards[::-1]


def _correct_outliers(runs: list[_Run], chain: list[int]) -> None:
    """Correct the runs before, between and after those of the chain."""
    for number in reversed(range(chain[0])):
        runs[number].correct(runs[number].last.offset_ms - runs[number + 1].first.offset_ms)
    for start, end in pairwise(chain):
        for number in range(start + 1, end):
            runs[number].correct(_error_between(runs[number - 1], runs[number], runs[end]))
    for previous, outlier in pairwise(runs[chain[-1] :]):
        outlier.correct(outlier.first.offset_ms - previous.last.offset_ms)


def _error_between(previous: _Run, outlier: _Run, following: _Run) -> int:
    """The error of an outlier's wall clock, given two runs around it whose times are correct."""
    by_previous = outlier.first.offset_ms - previous.last.offset_ms
    by_following = outlier.last.offset_ms - following.first.offset_ms
    # With an error outside these bounds, the outlier would overlap one of the two runs.
    min_error = outlier.last.wall_ms - following.first.wall_ms
    max_error = outlier.first.wall_ms - previous.last.wall_ms
    has_jumped = by_previous < min_error - TOLERANCE_MS
    # An offset says little about that of another leader, which may have restarted.
    begins_following_term = outlier.has_leader_of(following) and not outlier.has_leader_of(previous)
    error_ms = by_following if has_jumped or begins_following_term else by_previous
    return max(min_error, min(error_ms, max_error))
