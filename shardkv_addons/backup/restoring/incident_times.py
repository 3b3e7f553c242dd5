"""Dates a cluster's incidents (`history/incidents.py`) by its archive, for `restore` and `put-back`.

    backup ---- before_ms ---- failure ---- `shardkv recover` ---- after_ms
                the last time that has                             the first entry of
                the group's earlier data                           the recovered group

No backup can be made while a group is down. So the incidents of one failure all follow the same backup, and
are reported together. Their archives end at slightly different times, and a restore accepts only the earliest.

A restore has no cluster to ask which groups were lost. It learns that from the shard map in the newest backup.
A group that has departed since may have been lost, unless the archiver has read its log to the end.
"""

import asyncio
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from shardkv.raft import Index, Term
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.locating.whereabouts import poll_groups
from shardkv.shardctrler.shard_map import Config, Group
from shardkv.wire.calls import WITHOUT_SIZES
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.util.text import MAX_TIME_MS
from shardkv_addons.backup.history.archive import ArchivedGroup, Segment, SeriesEnd, wall_ms_of
from shardkv_addons.backup.history.entry_times import TOLERANCE_MS
from shardkv_addons.backup.history.incidents import Incident, count_recoveries, find_incidents
from shardkv_addons.backup.history.recovery_window import RecoveryWindows, has_left
from shardkv_addons.backup.manifest import Damaged, Manifest
from shardkv_addons.backup.restoring.restore_point import RestorePoint
from shardkv_addons.backup.stores.clusters import BackedUpCluster, groups_of, read_config, registered_groups
from shardkv_addons.backup.stores.store import Store


@dataclass(frozen=True, slots=True)
class DatedIncident:
    """An incident, and the times around it."""

    incident: Incident
    before_ms: int
    after_ms: int | None = None  # This is None for a loss, and for a recovery that is not archived yet.
    # Whether the recovered group is known to have kept every entry that the backup and the archive had.
    has_kept_all: bool = False
    is_cut_short: bool = False  # Whether a gap hides writes that were archived after `before_ms`.
    is_behind_backup: bool = False  # Whether the archive continues a log that lacks entries of the backup.
    removed_ms: int | None = None  # For a loss, a time by which the cluster had gone on without the group.

    @property
    def repaired_ms(self) -> int:
        """A time by which the incident was over. The clock of a recovered group may be a little behind."""
        return self.after_ms + TOLERANCE_MS if self.after_ms else self.removed_ms or MAX_TIME_MS

    @property
    def backup(self) -> Manifest:
        """The last backup before the incident."""
        return self.incident.earlier[-1]

    def precedes(self, point: RestorePoint, holders: Collection[ArchivedGroup]) -> bool:
        """Whether the state at `point`, whose keys come from the groups `holders`, is after the incident."""
        if point.manifest not in self.incident.earlier:
            return True
        if self.incident.recovery:
            log_ms = point.failures_ms.get(self.incident.group, point.time_ms) or point.manifest.time_ms
            return self.after_ms is not None and self.after_ms <= log_ms
        return self.before_ms < point.time_ms and self.incident.group not in holders

    def may_surround(self, at_ms: int) -> bool:
        """Whether this time may lie between the end of the group's archive and the repair."""
        return self.before_ms < at_ms and (self.after_ms is None or at_ms < self.after_ms)


async def drained_groups(
    windows: RecoveryWindows, manifest: Manifest, joins: Sequence[pb.Claim]
) -> set[ArchivedGroup]:
    """The groups that have left in good order after this backup, and have not joined again."""
    last_joins = {(join.gid, join.incarnation): join.joined for join in joins}
    drained = set()
    for group, all_series in (await windows.series_by_group(manifest.cluster)).items():
        watermark = all_series[-1].watermark
        if watermark and watermark.is_drained and not watermark.ends_before(manifest.time_ms):
            if last_joins.get((group.gid, int(group.incarnation, 16)), 0) <= watermark.joined:
                drained.add(group)
    return drained


