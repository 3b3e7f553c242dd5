"""Chooses the restore point for `restore` and `put-back`: a cluster, one of its backups, and a time.

A store may have the backups of several clusters, and a *label* selects one (`stores/clusters.py`). A backup,
which its *manifest* describes, shows one time. The *archive* has each group's Raft log, and replaying it
reaches later times (`history/archive.py`). `history/recovery_window.py` computes how far.

    `at`       backup                             time
    None       the newest                         that of the backup
    a number   the newest that is not after `at`  `at`; this module does not check that the archive reaches it
    "latest"   the one that reaches furthest      the end of its recovery window

If a drained group has returned since that backup, a number may select an older one (`_choose_base`).
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

from shardkv.wire.util.text import format_ranges, format_time, plural
from shardkv_addons.backup.history.archive import ArchivedGroup, check_listing
from shardkv_addons.backup.history.recovery_window import RecoveryWindows
from shardkv_addons.backup.manifest import BackupError, Damaged, Manifest
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.stores.clusters import BackedUpCluster, GroupIdentity, group_by_cluster, groups_of
from shardkv_addons.backup.stores.store import Store

# A slow group may lag in the archiver's rounds, so the groups' archives may normally end this far apart.
MAX_ROUND_MS = 60_000
LATEST: Final = "latest"
# This is a Unix time in ms, the latest time that can be restored, or None for the time of the backup.
TargetTime = int | Literal["latest"] | None


@dataclass(frozen=True, slots=True)
class RestorePoint:
    """A time in the history of a cluster, and the backup from which it is restored."""

    cluster: BackedUpCluster
    manifest: Manifest
    time_ms: int
    # For `put-back --before-loss`, the last archived time of each group that has lost entries. If several have
    # failed, `time_ms` is the latest of these, and may lie in another one's gap or after its recovery.
    # A group has None if its archive does not continue the backup.
    failures_ms: Mapping[ArchivedGroup, int | None] = field(default_factory=dict, hash=False)
    # The time that was chosen at first, if an `IncompleteCut` has moved `time_ms` back. Otherwise it is 0.
    requested_ms: int = 0
    # For `put-back --before-loss`, whether the incident after this time has lost no archived write.
    is_optional: bool = False


async def choose_restore_point(
    store: Store,
    id: str,
    at: TargetTime,
    label: str = "",
    own_groups: Collection[GroupIdentity] = (),
    warn: Callable[[str], None] = lambda message: None,
    skips_corruption: bool = True,
) -> RestorePoint:
    """Choose the backup with this `id`, or else the best one for the time `at`. Raises BackupError.

    If the store has several clusters, `id` or `label` must select one, or one must have any of `own_groups`.
    Without `skips_corruption`, a corrupt object that may hide later times than the "latest" one is an error.
    """
    if id:
        named = await catalog.find(store, id)
        cluster = await cluster_of(store, named)
        if label and not cluster.is_called(label):
            raise BackupError(f"backup {id} is of cluster {cluster.label}, not of {label}")
        if isinstance(at, int) and at < named.time_ms:
            raise BackupError(
                f"backup {id} shows {format_time(named.time_ms)}, which is after {format_time(at)}"
            )
        backups = [named]
    else:
        cluster = await _choose_cluster(store, label, own_groups)
        backups = cluster.backups
    if at is None:
        return RestorePoint(cluster, backups[-1], backups[-1].time_ms)
    if not isinstance(at, int):
        return await _latest_point(store, cluster, backups, warn, skips_corruption)
    earlier = [manifest for manifest in backups if manifest.time_ms <= at]
    if not earlier:
        raise BackupError(
            f"{store.url}: the oldest backup is later than {format_time(at)}: choose a later moment. The "
            f"backups of cluster {cluster.label} begin at {format_time(backups[0].time_ms)}"
        )
    return RestorePoint(cluster, await _choose_base(store, earlier, at), at)


async def _choose_base(store: Store, earlier: Sequence[Manifest], at_ms: int) -> Manifest:
    """The newest of these backups, unless a group has returned that only an older one can restore.

    A backup lacks a drained group, and so needs its whole log if it returns. Pruning may have shortened that.
    """
    newest = earlier[-1]
    departed = {group for manifest in earlier for group in groups_of(manifest)} - groups_of(newest)
    if not departed:
        return newest
    windows = RecoveryWindows(store)
    archived = await windows.series_by_group(newest.cluster)
    watermarks = [
        ends[-1].watermark
        for group, ends in archived.items()
        if (group.gid, int(group.incarnation, 16)) in departed
    ]
    if any(watermark and watermark.joined > newest.config_num for watermark in watermarks):
        for manifest in reversed(earlier):
            if at_ms <= (await windows.end_ms(manifest) or manifest.time_ms):
                return manifest
    return newest


async def cluster_of(store: Store, manifest: Manifest) -> BackedUpCluster:
    """The cluster of a backup. Corrupt manifests of other backups are ignored. Raises BackupError."""
    readable, _ = await catalog.scan(store)
    others = [other for other in readable if other.id != manifest.id]
    clusters = await group_by_cluster(store, [*others, manifest])
    return next(cluster for cluster in clusters if manifest in cluster.backups)


async def _choose_cluster(store: Store, label: str, own_groups: Collection[GroupIdentity]) -> BackedUpCluster:
    clusters = await group_by_cluster(store, await catalog.list_backups(store))
    if not clusters:
        raise BackupError(f"{store.url}: there is no backup")
    matching = [cluster for cluster in clusters if not label or cluster.is_called(label)]
    own = [cluster for cluster in matching if not cluster.groups.isdisjoint(own_groups)]
    candidates = own or matching
    if len(candidates) == 1:
        return candidates[0]
    problem = "has backups of several clusters" if candidates else f"has no backup of cluster {label}"
    listing = "; ".join(map(_describe, clusters))
    raise BackupError(f"{store.url} {problem}. Choose one of these with --cluster: {listing}")


def _describe(cluster: BackedUpCluster) -> str:
    newest = cluster.backups[-1]
    return (
        f"{cluster.label} ({plural(len(cluster.backups), 'backup')}, the newest with "
        f"{plural(newest.key_count, 'key')} at {format_time(newest.time_ms)})"
    )


async def _latest_point(
    store: Store,
    cluster: BackedUpCluster,
    backups: Sequence[Manifest],
    warn: Callable[[str], None],
    skips_corruption: bool,
) -> RestorePoint:
    """The latest time that any of these backups reaches. Warns if later writes are archived, but unusable."""
    windows = RecoveryWindows(store)
    manifest, time_ms = await windows.furthest(backups)
    latest = RestorePoint(cluster, manifest, time_ms)
    if windows.damaged and not skips_corruption:
        raise Damaged(
            f"{windows.damaged[0]}. So the archive may have writes after {format_time(time_ms)} that cannot be "
            f"restored. Repair that object, or give `--at {LATEST}` to restore that time"
        )
    for error in windows.damaged:
        warn(str(error))
    # Each group's watermark says up to which time its log is archived, even beyond a gap. So if all of them are
    # later than the restorable time, a gap has ended the window.
    ends = await windows.covered_times_ms(latest.manifest)
    has_gap = min(ends, default=0) > latest.time_ms
    has_lagging_group = max(ends, default=0) > latest.time_ms + MAX_ROUND_MS
    if has_gap or has_lagging_group:
        gids = await windows.limiting_gids(manifest, time_ms)
        for group, all_series in (await windows.series_by_group(manifest.cluster)).items():
            if group.gid in gids:  # The store may have the missing segments, and merely not list them.
                await check_listing(store, manifest.cluster, all_series[-1].group)
        if len(gids) > 1:
            cause = f"the logs of groups {format_ranges(gids)} have gaps, or end earlier"
        else:
            cause = f"the log of {f'group {gids[0]}' if gids else 'a group'} has a gap, or ends earlier"
        warn(
            f"the latest time that can be restored is {format_time(latest.time_ms)}, although parts of the "
            f"archive reach {format_time(max(ends))}: {cause}"
        )
    return latest
