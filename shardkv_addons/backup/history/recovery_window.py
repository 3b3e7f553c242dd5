"""Computes the recovery window of a backup: the latest time that `restore --at` accepts with the archive.

The window ends at the latest time at which each group either has its log archived without a gap, or had no
shard. The watermarks say when that was (`archiving/watermarks.py`). So a window continues after a group has
left, even if a part of that group's log is missing. `gaps` lists those periods, and `final_gaps` the gaps that
end a window.

This reads the watermarks and the names of the segments, and single segments only at a gap or after `shardkv
recover`. So it is cheap enough for `backup list`, but only `archive_check.py` proves that the segments are
intact.
"""

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from shardkv.wire.util.text import MAX_TIME_MS
from shardkv_addons.backup.history.archive import (
    ArchivedGroup,
    ArchivedLog,
    Segment,
    Series,
    SeriesEnd,
    Watermark,
    gap_directory,
    list_group,
    log_at,
    log_before_gap,
    read_all_ends,
    wall_ms_of,
)
from shardkv_addons.backup.history.incidents import count_recoveries, has_replaced_entries
from shardkv_addons.backup.history.log_reader import History
from shardkv_addons.backup.manifest import Damaged, GroupBackup, Manifest
from shardkv_addons.backup.stores.clusters import read_config
from shardkv_addons.backup.stores.store import Store


class _Start(NamedTuple):
    """Where a backup leaves a group's log, as in `GroupBackup`. The numbers are 0 if it lacks the group."""

    cluster: str
    group: ArchivedGroup
    state_index: int = 0
    term: int = 0
    last: int = 0

    @classmethod
    def of(cls, manifest: Manifest, group: ArchivedGroup) -> _Start:
        part = manifest.find_group(group.gid, group.incarnation)
        if part is None:
            return cls(manifest.cluster, group)
        return cls(manifest.cluster, group, part.index, part.term, part.last)


class Gap(NamedTuple):
    """The times between these two, both excluded, may need a part of a group's log that is not archived."""

    after_ms: int
    before_ms: int
    gid: int