class Timeline:
    """Finds and dates the incidents of one cluster. Its coroutines raise BackupError."""

    def __init__(self, store: Store, cluster: BackedUpCluster, joins: Sequence[pb.Claim] = ()) -> None:
        """`joins` are those of the running cluster. They are ignored if that is another one."""
        self._store = store
        self._cluster = cluster
        self.is_running = any((join.gid, join.incarnation) in cluster.groups for join in joins)
        self._joins = joins if self.is_running else ()
        self.windows = RecoveryWindows(store)

    async def incidents(
        self, until_ms: int = MAX_TIME_MS, terms: Mapping[ArchivedGroup, Term] | None = None
    ) -> list[DatedIncident]:
        """The incidents whose last backup is not after `until_ms`, oldest first.

        `terms` come from `running_terms`. They reveal the recoveries that no archiver has seen.
        """
        backups = self._cluster.backups
        config = await read_config(self._store, backups[-1])
        archived = await self.windows.series_by_group(self._cluster.name)
        known = self._cluster.groups | registered_groups(config)
        if known.isdisjoint((group.gid, int(group.incarnation, 16)) for group in archived):
            archived = {}  # The archive is of another cluster with the same name.
        highest_terms = dict(terms or {})
        for group, all_series in archived.items():
            for series in all_series:
                if series.watermark is not None:
                    highest_terms[group] = max(highest_terms.get(group, 0), series.watermark.term)
        joins = self._joins or _stored_joins(backups[-1], config, archived)
        dated = []
        for incident in await find_incidents(self._store, backups, joins, highest_terms):
            backup, group = incident.earlier[-1], incident.group
            if backup.time_ms > until_ms:
                continue
            if incident.recovery or group not in await drained_groups(self.windows, backup, joins):
                dated.append(await self._date(incident, archived.get(group, [])))
        return sorted(dated, key=lambda each: each.before_ms)

    async def time_before(self, incidents: Sequence[DatedIncident]) -> int:
        """The last time before all of these incidents that the archives of all groups cover."""
        first = min(incidents, key=lambda each: each.before_ms)
        end_ms = await self.windows.end_ms(first.backup) or first.backup.time_ms
        return min(first.before_ms, end_ms)

    async def _date(self, incident: Incident, all_series: Sequence[SeriesEnd]) -> DatedIncident:
        backup, group = incident.earlier[-1], incident.group
        end_ms = await self.windows.last_end_ms(backup, lambda series: series.group.first_series == group)
        usable_ms = end_ms or backup.time_ms
        if not incident.recovery:
            watermark = all_series[-1].watermark if all_series else None
            removed_ms = watermark.absent_from_ms if watermark and watermark.has_left else None
            return DatedIncident(incident, usable_ms, removed_ms=removed_ms)

        old_end_ms = None  # The end of the series that the recovery has replaced, or will replace.
        first_index, after_ms = 0, None
        for series in all_series:
            if series.watermark is None:
                continue
            recoveries = count_recoveries(series.watermark.term)
            if recoveries >= incident.recovery:
                known_ms = old_end_ms or backup.time_ms
                segments = await self.windows.segments_of(self._cluster.name, series)
                first_index, after_ms = await self._find_recovery(segments, incident.recovery, known_ms)
                break
            if recoveries == incident.recovery - 1:
                old_end_ms = max(backup.time_ms, series.watermark.time_ms)
        if old_end_ms is not None:
            is_cut_short = usable_ms < old_end_ms
            return DatedIncident(incident, min(usable_ms, old_end_ms), after_ms, is_cut_short=is_cut_short)
        if after_ms is None:
            return DatedIncident(incident, usable_ms)
        # The archive has not forked. But the backup may have been ahead of it, or a gap may hide the fork.
        part = backup.find_group(group.gid, group.incarnation)
        if part is not None and first_index <= part.last:
            return DatedIncident(incident, backup.time_ms, after_ms, is_behind_backup=True)
        before_ms = max(backup.time_ms, min(usable_ms, after_ms - 1))
        return DatedIncident(incident, before_ms, after_ms, has_kept_all=after_ms <= usable_ms)

    async def _find_recovery(
        self, segments: Sequence[Segment], recovery: int, known_ms: int
    ) -> tuple[Index, int | None]:
        """The index of the first entry after a recovery, and the first timestamp from there on.

        The recovery is known to follow `known_ms`, so earlier timestamps are of a wrong clock, and are skipped.
        """
        readable = list(segments)
        # Terms ascend along a log, so a binary search finds the first segment that ends after the recovery.
        low, high = 0, len(readable)
        while low < high:
            middle = (low + high) // 2
            try:
                entries = await readable[middle].entries(self._store)
            except Damaged:  # A restore reports this segment if it needs it.
                del readable[middle]
                high -= 1
                continue
            if count_recoveries(entries[-1].term) < recovery:
                low = middle + 1
            else:
                high = middle
        first_index = 0
        for segment in readable[low:]:
            with suppress(Damaged):
                for entry in await segment.entries(self._store):
                    if count_recoveries(entry.term) >= recovery:
                        first_index = first_index or entry.index
                        wall_ms = wall_ms_of(entry)
                        if wall_ms > known_ms:
                            return first_index, wall_ms
        return first_index, None


def _stored_joins(
    newest: Manifest, config: pb.Config, archived: Mapping[ArchivedGroup, Sequence[SeriesEnd]]
) -> list[pb.Claim]:
    """The controllers' joins, as far as the newest backup, its shard map and the archive show them.

    A group that has departed since that backup gets no join, so that it counts as "lost, or had left".
    """
    present = groups_of(newest)
    registered = registered_groups(config)
    former = [join for join in config.claims if join.lost or (join.gid, join.incarnation) not in present]
    for group, all_series in archived.items():
        identity = group.gid, int(group.incarnation, 16)
        if has_left(all_series):
            present.discard(identity)
        elif identity not in registered:
            present.add(identity)
    # The number of a join matters only for a group that no backup has.
    joined = newest.config_num + 1
    return former + [pb.Claim(gid=gid, incarnation=incarnation, joined=joined) for gid, incarnation in present]


async def departed_terms(controller: ControllerClient, dialer: Dialer) -> dict[ArchivedGroup, Term]:
    """Like `running_terms`, for the groups that have left the map but still reply."""
    status = await fetch_status(dialer, controller.last_address, "ctl.status")
    departed = [Group(gid, tuple(addresses)) for gid, addresses in status.departed.items()] if status else []
    statuses = await poll_groups(dialer, departed)
    return {
        ArchivedGroup(gid, each.incarnation): each.term for gid, each in statuses.items() if each.incarnation
    }


async def running_terms(dialer: Dialer, config: Config) -> dict[ArchivedGroup, Term]:
    """The highest term among the replicas of each group, or 0 if none replies."""

    async def highest_term(gid: int) -> Term:
        addresses = config.groups[gid].addresses
        requests = [fetch_status(dialer, address, "kv.status", payload=WITHOUT_SIZES) for address in addresses]
        statuses = await asyncio.gather(*requests)
        return max((status.term for status in statuses if status and status.gid == gid), default=0)

    groups = [ArchivedGroup(gid, f"{incarnation:016x}") for gid, incarnation in config.incarnations.items()]
    terms = await asyncio.gather(*(highest_term(group.gid) for group in groups))
    return dict(zip(groups, terms, strict=True))
