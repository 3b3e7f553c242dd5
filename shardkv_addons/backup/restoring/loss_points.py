"""Chooses the times from which `put-back --before-loss` takes keys if several incidents follow one backup.

Each *pass* rebuilds one time, and puts back the keys that are still absent. The newest time comes first, so a
key gets its newest value. A pass covers every group that was down at its time, and reads that group's log up to
its failure. An incident that had been repaired by then needs an earlier pass.
"""

from collections.abc import Sequence

from shardkv_addons.backup.history.archive import ArchivedGroup
from shardkv_addons.backup.history.last_freeze import last_freeze_ms
from shardkv_addons.backup.manifest import Manifest
from shardkv_addons.backup.restoring.incident_times import DatedIncident
from shardkv_addons.backup.restoring.restore_point import RestorePoint
from shardkv_addons.backup.stores.clusters import BackedUpCluster
from shardkv_addons.backup.stores.store import Store

# Each pass rebuilds all data. So incidents within this time share one, unless the archive shows that the
# earlier one has lost writes, and was repaired before the later one.
MIN_SPACING_MS = 30_000


async def points_before(
    store: Store, cluster: BackedUpCluster, backup: Manifest, incidents: Sequence[DatedIncident], end_ms: int
) -> list[RestorePoint]:
    """The points for the incidents after `backup`, which come oldest first. Raises BackupError.

    `end_ms` is the time before the newest one that has lost writes (`put_back.py::before_loss`).
    """
    lossy = [each for each in incidents if not each.has_kept_all]
    recovered_ms = [each.after_ms for each in lossy if each.after_ms]
    times_ms = [end_ms]
    while repaired := [each for each in lossy if _may_be_repaired(each, times_ms[-1])]:
        last = repaired[-1]
        frozen_ms = await last_freeze_ms(store, backup, last.before_ms, recovered_ms)
        has_usable_freeze = frozen_ms < min(last.repaired_ms, times_ms[-1]) and not last.is_behind_backup
        times_ms.append(frozen_ms if has_usable_freeze else last.before_ms)
    required_ms = set(times_ms)
    for kept_ms in [each.before_ms for each in reversed(incidents) if each.has_kept_all]:
        if not any(_covers(time_ms, kept_ms, incidents) for time_ms in times_ms):
            times_ms.append(kept_ms)
    return [
        RestorePoint(cluster, backup, at_ms, _failures_at(at_ms, lossy), is_optional=at_ms not in required_ms)
        for at_ms in sorted(times_ms, reverse=True)
    ]


def _may_be_repaired(incident: DatedIncident, time_ms: int) -> bool:
    """Whether the state at this time may already lack what the incident has lost."""
    if not incident.incident.recovery and incident.removed_ms is None:  # No archiver has seen the removal.
        return incident.before_ms + MIN_SPACING_MS <= time_ms
    return incident.before_ms < incident.repaired_ms <= time_ms


def _covers(pass_ms: int, kept_ms: int, incidents: Sequence[DatedIncident]) -> bool:
    """Whether a pass makes a further one needless, before a recovery that has lost no archived write."""
    earlier_ms, later_ms = sorted((pass_ms, kept_ms))
    has_repair_between = any(earlier_ms < each.repaired_ms <= later_ms for each in incidents)
    return not has_repair_between or 0 <= pass_ms - kept_ms < MIN_SPACING_MS


def _failures_at(time_ms: int, lossy: Sequence[DatedIncident]) -> dict[ArchivedGroup, int | None]:
    """`RestorePoint.failures_ms` for this time. Of two incidents that strike one group, the first counts."""
    return {
        each.incident.group: None if each.is_behind_backup else min(each.before_ms, time_ms)
        for each in reversed(lossy)
        if time_ms < each.repaired_ms or each.is_behind_backup
    }
