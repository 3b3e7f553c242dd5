"""Tracks groups that have left the map, and decides when their processes can be stopped.

`shardkv_ops/planning/retention.py` has the rule. This module applies it to statuses, and names the shards and
the readers. A group is reported for as long as it is needed, and for a day after it left if it is running. One
that has stopped is not contacted unless it may hold data (`collecting/leaving_groups.py`).
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from math import inf

from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.nodes.archiver import NO_RECORD, ArchiverRecord
from shardkv.shardctrler.nodes_pb2 import GroupReport
from shardkv.shardctrler.shard_map import Gid, Shard, ShardId
from shardkv.wire.calls import WITHOUT_SIZES
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.status import LEASE_SECONDS, Statuses, documents, leader_among, reachable
from shardkv.wire.util.text import plural
from shardkv_ops.observe.collecting.fan_out import FanOut
from shardkv_ops.observe.collecting.leaving_groups import departed_addresses, is_trail_broken, possibly_running
from shardkv_ops.observe.collecting.overview import GroupCollector, Overview
from shardkv_ops.planning.retention import UNARCHIVED, describe_retained, retention_reason

MAX_CHANGES = 8  # One call fetches at most this many map changes to find the sources of unfinished migrations.
LOST_ARCHIVER_ADVICE = (
    "the archiver no longer calls, so run `shardkv backup archive URL` again. If you no longer need the "
    "archive, run `shardkv backup forget-archiver`"
)


@dataclass(frozen=True)
class DepartedGroup:
    """A group that has left the map. `shards` are those for which the cluster may still need it."""

    gid: Gid
    replicas: Statuses
    shards: Sequence[ShardId]
    reason: str = ""  # The result of `retention_reason`. It is empty if no replica of the group replies.
    archiver_silent_seconds: float = inf  # The time since an archiver last reported to the controllers.

    @property
    def readers(self) -> list[str]:
        """Describe the snapshots, backups and archiver that still read the group's copy of the data."""
        statuses = reachable(self.replicas).values()
        found = []
        snapshots = max((status.read_snapshots.open for status in statuses), default=0)
        if snapshots:
            holders = sorted({name for status in statuses for name in status.read_snapshots.holders})
            held_by = f" held by {', '.join(holders)}" if holders else ""
            found.append(plural(snapshots, "open snapshot") + held_by)
        backups = sum(status.backup_views for status in statuses)
        if backups:
            found.append(plural(backups, "running backup"))
        if self.reason == UNARCHIVED:
            found.append("an archiver that has not read all of its log")
        return found

    @property
    def retained_until_ms(self) -> int:
        """The wall time until which readers of the group's change log need it, or 0."""
        statuses = reachable(self.replicas).values()
        newest = max(statuses, key=lambda status: status.applied_index, default=None)
        return newest.change_log.needed_until_ms if newest and newest.change_log else 0

    @property
    def has_lost_archiver(self) -> bool:
        """Whether the group is needed only for an archiver that has stopped calling, so waiting is useless."""
        archives = [status.archive for status in reachable(self.replicas).values() if status.archive]
        silent_seconds = min((each.silent_seconds for each in archives), default=self.archiver_silent_seconds)
        return self.reason == UNARCHIVED and silent_seconds > LEASE_SECONDS

    @property
    def is_drained(self) -> bool:
        """Whether the group is needed at most for its retained changes, for which no command waits."""
        return not self.shards and not self.reason

    @property
    def can_stop(self) -> bool:
        return self.is_drained and not self.retained_until_ms

    def __str__(self) -> str:
        if self.can_stop:
            return f"group {self.gid} has left and is no longer needed: its processes can be stopped"
        shards = f"shard {self.shards[0]}" if len(self.shards) == 1 else f"{len(self.shards)} shards"
        needs = ([f"the migration of {shards}"] if self.shards else []) + self.readers
        if self.retained_until_ms:
            needs.append(describe_retained(self.retained_until_ms))
        if not needs:
            return f"group {self.gid} has left, but may still be needed, because {self.reason}: keep it running"
        advice = LOST_ARCHIVER_ADVICE if self.has_lost_archiver else "keep it running"
        return f"group {self.gid} has left, but is still needed for {' and '.join(needs)}: {advice}"

    def as_json(self) -> dict[str, object]:
        return {
            "can_stop": self.can_stop,
            "shards": list(self.shards),
            "readers": self.readers,
            "retained_until_ms": self.retained_until_ms,
            "replicas": documents(self.replicas),
        }


