"""Point-in-time recovery: restores a cluster to a backup's time, or to a later one with the archived logs.

First each group is rebuilt on this machine's disk: its state is loaded from the chunks, and its log is replayed
up to the target time (`history/log_reader.py`), with the same state machine as in the cluster. Then each range
is taken from its last holder, whose log must be complete up to that time. If all ranges of a group have a later
holder, the group is not needed, so its log may be incomplete: it had left, or was no longer archived. Nothing
is written to the cluster until all these checks have passed.

A migration's target may have lost the end of its log before that was archived. The newest archived copy of the
shard is then the one that its source has deleted, so the source is rebuilt a second time, without the deletion.

The cluster time follows causality (`server/cluster_time/`), so the entries up to any time are a consistent cut.
The entries around that time are still examined (`cut_window.py`), because one group's archive may end there.
They extend the cut only if they lack the cluster time: below its feature level, or from a clerk before 0.18.
"""

import asyncio
import secrets
import shutil
import threading
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from itertools import chain
from operator import attrgetter, itemgetter
from pathlib import Path

from shardkv.raft import Index
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.shard_map import Group, overlap
from shardkv.state import layout
from shardkv.state.locks import MIN_SKIP, MIN_SKIP_WITH_VERSIONS, token_above
from shardkv.state.ownership import ShardDescriptor, State
from shardkv.state.txn.group_participants import GroupParticipants
from shardkv.state.txn.participant import ParticipantState, decide
from shardkv.state.values import value_in
from shardkv.storage.scratch_database import ScratchDatabase
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.transactions import ParticipantList, ParticipantStatus, ResolveAction
from shardkv.wire.kv.ttl import COARSE_MIN_MS, MAX_TTL_MS, pack_ttl_and_token
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.util.text import format_time
from shardkv_addons.backup import release_0_1
from shardkv_addons.backup.history import archive
from shardkv_addons.backup.history.account_records import recorded_groups
from shardkv_addons.backup.history.archive import ArchivedGroup, ArchivedLog, Watermark
from shardkv_addons.backup.history.consistent_cut import (
    EntryEvents,
    Handover,
    Phase,
    committed_transactions,
    consistent_cut,
)
from shardkv_addons.backup.history.entry_times import TOLERANCE_MS, WINDOW_MS
from shardkv_addons.backup.history.incidents import has_drained
from shardkv_addons.backup.history.last_holders import GroupShards, HeldRange, held_ranges
from shardkv_addons.backup.history.log_reader import History, read_history
from shardkv_addons.backup.manifest import BackupError, Damaged, GroupBackup, Manifest
from shardkv_addons.backup.restoring.cluster_writer import Installer, locked_cluster
from shardkv_addons.backup.restoring.cut_window import CutWindow, EntryId, IncompleteCut
from shardkv_addons.backup.restoring.layout import lay_out, wait_for_freed_space
from shardkv_addons.backup.restoring.rebuilt_group import RebuiltGroup
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.retention.location_owner import has_own_group
from shardkv_addons.backup.source import Throttle, read_cluster_time
from shardkv_addons.backup.stores.store import Store, log_entries


