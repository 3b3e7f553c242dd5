"""Finds the *incidents* in which a cluster may have lost writes: each `shardkv recover`, and each lost group.

They are derived from lasting evidence, so it does not matter whether an archiver was running at the time:

- A recovery skips `SKIPPED_TERMS` terms. So a group's term, in a backup or the archive, counts its recoveries.
- `admin leave --data-is-lost` flags the group's join, and `admin rebuild-map` forgets a group that is gone.

`shardkv recover` restarts a group that has lost its majority from a surviving replica. `SKIPPED_TERMS` is
2**20, so a group at term 2**21 + 7 has been recovered twice.

A *join* is the controllers' record that a group has entered the shard map (`Claim`). Its `joined` and a
backup's `config_num` are both numbers of that map's versions. Each recovery may fork a group's archived log
into a new *series*, and `first_series` identifies the group across them (`archive.py`).

`retention/incident_holds.py` keeps the last intact backup before each incident, and
`restoring/incident_times.py` dates them.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from shardkv.raft import Term
from shardkv.raft.protocol.membership import SKIPPED_TERMS
from shardkv.shardctrler.shardctrler_pb2 import Claim
from shardkv.state.ownership import Ownership, State
from shardkv_addons.backup.history.archive import ArchivedGroup, Segment, read_watermark
from shardkv_addons.backup.manifest import GroupBackup, Manifest
from shardkv_addons.backup.stores.store import Store


@dataclass(frozen=True, slots=True)
class Incident:
    """One recovery of a group, or its loss."""

    name: str  # This is unique among all clusters, because it has the group's incarnation.
    reason: str
    earlier: Sequence[Manifest]  # The backups that precede the incident, oldest first.
    group: ArchivedGroup
    recovery: int = 0  # This is 1 for the group's first recovery, and so on. It is 0 for a loss.


def count_recoveries(term: Term) -> int:
    return term // SKIPPED_TERMS


async def has_replaced_entries(store: Store, log: Sequence[Segment], part: GroupBackup) -> bool:
    """Whether this log shows that a recovery has replaced entries of a group's backup. Raises BackupError.

    The archive need not have forked, because it may have been behind both the backup and the survivor.
    """
    within_backup = [segment for segment in log if segment.first <= part.last]
    if not within_backup:
        return False
    segment = max(within_backup, key=lambda each: each.last)
    entries = await segment.entries(store)
    last_entry = entries[min(part.last, segment.last) - segment.first]
    return count_recoveries(last_entry.term) > count_recoveries(part.term)


def has_drained(ownership: Ownership) -> bool:
    """Whether a group has left the map, and given away all of its shards. It can then lose no data."""
    has_left = any(ownership.joins) and not ownership.addresses
    descriptors = ownership.descriptors.values()
    return has_left and all(each.state is State.ABSENT and not each.queue for each in descriptors)


async def find_incidents(
    store: Store,
    backups: Sequence[Manifest],
    joins: Sequence[Claim],
    archived_terms: Mapping[ArchivedGroup, Term],
) -> list[Incident]:
    """Find the incidents that any of one cluster's `backups`, oldest first, precedes. Raises BackupError."""
    backed_up: dict[ArchivedGroup, list[Manifest]] = {}
    for backup in backups:
        for gid, part in backup.all_groups():
            backed_up.setdefault(ArchivedGroup(gid, part.incarnation), []).append(backup)
    joins_of: dict[ArchivedGroup, list[Claim]] = {}
    for join in joins:
        joins_of.setdefault(ArchivedGroup(join.gid, f"{join.incarnation:016x}"), []).append(join)
    incidents = []
    archived_groups = {series.first_series for series in archived_terms}
    for group in sorted({*backed_up, *joins_of, *archived_groups}):
        with_group = backed_up.get(group, [])  # These backups contain the group.
        own_joins = joins_of.get(group, [])
        # A backup from before the group joined restores its keys too, together with the archive.
        if with_group:
            before_join = backups[: backups.index(with_group[0])]
        elif own_joins:
            joined = max(join.joined for join in own_joins)
            before_join = [backup for backup in backups if backup.config_num < joined]
        else:
            before_join = await _before_end_of_archive(store, backups, group)
        own_terms = [term for series, term in archived_terms.items() if series.first_series == group]
        incidents += _recoveries(group, before_join, with_group, own_terms)
        # The group is lost if the controllers have forgotten it, or an admin has declared its data lost.
        if not own_joins or any(join.lost for join in own_joins):
            incidents.append(_loss(group, before_join, with_group, is_certain=bool(own_joins)))
    return [incident for incident in incidents if incident.earlier]


def _recoveries(
    group: ArchivedGroup,
    before_join: Sequence[Manifest],
    with_group: Sequence[Manifest],
    archived_terms: Sequence[Term],
) -> list[Incident]:
    """One incident for each recovery that the group's highest known term shows."""
    gid = group.gid
    backed_up_terms = [_term_in(backup, group) for backup in with_group]
    highest_term = max([*backed_up_terms, *archived_terms], default=0)
    incidents = []
    for number in range(1, count_recoveries(highest_term) + 1):
        earlier = [backup for backup in with_group if count_recoveries(_term_in(backup, group)) < number]
        reason = f"group {gid} was recovered"
        incidents.append(
            Incident(f"{group}-recovery-{number}", reason, [*before_join, *earlier], group, number)
        )
    return incidents


def _term_in(backup: Manifest, group: ArchivedGroup) -> Term:
    part = backup.find_group(group.gid, group.incarnation)
    assert part is not None, "the backup must contain the group"
    return part.term


def _loss(
    group: ArchivedGroup, before_join: Sequence[Manifest], with_group: Sequence[Manifest], is_certain: bool
) -> Incident:
    """The loss of a group. It is not certain if the controllers have only forgotten the group."""
    reason = f"group {group.gid} was lost" if is_certain else f"group {group.gid} was lost, or had left"
    # Recovered controllers may lack the join of a healthy group for a while. With the backup in the name, that
    # does not use up the hold for a later, real loss.
    name = f"{group}-loss-after-{with_group[-1].id}" if with_group else f"{group}-loss"
    return Incident(name, reason, [*before_join, *with_group], group)


async def _before_end_of_archive(
    store: Store, backups: Sequence[Manifest], group: ArchivedGroup
) -> list[Manifest]:
    """The backups that precede a group of which only the archive is left. Only the clocks can tell that."""
    watermark = await read_watermark(store, backups[-1].cluster, group)
    return [backup for backup in backups if watermark and backup.time_ms <= watermark.time_ms]
