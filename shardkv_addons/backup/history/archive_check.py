"""Verifies the part of the archive that follows a backup: every object is there, and matches its checksum.

A gap that the archiver has recorded is no corruption, and `RecoveryWindows` reports it. Other entries that are
missing cannot be distinguished from a lost object, so they count as one.
"""

from contextlib import aclosing

from shardkv.raft import Index
from shardkv_addons.backup.history.archive import (
    READ_AHEAD_OBJECTS,
    ArchivedGroup,
    Series,
    check_listing,
    gap_directory,
    list_group,
)
from shardkv_addons.backup.history.recovery_window import RecoveryWindows, groups_in
from shardkv_addons.backup.manifest import Damaged, Manifest
from shardkv_addons.backup.stores.read_ahead import read_ahead
from shardkv_addons.backup.stores.store import Store


class ArchiveCheck:
    """Reads each segment only once, so that the schedule can repeat the check while the archive grows."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._read_until: dict[ArchivedGroup, Index] = {}  # The last verified entry of each series.
        self.segments = 0  # The number of segments that have been read.

    async def verify(self, manifest: Manifest) -> None:
        """Raises Damaged, BackupError."""
        windows = RecoveryWindows(self._store)
        groups = await windows.groups_after(manifest)
        if groups_in(manifest).isdisjoint(groups):
            return  # Nothing is archived, or only another cluster with the same name.
        for group, ends in groups.items():
            part = manifest.find_group(group.gid, group.incarnation)
            # A restore also reads the entry of the backup's state, which proves that both are of the same log.
            since, after = (part.index, part.last) if part else (0, 0)
            for series in await list_group(self._store, manifest.cluster, ends, since):
                await self._check_complete(manifest.cluster, series, after)
                await self._read_segments(series, since)
        is_continued = max(await windows.watermark_times_ms(manifest), default=0) > manifest.time_ms
        watermarked = {group for group, ends in groups.items() if any(end.watermark for end in ends)}
        lacking = groups_in(manifest) - watermarked
        has_segments = not lacking.isdisjoint(groups)
        if lacking and (is_continued or has_segments) and not await windows.had_left(lacking, manifest):
            raise Damaged(f"{self._store.url}: the archive has no watermark of group {min(lacking).gid}")

    async def _check_complete(self, cluster: str, series: Series, after: Index) -> None:
        """Raise Damaged if the series lacks an entry between `after` and its watermark."""
        if series.corruption is not None:
            raise series.corruption
        if series.watermark is None:
            return
        if series.group.series > 0 and series.segments:  # The previous series has the entries before a fork.
            after = max(after, series.segments[0].first - 1)
        end = series.watermark.last_index + 1
        archived = 0  # The last entry of the segments so far.
        for first, last in [*((each.first, each.last) for each in series.segments), (end, end)]:
            first_missing = max(after, archived) + 1
            if first_missing < min(first, end) and not await self._has_gap_record(cluster, series, archived):
                await check_listing(self._store, cluster, series.group)
                raise Damaged(
                    f"{self._store.url}: the archive of group {series.group.gid} lacks its entries "
                    f"{first_missing} to {first - 1}"
                )
            archived = max(archived, last)

    async def _has_gap_record(self, cluster: str, series: Series, last: Index) -> bool:
        return gap_directory(series.group, last) in await self._store.directories(f"archive/{cluster}/")

    async def _read_segments(self, series: Series, since: Index) -> None:
        first = max(since, self._read_until.get(series.group, -1) + 1)
        unread = [segment for segment in series.segments if segment.last >= first]
        reads = read_ahead(lambda segment: segment.entries(self._store), unread, READ_AHEAD_OBJECTS)
        async with aclosing(reads):
            async for entries in reads:
                self._read_until[series.group] = entries[-1].index
                self.segments += 1
