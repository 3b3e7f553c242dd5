"""The archiver, which copies the committed logs of all groups to a store. `history/archive.py` describes the
archive.

One process archives the whole cluster, and resumes where the archive ends. While it runs, the replicas keep the
entries that it lacks (`leases.py`). If a group has dropped some nevertheless, the archive has a gap. The
archiver reports the gap, and only a newer backup can close it. `roster.py` decides which groups are read.

Each *round* starts one task per group, which copies that group's new entries. A task may outlast its round, and
later rounds then skip its group. So a group that is unreachable, or has much to copy, delays no other.

To detect a fork, the archiver compares the term of its last archived entry whenever the term changes, as it
does with a new leader's first entry. The same index and term imply the same log up to there (Raft's Log
Matching Property, section 5.3).
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from statistics import median_low
from typing import NamedTuple

from shardkv import shardkv_pb2 as pb
from shardkv.raft import Index, Term
from shardkv.shardctrler.client import ControllerClient, ControllerUnavailable
from shardkv.wire.kv.features import Feature
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv.wire.util.text import format_time
from shardkv_addons.backup.archiving.admission import Admission
from shardkv_addons.backup.archiving.leases import ArchiverLeases
from shardkv_addons.backup.archiving.roster import QUERY_TIMEOUT_SECONDS as QUERY_TIMEOUT_SECONDS
from shardkv_addons.backup.archiving.roster import Member, Roster, Stage
from shardkv_addons.backup.archiving.watermarks import Watermarks
from shardkv_addons.backup.history.account_records import AccountRecorder
from shardkv_addons.backup.history.archive import (
    READ_AHEAD_OBJECTS,
    ArchivedGroup,
    Segment,
    SeriesEnd,
    Watermark,
    list_series,
    read_all_ends,
    read_ends,
    save_gap_watermark,
    segments_of,
)
from shardkv_addons.backup.history.consistent_cut import is_freeze
from shardkv_addons.backup.manifest import (
    BackupError,
    Manifest,
    Missing,
)
from shardkv_addons.backup.retention.location_owner import ForeignArchive, check_own_location, has_own_group
from shardkv_addons.backup.source import MAX_INDEX, Compacted, MaybeCompacted, SourceLost, read_clocks, read_log
from shardkv_addons.backup.stores.encryption import check_store_key
from shardkv_addons.backup.stores.read_ahead import read_ahead
from shardkv_addons.backup.stores.store import Store

log = logging.getLogger("shardkv.backup.archiving.archiver")

# This many groups may copy a segment or write a watermark at a time, which bounds the memory and the requests
# to the store. At 100 ms per request, a round of 150 groups then takes 2 s.
MAX_TRANSFERS = 16
# A group whose first reply takes longer is slow, for example because its nearest replica has to time out before
# each read. Slow groups share another `MAX_TRANSFERS` (a bulkhead), so that they only wait for each other.
SLOW_REPLY_SECONDS = 1.0
# A silent member may have the only log with the next entries. It gets about as long as a restart takes to
# return, and is polled at this interval. After that, the archive continues with a gap.
MEMBER_WAIT_SECONDS = 30.0
MEMBER_POLL_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class RoundResult:
    """The state of one group's archive after a round."""

    gid: int
    last: int
    entries: int
    gap_after: int = 0  # The last entry before a gap in the archive (at least 1), or 0 without a gap.
    incarnation: str = ""  # A draining group may share its number with a new one.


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
    watermark: Watermark | None
    last: Index
    last_term: Term
    last_missing: Index  # The end of the last gap.


