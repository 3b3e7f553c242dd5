"""Reads one group's archived log for a restore, and finds its last entry at a point in time.

The log is read from the backup to a little beyond that time (`log_samples.py` decides how far). So the cost of
a restore does not depend on what was written later.

A *gap* is a range of entries that cannot be read: its segments are missing or corrupt. The watermark states the
last entry that the archive should have, which reveals a gap at the end. A time can be restored if some entry
before the first gap was written after that time, because then no entry in any gap is needed. For the same
reason, the watermark is needed only if no entry was certainly written after that time.
"""

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from shardkv import shardkv_pb2 as pb
from shardkv.raft import Index, SnapshotMeta
from shardkv.wire.util.text import format_time
from shardkv_addons.backup.history.archive import (
    READ_AHEAD_OBJECTS,
    ArchivedGroup,
    ArchivedLog,
    Segment,
    Watermark,
)
from shardkv_addons.backup.history.consistent_cut import EntryEvents, events_in
from shardkv_addons.backup.history.entry_times import TOLERANCE_MS, WINDOW_MS, EntryTimes
from shardkv_addons.backup.history.log_samples import LogSamples, Sample, samples_in
from shardkv_addons.backup.manifest import BackupError, Damaged, Manifest
from shardkv_addons.backup.stores.read_ahead import read_ahead
from shardkv_addons.backup.stores.store import Store

GAP_ADVICE = "Restore an earlier moment, or use a backup from after the gap"


class Gap(NamedTuple):
    """The first of some entries that cannot be read, and the error for a restore that needs them."""

    first: Index
    failure: str


@dataclass(frozen=True, slots=True)
class Cutoff:
    """The last entry of a group's log that belongs to a point in time."""

    last: Index
    failure: str = ""  # This explains why the entry may be wrong. It is empty if the entry is proven.


async def read_history(
    store: Store,
    manifest: Manifest,
    group: ArchivedGroup,
    log: ArchivedLog,
    applied: SnapshotMeta,
    at_ms: int,
    is_final: bool = False,
    has_cluster_time: bool = False,
) -> History:
    """Read what a restore of `at_ms` needs after `applied`, the group's last entry in the backup.

    `has_cluster_time` says whether the group had reached `Feature.CLUSTER_TIME` at that entry.
    Raises Damaged if the log cannot be compared with the backup, and BackupError if the store fails.
    """
    history = History(group, applied.index, log, is_final)
    await _check_same_log(store, group, log, applied)
    anchor = None
    part = manifest.find_group(group.gid, group.incarnation)
    if part is not None and part.clock_ms:
        anchor = Sample(applied.index, applied.term, part.clock_ms, manifest.time_ms)
    await history.read(store, at_ms, anchor, has_cluster_time)
    return history


async def _check_same_log(store: Store, group: ArchivedGroup, log: ArchivedLog, applied: SnapshotMeta) -> None:
    """Raise Damaged if the backup, which ends at `applied`, may have entries that the group's log has lost."""
    segment = next((each for each in log.segments if each.first <= applied.index <= each.last), None)
    if segment is not None:
        entries = await segment.entries(store)
        is_same_log = entries[applied.index - segment.first].term == applied.term
    elif log.fork_corruption is not None and applied.index < log.segments[0].first:
        raise log.fork_corruption
    elif log.watermark is not None and log.watermark.last_index < applied.index:
        # Terms ascend along a log, so an earlier entry with a later term belongs to another one.
        is_same_log = log.watermark.term <= applied.term and not log.has_forked
    else:
        # No entry can be compared. After a fork, the backup may be of the replaced log.
        is_same_log = applied.index == 0 or not log.has_forked
    if not is_same_log:
        raise Damaged(
            f"the backup does not belong to the log that group {group.gid} has had since `shardkv "
            "recover`: choose an older backup by its id, or a backup from after the recovery"
        )