class RecoveryWindows:
    """Computes recovery windows. It reads each watermark once, and keeps the names of only one group."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._clusters: dict[str, dict[ArchivedGroup, list[SeriesEnd]]] = {}
        self._group_ends: dict[_Start, int] = {}  # This caches `_group_end_ms`.
        self._rejected: dict[tuple[str, int], dict[ArchivedGroup, int]] = {}  # This caches `_rejecting`.
        self._directories: dict[str, set[str]] = {}  # This caches each cluster's listing for `_ends_at_gap`.
        self.damaged: list[Damaged] = []

    async def prepare(self, manifests: Sequence[Manifest]) -> None:
        """List each group once for all of these backups, and not in each `end_ms`. Raises BackupError."""
        needed_by: dict[tuple[str, ArchivedGroup], list[Manifest]] = {}
        for manifest in manifests:
            for group in await self.groups_after(manifest):
                if _Start.of(manifest, group) not in self._group_ends:
                    needed_by.setdefault((manifest.cluster, group), []).append(manifest)
        for (_, group), backups in needed_by.items():
            await self._find_group_ends(group, backups)

    async def furthest(self, backups: Sequence[Manifest]) -> tuple[Manifest, int]:
        """The newest of the backups, given oldest first, that reach the latest time, and that time.

        Raises BackupError.
        """
        best = backups[-1]
        best_ms = await self.end_ms(best) or best.time_ms
        for manifest in reversed(await self._prepare_rivals(backups[:-1], best_ms)):
            end_ms = await self.end_ms(manifest) or manifest.time_ms
            if end_ms > best_ms:
                best, best_ms = manifest, end_ms
        return best, best_ms

    async def any_ends_after(self, backups: Sequence[Manifest], time_ms: int) -> bool:
        """Whether the window of any backup, given oldest first, ends after this time. Raises BackupError."""
        # The newest backup is tried alone, because it needs the shortest listing.
        for candidates in (backups[-1:], backups[:-1]):
            for manifest in await self._prepare_rivals(candidates, time_ms):
                if (await self.end_ms(manifest) or 0) > time_ms:
                    return True
        return False

    async def _prepare_rivals(self, backups: Sequence[Manifest], time_ms: int) -> list[Manifest]:
        """Select and `prepare` the backups whose windows may end after this time.

        An older backup reaches further than one whose last writes were lost in `shardkv recover`. But usually
        the watermarks rule that out, so that the earlier part of the archive is not listed.
        """
        rivals = [manifest for manifest in backups if await self._max_end_ms(manifest) > time_ms]
        await self.prepare(rivals)
        return rivals

    async def _max_end_ms(self, manifest: Manifest) -> int:
        """An upper bound of the window's end, from the watermarks alone. Raises BackupError."""
        return min(await self.covered_times_ms(manifest), default=MAX_TIME_MS)

    async def covered_times_ms(self, manifest: Manifest) -> list[int]:
        """The times that the watermarks of all remaining groups cover, even of those that the backup lacks."""
        groups = await self.groups_after(manifest)
        if groups_in(manifest).isdisjoint(groups):
            return []  # The archive is of another cluster with the same name.
        remaining = [ends[-1] for ends in groups.values() if not has_left(ends)]
        return [end.watermark.covered_ms for end in remaining if end.watermark]

    async def end_ms(self, manifest: Manifest) -> int | None:
        """The window's end in ms, or None if the archive does not go past the backup. Raises BackupError."""
        archived = await self.series_by_group(manifest.cluster)
        unarchived = groups_in(manifest) - archived.keys()
        if not archived or (unarchived and not await self.had_left(unarchived, manifest)):
            return None
        groups = await self.groups_after(manifest)
        ends = {group: await self._checked_end_ms(group, manifest) for group in groups}
        # The archive of a departed group never advances, so the window ends there only if no group remains.
        until_ms = min(ends.values(), default=0) if all(map(has_left, groups.values())) else MAX_TIME_MS
        # A time that suits one group may lie in a gap of another, or between its failure and its recovery.
        while manifest.time_ms < until_ms:
            covered_ms = min(
                _last_covered_ms(until_ms, ends[group], all_series[-1].watermark)
                for group, all_series in groups.items()
            )
            if covered_ms < until_ms:
                until_ms = covered_ms
            elif rejecting := await self._rejecting(manifest.cluster, until_ms):
                until_ms = min(rejecting.values())
            else:
                return until_ms if until_ms < MAX_TIME_MS else None
        return None

    async def gaps(self, manifest: Manifest) -> list[Gap]:
        """The periods that the backup's window excludes, the earliest first. Raises BackupError."""
        end_ms = await self.end_ms(manifest)
        if end_ms is None:
            return []
        gaps = []
        for group, all_series in (await self.groups_after(manifest)).items():
            watermark = all_series[-1].watermark
            if watermark is None:
                continue
            log_end_ms = await self._checked_end_ms(group, manifest)
            is_interrupted = log_end_ms < watermark.time_ms
            if is_interrupted or watermark.unread_from_ms:
                after_ms = max(manifest.time_ms, log_end_ms if is_interrupted else watermark.unread_from_ms)
                if after_ms < min(watermark.absent_from_ms, end_ms):
                    gaps.append(Gap(after_ms, watermark.absent_from_ms, group.gid))
        return sorted(gaps)

    async def final_gaps(self, manifest: Manifest) -> list[Gap]:
        """The gaps beyond which no time can be restored from this backup. Raises BackupError."""
        groups = await self.groups_after(manifest)
        if groups_in(manifest).isdisjoint(groups):
            return []  # The archive is of another cluster with the same name.
        gaps = []
        for group, all_series in groups.items():
            end = all_series[-1]
            if end.watermark is None or end.watermark.has_left:
                continue
            log_end_ms = await self._checked_end_ms(group, manifest)
            after_ms = max(manifest.time_ms, log_end_ms, end.watermark.absent_until_ms)
            if after_ms < end.watermark.time_ms or await self._ends_at_gap(manifest, end):
                gaps.append(Gap(after_ms, MAX_TIME_MS, group.gid))
        return sorted(gaps)

    async def _ends_at_gap(self, manifest: Manifest, end: SeriesEnd) -> bool:
        """Whether a gap follows the backup and the watermark, which stays until an entry follows the gap."""
        cluster = manifest.cluster
        if end.watermark is None or end.watermark.last_index < _Start.of(manifest, end.group).last:
            return False
        if cluster not in self._directories:
            self._directories[cluster] = await self._store.directories(f"archive/{cluster}/")
        return gap_directory(end.group, end.watermark.last_index) in self._directories[cluster]

    async def limiting_gids(self, manifest: Manifest, end_ms: int) -> list[int]:
        """The groups because of which the backup's window ends at this time. Raises BackupError."""
        archived = await self.series_by_group(manifest.cluster)
        limiting = {
            *(groups_in(manifest) - archived.keys()),
            *await self._rejecting(manifest.cluster, end_ms + 1),
        }
        for group, all_series in (await self.groups_after(manifest)).items():
            log_end_ms = await self._checked_end_ms(group, manifest)
            if _last_covered_ms(end_ms + 1, log_end_ms, all_series[-1].watermark) <= end_ms:
                limiting.add(group)
        return sorted({group.gid for group in limiting})

    async def groups_after(self, manifest: Manifest) -> dict[ArchivedGroup, list[SeriesEnd]]:
        """The groups that are in the backup, or have belonged to the archive at any time since."""
        backed_up = groups_in(manifest)
        groups = {}
        for group, all_series in (await self.series_by_group(manifest.cluster)).items():
            watermark = all_series[-1].watermark
            if group not in backed_up and watermark is not None and watermark.ends_before(manifest.time_ms):
                continue  # The group had left before the backup, or is of another cluster with this name.
            groups[group] = all_series
        return groups

    async def had_left(self, groups: Collection[ArchivedGroup], manifest: Manifest) -> bool:
        """Whether these groups of a backup had left its shard map, and were only giving away their shards."""
        config = await read_config(self._store, manifest)
        members = {ArchivedGroup(each.gid, f"{each.incarnation:016x}") for each in config.groups}
        is_known = bool(members) and all(each.incarnation for each in config.groups)
        return is_known and members.isdisjoint(groups)

    async def _rejecting(self, cluster: str, at_ms: int) -> dict[ArchivedGroup, int]:
        """The groups with shards that are between two series at this time, each with the end of the first."""
        archived = await self.series_by_group(cluster)
        forked = [
            group
            for group, series in archived.items()
            if len(series) > 1 and not _is_absent(series[-1].watermark, at_ms)
        ]
        if not forked:
            return {}
        if (cluster, at_ms) not in self._rejected:
            rejecting = {}
            for group in forked:
                log = await log_at(self._store, await list_group(self._store, cluster, archived[group]), at_ms)
                if log.recovered_ms is not None and log.watermark is not None:
                    rejecting[group] = log.watermark.time_ms
            self._rejected[cluster, at_ms] = rejecting
        return self._rejected[cluster, at_ms]

    async def last_end_ms(self, manifest: Manifest, is_wanted: Callable[[SeriesEnd], bool]) -> int | None:
        """The latest time to which the archive of any wanted group continues the backup. Raises BackupError.

        `is_wanted` gets the newest series of each group. The result is None if none goes past the backup.
        """
        ends = [0]
        for group, all_series in (await self.series_by_group(manifest.cluster)).items():
            if is_wanted(all_series[-1]):
                ends.append(await self._checked_end_ms(group, manifest))
        return max(ends) if manifest.time_ms < max(ends) <= MAX_TIME_MS else None

    async def watermark_times_ms(self, manifest: Manifest) -> list[int]:
        """The times at which the archives of the backup's remaining groups end, regardless of gaps."""
        archived = await self.series_by_group(manifest.cluster)
        groups = [ArchivedGroup(gid, group_backup.incarnation) for gid, group_backup in manifest.all_groups()]
        watermarks = [archived[group][-1].watermark for group in groups if group in archived]
        return [watermark.time_ms for watermark in watermarks if watermark and not watermark.has_left]

    async def _checked_end_ms(self, group: ArchivedGroup, manifest: Manifest) -> int:
        start = _Start.of(manifest, group)
        if start not in self._group_ends:
            await self._find_group_ends(group, [manifest])
        return self._group_ends[start]

    async def _find_group_ends(self, group: ArchivedGroup, backups: Sequence[Manifest]) -> None:
        """List a group from the earliest of these backups of its cluster on, and cache its end for each."""
        cluster = backups[0].cluster
        starts = {_Start.of(manifest, group): manifest for manifest in backups}
        archived = await self.series_by_group(cluster)
        since = min(start.state_index for start in starts)
        all_series = await list_group(self._store, cluster, archived[group], since)
        for start, manifest in starts.items():
            group_backup = manifest.find_group(group.gid, group.incarnation)
            try:
                self._group_ends[start] = await self._group_end_ms(all_series, group_backup)
            except Damaged as error:
                self._record_error(error)
                self._group_ends[start] = 0

    async def series_by_group(self, cluster: str) -> dict[ArchivedGroup, list[SeriesEnd]]:
        """The ends of each group's series, oldest first."""
        if cluster not in self._clusters:
            self._clusters[cluster] = await read_all_ends(self._store, cluster)
            for all_series in self._clusters[cluster].values():
                for series in all_series:
                    if series.corruption is not None:
                        self._record_error(series.corruption)
        return self._clusters[cluster]

    async def segments_of(self, cluster: str, end: SeriesEnd) -> Sequence[Segment]:
        """List one whole series of `series_by_group`. Raises BackupError."""
        listed = await list_group(self._store, cluster, [end])
        return listed[0].segments if listed else ()

    async def _group_end_ms(self, all_series: Sequence[Series], group_backup: GroupBackup | None) -> int:
        """The time up to which a group's log continues the backup without a gap, or 0. Raises Damaged."""
        after = group_backup.last if group_backup is not None else 0
        for number, series in reversed(list(enumerate(all_series))):
            group, watermark = series.group, series.watermark
            if watermark is None:
                continue
            log = _whole_log(series, all_series[:number])
            is_after_fork = group.series > 0
            if is_after_fork and group_backup is not None and not await self._continues(log, group_backup):
                continue
            if group_backup and count_recoveries(watermark.term) > count_recoveries(group_backup.term):
                if await has_replaced_entries(self._store, log, group_backup):
                    continue
            history = History(group, after, ArchivedLog(log, watermark))
            if history.first_gap is None:
                return watermark.time_ms
            first_missing = history.first_gap.first
            if number > 0 and series.segments and first_missing < series.segments[0].first:
                continue  # The survivor may have compacted its log, so the previous series reaches further.
            earlier = await log_before_gap(self._store, ArchivedLog(log, watermark), after)
            proven_ms = earlier.time_ms if earlier is not None else 0
            before_gap = [segment for segment in history.segments if segment.last < first_missing]
            entries = await before_gap[-1].entries(self._store) if before_gap else ()
            # An entry also proves that the gap is later than the times before it.
            for entry in reversed(entries):
                wall_ms = wall_ms_of(entry)
                if wall_ms:
                    return max(proven_ms, wall_ms - 1)
            return proven_ms
        return 0

    async def _continues(self, log: Sequence[Segment], group_backup: GroupBackup) -> bool:
        """Whether the backup is of this log, and not of one that `shardkv recover` has replaced."""
        for segment in log:
            if segment.first <= group_backup.index <= segment.last:
                entries = await segment.entries(self._store)
                return entries[group_backup.index - segment.first].term == group_backup.term
        return False

    def _record_error(self, error: Damaged) -> None:
        if str(error) not in map(str, self.damaged):
            self.damaged.append(error)


