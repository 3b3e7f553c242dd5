"""The failure detector of the controllers' leader: turns heartbeats and reports into durations. Pure.

All times are readings of this leader's monotonic clock. A new leader begins with a new monitor, so a change of
leader can only delay a repair.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.options import NodeOptions
from shardkv.shardctrler.nodes.retention import UNARCHIVED, retention_reason
from shardkv.shardctrler.nodes.state import NodeTable
from shardkv.shardctrler.shard_map import Config, Gid

WHOLE_GROUP = 0  # In place of a replica's number, this stands for a group that has no report.


@dataclass(frozen=True, slots=True)
class Observations:
    """What the leader has observed. It is the planner's input besides the replicated state."""

    heartbeats: Mapping[int, pb.Heartbeat]  # The last heartbeat of each reachable node.
    reports: Mapping[Gid, pb.GroupReport]  # Only groups with a quorum have one.
    silent_seconds: Mapping[int, float] = field(default_factory=dict)  # The time since each node's heartbeat.
    # How long a group has not reached a replica, or the replica has kept failing. Healthy ones are absent.
    down_seconds: Mapping[tuple[Gid, int], float] = field(default_factory=dict)
    # For each departed group, why it cannot be deleted yet. The reason is empty if it can.
    departed: Mapping[Gid, str] = field(default_factory=dict)
    transferred: Collection[Gid] = ()  # The leadership of these groups was transferred recently.


class Monitor:
    """Collects the observations of one term."""

    def __init__(self, now: float, options: NodeOptions) -> None:
        self._began, self._polled_at, self._options = now, now, options
        self._heartbeats: dict[int, tuple[float, pb.Heartbeat]] = {}
        self.reports: Mapping[Gid, pb.GroupReport] = {}
        self._down_since: dict[tuple[Gid, int], float] = {}
        # For each departed group: since when nothing has used it, and its last entry at that time.
        self._unused_since: dict[Gid, tuple[float, int]] = {}
        self._departed: dict[Gid, str] = {}
        self.transferred_at: dict[Gid, float] = {}

    def record_heartbeat(self, heartbeat: pb.Heartbeat, now: float) -> bool:
        """Record a heartbeat. Returns whether the node was unreachable, or now has other replicas."""
        at, last = self._heartbeats.get(heartbeat.node.id, (now, None))
        self._heartbeats[heartbeat.node.id] = now, heartbeat
        is_back = now - at >= self._options.unreachable_seconds
        return last is None or is_back or len(last.replicas) != len(heartbeat.replicas)

    def heartbeats(self, now: float) -> dict[int, pb.Heartbeat]:
        """The last heartbeat of each reachable node."""
        oldest = now - self._options.unreachable_seconds
        return {node: heartbeat for node, (at, heartbeat) in sorted(self._heartbeats.items()) if at > oldest}

    def is_complete(self, table: NodeTable, now: float) -> bool:
        """Whether all nodes have had the time to find this leader."""
        return now - self._began >= self._options.unreachable_seconds or all(
            node.id in self._heartbeats
            for node in table.nodes.values()
            if node.state in (pb.Node.ACTIVE, pb.Node.DRAINING)
        )

    def record_reports(
        self,
        polled: Mapping[Gid, pb.GroupReport | None],
        table: NodeTable,
        config: Config,
        known_groups: Collection[Gid],
        now: float,
    ) -> None:
        """Record the result of polling all groups."""
        self.reports = {gid: report for gid, report in polled.items() if report is not None}
        failing = {
            local.assignment.replica
            for heartbeat in self.heartbeats(now).values()
            for local in heartbeat.replicas
            if local.failure
        }
        down = {(gid, WHOLE_GROUP) for gid in polled if gid not in self.reports}
        # While a group has no report, the timers of its replicas stand still.
        for gid, replica in self._down_since:
            if replica != WHOLE_GROUP and (gid, WHOLE_GROUP) in down:
                down.add((gid, replica))
                self._down_since[gid, replica] += now - self._polled_at
        self._polled_at = now
        down |= {
            (each.gid, each.replica)
            for each in table.replicas.values()
            if each.state == pb.Assignment.JOINING and each.gid in self.reports
        }
        for gid, report in self.reports.items():
            for member in report.members:
                is_well = member.is_reached and member.replica not in failing
                (down.discard if is_well else down.add)((gid, member.replica))
        self._down_since = {key: self._down_since.get(key, now) for key in down}
        departed = [gid for gid in polled if gid in known_groups and gid not in config.groups]
        self._unused_since = {gid: since for gid, since in self._unused_since.items() if gid in departed}
        known = {gid: report for gid, report in polled.items() if gid in known_groups}
        self._departed = {gid: self._deletion_obstacle(gid, known, config.num, now) for gid in departed}

    def _deletion_obstacle(
        self, gid: Gid, reports: Mapping[Gid, pb.GroupReport | None], config_num: int, now: float
    ) -> str:
        """Why a departed group cannot be deleted yet: it is needed, or has not been unused for long enough."""
        own = reports[gid]
        since, last_index = self._unused_since.pop(gid, (now, own.applied_index if own else 0))
        is_overdue = now - since >= self._options.archiver_seconds
        reason = retention_reason(gid, reports, config_num, 0 if is_overdue else last_index)
        if reason in ("", UNARCHIVED):
            self._unused_since[gid] = since, last_index
        is_early = now - since < self._options.departed_seconds
        return reason or ("an archiver may still read its log" if is_early else "")

    def observe(self, table: NodeTable, now: float) -> Observations:
        oldest = now - self._options.transfer_seconds
        self.transferred_at = {gid: at for gid, at in self.transferred_at.items() if at > oldest}
        return Observations(
            self.heartbeats(now),
            self.reports,
            {node: now - self._heartbeats.get(node, (self._began,))[0] for node in table.nodes},
            {key: now - since for key, since in self._down_since.items()},
            self._departed,
            self.transferred_at,
        )
