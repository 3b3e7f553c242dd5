"""The archiver, which copies the committed logs of all groups to a store. `archive.py` describes the archive.

One process archives the whole cluster, and resumes where the archive ends. While it runs, the replicas keep the
entries that it lacks (`leases.py`). If a group has dropped some nevertheless, the archive has a gap. The
archiver reports the gap, and only a newer backup can close it.

Each *round* starts one task per group, which copies that group's new entries. A task may outlast its round, and
later rounds then skip its group. So a group that is unreachable, or has much to copy, delays no other.

To detect a fork, the archiver compares the term of its last archived entry whenever the term changes, as it
does with a new leader's first entry. The same index and term imply the same log up to there (Raft's Log
Matching Property, section 5.3).
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Collection, Sequence, Set
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from statistics import median_low
from typing import NamedTuple

from shardkv import shardkv_pb2 as pb
from shardkv.backup.account_records import AccountRecorder
from shardkv.backup.archive import (
    READ_AHEAD_OBJECTS,
    ArchivedGroup,
    Segment,
    SeriesEnd,
    Watermark,
    read_all_ends,
    read_watermark,
    segments_of,
    watermark_name,
)
from shardkv.backup.clock_readings import reading_of
from shardkv.backup.encryption import check_store_key
from shardkv.backup.leases import ArchiverLeases
from shardkv.backup.manifest import (
    BackupError,
    Manifest,
    Missing,
)
from shardkv.backup.read_ahead import read_ahead
from shardkv.backup.source import MAX_INDEX, Compacted, SourceLost, read_clocks, read_log
from shardkv.backup.store import Store
from shardkv.raft.protocol.messages import Index, Term
from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.shardctrler.shard_map import Config
from shardkv.wire.calls import WITHOUT_SIZES, Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.util.tasks import cancel_and_wait

# Log lines keep their released name, which operators' searches and filters use.
log = logging.getLogger("shardkv.backup.archive")

# The timeout of calls to the controller.
QUERY_TIMEOUT_SECONDS = 10.0
# This many groups may copy a segment or write a watermark at a time, which bounds the memory and the requests
# to the store. At 100 ms per request, a round of 150 groups then takes 2 s.
MAX_TRANSFERS = 16
# A group whose first reply takes longer is slow, for example because its nearest replica has to time out before
# each read. Slow groups share another `MAX_TRANSFERS` (a bulkhead), so that they only wait for each other.
SLOW_REPLY_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class RoundResult:
    """The state of one group's archive after a round."""

    gid: int
    last: int
    entries: int
    gap_after: int = 0  # The last entry before a gap in the archive (at least 1), or 0 without a gap.
    began_ms: int = 0  # When the copying began, by this machine's clock.


class Break(NamedTuple):
    """After a gap or a fork, the archive continues only backups with at least this index and this term."""

    min_index: Index = 0
    min_term: Term = 0


class _Copied(NamedTuple):
    """The number of entries in a new segment, and the end of the group's log when they were read."""

    entries: int
    applied_index: Index


class _Extent(NamedTuple):
    """What the archiver needs to know of an existing series to resume it. Each number is 0 if there is none."""

    group: ArchivedGroup
    last: Index
    last_term: Term
    last_missing: Index  # The end of the last gap.


class ForeignArchive(BackupError):
    """The store has the archive of another cluster with the same name."""


