"""Computes the recovery window of a backup: the latest time that `restore --at` accepts with the archive.

This reads the watermarks and the names of the segments, and single segments only at a gap or after `shardkv
recover`. So it is cheap enough for `backup list`, but only a restore proves that every segment is intact.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from shardkv.backup.archive import (
    ArchivedGroup,
    History,
    Segment,
    Series,
    read_series,
    wall_ms_of,
)
from shardkv.backup.manifest import MAX_TIME_MS, Damaged, GroupBackup, Manifest
from shardkv.backup.store import Store


class RecoveryWindows:
    """Computes recovery windows. It lists the archive of each cluster once, for any number of backups."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._clusters: dict[str, dict[ArchivedGroup, list[Series]]] = {}
        self.damaged: list[Damaged] = []

    async def end_ms(self, manifest: Manifest) -> int | None:
        """The window's end in ms, or None if the archive does not go past the backup. Raises BackupError."""
        archived = await self._archive(manifest.cluster)
        group_backups = {
            ArchivedGroup(gid, group_backup.incarnation): group_backup
            for gid, group_backup in manifest.groups.items()
        }
        if not group_backups.keys() <= archived.keys():
            return None
        ends, ends_of_departed = list[int](), list[int]()
        for group, all_series in archived.items():
            watermark = all_series[-1].watermark
            if group not in group_backups and watermark is not None and watermark.time_ms < manifest.time_ms:
                continue  # The group had left before the backup, or is of another cluster with this name.
            end_ms = await self._checked_end_ms(all_series, group_backups.get(group))
            (ends_of_departed if watermark is not None and watermark.has_left else ends).append(end_ms)
        until_ms = min(ends or ends_of_departed, default=0)
        return until_ms if manifest.time_ms < until_ms <= MAX_TIME_MS else None

    async def last_end_ms(self, manifest: Manifest, is_wanted: Callable[[Series], bool]) -> int | None:
        """The latest time to which the archive of any wanted group continues the backup. Raises BackupError.

        `is_wanted` gets the newest series of each group. The result is None if none goes past the backup.
        """
        ends = [0]
        for group, all_series in (await self._archive(manifest.cluster)).items():
            if is_wanted(all_series[-1]):
                group_backup = manifest.groups.get(group.gid)
                if group_backup is not None and group_backup.incarnation != group.incarnation:
                    group_backup = None
                ends.append(await self._checked_end_ms(all_series, group_backup))
        return max(ends) if manifest.time_ms < max(ends) <= MAX_TIME_MS else None

    async def watermark_times_ms(self, manifest: Manifest) -> list[int]:
        """The times at which the archives of the backup's remaining groups end, regardless of gaps."""
        archived = await self._archive(manifest.cluster)
        groups = [ArchivedGroup(gid, group_backup.incarnation) for gid, group_backup in manifest.groups.items()]
        watermarks = [archived[group][-1].watermark for group in groups if group in archived]
        return [watermark.time_ms for watermark in watermarks if watermark and not watermark.has_left]

    async def _checked_end_ms(self, all_series: Sequence[Series], group_backup: GroupBackup | None) -> int:
        try:
            return await self._group_end_ms(all_series, group_backup)
        except Damaged as error:
            self._record_error(error)
            return 0

    async def _archive(self, cluster: str) -> dict[ArchivedGroup, list[Series]]:
        """The series of each group, oldest first."""
        if cluster not in self._clusters:
            by_group = self._clusters[cluster] = {}
            for series in await read_series(self._store, cluster):
                if series.corruption is not None:
                    self._record_error(series.corruption)
                by_group.setdefault(series.group.first_series, []).append(series)
        return self._clusters[cluster]

    async def _group_end_ms(self, all_series: Sequence[Series], group_backup: GroupBackup | None) -> int:
        """The time up to which a group's log continues the backup without a gap, or 0. Raises Damaged."""
        after = group_backup.last if group_backup is not None else 0
        older = [segment for series in all_series for segment in series.segments]
        for series in reversed(all_series):
            group, of_series, watermark = series.group, series.segments, series.watermark
            del older[len(older) - len(of_series) :]
            # A series shares the entries before its first segment with the previous series.
            shared = [segment for segment in older if of_series and segment.last < of_series[0].first]
            log = sorted([*shared, *of_series], key=lambda segment: segment.first)
            if watermark is None or (
                group.series and group_backup is not None and not await self._continues(log, group_backup)
            ):
                continue
            history = History(group, after, log, watermark)
            if history.missing_end is not None:
                return 0
            if not history.gaps:
                return watermark.time_ms
            before_gap = [segment for segment in history.segments if segment.last < history.gaps[0][0]]
            entries = await before_gap[-1].entries(self._store) if before_gap else ()
            # A restore needs an entry that is later than its time, as proof that the gap is later too.
            return next(filter(None, map(wall_ms_of, reversed(entries))), 1) - 1
        return 0

    async def _continues(self, log: Sequence[Segment], group_backup: GroupBackup) -> bool:
        """Whether the backup is of this log, and not of one that `shardkv recover` has replaced."""
        for segment in log:
            if segment.first <= group_backup.index <= segment.last:
                return (await segment.entries(self._store))[
                    group_backup.index - segment.first
                ].term == group_backup.term
        return False

    def _record_error(self, error: Damaged) -> None:
        if str(error) not in map(str, self.damaged):
            self.damaged.append(error)
