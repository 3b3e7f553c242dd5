"""Writes the archive's watermarks, which also record which groups belong to the archive (`roster.py`).

A watermark is *open* while its group belongs to the archive, and *closed* afterwards. A new group's watermark
is opened before its log is read, so it names no entry and no time at first. `admission.py` decides when.
"""

import asyncio
from collections import Counter, defaultdict
from dataclasses import replace

from shardkv_addons.backup.archiving.roster import Member, Stage
from shardkv_addons.backup.history.archive import (
    ArchivedGroup,
    Watermark,
    check_listing,
    read_watermark,
    watermark_name,
)
from shardkv_addons.backup.stores.store import Store

EMPTY = Watermark(last_index=0, term=0, time_ms=0, clock_ms=0)
# After a check of a listing, a group skips one round for each this many names that the check has read.
NAMES_PER_ROUND = 10


class Watermarks:
    """The newest watermark of each group of one cluster. Its coroutines raise BackupError."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.cluster = ""  # The archiver sets the cluster's id when it starts.
        # Each group's newest series with a watermark, and that watermark, by the group's first series.
        self._newest: dict[ArchivedGroup, tuple[ArchivedGroup, Watermark]] = {}
        # One group's task may open the watermark of another, whose own task is running.
        self._locks = defaultdict[ArchivedGroup, asyncio.Lock](asyncio.Lock)
        self._rounds_until_check = Counter[ArchivedGroup]()

    @property
    def groups(self) -> list[ArchivedGroup]:
        return list(self._newest)

    def get(self, group: ArchivedGroup) -> Watermark | None:
        _, watermark = self._newest.get(group, (group, None))
        return watermark

    def remember(self, series: ArchivedGroup, watermark: Watermark) -> None:
        """Record a watermark that is in the store."""
        self._newest[series.first_series] = series, watermark

    def covered_ms(self, members: list[Member]) -> int:
        """The latest time that the watermarks of all these groups cover, or 0."""
        watermarks = [self.get(member.name) or EMPTY for member in members]
        return min((watermark.covered_ms for watermark in watermarks), default=0)

    async def open(self, member: Member, absent_until_ms: int) -> None:
        """Record that a new or returning group belongs to the archive. It had no shard until that time."""
        async with self._locks[member.name]:
            series, stored = await self._read(member.name)
            if stored is not None and not stored.has_left:
                # It was never closed, or another archiver has opened it.
                await self._write(series, replace(stored, joined=max(stored.joined, member.joined)))
                return
            opened = replace(stored or EMPTY, has_left=False, joined=member.joined)
            absent_from_ms = stored.ended_ms if stored is not None else 0
            absence = replace(opened, absent_from_ms=absent_from_ms, absent_until_ms=absent_until_ms)
            await self._write(series, absence)

    async def advance(self, member: Member, series: ArchivedGroup, end: Watermark) -> None:
        """Record the new end of a group's log."""
        async with self._locks[member.name]:
            known = self.get(member.name) or EMPTY
            watermark = replace(
                known,
                last_index=end.last_index,
                term=end.term,
                time_ms=end.time_ms,
                clock_ms=end.clock_ms,
                unread_from_ms=0,
                has_zstd=known.has_zstd or end.has_zstd,
            )
            if member.stage is Stage.OPEN:
                watermark = replace(watermark, has_left=False, joined=max(known.joined, member.joined))
            await self._write(series, watermark)

    async def check_listed(self, series: ArchivedGroup) -> None:
        """Check that the store lists a whole series. Call this in each round: it limits its own cost."""
        if self._rounds_until_check[series]:
            self._rounds_until_check[series] -= 1
            return
        listed = await check_listing(self._store, self.cluster, series)
        self._rounds_until_check[series] = listed // NAMES_PER_ROUND

    async def close(self, member: Member, absent_from_ms: int) -> None:
        """Record that a group no longer belongs to the archive, because it had no shard from that time on."""
        async with self._locks[member.name]:
            series, stored = await self._read(member.name)
            self._rounds_until_check.pop(series, None)
            if stored is None:
                return
            closed = replace(stored, has_left=True, absent_until_ms=0)
            if stored.joined:  # Otherwise it may have left long ago, and must not shorten existing windows.
                closed = replace(
                    closed, joined=max(stored.joined, member.joined), absent_from_ms=absent_from_ms
                )
                if member.drained_at is not None and member.archived_at < member.drained_at:
                    unread_from_ms = stored.unread_from_ms or max(1, stored.covered_ms)  # 0 would mean no gap.
                    closed = replace(closed, unread_from_ms=unread_from_ms)
            await self._write(series, closed)

    async def _read(self, group: ArchivedGroup) -> tuple[ArchivedGroup, Watermark | None]:
        """Read from the store, because pruning or a second archiver may have changed the watermark."""
        series, _ = self._newest.get(group, (group, None))
        stored = await read_watermark(self._store, self.cluster, series)
        return (group if stored is None else series), stored

    async def _write(self, series: ArchivedGroup, watermark: Watermark) -> None:
        await self._store.put(watermark_name(self.cluster, series), watermark.encode(series))
        self.remember(series, watermark)