class Restore:
    """One run of `shardkv restore`.

    The groups are rebuilt in `directory`, which the caller deletes. `store` is None for `rebuild_stopped`,
    which reads no backup.
    """

    def __init__(
        self,
        store: Store | None,
        directory: Path,
        rate: float = 0.0,
        on_loaded: Callable[[int], None] = lambda size: None,
        on_written: Callable[[int], None] = lambda size: None,
    ) -> None:
        self._optional_store, self._directory = store, directory
        self._throttle = Throttle(rate)
        self._on_loaded, self._on_written = on_loaded, on_written
        self._database: ScratchDatabase | None = None  # It is created with the first group.
        self._database_lock = threading.Lock()  # A thread holds it while it uses the database.
        self._groups: dict[ArchivedGroup, RebuiltGroup] = {}
        self._lost_range: tuple[bytes, bytes] | None = None
        self._target_ms = 0  # The time that the rebuilt groups show.
        self._window = CutWindow()
        # The entries in that window that have installed a migrated shard, each with the migration's source.
        self._installs: dict[EntryId, tuple[Handover, Group]] = {}
        self._freezes: dict[EntryId, Group] = {}  # Those that have frozen one, each with the target.
        # The installs whose sources were not read, each with its epoch and its keys.
        self._unread_installs: dict[EntryId, tuple[int, tuple[bytes, bytes]]] = {}

    @property
    def _store(self) -> Store:
        assert self._optional_store is not None, "this restore reads no backup"
        return self._optional_store

    async def rebuild(
        self,
        manifest: Manifest,
        at_ms: int | None,
        lost_range: tuple[bytes, bytes] | None = None,
        failures_ms: Mapping[ArchivedGroup, int | None] | None = None,
    ) -> list[HeldRange]:
        """Rebuild all groups. Returns each range of keys with its holder. Raises BackupError.

        The result never shows another time than `at_ms`. If the archive ends within a transaction or a
        migration at that time, the error is an `IncompleteCut`, which names a slightly earlier one.

        With `lost_range`, only those keys are wanted, with their newest archived values up to `at_ms`. A log
        that ends earlier is then used up to its end, so a transaction may be half applied. Each group in
        `failures_ms` then has the log that it had at its time there (`RestorePoint.failures_ms`).
        """
        self._lost_range = lost_range
        self._window, self._installs, self._freezes = CutWindow(), {}, {}
        self._unread_installs = {}
        failures_ms = failures_ms or {}
        if at_ms == manifest.time_ms:
            at_ms = None  # The backup itself shows that time, so no archive is needed.
        archived = {} if at_ms is None else await archive.list_series(self._store, manifest.cluster)
        group_backups = {
            ArchivedGroup(gid, group_backup.incarnation): group_backup
            for gid, group_backup in manifest.all_groups()
        }
        if archived and archived.keys().isdisjoint(group_backups):
            await self._check_own_archive(manifest, archived)
        for name in sorted({*group_backups, *archived}):
            group_backup = group_backups.get(name)
            log_ms = failures_ms.get(name, at_ms)
            log = (
                None if log_ms is None else await self._list_log(manifest, name, archived.get(name, []), log_ms)
            )
            if group_backup is None and (log is None or _ends_before(log, manifest)):
                continue  # The group had left before the backup, so `backup delete` may be pruning its log.
            group = self._add_group(name)
            if group_backup is not None:
                await group.load(self._store, manifest.id, group_backup, self._on_loaded)
                await self._replay_tail(group, group_backup)
            if at_ms is not None and log_ms is not None:
                log = await self._end_before_gap(group, log or ArchivedLog(), log_ms)
                await self._read_history(group, log, manifest, at_ms)
        committed: Committed = set()
        if at_ms is not None:
            committed = await self._replay_archive(at_ms)
            for source in list(self._groups.values()):
                await self._rebuild_released_shards(source, manifest)
        until = self._target_ms = manifest.time_ms if at_ms is None else at_ms
        if lost_range is None:
            early_freezes = [entry for entry, target in self._freezes.items() if self._is_still_absent(target)]
            self._reject_entries(early_freezes, manifest)
        ranges = self._held_ranges(f"at {format_time(until)}")
        self._resolve_transactions(ranges, committed, manifest)
        return ranges

    async def _check_own_archive(self, manifest: Manifest, archived: Collection[ArchivedGroup]) -> None:
        """Raise BackupError unless these groups, which the backup lacks, are provably of its cluster."""
        if not has_own_group(archived, await recorded_groups(self._store, manifest)):
            raise BackupError(
                f"the archive does not continue backup {manifest.id}, and may belong to another cluster that "
                f"is also named {manifest.cluster!r}: choose the time of a backup"
            )

    def is_drained(self, name: ArchivedGroup) -> bool:
        """Whether the rebuild shows that this group had left the map, and given away all of its shards."""
        return name in self._groups and has_drained(self._groups[name].machine.ownership)

    def logged_retention(self, ranges: Sequence[HeldRange], manifest: Manifest) -> ctl.Retention | None:
        """The retention rule at the rebuilt time, or None if the groups know no later one than the backup."""
        machines = [self._groups[held_range.group].machine for held_range in ranges]
        newest = max(machines, key=lambda machine: machine.ownership.config_num)
        has_rule = bool(newest.change_log.state.terms)  # That includes a rule that was cleared.
        is_current = newest.ownership.config_num >= manifest.config_num
        return newest.change_log.rule if has_rule and is_current else None

    async def rebuild_stopped(self, cluster: Path) -> list[HeldRange]:
        """Like `rebuild`, but from the data directories of a stopped 0.1 cluster. Raises BackupError."""
        for gid, replica in release_0_1.newest_replicas(cluster).items():
            name = ArchivedGroup(gid, release_0_1.INCARNATION)
            group = self._add_group(name)
            copy = self._directory / f"group-{name}"
            await asyncio.to_thread(replica.copy_state, copy)
            await self._use_database_on_thread(partial(group.load_database, copy))
            await asyncio.to_thread(shutil.rmtree, copy)
            await self._use_database_on_thread(partial(group.replay, replica.entries(), replica.log.last_index))
        return self._held_ranges("when the cluster was stopped")

    def _add_group(self, name: ArchivedGroup) -> RebuiltGroup:
        if self._database is None:
            # The name is unique, so that nothing remains of an earlier restore in the same directory.
            self._database = ScratchDatabase(self._directory / f"groups-{secrets.token_hex(4)}")
        self._groups[name] = RebuiltGroup(name, self._database.new_partition())
        return self._groups[name]

    async def _use_database_on_thread(self, work: Callable[[], None]) -> None:
        """Run `work` on a thread. Cancelling this call does not stop the thread, so `close` waits for it."""

        def run() -> None:
            with self._database_lock:
                if self._database is not None:
                    work()

        await asyncio.to_thread(run)

    async def _replay_tail(self, group: RebuiltGroup, group_backup: GroupBackup) -> None:
        """Apply the log in the backup itself, which ends at the backup's time."""
        async for content in catalog.fetch_chunks(self._store, group_backup.log):
            entries = log_entries(f"the log of group {group.gid}", content)
            is_v0_1 = group_backup.incarnation == release_0_1.INCARNATION
            group.replay(release_0_1.convert_entries(entries) if is_v0_1 else entries, group_backup.last)
        if group.machine.applied.index != group_backup.last:
            raise Damaged(
                f"the log of group {group.gid} ends at {group.machine.applied.index}, not at "
                f"{group_backup.last}"
            )

    async def _list_log(
        self, manifest: Manifest, name: ArchivedGroup, all_series: Sequence[ArchivedGroup], at_ms: int
    ) -> ArchivedLog | None:
        """List a group's log from the backup on. Returns None if nothing of it is archived."""
        ends = await archive.read_ends(self._store, manifest.cluster, all_series)
        group_backup = manifest.find_group(name.gid, name.incarnation)
        since = group_backup.index if group_backup is not None else 0
        listed = await archive.list_group(self._store, manifest.cluster, ends, since)
        return await archive.log_at(self._store, listed, at_ms) if listed else None

    async def _end_before_gap(self, group: RebuiltGroup, log: ArchivedLog, at_ms: int) -> ArchivedLog:
        """Omit a gap and all later entries, if the watermark from before that gap covers this time."""
        earlier = await archive.log_before_gap(self._store, log, group.machine.applied.index)
        # The time of a failure comes from the failed group's watermark, and so from another clock.
        slack_ms = TOLERANCE_MS if self._lost_range is not None else 0
        return earlier if earlier is not None and at_ms <= earlier.time_ms + slack_ms else log

    async def _read_history(
        self, group: RebuiltGroup, log: ArchivedLog, manifest: Manifest, at_ms: int
    ) -> None:
        is_final = self._lost_range is not None
        applied = group.machine.applied
        try:
            group.history = await read_history(
                self._store,
                manifest,
                group.name,
                log,
                applied=applied,
                at_ms=at_ms,
                is_final=is_final,
                has_cluster_time=group.machine.has_cluster_time,
            )
        except Damaged as error:
            group.failure = str(error)  # This matters only if no other group holds its ranges.

    async def _replay_archive(self, at_ms: int) -> Committed:
        """Replay all archived logs up to a consistent cut at `at_ms`.

        Returns the transactions that were committed shortly before it.
        """
        histories = {name: group.history for name, group in self._groups.items() if group.history is not None}
        cutoffs: dict[ArchivedGroup, Index] = {}
        window = self._window = CutWindow(histories)
        events = window.events
        for name, history in histories.items():
            group = self._groups[name]
            cutoff = history.cutoff(at_ms)
            cutoffs[name] = cutoff.last
            group.failure = cutoff.failure
            if len(histories) > 1:
                # Correct clocks differ by up to the window. So only within it can one group's cutoff include
                # a step of a transaction that depends on a step after another group's cutoff.
                first = history.cutoff(at_ms - WINDOW_MS).last
                last = history.cutoff(at_ms + WINDOW_MS).last
                await self._replay(group, history, first)  # This rejects a newer level before it is parsed.
                events[name] = await history.transaction_events(self._store, first, last)
                window.note_participants(group)
        if self._lost_range is None:
            window.check_clocks(at_ms)
        cutoffs = await self._replay_cut(cutoffs)
        while True:  # Replaying an install from an unread source can reveal further dependencies.
            needed = consistent_cut(cutoffs | self._overdue_installs(cutoffs, at_ms), events)
            if needed == cutoffs:
                return committed_transactions(cutoffs, events, window.waiting)
            cutoffs = await self._replay_cut(needed)

    async def _replay_cut(self, at_least: Mapping[ArchivedGroup, Index]) -> dict[ArchivedGroup, Index]:
        """Extend these cutoffs to a consistent cut, and replay the logs up to it. Returns that cut."""
        histories, events = self._window.histories, self._window.events
        cutoffs = consistent_cut(at_least, events)
        for name, last in cutoffs.items():
            group = self._groups[name]
            for entry in events.get(name, []):
                if group.machine.applied.index < entry.index <= last and entry.handover:
                    await self._replay_handover(group, histories[name], entry, entry.handover)
            await self._replay(group, histories[name], last)
            later = [entry for entry in events.get(name, []) if entry.index > last]
            group.later_handovers = {entry.handover for entry in later if entry.handover}
        return cutoffs

    def _overdue_installs(
        self, cutoffs: Mapping[ArchivedGroup, Index], at_ms: int
    ) -> dict[ArchivedGroup, Index]:
        """Each group's last install after its cutoff whose source was drained by `at_ms`, but not read.

        The drain depends on the install, like the release that the source's missing log would show.
        """
        overdue = {}
        for name, entries in self._window.events.items():
            for entry in entries:
                if entry.index > cutoffs[name] and entry.handover and entry.handover.phase is Phase.INSTALL:
                    source = _peer_in(self._groups[name], entry.handover, State.PULLING)
                    watermark = self._watermark_if_unread(source) if source else None
                    if watermark and watermark.has_left and 0 < watermark.absent_from_ms <= at_ms:
                        overdue[name] = entry.index
        return overdue

    async def _replay_handover(
        self, group: RebuiltGroup, history: History, entry: EntryEvents, step: Handover
    ) -> None:
        """Replay up to a step of a handover. Record the other group, and the participants that arrive."""
        index = entry.index
        await self._replay(group, history, index - 1)  # The descriptor names the source only until the install.
        source = _peer_in(group, step, State.PULLING) if step.phase is Phase.INSTALL else None
        inherited_range = None
        if source:
            self._installs[group.name, index] = step, source
            if self._watermark_if_unread(source):
                pulled = group.machine.ownership.descriptors[step.shard]
                inherited_range = pulled.start, pulled.end
                self._unread_installs[group.name, index] = step.epoch, inherited_range
        if step.phase is Phase.FREEZE and (target := _peer_in(group, step, State.LENDING)):
            self._freezes[group.name, index] = target
        await self._replay(group, history, index)
        self._window.note_participants(group)
        if inherited_range:
            self._window.add_inherited_events(entry, group, inherited_range)

    def _watermark_if_unread(self, peer: Group) -> Watermark | None:
        """The watermark of a migration's other group, if its log does not reach the target time."""
        for group in self._groups.values():
            watermark = group.history.watermark if group.history else None
            if group.failure and watermark and (group.gid, watermark.joined) == (peer.gid, peer.joined):
                return watermark
        return None

    def _is_still_absent(self, target: Group) -> bool:
        """Whether a migration's target has no log up to the target time, but is known to have had no shard."""
        watermark = self._watermark_if_unread(target)
        if watermark is None:
            return False
        return watermark.time_ms < self._target_ms <= max(watermark.absent_until_ms, watermark.unread_from_ms)

    def _lacks_freeze(self, install: Handover, source: Group) -> bool:
        """Whether a migration's source has its log up to the target time, but has not frozen the shard."""
        for group in self._groups.values():
            ownership = group.machine.ownership
            if ownership.is_us(source.gid, source.joined):
                descriptor = ownership.find(install.shard)
                is_behind = descriptor is None or descriptor.epoch < install.epoch
                is_lending = descriptor is not None and descriptor.epoch == install.epoch and descriptor.serves
                return not group.failure and (is_behind or is_lending)
        return False

    def _has_earlier_server(self, epoch: int, key_range: tuple[bytes, bytes]) -> bool:
        """Whether a group still serves some of the keys of a migration, which it had given to the source.

        The source may have merged or split them, so that their shard has another id now.
        """
        return any(
            descriptor.serves
            and descriptor.epoch < epoch
            and overlap(descriptor.start, descriptor.end, *key_range)
            for group in self._groups.values()
            if not group.failure
            for descriptor in group.machine.ownership.descriptors.values()
        )

    async def _rebuild_released_shards(self, source: RebuiltGroup, manifest: Manifest) -> None:
        """Add the copies that `source` has deleted, although no log shows that their targets served them."""
        unconfirmed = {index for index, release in source.releases.items() if self._is_lost_at(*release)}
        if not unconfirmed or source.history is None:
            return
        earlier = self._add_group(replace(source.name, series=1))  # Any other name would do.
        earlier.skipped = unconfirmed
        if group_backup := manifest.find_group(source.gid, source.name.incarnation):
            await earlier.load(self._store, manifest.id, group_backup, lambda size: None)
            await self._replay_tail(earlier, group_backup)
        await self._replay(earlier, source.history, max(unconfirmed))
        # Its other shards are outdated, so they must not compete with those of `source`.
        ownership = earlier.machine.ownership
        ownership.descriptors = {each.shard: each for each in ownership.in_state(State.FROZEN)}

    def _is_lost_at(self, release: Handover, target: Group) -> bool:
        """Whether a migration's target lacks the released shard, and no missing log could explain that."""
        for group in self._groups.values():
            ownership = group.machine.ownership
            if ownership.is_us(target.gid, target.joined):
                return not group.failure and not ownership.serves_epoch(release.shard, release.epoch)
        return self._lost_range is not None  # A lost target may never have been archived.

    async def _replay(self, group: RebuiltGroup, history: History, until: Index) -> None:
        async with aclosing(history.entries(self._store, group.machine.applied.index, until)) as segments:
            async for entries in segments:
                await self._use_database_on_thread(partial(group.replay, entries, until))

    def _resolve_transactions(self, ranges: list[HeldRange], committed: Committed, manifest: Manifest) -> None:
        """Resolve the transactions that were in flight at the target time. Raises BackupError."""
        machines = [self._groups[held_range.group].machine for held_range in ranges]
        holders = [
            (held_range.start, machine.ownership.descriptors[held_range.shard], machine.participants)
            for held_range, machine in zip(ranges, machines, strict=True)
        ]
        if self._lost_range is None:
            self._check_complete(holders, committed, manifest)
        # The check omits the earlier commits, because their other participants may be forgotten for good.
        all_committed = {*committed, *self._window.committed_earlier}
        for item, value in writes_of_undecided(holders, all_committed).items():
            held_range = ranges[_position_of(item[1:], ranges)]
            self._groups[held_range.group].write({item: value})

    def _check_complete(self, holders: Sequence[Holder], committed: Committed, manifest: Manifest) -> None:
        """Raise IncompleteCut if a replayed entry depends on a vote or a freeze that is not archived."""
        lacking_votes = [each for each in committed if not are_complete(holders, [each])]
        unwanted = self._window.commits_of(lacking_votes)
        unwanted += [entry for entry, migration in self._installs.items() if self._lacks_freeze(*migration)]
        unwanted += [entry for entry, keys in self._unread_installs.items() if self._has_earlier_server(*keys)]
        self._reject_entries(unwanted, manifest)

    def _reject_entries(self, unwanted: Collection[EntryId], manifest: Manifest) -> None:
        """If there are any such entries, raise IncompleteCut with the last time before them."""
        if unwanted:
            at_ms = self._target_ms
            earliest_ms = max(manifest.time_ms, at_ms - WINDOW_MS)  # The backup's own cut is complete.
            raise IncompleteCut(at_ms, self._window.last_time_without(unwanted, earliest_ms, at_ms))

    def _held_ranges(self, when: str) -> list[HeldRange]:
        """Partition the key space, and assign each range to its holder after the latest migration."""
        groups = [
            GroupShards(name, group.machine.ownership, group.failure, group.later_handovers)
            for name, group in self._groups.items()
        ]
        return held_ranges(groups, when, self._lost_range)

    async def write(
        self,
        controller: ControllerClient,
        dialer: Dialer,
        ranges: list[HeldRange],
        name: str,
        finish: Callable[[], Awaitable[None]] | None = None,
        warn: Callable[[str], None] = lambda line: None,
        prepare: Callable[[], Awaitable[None]] | None = None,
    ) -> tuple[int, int]:
        """Write everything to an empty cluster, or to one with an interrupted restore.

        Returns the numbers of keys and bytes. `prepare` runs once the cluster is locked and known to be empty,
        before any key is written or becomes a boundary in the shard map. `finish` restores whatever else must
        exist before clients are admitted. A restore that is interrupted until then can be repeated; afterwards
        it cannot. Raises BackupError, AccessDenied, AdminRefused, ControllerUnavailable.
        """

        async def prepare_once() -> None:
            nonlocal prepare
            if prepare is not None:
                await prepare()
                prepare = None

        data_in, ttls_in = partial(self._pairs, ranges), partial(self._ttl_records, ranges)
        await lay_out(controller, dialer, data_in, ttls_in, warn, prepare_once)
        async with locked_cluster(controller, dialer, name) as run:
            await prepare_once()
            await wait_for_freed_space(controller, dialer)
            run.max_fencing_token = self._max_fencing_token(await read_cluster_time(controller, dialer))
            installer = Installer(run, self._throttle, self._on_written)
            await installer.install(data_in, ttls_in)
            if finish is not None:
                await finish()
        return installer.keys, installer.size

    @property
    def _has_versions(self) -> bool:
        """Whether the restored values may have headers, which only a group with versions can read."""
        return any(group.machine.has_versions for group in self._groups.values())

    def _max_fencing_token(self, now_ms: int) -> int:
        """A bound above all fencing tokens and versions that the original cluster may have issued so far.

        It is 0 if that cluster's feature level allowed no tokens.
        """
        machines = [
            group.machine for group in self._groups.values() if group.machine.level >= Feature.TTLS.level
        ]
        if not machines:
            return 0
        newest = max(machine.locks.token_bound for machine in machines)
        min_skip = MIN_SKIP_WITH_VERSIONS if self._has_versions else MIN_SKIP
        return token_above(newest, now_ms - self._target_ms, now_ms, min_skip)

    def pairs(
        self, ranges: list[HeldRange], start: bytes = b"", end: bytes = b""
    ) -> Iterator[tuple[bytes, bytes]]:
        """All restored pairs in [start, end), as clients see them, in order."""
        for part in _clip(ranges, start, end):
            group = self._groups[part.group]
            for item, stored in group.pairs(part):
                yield item[1:], value_in(stored, group.machine.has_versions)

    def _pairs(self, ranges: list[HeldRange], start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """All pairs in [start, end), by engine keys, in order."""
        return chain.from_iterable(
            self._groups[part.group].restorable_pairs(part) for part in _clip(ranges, start, end)
        )

    def _ttl_records(self, ranges: list[HeldRange], start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """The TTL records in [start, end), by engine keys.

        Each has the remaining TTL, encoded as a client sends it, and the fencing token.
        """
        for key, left_ms, fencing_token in self.ttls(ranges, start, end):
            yield (
                layout.expiry_key(key),
                pack_ttl_and_token(min(max(left_ms, COARSE_MIN_MS), MAX_TTL_MS), fencing_token),
            )

    def ttls(self, ranges: list[HeldRange], start: bytes, end: bytes) -> Iterator[tuple[bytes, int, int]]:
        """The expiring keys in [start, end), in order, each with its remaining TTL in ms and fencing token."""
        for clipped in _clip(ranges, start, end):
            yield from self._groups[clipped.group].ttls(clipped)

    def close(self) -> None:
        with self._database_lock:
            database, self._database = self._database, None
        if database is not None:
            database.close()


def _peer_in(group: RebuiltGroup, step: Handover, state: State) -> Group | None:
    """The other group of this step's migration, if the shard is in that state."""
    descriptor = group.machine.ownership.descriptors.get(step.shard)
    return (
        descriptor.peer if descriptor and (descriptor.state, descriptor.epoch) == (state, step.epoch) else None
    )


def _ends_before(log: ArchivedLog, manifest: Manifest) -> bool:
    return (
        log.watermark is not None and log.watermark.ends_before(manifest.time_ms) and log.recovered_ms is None
    )


def _position_of(key: bytes, ranges: list[HeldRange]) -> int:
    """The position of the range that contains a key. The ranges cover all keys, in key order."""
    return bisect_right(ranges, key, key=attrgetter("start")) - 1


def _clip(ranges: list[HeldRange], start: bytes, end: bytes) -> Iterator[HeldRange]:
    """Intersect the ranges with [start, end)."""
    for position in range(_position_of(start, ranges), len(ranges)):
        held_range = ranges[position]
        if not overlap(held_range.start, held_range.end, start, end):
            return
        # An empty end is open, so it counts only if both are.
        both_end = min(filter(None, (held_range.end, end)), default=b"")
        yield HeldRange(max(held_range.start, start), both_end, held_range.group)


# ---- Transactions in flight at the target time
#
# They are resolved as the servers would do it: a transaction commits if all participants had voted yes.


# A holder is (first key of a range, descriptor of its shard, participants at its group).
Holder = tuple[bytes, ShardDescriptor, GroupParticipants]
# These transactions are committed in some group. Each is (session, participant list).
Committed = Collection[tuple[bytes, ParticipantList]]


def participant_statuses(
    holders: Sequence[Holder], session: bytes, participant_list: ParticipantList
) -> dict[int, ParticipantStatus | None]:
    """The status of each participant of a transaction. `holders` covers all keys, in key order."""
    statuses = {}
    for number in participant_list.numbers:
        first_key, _ = participant_list.span(number)
        position = bisect_right(holders, first_key, key=itemgetter(0)) - 1
        _, descriptor, participants = holders[position]
        statuses[number] = participants.status(descriptor, session, number)
    return statuses


def are_complete(holders: Sequence[Holder], committed: Committed) -> bool:
    """Whether every participant of these transactions is known. If one is not, its writes are missing."""
    return all(
        None not in participant_statuses(holders, session, participant_list).values()
        for session, participant_list in committed
    )


def writes_of_undecided(holders: Sequence[Holder], committed: Committed) -> dict[bytes, bytes | None]:
    """The writes of prepared participants whose transactions commit, by engine key."""
    writes: dict[bytes, bytes | None] = {}
    for _, descriptor, participants in holders:
        for participant in participants.by_shard.get(descriptor.shard, ()):
            if participant.state is ParticipantState.PREPARED:
                known = participant_statuses(holders, participant.session, participant.participant_list)
                # None means that the participant had not voted.
                others = [
                    status or ParticipantStatus.ABORTED
                    for number, status in known.items()
                    if number != participant.number
                ]
                is_committed = (participant.session, participant.participant_list) in committed
                if is_committed or decide(others) is ResolveAction.COMMIT:
                    writes |= {layout.data_key(key): value for key, value in participant.writes.items()}
                    writes |= participants.expiry_entries_after(participant)
    return writes
