"""Reads one group's archived log for a restore, and finds its last entry at a point in time.

The watermark states the last entry that the archive should have. `History` compares that with the existing
objects. It reports entries that are missing in the middle, at the end, or right after the backup, and a
restore that would need them is rejected.

A time before a gap can be restored if some entry before the gap was written after that time. If entries are
missing at the end, no time can be restored, because the missing entries might show that an earlier wall clock
was wrong.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass

from shardkv import shardkv_pb2 as pb
from shardkv.backup.archive import ArchivedGroup, Segment, Watermark
from shardkv.backup.consistent_cut import EntryEvents, events_in
from shardkv.backup.entry_times import EntryTimes
from shardkv.backup.manifest import (
    Damaged,
    format_time,
)
from shardkv.backup.store import Store
from shardkv.raft.machine import unstamp
from shardkv.raft.protocol.messages import Entry, EntryKind, Index, Term

Gap = tuple[Index, Index]  # A gap is given by its first and last missing entry.


@dataclass(frozen=True, slots=True)
class Cutoff:
    """The last entry of a group's log that belongs to a point in time."""

    last: Index
    failure: str = ""  # This explains why the entry may be wrong. It is empty if the entry is proven.


class History:
    """The archived entries of one group after entry `after`."""

    def __init__(
        self,
        group: ArchivedGroup,
        after: Index,
        segments: Sequence[Segment],
        watermark: Watermark | None,
        term: Term = 0,
        has_forked: bool = False,
        recovered_ms: int | None = None,
        is_final: bool = False,
    ) -> None:
        """`term` is the term of entry `after`, the backup's last one.

        `has_forked` and `recovered_ms` are as in `archive.ArchivedLog`. With `is_final`, any time from the
        watermark on gets all archived entries, as after the loss of the group.
        """
        self.group = group
        self.after = after
        self._watermark = watermark
        self._term = term
        self._has_forked = has_forked
        self._recovered_ms = recovered_ms
        self._is_final = is_final
        # This segment has the backup's last entry, whose term shows whether both are of the same log.
        self._overlapping_segment = next(
            (segment for segment in segments if segment.first <= after <= segment.last), None
        )
        self._backup_diverges = False  # Whether the backup has entries that the group's log has lost.
        self.segments: list[Segment] = []  # These have the entries that the backup lacks, in order.
        self.gaps: list[Gap] = []  # These lie before or between the segments, in order.
        self.missing_end: Gap | None = None  # The watermark covers these entries, but no segment has them.
        self._entry_times = EntryTimes()
        last = after
        for segment in segments:
            if segment.last <= last:
                continue
            if segment.first > last + 1:
                self.gaps.append((last + 1, segment.first - 1))
            self.segments.append(segment)
            last = segment.last
        if watermark is not None and watermark.last_index > last:
            self.missing_end = (last + 1, watermark.last_index)
        self.last = last  # The last entry that the backup or a segment has.

    def anchor(self, clock_ms: int, wall_ms: int) -> None:
        """Add the backup's time as a reference point, given by the group's time and by the wall clocks."""
        if clock_ms:
            self._entry_times.anchor(clock_ms, wall_ms)

    async def read(self, store: Store) -> None:
        """Read the timestamps of all entries, and check that the log continues the backup. Raises Damaged."""
        self._backup_diverges = await self._is_backup_of_other_log(store)
        watermark = self._watermark
        # The watermark's time is an anchor. It must be added in log order, right after the watermark's entry.
        pending_anchor = watermark if watermark is not None and watermark.clock_ms else None
        last = self.after
        for segment in self.segments:
            for item in await segment.entries(store):
                # The watermark's entry must have its term. In format 1, that is unknown, and given as 0.
                if watermark and item.index == watermark.last_index and watermark.term not in (0, item.term):
                    raise Damaged(
                        f"{store.url}: {segment.name} does not belong to the log of its watermark: entry "
                        f"{item.index} has term {item.term}, not {watermark.term}"
                    )
                if item.index <= last:
                    continue  # The backup or an earlier segment has this entry too.
                last = item.index
                stamp, command = unstamp(Entry(item.index, item.term, EntryKind(item.kind), item.data))
                if not command:
                    continue
                if pending_anchor is not None and item.index > pending_anchor.last_index:
                    self._entry_times.anchor(pending_anchor.clock_ms, pending_anchor.time_ms)
                    pending_anchor = None
                self._entry_times.add(item.index, item.term, *stamp)
        if pending_anchor is not None:
            self._entry_times.anchor(pending_anchor.clock_ms, pending_anchor.time_ms)

    async def _is_backup_of_other_log(self, store: Store) -> bool:
        """Whether the backup has entries that the group's log has lost. Raises Damaged."""
        segment = self._overlapping_segment
        if segment is None:
            # No entry can be compared. After a fork, the backup may be of the replaced log.
            return self.after > 0 and self._has_forked
        entries = await segment.entries(store)
        return entries[self.after - segment.first].term != self._term

    async def entries(
        self, store: Store, after: Index, until: Index
    ) -> AsyncIterator[Sequence[pb.LoggedEntry]]:
        """Yield all entries in (after, until], and possibly some around them. Raises Damaged."""
        for segment in self.segments:
            if segment.last > after and segment.first <= until:
                yield await segment.entries(store)

    async def transaction_events(self, store: Store, after: Index, until: Index) -> list[EntryEvents]:
        """The two-phase commit events of the entries in (after, until]. Raises Damaged."""
        events: list[EntryEvents] = []
        async for entries in self.entries(store, after, until):
            events += events_in(entry for entry in entries if after < entry.index <= until)
        return events

    def cutoff(self, until_ms: int) -> Cutoff:
        """Find the last entry at a point in time, and check that the archive proves it to be the last."""
        last = max(self.after, self._entry_times.last_entry_at(until_ms))
        is_at_end = self._is_final and self._watermark is not None and until_ms >= self._watermark.time_ms
        if is_at_end:
            last = self.last
        subject = f"the archive of group {self.group.gid} (incarnation {self.group.incarnation})"
        if self._backup_diverges:
            return Cutoff(
                self.after,
                f"the backup does not belong to the log that group {self.group.gid} has had since `shardkv "
                "recover`: choose an older backup by its id, or a backup from after the recovery",
            )
        if self.missing_end is not None:
            return Cutoff(
                min(last, self.last), f"{subject} lacks entries {_format_gap(self.missing_end)}, its last ones"
            )
        if self._watermark is None:
            return Cutoff(
                self.after,
                f"{subject} has no watermark, so it is unknown where it ends: let `shardkv backup archive` "
                "run, or choose the moment of a backup (`shardkv backup list`)",
            )
        if self.gaps:
            first_missing, _ = self.gaps[0]
            # Only an entry that was written after that time, and comes before every gap, proves that none of
            # the missing entries is needed.
            following = self._entry_times.next_after(last)
            is_before_gap = last < first_missing - 1 and 0 < following <= first_missing
            if not is_before_gap:
                return Cutoff(
                    min(last, first_missing - 1),
                    f"{subject} has a gap: entries {_format_gap(self.gaps[0])} are missing. "
                    "Restore an earlier moment, or use a backup from after the gap",
                )
        if is_at_end:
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
        if until_ms > self._watermark.time_ms:
            return Cutoff(
                last,
                f"{subject} ends at {format_time(self._watermark.time_ms)}: "
                "choose an earlier moment, or let `shardkv backup archive` catch up",
            )
        return Cutoff(last)


def _format_gap(gap: Gap) -> str:
    first, last = gap
    return f"{first} to {last}" if last > first else f"{first}"