class Archiver:
    """Copies new log entries of all groups to the store.

    Call `start` once, and then `run_round` repeatedly, inside `retaining_logs`.
    """

    def __init__(
        self,
        controller: ControllerClient,
        dialer: Dialer,
        store: Store,
        wall_ms: Callable[[], int] = lambda: int(time.time() * 1000),
        accounts: AccountRecorder | None = None,
    ) -> None:
        self._controller, self._dialer, self._store = controller, dialer, store
        self._wall_ms = wall_ms
        self._accounts = accounts
        self._cluster = ""  # `start` reads the cluster's id.
        self._newest: dict[ArchivedGroup, ArchivedGroup] = {}  # The newest series, by the first one.
        # The index and term of the last archived entry, for the newest series of each group.
        self._last_index: dict[ArchivedGroup, int] = {}
        self._last_term: dict[ArchivedGroup, int] = {}
        # These readings of each group's clocks go into its next segment.
        self._readings: dict[ArchivedGroup, list[pb.ClockReading]] = {}
        # The addresses of each group, including groups that have left but still hold shards.
        self._addresses: dict[int, tuple[str, ...]] = {}
        # The watermarks of these groups are already flagged as departed.
        self._departed: set[ArchivedGroup] = set()
        # This has each group with a gap or a fork, by its first series.
        self.breaks: dict[ArchivedGroup, Break] = {}
        self._config = Config()  # The groups as of the last round that reached the controllers.
        self._incarnations: Set[tuple[int, int]] = set()  # All groups that are known to have joined.
        self._leases = ArchiverLeases(controller, dialer, self._addresses)
        # Each group has at most one task, until a round has collected its outcome.
        self._tasks: dict[int, asyncio.Task[RoundResult]] = {}
        self._transfers = asyncio.Semaphore(MAX_TRANSFERS)
        self._slow_transfers = asyncio.Semaphore(MAX_TRANSFERS)

    async def start(self) -> None:
        """Find the end of the existing archive. Raises BackupError, ControllerUnavailable.

        All objects must have the same encryption key, or none (WrongKey). Two clusters with the same name must
        not share an archive.
        """
        await check_store_key(self._store, writing=True)
        # This call fetches the cluster's id.
        await self._controller.changes(0, 0.0, QUERY_TIMEOUT_SECONDS, limit=1)
        self._cluster = self._controller.cluster
        incarnations = self._incarnations = await self._controller.incarnations(QUERY_TIMEOUT_SECONDS)
        archived = await read_all_ends(self._store, self._cluster)
        if archived:
            self._check_same_cluster(archived.keys(), incarnations)
            ends = [end for of_group in archived.values() for end in of_group]
            read_extent = partial(self._read_extent, asyncio.Lock())
            async for extent in read_ahead(read_extent, ends, READ_AHEAD_OBJECTS):
                self._resume_series(extent)
            await self._add_departed_groups()

    def _check_same_cluster(
        self, archived: Collection[ArchivedGroup], incarnations: Set[tuple[int, int]]
    ) -> None:
        """Raise ForeignArchive unless the archived groups are of the cluster that has these incarnations."""
        # Incarnations are random, so one match identifies the cluster. The others need not match, because
        # `admin rebuild-map` forgets the groups that had left.
        if any((group.gid, int(group.incarnation, 16)) in incarnations for group in archived):
            return
        reason = (
            f"{self._store.url}: the archive of group {min(archived).gid} belongs to another cluster "
            f"that is also named {self._cluster!r}: use a separate URL for each cluster"
        )
        if not incarnations:
            reason += ". If the controllers have lost the map, run `shardkv admin rebuild-map` first"
        raise ForeignArchive(reason)

    def _resume_series(self, extent: _Extent) -> None:
        """Record the end and the breaks of one series. A group's earlier series must be resumed first."""
        group = extent.group
        previous = self._newest_series(group)
        if previous != group:  # The log has forked, and this series replaces the previous one.
            self.breaks[group.first_series] = Break(min_term=self._last_term.get(previous, 0) + 1)
        self._last_index.pop(previous, None)
        self._newest[group.first_series] = group
        if extent.last_missing:
            self._record_gap(group, extent.last_missing)
        self._last_index[group] = extent.last
        if extent.last_term:
            self._last_term[group] = extent.last_term

    async def _find_newest_segment(self, group: ArchivedGroup) -> tuple[Segment | None, Index]:
        """List a series. Returns the segment with its last entry, and the end of its last gap or 0."""
        newest = None
        last = last_missing = 0
        for segment in await segments_of(self._store, self._cluster, group):
            if segment.first > last + 1:
                last_missing = segment.first - 1
            if segment.last > last:
                newest, last = segment, segment.last
        return newest, last_missing

    async def _read_extent(self, listing: asyncio.Lock, end: SeriesEnd) -> _Extent:
        """Find out where a series ends. Warns if later entries are missing. Raises BackupError."""
        if end.corruption is not None:
            raise end.corruption
        group, watermark = end.group, end.watermark
        async with listing:  # Only the names of one series are in memory at a time.
            newest, last_missing = await self._find_newest_segment(group)
        last = term = 0
        if newest is not None:
            last = newest.last
            with suppress(Missing):  # `backup delete` has just pruned it, so a backup is newer.
                entries = await newest.entries(self._store)
                term = entries[-1].term
        if watermark is not None and watermark.last_index > last:
            log.warning(
                "group %d: the archived entries %d to %d are missing: archiving them again",
                group.gid,
                last + 1,
                watermark.last_index,
            )
        return _Extent(group, last, term, last_missing)

    @property
    def last_terms(self) -> dict[ArchivedGroup, Term]:
        """The term of the last archived entry of each series."""
        return dict(self._last_term)

    @property
    def departed(self) -> frozenset[ArchivedGroup]:
        """The archived groups that have left the cluster, or are lost."""
        return frozenset(self._departed)

    @property
    def is_copying(self) -> bool:
        """Whether the task of any group has outlasted the last round."""
        return bool(self._tasks)

    def _record_gap(self, group: ArchivedGroup, last_missing: Index) -> None:
        known = self.breaks.get(group.first_series, Break())
        self.breaks[group.first_series] = Break(last_missing, known.min_term)

    def continues(self, manifest: Manifest) -> bool:
        """Whether the archive has no gap and no fork after this backup."""
        for group, (min_index, min_term) in self.breaks.items():
            part = manifest.find_group(group.gid, group.incarnation)
            if part is not None:
                if part.last < min_index or part.term < min_term:
                    return False
            elif self._config.num > manifest.config_num and group.gid in self._config.groups:
                if self._config.claims.get(group.gid) == int(group.incarnation, 16):
                    return False  # The group has joined after the backup, so its whole log is needed.
        return True

    async def _add_departed_groups(self) -> None:
        """Also read the groups that have left the map before an earlier run had archived all of their logs."""

        async def add(gid: int, addresses: list[str], address: str) -> None:
            status = await fetch_status(self._dialer, address, "kv.status", payload=WITHOUT_SIZES)
            if status and status.gid == gid and (status.archive or status.shards):
                self._addresses[gid] = tuple(addresses)

        status = await fetch_status(self._dialer, self._controller.last_address, "ctl.status")
        if status:
            recent = {gid: status.departed.get(gid, []) for gid in status.recently_departed}
            calls = [add(gid, addresses, address) for gid, addresses in recent.items() for address in addresses]
            await asyncio.gather(*calls)

    async def _add_missed_groups(self) -> None:
        """Also read the groups that have joined and left between two rounds. Raises ControllerUnavailable."""
        incarnations = await self._controller.incarnations(QUERY_TIMEOUT_SECONDS)
        missed = {gid for gid, _ in incarnations - self._incarnations if gid not in self._addresses}
        if missed:
            status = await fetch_status(self._dialer, self._controller.last_address, "ctl.status")
            if not status or not missed <= status.departed.keys():
                return  # A later round tries again.
            self._addresses |= {gid: tuple(status.departed[gid]) for gid in missed}
        self._incarnations = incarnations

    @asynccontextmanager
    async def retaining_logs(self) -> AsyncIterator[None]:
        """Make the groups keep the entries that are not archived yet, for as long as the block runs."""
        renewing = asyncio.create_task(self._leases.renew_forever())
        try:
            yield
        finally:
            await cancel_and_wait(renewing)
            await self._cancel_tasks()
        await self._leases.renew()  # A departed group is needed until it learns the final position.

    def _newest_series(self, group: ArchivedGroup) -> ArchivedGroup:
        """The newest known series of the group."""
        return self._newest.get(group.first_series, group)

    async def run_round(self, max_wait: float | None = None) -> list[RoundResult]:
        """Bring every group's archive up to date. A group that fails is logged, and retried in the next round.

        A group that needs more than `max_wait` seconds is copied in the background, and a later round returns
        its result.

        Raises BackupError if the store fails.
        """
        joined = set(self._addresses)  # Without the controllers, no known group counts as departed.
        config = None
        try:
            previous_num = self._config.num
            config = self._config = await self._controller.query_groups(QUERY_TIMEOUT_SECONDS)
            joined = set(config.groups)
            self._addresses |= {gid: group.addresses for gid, group in config.groups.items()}
            if previous_num and config.num > previous_num + 1:
                await self._add_missed_groups()
        except ControllerUnavailable as error:
            log.warning("%s; continuing with the known groups", error)
        # The accounts come first, so that their record is older than the watermarks, and `--at latest` has it.
        accounts_error = None
        if config is not None and self._accounts is not None:
            try:
                await self._accounts.poll(self._cluster, QUERY_TIMEOUT_SECONDS)
            except BackupError as error:
                accounts_error = error  # The logs are still archived, or else they could get a gap.
        results = self._collect_finished(joined)
        await self._run_tasks(max_wait)
        results += self._collect_finished(joined)
        if config is not None and config.groups:
            await self._flag_departed(config)
        if accounts_error is not None:
            raise accounts_error
        return results

    async def _run_tasks(self, max_wait: float | None) -> None:
        """Start a task for each group that has none, and wait for all of them."""
        for gid in sorted(self._addresses.keys() - self._tasks.keys()):
            self._tasks[gid] = asyncio.create_task(self._archive(gid, self._addresses[gid]))
        if not self._tasks:
            return
        try:
            await asyncio.wait(self._tasks.values(), timeout=max_wait)
        except asyncio.CancelledError:
            await self._cancel_tasks()
            raise

    async def _cancel_tasks(self) -> None:
        tasks, self._tasks = self._tasks, {}
        await cancel_and_wait(*tasks.values())

    def _collect_finished(self, joined: Set[int]) -> list[RoundResult]:
        """Remove all finished tasks, and return their results. Raises the first error other than SourceLost."""
        results, errors = [], []
        for gid in sorted(gid for gid, task in self._tasks.items() if task.done()):
            task = self._tasks.pop(gid)
            error = task.exception()
            if error is None:
                results.append(task.result())
            elif not isinstance(error, SourceLost):
                errors.append(error)
            elif gid in joined:
                log.warning("cannot archive group %d now: %s", gid, error)
            else:
                # The group has left, and its shards are elsewhere, so there will be no more entries.
                log.info("group %d has left the cluster and does not answer: %s", gid, error)
                del self._addresses[gid]
        if errors:
            raise errors[0]
        return results

    async def _flag_departed(self, config: Config) -> None:
        """Flag the watermarks of groups that have left, so that they do not limit the recovery window."""
        for group in sorted(self._last_index.keys() - self._departed):
            claimed = config.claims.get(group.gid)
            is_replaced = bool(claimed) and claimed != int(group.incarnation, 16)  # Its number was reused.
            if group.gid in self._addresses and not is_replaced:
                continue
            if group.gid in self._tasks:
                continue  # The task may be writing this watermark.
            watermark = await read_watermark(self._store, self._cluster, group)
            if watermark is not None and not watermark.has_left:
                flagged = replace(watermark, has_left=True)
                await self._store.put(watermark_name(self._cluster, group), flagged.encode(group))
            self._departed.add(group)

    def is_complete(self, archived: Sequence[RoundResult]) -> bool:
        """Whether these results have brought the archives of all groups up to date, without a gap."""
        without_gap = {result.gid for result in archived if not result.gap_after}
        return bool(archived) and without_gap >= self._addresses.keys()

    async def _archive(self, gid: int, addresses: tuple[str, ...]) -> RoundResult:
        """Archive the new entries of one group, then advance its watermark. Raises SourceLost, BackupError."""
        loop = asyncio.get_running_loop()
        began_at, began_ms = loop.time(), self._wall_ms()
        # This call only fetches the group's incarnation. It is no transfer, so unreachable groups block none.
        reply = await read_log(self._dialer, addresses, MAX_INDEX, 0.0, barrier=True)
        if not reply.incarnation or not reply.claimed:
            raise SourceLost("the group has not joined, so it has no data")
        is_slow = loop.time() - began_at > SLOW_REPLY_SECONDS
        transfers = self._slow_transfers if is_slow else self._transfers
        group = self._newest_series(ArchivedGroup(gid, f"{reply.incarnation:016x}"))
        last = self._last_index.get(group, 0)
        count = gap_after = 0
        # The next call has a read barrier, so this round gets everything that is acknowledged by now.
        time_ms = await self._read_clocks(group, addresses)
        clock_ms = reply.clock_ms
        # The task ends where the log ends at that call, or else a migration into this group would keep its
        # watermark from advancing for as long as it runs.
        until = MAX_INDEX
        while True:
            try:
                async with transfers:
                    copied = await self._copy_segment(group, addresses, last)
            except Compacted as error:
                gap_after = max(1, last)  # 0 would mean that there is no gap.
                last = error.base_index
                self._record_gap(group, last)
                log.error(
                    "group %d: its log now begins after entry %d, but the archive ends at entry %d: make a "
                    "new backup",
                    gid,
                    last,
                    self._last_index.get(group, 0),
                )
                continue
            if copied is None:
                group = self._newest_series(group)
                last = self._last_index[group]
                continue
            count += copied.entries
            last += copied.entries
            self._leases.positions[gid] = reply.incarnation, last
            until = min(until, copied.applied_index)
            if last >= until:
                break
        # The watermark must name an archived entry. After a gap with no entry behind it, `last` is not one.
        if self._last_index.get(group, 0) == last and group in self._last_term:
            watermark = Watermark(last, self._last_term[group], time_ms, clock_ms)
            async with transfers:
                await self._store.put(watermark_name(self._cluster, group), watermark.encode(group))
            self._departed.discard(group)
        return RoundResult(gid, last, count, gap_after, began_ms)

    async def _copy_segment(
        self, group: ArchivedGroup, addresses: tuple[str, ...], after: Index
    ) -> _Copied | None:
        """Archive the next entries, if there are any. At a fork, begin a new series instead, and return None.

        Raises Compacted, SourceLost, BackupError.
        """
        reply = await read_log(self._dialer, addresses, after, 0.0, barrier=True)
        if f"{reply.incarnation:016x}" != group.incarnation:
            raise SourceLost("another group has this number now")
        if await self._has_forked(group, reply, addresses):
            await self._start_series(group, addresses)
            return None
        if reply.entries:
            await self._put_segment(group, reply.entries)
            self._last_index[group] = reply.entries[-1].index
            self._last_term[group] = reply.entries[-1].term
        return _Copied(len(reply.entries), reply.applied_index)

    async def _has_forked(self, group: ArchivedGroup, reply: pb.LogReply, addresses: tuple[str, ...]) -> bool:
        """Whether the group's log has diverged from the archive.

        `reply` has the group's entries after the archived ones, read with a barrier.
        """
        last = self._last_index.get(group, 0)
        term = self._last_term.get(group, 0)
        if not last or not term:
            return False  # There is no archived entry to compare with.
        if reply.entries and reply.entries[0].term == term:
            return False  # The leader of the last archived entry has written the next one too.
        if reply.applied_index < last:
            return True  # The read has a barrier, so only a recovery can have shortened the log.
        if reply.entries and reply.entries[0].index != last + 1:
            return False  # There is a gap, which only a newer backup closes.
        # Compare even without new entries: the recovered log may be exactly as long as the archived one.
        return await self._term_of(last, addresses) not in (0, term)

    async def _term_of(self, index: int, addresses: tuple[str, ...]) -> int:
        """The term of an entry in the group's log, or 0 if it is compacted or beyond the end."""
        try:
            reply = await read_log(self._dialer, addresses, index - 1, 0.0, barrier=True)
        except Compacted:
            return 0
        return reply.entries[0].term if reply.entries else 0

    async def _start_series(self, group: ArchivedGroup, addresses: tuple[str, ...]) -> None:
        """Begin a new series after a fork.

        It begins at the last segment whose first entry the group still has, or else at the start of the log.
        """
        after = 0
        for segment in reversed(await segments_of(self._store, self._cluster, group)):
            term = await self._term_of(segment.first, addresses)
            with suppress(Missing):  # `backup delete` has just pruned it.
                if term and term == await segment.first_term(self._store):
                    after = segment.first - 1
                    break
        old_last = self._last_index.pop(group)
        old_term = self._last_term.pop(group)
        log.warning(
            "group %d: `shardkv recover` has replaced archived entries, up to entry %d: archiving the log "
            "again after entry %d",
            group.gid,
            old_last,
            after,
        )
        self.breaks[group.first_series] = Break(min_term=old_term + 1)
        group = replace(group, series=group.series + 1)
        self._last_index[group] = after
        self._newest[group.first_series] = group

    async def _read_clocks(self, group: ArchivedGroup, addresses: tuple[str, ...]) -> int:
        """Take a reading of the group's clocks.

        Returns the median of them and this machine's, so that one wrong clock does not matter.
        """
        own_ms = self._wall_ms()
        replies = await read_clocks(self._dialer, addresses)
        reading = reading_of(replies, len(addresses), own_ms)
        if reading is not None:
            # A quiet group gets no segments. Its next entries need only the readings on both sides of them.
            previous = self._readings.get(group, [])[-1:]
            self._readings[group] = [*previous, reading]
        return median_low([own_ms, *(reply.now_ms for reply, _ in replies)])

    async def _put_segment(self, group: ArchivedGroup, entries: Sequence[pb.LoggedEntry]) -> None:
        content = pb.LogChunk(entries=entries, readings=self._readings.pop(group, [])).SerializeToString()
        digest, stored = await asyncio.to_thread(self._store.pack, content)
        segment = Segment(self._cluster, group, entries[0].index, entries[-1].index, digest)
        await self._store.put(segment.name, stored)
