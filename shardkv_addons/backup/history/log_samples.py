"""Downsamples the timestamps of an archived log, and decides how far a restore must read them.

`entry_times.py` defines *sample*, *offset* and *anchor*. Its estimate depends on the places at which the leader
or the offset changes. Between those, one sample says as much as thousands, so most are dropped. The memory thus
follows the time since the backup, and not the number of writes. This module does no I/O.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from math import inf
from typing import NamedTuple

from shardkv import shardkv_pb2 as pb
from shardkv.raft import STAMP, Entry, EntryKind, Index, Term, unstamp
from shardkv.raft.protocol.clock import SLEW
from shardkv.state.entry_time import starts_cluster_time
from shardkv_addons.backup.history.entry_times import JITTER_MS, TOLERANCE_MS, WINDOW_MS, EntryTimes, Reading

# This many samples are kept on each side of a change, and are read beyond the target time. They let the
# estimate tell a lasting change of the offset from a few wrong timestamps.
CONTEXT_SAMPLES = 16
# Without a change, one sample is kept in this much of the group's time.
SPACING_MS = 10_000


class Sample(NamedTuple):
    """The group's time and the wall time at an entry. An anchor has the entry that it follows."""

    entry: Index
    term: Term
    clock_ms: int
    wall_ms: int

    @property
    def offset_ms(self) -> int:
        return self.wall_ms - self.clock_ms


def samples_in(entries: Iterable[pb.LoggedEntry], after: Index) -> Iterator[Sample]:
    """The samples of the commands that follow entry `after`."""
    for item in entries:
        if item.index > after:
            stamp, command = unstamp(Entry(item.index, item.term, EntryKind(item.kind), item.data))
            if command:
                yield Sample(item.index, item.term, *stamp)


class LogSamples:
    """The samples of one log that are needed to date its entries up to `until_ms`, and in the window."""

    def __init__(self, until_ms: int, backup: Sample | None, watermark: Sample | None) -> None:
        """`until_ms` is `TOLERANCE_MS` after a restore's time. `backup` and `watermark` are the anchors."""
        self._until_ms = until_ms
        self._window_end_ms = until_ms + WINDOW_MS - TOLERANCE_MS
        self._backup = backup
        self._watermark = watermark
        newest_anchor = watermark or backup
        self._anchor_offset_ms = newest_anchor.offset_ms if newest_anchor else 0
        self.exact_from: float = inf  # The first entry that is dated with the cluster time.
        self._kept: set[Sample] = set()
        self._readings: list[Reading] = []
        self._recent: deque[Sample] = deque(maxlen=CONTEXT_SAMPLES)
        self._since_change = 0  # The number of samples since the leader or the offset has changed.
        self._later = 0  # The number of consecutive samples at the end that are certainly after the window.
        self.has_passed_target = False  # Whether the rest of the log was certainly written after `until_ms`.

    def add(self, sample: Sample) -> None:
        """Add the next sample in log order. It may be dropped."""
        previous = self._recent[-1] if self._recent else sample
        has_stepped = abs(sample.offset_ms - previous.offset_ms) > SLEW * SPACING_MS
        if has_stepped or sample.term != previous.term:
            self.keep(self._recent)
            self._since_change = 0
        begins_period = sample.clock_ms // SPACING_MS != previous.clock_ms // SPACING_MS
        if begins_period or self._since_change < CONTEXT_SAMPLES:
            self._kept.add(sample)
        self._recent.append(sample)
        self._since_change += 1
        self._later = self._later + 1 if self._is_certainly_later(sample, self._window_end_ms) else 0
        self.has_passed_target = self._is_certainly_later(sample, self._until_ms)

    def add_readings(self, readings: Iterable[pb.ClockReading]) -> None:
        """Add the readings of a segment, before its samples."""
        for each in readings:
            # The backup's anchor is the first sample, so an earlier reading would be out of order.
            if self._backup is None or each.majority_ms >= self._backup.wall_ms:
                self._readings.append(Reading(each.term, each.clock_ms, each.wall_ms, each.majority_ms))

    def find_cluster_time(self, entries: Iterable[pb.LoggedEntry]) -> None:
        """Look for the entry with which the cluster time begins, before the samples of these entries."""
        if self.exact_from == inf:
            commands = (each for each in entries if each.kind == EntryKind.COMMAND)
            rises = (each for each in commands if starts_cluster_time(each.data[STAMP.size : STAMP.size + 2]))
            self.exact_from = next((each.index for each in rises), inf)

    def keep(self, samples: Iterable[Sample]) -> None:
        """Add samples in any order, and drop none of them."""
        self._kept.update(samples)

    def _is_certainly_later(self, sample: Sample, until_ms: int) -> bool:
        """Whether the sample's wall clock is after `until_ms`, and a second source confirms that clock.

        Otherwise the clock may be ahead, or the group may lag after an outage. Only later entries tell which.
        It is not enough that the group's time has passed `until_ms`: the estimate would trust a wrong clock
        whose contradiction was left unread.
        """
        if sample.entry >= self.exact_from:
            return sample.wall_ms > until_ms  # The cluster time never falls.
        # The group's time slews towards a clock that stays ahead, so then only a reading shows the error.
        reading = self._readings[-1] if self._readings else None
        ahead_ms = max(0, reading.error_ms) if reading else 0
        if sample.wall_ms - ahead_ms <= until_ms:
            return False
        if reading is not None and reading.term == sample.term:
            measured_offset_ms = reading.wall_ms - reading.clock_ms
            if abs(sample.offset_ms - measured_offset_ms) <= JITTER_MS:
                return True
        if abs(sample.offset_ms - self._anchor_offset_ms) <= TOLERANCE_MS:
            return True
        # The group's time confirms nothing if it is ahead itself, as after a first leader with a wrong clock.
        is_group_ahead = self._anchor_offset_ms < -TOLERANCE_MS
        return abs(sample.offset_ms) <= TOLERANCE_MS and not is_group_ahead

    @property
    def is_sufficient(self) -> bool:
        """Whether the rest of the log can be left unread."""
        return self._later >= CONTEXT_SAMPLES

    def estimate(self) -> EntryTimes:
        """Date the samples that were kept."""
        times = EntryTimes(self.exact_from)
        if self._backup is not None:
            times.anchor(self._backup.clock_ms, self._backup.wall_ms)
        # The watermark's anchor must be added in log order, right after the watermark's entry.
        pending = self._watermark
        readings = deque(sorted(self._readings))
        for sample in sorted(self._kept.union(self._recent)):
            if pending is not None and sample.entry > pending.entry:
                times.anchor(pending.clock_ms, pending.wall_ms)
                pending = None
            while readings and (readings[0].term, readings[0].clock_ms) < (sample.term, sample.clock_ms):
                times.add_reading(readings.popleft())
            times.add(*sample)
        for reading in readings:
            times.add_reading(reading)
        if pending is not None:
            times.anchor(pending.clock_ms, pending.wall_ms)
        return times