class History:
    """The archived entries of one group after entry `after`."""

    def __init__(self, group: ArchivedGroup, after: Index, log: ArchivedLog, is_final: bool = False) -> None:
        """With `is_final`, any time from the watermark on gets all entries, as after the loss of the group."""
        self.group = group
        self.after = after
        self._watermark = log.watermark
        self._watermark_corruption = log.watermark_corruption
        self._recovered_ms = log.recovered_ms
        self._is_final = is_final
        self._subject = f"the archive of group {group.gid} (incarnation {group.incarnation})"
        # These have the entries that the backup lacks, in order. `read` keeps only those that it has verified.
        self.segments: list[Segment] = []
        self.first_gap: Gap | None = None
        self._entry_times = EntryTimes()
        self._has_later_entry = False  # Whether `read` has found an entry that is certainly after its time.
        last = after
        for segment in log.segments:
            if segment.last <= last:
                continue
            if segment.first > last + 1:
                missing = _format_range(last + 1, segment.first - 1)
                self._add_gap(last + 1, f"{self._subject} has a gap: entries {missing} are missing")
            self.segments.append(segment)
            last = segment.last
        if log.watermark is not None and log.watermark.last_index > last:
            missing = _format_range(last + 1, log.watermark.last_index)
            self._add_gap(last + 1, f"{self._subject} lacks entries {missing}, its last ones")
        self.last = last  # The last entry that the backup or a segment has.

    @property
    def watermark(self) -> Watermark | None:
        return self._watermark

    def _add_gap(self, first: Index, reason: str) -> None:
        if self.first_gap is None or first < self.first_gap.first:
            self.first_gap = Gap(first, f"{reason}. {GAP_ADVICE}")

    def _is_at_end(self, until_ms: int) -> bool:
        """Whether this time gets all archived entries, whatever their timestamps."""
        return self._is_final and self._watermark is not None and until_ms >= self._watermark.time_ms

    # ---- Reading

    async def read(
        self, store: Store, at_ms: int, backup_anchor: Sample | None, has_cluster_time: bool
    ) -> None:
        """Prepare `cutoff` for the times within `WINDOW_MS` of `at_ms`. Raises BackupError."""
        earliest_ms, latest_ms = at_ms - WINDOW_MS, at_ms + WINDOW_MS
        watermark, end_anchor = self._watermark, None
        if watermark is not None and watermark.clock_ms:
            end_anchor = Sample(watermark.last_index, watermark.term, watermark.clock_ms, watermark.time_ms)
        samples = LogSamples(at_ms + TOLERANCE_MS, backup_anchor, end_anchor)
        if has_cluster_time:
            samples.exact_from = self.after + 1
        self.segments = await self._scan(store, samples, to_end=self._is_at_end(latest_ms))
        self._has_later_entry = samples.has_passed_target
        # The samples that were kept locate the time only roughly, so all entries there are added. That may
        # shift the estimate. The loop ends, because each pass completes at least one more segment.
        completed: set[Segment] = set()
        while True:
            times = self._entry_times = samples.estimate()
            before = times.last_entry_at(earliest_ms)
            beyond = times.next_after(times.last_entry_at(latest_ms)) or self.last
            lacking = [each for each in self._segments_with(before, beyond) if each not in completed]
            if not lacking:
                return
            async for entries in _read_segments(store, lacking):
                samples.keep(samples_in(entries, self.after))
            completed.update(lacking)

    async def _scan(self, store: Store, samples: LogSamples, to_end: bool) -> list[Segment]:
        """Add timestamps until `samples` has enough. Returns the intact segments up to there."""
        intact = []
        last = self.after
        reads = read_ahead(partial(self._try_reading, store), self.segments, READ_AHEAD_OBJECTS)
        async with aclosing(reads):
            async for segment, result in reads:
                if not isinstance(result, BackupError):
                    samples.find_cluster_time(result.entries)
                    samples.add_readings(result.readings)
                    for sample in samples_in(result.entries, last):
                        samples.add(sample)
                    intact.append(segment)
                    last = segment.last
                    if samples.is_sufficient and not to_end:
                        break
                    continue
                self._add_gap(last + 1, str(result))
                if samples.has_passed_target and not to_end:
                    break
                # The entries behind a corrupt segment may still show that a clock before it was wrong. But any
                # other failure may be an outage of the store, which must not affect the estimate.
                if not isinstance(result, Damaged):
                    raise result
        return intact

    async def _try_reading(self, store: Store, segment: Segment) -> tuple[Segment, pb.LogChunk | BackupError]:
        """Return a segment with its content, or with the reason why it is unusable."""
        try:
            chunk = await segment.read(store)
        except BackupError as error:
            return segment, error
        watermark = self._watermark
        if watermark is not None and segment.first <= watermark.last_index <= segment.last:
            term = chunk.entries[watermark.last_index - segment.first].term
            if watermark.term not in (0, term):  # In format 1, the term is unknown, and given as 0.
                return segment, Damaged(
                    f"{store.url}: {segment.name} does not belong to the log of its watermark: entry "
                    f"{watermark.last_index} has term {term}, not {watermark.term}"
                )
        return segment, chunk

    def _segments_with(self, after: Index, until: Index) -> list[Segment]:
        """The segments that have any entry in (after, until]."""
        return [each for each in self.segments if max(after + 1, each.first) <= min(until, each.last)]

    def entries(self, store: Store, after: Index, until: Index) -> AsyncGenerator[Sequence[pb.LoggedEntry]]:
        """Yield all entries in (after, until], and possibly some around them. Raises Damaged."""
        return _read_segments(store, self._segments_with(after, until))

    async def transaction_events(self, store: Store, after: Index, until: Index) -> list[EntryEvents]:
        """The two-phase commit events of the entries in (after, until]. Raises Damaged."""
        events: list[EntryEvents] = []
        async for entries in self.entries(store, after, until):
            events += events_in(entry for entry in entries if after < entry.index <= until)
        return events

    # ---- The last entry at a time

    def contradictions_near(self, at_ms: int) -> list[int]:
        """The times within `WINDOW_MS` of this one at which the entries' clocks contradict each other."""
        return [each for each in self._entry_times.contradictions_ms() if abs(each - at_ms) <= WINDOW_MS]

    def cutoff(self, until_ms: int) -> Cutoff:
        """Find the last entry at a point in time, and check that the archive proves it to be the last."""
        is_at_end = self._is_at_end(until_ms)
        last = self.last if is_at_end else max(self.after, self._entry_times.last_entry_at(until_ms))
        subject = self._subject
        if self._watermark is None and not self._has_later_entry:
            if self._watermark_corruption is not None:
                return Cutoff(self.after, str(self._watermark_corruption))
            return Cutoff(
                self.after,
                f"{subject} has no watermark, so it is unknown where it ends: let `shardkv backup archive` "
                "run, or choose the moment of a backup (`shardkv backup list`)",
            )
        gap = self.first_gap
        if gap is not None:
            # Only an entry that was written after that time, and comes before every gap, proves that none of
            # the missing entries is needed.
            is_before_gap = 0 < self._entry_times.next_after(last) < gap.first
            if not is_before_gap:
                return Cutoff(min(last, gap.first - 1), gap.failure)
        if is_at_end or self._watermark is None:
            return Cutoff(last)
        if self._recovered_ms is not None:
            # No later watermark will come, so the entries after the last one count too.
            end_ms = max(self._watermark.time_ms, self._entry_times.last_ms())
            if until_ms <= end_ms:
                return Cutoff(last)
            later = f"{format_time(self._recovered_ms)} or later" if self._recovered_ms else "a newer backup"
            return Cutoff(
                last,
                f"{subject} ends at {format_time(end_ms)}, and later writes may have been lost in `shardkv "
                f"recover`: choose `--at {format_time(end_ms)}` for everything that was archived before the "
                f"failure, or {later} for the state after the recovery",
            )
        if not self._watermark.time_ms:
            return Cutoff(
                last,
                f"{subject} is empty or incomplete, because no archiver has read that group's log to its end: "
                "if the group still has its data, start it and run `shardkv backup archive`. Otherwise choose "
                "a time that `shardkv backup list` offers",
            )
        if until_ms > self._watermark.time_ms:
            return Cutoff(
                last,
                f"{subject} ends at {format_time(self._watermark.time_ms)}: "
                "choose an earlier moment, or let `shardkv backup archive` catch up",
            )
        return Cutoff(last)


def _read_segments(store: Store, segments: Sequence[Segment]) -> AsyncGenerator[Sequence[pb.LoggedEntry]]:
    return read_ahead(lambda segment: segment.entries(store), segments, READ_AHEAD_OBJECTS)


def _format_range(first: Index, last: Index) -> str:
    return f"{first} to {last}" if last > first else f"{first}"