async def find_departed(
    overview: Overview,
    controller: ControllerClient,
    dialer: Dialer,
    timeout: float,
    wanted: Collection[Gid] = (),
) -> list[DepartedGroup]:
    """Find the departed groups that are running or needed. Adds their statuses to the overview.

    The groups in `wanted` count as recently departed. Raises ControllerUnavailable.
    """
    addresses: dict[Gid, Sequence[str]] = dict(departed_addresses(overview.config, overview.controllers))
    unserved = _not_arrived(overview)
    # The unserved shards, by the group that they come from. The change of a shard's epoch names that group.
    sources: dict[Gid, set[ShardId]] = {}
    moving = [shard for shard in unserved if not _has_arrived(overview, shard)]
    for epoch in sorted({shard.epoch for shard in moving} - {0})[-MAX_CHANGES:]:
        for change in await controller.changes(epoch - 1, 0.0, timeout, limit=1):
            waiting = {shard.id for shard in moving if shard.epoch == epoch}
            for move in change.moves:
                if move.source is not None and move.shard in waiting:
                    addresses.setdefault(move.source.gid, move.source.addresses)
                    sources.setdefault(move.source.gid, set()).add(move.shard)
    for shard in unserved:
        if not shard.gid and shard.holder:  # The last group has left, and still holds the data.
            sources.setdefault(shard.holder, set()).add(shard.id)

    recent = {gid for status in reachable(overview.controllers).values() for gid in status.recently_departed}
    if not is_trail_broken(overview.config, overview.groups):  # Otherwise one without a leader may have data.
        recent &= possibly_running(overview.controllers)
    if overview.config.retention:  # The rule may keep a group needed for more than a day.
        recent |= possibly_running(overview.controllers)
    recent.update(wanted)
    candidates = sorted((recent | sources.keys()) & addresses.keys())
    collector = GroupCollector(overview, dialer, FanOut(dialer), timeout, WITHOUT_SIZES)
    await collector.add_departed({gid: addresses[gid] for gid in candidates})
    everyone = Overview(overview.config, groups=overview.groups | overview.departed)
    gids = (everyone.groups.keys() & addresses.keys()) - overview.config.groups.keys()
    groups = {gid: everyone.groups[gid] for gid in sorted(gids)}
    # A departed group that does not reply may have been stopped, so the others do not wait for it. Nor do they
    # wait for one that was started on empty disks, because it learns no map until it joins again.
    running = [gid for gid, replicas in everyone.groups.items() if gid not in gids or _has_map(replicas)]
    config_num = overview.config.num
    reports = {gid: _report(everyone.replicas(gid), config_num) for gid in running}
    # A group that left before `rebuild-map` never learns the new map, so nobody waits for it to do so.
    foreign = {group.gid for status in reachable(overview.controllers).values() for group in status.strangers}
    for gid in foreign & gids:
        if (report := reports.get(gid)) is not None:
            report.config_num = config_num
    archiver, silent_seconds = _archiver_record(overview.controllers)
    needed_for = {gid: _needed_for(gid, everyone, sources.get(gid, set())) for gid in gids}
    # A silent group that is still needed must come back. It may have frozen a shard for another departed group,
    # and can serve it again only after that one's reply. So no group is reported as stoppable meanwhile.
    missing = dict.fromkeys(gid for gid in groups if needed_for[gid] and gid not in reports)
    found = []
    for gid, replicas in groups.items():
        awaited = reports | missing if gid in recent else reports
        ends = [status.archive.last_index for status in reachable(replicas).values() if status.archive]
        last_index = max(ends, default=0)
        reason = retention_reason(gid, awaited, config_num, last_index, archiver) if gid in reports else ""
        found.append(DepartedGroup(gid, replicas, needed_for[gid], reason, silent_seconds))
    return [
        group for group in found if not group.can_stop or (group.gid in recent and any(group.replicas.values()))
    ]