def groups_in(manifest: Manifest) -> set[ArchivedGroup]:
    return {ArchivedGroup(gid, group_backup.incarnation) for gid, group_backup in manifest.all_groups()}


def _is_absent(watermark: Watermark | None, at_ms: int) -> bool:
    return watermark is not None and watermark.is_absent_at(at_ms)


def _last_covered_ms(until_ms: int, log_end_ms: int, watermark: Watermark | None) -> int:
    """The last time up to `until_ms` at which a group had no shard, or that its usable log reaches."""
    if until_ms <= log_end_ms or _is_absent(watermark, until_ms):
        return until_ms
    if watermark is None:
        return log_end_ms
    covered_ms = log_end_ms
    if watermark.absent_until_ms < until_ms:
        covered_ms = max(covered_ms, watermark.absent_until_ms)
    before_gap_ms = min(until_ms, watermark.unread_from_ms)
    if watermark.time_ms < before_gap_ms:
        # The group has left before any of its log since its join was read. It had no shard until its gap began.
        covered_ms = max(covered_ms, before_gap_ms)
    return covered_ms


def has_left(all_series: Sequence[SeriesEnd]) -> bool:
    """Whether the archiver has found that the group with these series is drained or lost."""
    watermark = all_series[-1].watermark
    return watermark is not None and watermark.has_left


def _whole_log(series: Series, earlier: Sequence[Series]) -> list[Segment]:
    """The segments of a series, after those that it shares with the earlier series of its group."""
    if not series.segments:
        return []
    start = series.segments[0].first
    shared = [segment for each in earlier for segment in each.segments if segment.last < start]
    return sorted([*shared, *series.segments], key=lambda segment: segment.first)