class Archiver:
    """Copies new log entries of all groups to the store.

    Call `start` once, and then `run_round` repeatedly, both inside `retaining_logs`.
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
        # This has each group with a gap or a fork, by its first series.
        self.breaks: dict[ArchivedGroup, Break] = {}
        self.round_failure: Exception | None = None  # Why the last round has missed a group, if it has.
        self._uses_zstd = False  # This is set once any group has the level, which rules out a rollback.
        self._roster = Roster(controller, dialer)
        self._watermarks = Watermarks(store)
        self._admission = Admission(self._roster, self._watermarks, store, self._check_same_cluster)
        # These groups have handed a shard over since their last watermark, perhaps to an unknown group.
        self._handing_over: set[ArchivedGroup] = set()
        self._unread: set[ArchivedGroup] = set()  # These groups were gone before their logs were read.
        self._continued: Manifest | None = None  # The archive had no gap after this backup, when last checked.
        self._leases = ArchiverLeases(controller, dialer, self._roster, is_starting=True)
        # Each group has at most one task, until a round has collected its outcome.
        self._tasks: dict[ArchivedGroup, asyncio.Task[RoundResult | None]] = {}
        self._transfers = asyncio.Semaphore(MAX_TRANSFERS)
        self._slow_transfers = asyncio.Semaphore(MAX_TRANSFERS)

    async def start(self) -> None:
        """Find the end of the existing archive, by listing all of it. Raises like `check_store`."""
        ends = await self.check_store()
        read_extent = partial(self._read_extent, asyncio.Lock())
        async for extent in read_ahead(read_extent, ends, READ_AHEAD_OBJECTS):
            self._resume_series(extent)
        self._leases.is_starting = False

    async def check_store(self) -> list[SeriesEnd]:
        """Check the store, and return the archive's watermarks. Raises BackupError, ControllerUnavailable.

        All objects must have the same encryption key, or none (WrongKey). A store belongs to one cluster
        (ForeignArchive).
        """
        await check_store_key(self._store, writing=True)
        # This call fetches the cluster's id.
        await self._controller.changes(0, 0.0, QUERY_TIMEOUT_SECONDS, limit=1)
        self._cluster = self._watermarks.cluster = self._controller.cluster
        archived = await read_all_ends(self._store, self._cluster)
        await self._check_same_cluster(archived.keys())
        ends = [end for of_group in archived.values() for end in of_group]
        for end in ends:
            if end.corruption is not None:
                raise end.corruption
        return ends

    async def _check_same_cluster(self, archived: Collection[ArchivedGroup]) -> None:
        """Raise ForeignArchive unless the store, whose archive has these groups, is the running cluster's."""
        incarnations = await self._controller.incarnations(QUERY_TIMEOUT_SECONDS)
        if not archived:
            await check_own_location(self._store, self._cluster, incarnations)
        elif not has_own_group(archived, incarnations):
            what = f"the archive belongs to another cluster that is also named {self._cluster!r}"
            raise ForeignArchive(self._store, what, incarnations)

    def _resume_series(self, extent: _Extent) -> None:
        """Record the end and the breaks of one series. A group's earlier series must be resumed first."""
        group = extent.group
        previous = self._newest_series(group)
        if previous != group:  # The log has forked, and this series replaces the previous one.
            self.breaks[group.first_series] = Break(min_term=self._last_term.get(previous, 0) + 1)
        self._last_index.pop(previous, None)
        self._newest[group.first_series] = group
        if extent.watermark is not None:
            self._watermarks.remember(group, extent.watermark)
        if extent.last_missing:
            self._record_gap(group, extent.last_missing)
        self._last_index[group] = extent.last
        if extent.last_term:
            self._last_term[group] = extent.last_term

    async def _resume_group(self, name: ArchivedGroup) -> None:
        """Find the end of one group's archive again. Raises BackupError."""
        all_series = (await list_series(self._store, self._cluster)).get(name, [])
        ends = await read_ends(self._store, self._cluster, all_series)
        extents = [await self._read_extent(asyncio.Lock(), end) for end in ends]
        series = self._newest.pop(name, name)
        self._last_index.pop(series, None)
        self._last_term.pop(series, None)
        self._leases.positions.pop(name, None)
        self.breaks.pop(name, None)
        for extent in extents:
            self._resume_series(extent)

    async def _find_newest_segment(self, group: ArchivedGroup) -> tuple[Segment | None, Index]:
        """List a series. Returns the segment with its last entry, and the end of its last gap or 0."""
        newest = None
        last = last_missing = 0
        for segment in await segments_of(self._store, self._cluster, group):
            is_fork = group.series > 0 and not last  # The previous series has the entries before it.
            if segment.first > last + 1 and not is_fork:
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
            await self._watermarks.check_listed(group)
            log.warning(
                "group %d: the archived entries %d to %d are missing: archiving them again",
                group.gid,
                last + 1,
                watermark.last_index,
            )
        return _Extent(group, watermark, last, term, last_missing)

    @property
    def last_terms(self) -> dict[ArchivedGroup, Term]:
        """The term of the last archived entry of each series."""
        return dict(self._last_term)

    @property
    def departed(self) -> frozenset[ArchivedGroup]:
        """The groups that are drained or lost."""
        ended = (Stage.CLOSED, Stage.DONE)
        return frozenset(
            name for name, each in self._roster.members.items() if each.is_lost or each.stage in ended
        )

    @property
    def covered_ms(self) -> int:
        """The earliest watermark of the groups that belong to the archive."""
        return self._watermarks.covered_ms(self._roster.at(Stage.NEW, Stage.OPEN))

    @property
    def unfinished_gids(self) -> set[int]:
        """The groups whose logs are not archived up to their drain, including all that are still in the map."""
        members = self._roster.at(Stage.NEW, Stage.OPEN, Stage.CLOSED)
        return {each.name.gid for each in members if not each.is_replaced and not self._is_finished(each)}

    def _is_finished(self, member: Member) -> bool:
        if member.is_read_to_end:
            return True
        watermark = self._watermarks.get(member.name)  # An earlier run may have read the log.
        return member.stage is Stage.CLOSED and watermark is not None and not watermark.unread_from_ms

    @property
    def is_copying(self) -> bool:
        """Whether the task of any group has outlasted the last round."""
        return bool(self._tasks)

    def _record_gap(self, group: ArchivedGroup, last_missing: Index) -> None:
        known = self.breaks.get(group.first_series, Break())
        self.breaks[group.first_series] = Break(last_missing, known.min_term)

    def continues(self, manifest: Manifest) -> bool:
        """Whether the archive has no gap and no fork after this backup."""
        if any(_precedes_drain(manifest, self._roster.members[name]) for name in self._unread):
            return False
        return not any(self._is_broken_after(manifest, group, found) for group, found in self.breaks.items())

    def _is_broken_after(self, manifest: Manifest, group: ArchivedGroup, found: Break) -> bool:
        part = manifest.find_group(group.gid, group.incarnation)
        if part is not None:
            return part.last < found.min_index or part.term < found.min_term
        member = self._roster.members.get(group)
        if member is None or member.stage is not Stage.OPEN:
            return False
        # If the group has joined after the backup, its whole log is needed.
        if member.left_by:
            return member.joined > manifest.config_num
        config = self._roster.config
        return config.num > manifest.config_num and config.incarnations.get(group.gid) == int(
            group.incarnation, 16
        )

    async def is_cut_off(self) -> bool:
        """Whether a gap follows every backup, so that new entries cannot be restored. Raises BackupError."""
        breaks = [(each.name, self.breaks.get(each.name, Break())) for each in self._roster.at(Stage.OPEN)]
        # A restore can pass a fork, so only the gaps count.
        gaps = {group: Break(found.min_index) for group, found in breaks if found.min_index}

        def is_continued(manifest: Manifest) -> bool:
            return not any(self._is_broken_after(manifest, group, gap) for group, gap in gaps.items())

        if not gaps or (self._continued is not None and is_continued(self._continued)):
            return False
        backups = await self._admission.read_backups()
        self._continued = next(filter(is_continued, reversed(backups)), None)
        return bool(backups) and self._continued is None

    @asynccontextmanager
    async def retaining_logs(self) -> AsyncIterator[None]:
        """Make the groups keep the entries that are not archived yet, for as long as the block runs."""
        renewing = asyncio.create_task(self._leases.renew_forever())
        try:
            yield
        except BackupError:
            await self._leases.renew()  # A store that is down can fail each start before its first renewal.
            raise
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
        self.round_failure = None
        has_controllers = True
        try:
            await self._admission.admit_new()
        except ControllerUnavailable as error:
            has_controllers = False
            self.round_failure = error
            log.warning("%s; continuing with the known groups", error)
        # The accounts come first, so that their record is older than the watermarks, and `--at latest` has it.
        accounts_error = None
        if has_controllers and self._accounts is not None:
            try:
                await self._accounts.poll(self._cluster, QUERY_TIMEOUT_SECONDS)
            except BackupError as error:
                accounts_error = error  # The logs are still archived, or else they could get a gap.
        results = self._collect_finished()
        members = self._roster.at(Stage.OPEN, Stage.CLOSED)
        if max_wait is None:
            # With the departed groups first, one round suffices to close a watermark.
            await self._run_tasks([member for member in members if member.left_by], max_wait)
        await self._run_tasks(members, max_wait)
        results += self._collect_finished()
        await self._admission.close_drained()
        self._record_unread_groups()
        self._roster.set_aside_done()
        if accounts_error is not None:
            raise accounts_error
        return results

    def _record_unread_groups(self) -> None:
        """Find the gaps of the groups that have gone silent before their logs were read, and log each once.

        A lost group is an incident instead, for which the schedule holds the backup before it
        (`retention/incident_holds.py`).
        """
        unread = set()
        ended = (Stage.CLOSED, Stage.DONE)
        known = [self._roster.members[name] for name in self._unread]  # The roster may have set these aside.
        for member in [*self._roster.at(*ended), *(each for each in known if each.stage in ended)]:
            watermark = self._watermarks.get(member.name)
            if watermark is None or not watermark.unread_from_ms or not member.is_silent or member.is_lost:
                continue
            unread.add(member.name)
            if member.name not in self._unread:
                log.error(
                    "group %d has left and does not reply, but its log was not read to the end: the archive "
                    "has a gap until %s, which `shardkv backup list` shows. If the group still has its data, "
                    "start it within a day of its departure",
                    member.name.gid,
                    format_time(watermark.absent_from_ms),
                )
        self._unread = unread

    async def _run_tasks(self, members: Sequence[Member], max_wait: float | None) -> None:
        """Start a task for each of these groups that has none, and wait for all tasks."""
        for member in members:
            if member.name not in self._tasks:
                work = self._archive_departed if member.left_by else self._archive
                self._tasks[member.name] = asyncio.create_task(work(member))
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

    def _collect_finished(self) -> list[RoundResult]:
        """Remove all finished tasks, and return their results. Raises the first error other than SourceLost."""
        results, errors = [], []
        for name in sorted(name for name, task in self._tasks.items() if task.done()):
            task = self._tasks.pop(name)
            error = task.exception()
            if isinstance(error, SourceLost):
                log.warning("cannot archive group %d now: %s", name.gid, error)
                self.round_failure = SourceLost(f"group {name.gid} was not archived: {error}")
            elif error is not None:
                errors.append(error)
            elif result := task.result():
                results.append(result)
        if errors:
            raise errors[0]
        return results

    def is_complete(self, archived: Sequence[RoundResult]) -> bool:
        """Whether these results have brought the archives of all groups up to date, without a gap."""
        without_gap = {ArchivedGroup(each.gid, each.incarnation) for each in archived if not each.gap_after}
        members = self._roster.at(Stage.NEW, Stage.OPEN)
        return bool(archived) and all(member.name in without_gap for member in members)

    async def _archive_departed(self, member: Member) -> RoundResult | None:
        """Like `_archive`, for a group that has left the map. Returns None if there is nothing to read."""
        statuses = await self._roster.probe(member)
        member.is_silent = not statuses
        # The cluster keeps a drained group running until a lease has told it that its log is archived.
        is_waiting = any(
            each.archive and each.archive.archived_index < each.archive.last_index for each in statuses
        )
        is_abandoned = not statuses and not member.may_await_archiver
        if member.stage is Stage.CLOSED and (is_abandoned or (member.is_read_to_end and not is_waiting)):
            member.stage = Stage.DONE
            return None
        if not statuses:
            if member.stage is Stage.OPEN and member.drained_at is None:
                raise SourceLost(
                    "it has left the map and has no leader that replies, but may still have shards"
                )
            return None
        is_drained = any(map(member.is_drained_in, statuses))
        if member.stage is Stage.CLOSED and member.drained_at is None and not is_drained:
            member.stage = Stage.OPEN  # Releases up to 0.10 closed a watermark after one failed call.
        result = await self._archive(member)
        member.is_read_to_end = is_drained
        return result

    async def _archive(self, member: Member) -> RoundResult:
        """Archive the new entries of one group, then advance its watermark. Raises SourceLost, BackupError."""
        loop = asyncio.get_running_loop()
        began_at = loop.time()
        gid, addresses = member.name.gid, member.addresses
        if member.has_returned:
            await self._resume_group(member.name)
            member.has_returned = False
        # This call only checks the group's incarnation. It is no transfer, so unreachable groups block none.
        reply = await read_log(self._dialer, addresses, MAX_INDEX, 0.0, barrier=True)
        _check_incarnation(member.name, reply)
        is_slow = loop.time() - began_at > SLOW_REPLY_SECONDS
        transfers = self._slow_transfers if is_slow else self._transfers
        group = self._newest_series(member.name)
        last = self._last_index.get(group, 0)
        count = gap_after = 0
        # The next call has a read barrier, so this round gets everything that is acknowledged by now.
        time_ms = await self._read_clocks(addresses)
        clock_ms = reply.clock_ms
        # The task ends where the log ends at that call, or else a migration into this group would keep its
        # watermark from advancing for as long as it runs.
        until = MAX_INDEX
        while True:
            try:
                copied = await self._copy_or_wait(group, addresses, last, transfers)
            except Compacted as error:
                gap_after = max(1, last)  # 0 would mean that there is no gap.
                last = error.base_index
                self._record_gap(group, last)
                self._handing_over.add(member.name)  # The gap may hide a handover.
                last_archived = self._last_index.get(group, 0)
                log.error(
                    "group %d: its log now begins after entry %d, but the archive ends at entry %d: make a "
                    "new backup",
                    gid,
                    last,
                    last_archived,
                )
                async with transfers:
                    await save_gap_watermark(self._store, self._cluster, group, last_archived, error.base_index)
                continue
            if copied is None:
                group = self._newest_series(group)
                last = self._last_index[group]
                continue
            count += copied.entries
            last += copied.entries
            self._leases.positions[member.name] = last
            until = min(until, copied.applied_index)
            if last >= until:
                break
        # The watermark must name an archived entry. After a gap with no entry behind it, `last` is not one.
        if self._last_index.get(group, 0) == last and group in self._last_term:
            if member.name in self._handing_over:
                await self._admission.admit_targets_of(member)
                self._handing_over.discard(member.name)
            watermark = Watermark(last, self._last_term[group], time_ms, clock_ms, has_zstd=self._uses_zstd)
            async with transfers:
                await self._watermarks.advance(member, group, watermark)
                await self._watermarks.check_listed(group)
            member.archived_at = began_at
        return RoundResult(gid, last, count, gap_after, member.name.incarnation)

    async def _copy_or_wait(
        self, group: ArchivedGroup, addresses: tuple[str, ...], after: Index, transfers: asyncio.Semaphore
    ) -> _Copied | None:
        """Like `_copy_segment`, but wait for a silent member that may have the entries, outside `transfers`."""
        loop = asyncio.get_running_loop()
        deadline = inf
        while True:
            began_at = loop.time()
            try:
                async with transfers:
                    return await self._copy_segment(group, addresses, after)
            except MaybeCompacted as error:
                is_known_gap = error.base_index <= self.breaks.get(group.first_series, Break()).min_index
                if is_known_gap or began_at >= deadline:
                    raise
                if deadline == inf:
                    deadline = loop.time() + MEMBER_WAIT_SECONDS
                    log.warning(
                        "group %d: only %s may still have the entries after %d: waiting %.0f s for a reply",
                        group.gid,
                        " or ".join(error.silent),
                        after,
                        MEMBER_WAIT_SECONDS,
                    )
            transfers = self._slow_transfers  # Each call to a silent member may have to time out.
            await asyncio.sleep(MEMBER_POLL_SECONDS)

    async def _copy_segment(
        self, group: ArchivedGroup, addresses: tuple[str, ...], after: Index
    ) -> _Copied | None:
        """Archive the next entries, if there are any. At a fork, begin a new series instead, and return None.

        Raises Compacted, SourceLost, BackupError.
        """
        reply = await read_log(self._dialer, addresses, after, 0.0, barrier=True)
        _check_incarnation(group, reply)
        self._uses_zstd |= reply.level >= Feature.FAST_BACKUPS.level
        if await self._has_forked(group, reply, addresses):
            await self._start_series(group, addresses)
            return None
        if reply.entries:
            if any(map(is_freeze, reply.entries)):
                self._handing_over.add(group.first_series)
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

    async def _read_clocks(self, addresses: tuple[str, ...]) -> int:
        """The group's cluster time.

        A replica has none until it has risen to the minimum level, or replayed its log. If no other replies,
        this is the median of their clocks and this machine's, so that one wrong clock does not matter.
        """
        own_ms = self._wall_ms()
        replies = await read_clocks(self._dialer, addresses)
        if cluster_times := [reply.now_ms for reply in replies if reply.has_cluster_time]:
            return median_low(cluster_times)
        return median_low([own_ms, *(reply.now_ms for reply in replies)])

    async def _put_segment(self, group: ArchivedGroup, entries: Sequence[pb.LoggedEntry]) -> None:
        content = pb.LogChunk(entries=entries).SerializeToString()
        digest, stored = await asyncio.to_thread(self._store.pack, content, self._uses_zstd)
        segment = Segment(self._cluster, group, entries[0].index, entries[-1].index, digest)
        await self._store.put(segment.name, stored)


def _precedes_drain(manifest: Manifest, member: Member) -> bool:
    """Whether a backup has this departed group, or is from before its join. This needs no clock."""
    is_backed_up = manifest.find_group(member.name.gid, member.name.incarnation) is not None
    return is_backed_up or manifest.config_num < member.joined


def _check_incarnation(group: ArchivedGroup, reply: pb.LogReply) -> None:
    """Raise SourceLost unless the reply is of this group."""
    if f"{reply.incarnation:016x}" != group.incarnation:
        raise SourceLost("its addresses now belong to a group with other data")