def _not_arrived(overview: Overview) -> list[Shard]:
    """The unserved shards, except those that their owner has, but cannot serve, as during a recovery."""
    return [shard for shard in overview.unserved() if not shard.gid or not _has_arrived(overview, shard)]


def _has_arrived(overview: Overview, shard: Shard) -> bool:
    """Whether a shard is at its owner or, if the last group has left, at that group."""
    # Any replica will do, because it applies only committed entries. But a takeover that only a recovery has
    # committed still needs the source, and the status then says that it may be outdated.
    statuses = reachable(overview.groups.get(shard.gid or shard.holder, {})).values()
    rows = [status.shards.get(shard.id) for status in statuses if not status.may_be_outdated]
    return any(row and row.epoch == shard.epoch and not row.peer and not row.waiting for row in rows)


def unarchived_groups(overview: Overview) -> Collection[Gid]:
    """The departed groups whose logs an archiver may still need, as far as the controllers know."""
    record, _ = _archiver_record(overview.controllers)
    return record.departed_since


def _archiver_record(controllers: Statuses) -> tuple[ArchiverRecord, float]:
    """The newest record of the archiver, and its age in seconds. Controllers miss reports while down."""
    informed = [status for status in reachable(controllers).values() if "archive" in status.backups]
    if not informed:
        return NO_RECORD, inf
    newest = min(informed, key=lambda status: status.backups["archive"].silent_ms)
    archive = newest.backups["archive"]
    # A controller that lags may not have applied a departure yet. So a group counts if any controller names it
    # that has not missed the last round.
    current = [status for status in informed if status.backups["archive"].until_ms == archive.until_ms]
    departed_since = {gid for status in current for gid in status.departed_since_archive}
    return ArchiverRecord(departed_since, archive.is_forgotten), archive.silent_ms / 1000


def _has_map(replicas: Statuses) -> bool:
    """Whether a replica that replies has learned any configuration."""
    return any(status.config_num for status in reachable(replicas).values())


def _report(replicas: Statuses, config_num: int) -> GroupReport | None:
    """The facts that `retention_reason` needs. Without a leader, a replica that has the latest map will do."""
    statuses = reachable(replicas).values()
    status = leader_among(statuses) or next((each for each in statuses if each.config_num >= config_num), None)
    if status is None or (status.brief and not status.is_leader):  # That does not list the moving shards.
        return None
    return GroupReport(
        config_num=status.config_num,
        partners={shard.peer for shard in status.shards.values()},
        is_in_use=bool(status.shards)
        or any(each.read_snapshots.open or each.backup_views for each in statuses),
        archived_index=max((each.archive.archived_index for each in statuses if each.archive), default=0),
    )


def _needed_for(gid: Gid, overview: Overview, unfinished: set[ShardId]) -> list[ShardId]:
    """The shards for which the cluster may still need a departed group.

    `unfinished` has the shards that the map moved away from the group, and that their owners do not serve yet.
    """
    needed = {shard for _, shard, status in overview.all_shards() if gid in (status.peer, *status.queued_peers)}
    leader = overview.leader(gid)
    unserved = {shard.id for shard in _not_arrived(overview)}
    if unserved:
        needed |= overview.shards(gid).keys()
    if leader is None or leader.config_num < overview.config.num:
        needed |= unfinished  # The group cannot confirm that it has released them.
        if not needed and any(overview.groups[gid].values()):
            needed = unserved  # A shard may have been reassigned before it arrived, which hides its source.
    return sorted(needed)
