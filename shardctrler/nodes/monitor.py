"""The failure detector of the controllers' leader: turns heartbeats and reports into durations. Pure.

All times are readings of this leader's monotonic clock. A new leader begins with a new monitor, so a change of
leader can only delay a repair.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.lines import PlannerLine
from shardkv.shardctrler.nodes.options import CONTROLLERS, NodeOptions
from shardkv.shardctrler.nodes.retention import NOT_NEEDED, UNARCHIVED, retention_reason
from shardkv.shardctrler.nodes.state import RUNNING, NodeTable, is_probe
from shardkv.shardctrler.shard_map import Config, Gid

WHOLE_GROUP = 0  # In place of a replica's number, this stands for a group that has no report.
OWN_PORT = 0  # In place of a replica's number, this stands for its node's supervisor.
# The first snapshots that fail may begin again from zero. A later one must get further than all before it.
MAX_FRESH_SNAPSHOTS = 2


class Callee(NamedTuple):
    """A process that the leader calls back (`callbacks.py`)."""

    node: int
    address: str
    gid: Gid = 0
    replica: int = OWN_PORT


class _Call(NamedTuple):
    at: float  # When the last call began. If calls keep failing, it is when the first of them began.
    level: int | None  # The feature level that a replica supports. It is None if the call has failed.
    has_replied: bool  # This call or an earlier one has succeeded.


class _Advance(NamedTuple):
    """The last progress of a follower that lags."""

    at: float
    position: tuple[int, int, int]  # Its leader, its last entry, and the number of its snapshot.
    bytes_left: float  # The smallest remainder of a snapshot at this position.


@dataclass(frozen=True, slots=True)
class Observations:
    """What the leader has observed. It is the planner's input besides the replicated state."""

    heartbeats: Mapping[int, pb.Heartbeat]  # The last heartbeat of each reachable node.
    reports: Mapping[Gid, pb.GroupReport]  # Only groups with a quorum have one.
    silent_seconds: Mapping[int, float] = field(default_factory=dict)  # The time since each node's heartbeat.
    # How long a replica has been unreachable for its group, failing, out of disk space, or stalled.
    down_seconds: Mapping[tuple[Gid, int], float] = field(default_factory=dict)
    # For each departed group, why it cannot be deleted yet. The reason is empty if it can.
    departed: Mapping[Gid, PlannerLine] = field(default_factory=dict)
    transferred: Collection[Gid] = ()  # The leadership of these groups was transferred recently.
    stalled: Collection[int] = ()  # These replicas lag, and make no progress.
    # How long calls to a node's own port or to a new replica have failed while the node sent heartbeats, by
    # node and replica. It is 0 before the first call.
    unanswered_seconds: Mapping[tuple[int, int], float] = field(default_factory=dict)
    levels: Mapping[int, int] = field(default_factory=dict)  # The levels that new replicas have replied with.


class Monitor:
    """Collects the observations of one term."""

    def __init__(self, now: float, options: NodeOptions) -> None:
        self._options = options
        self._began = now  # A node that has sent no heartbeat counts as silent since then.
        self._polled_at = now
        self._heartbeats: dict[int, tuple[float, pb.Heartbeat]] = {}  # Each node's last one, and its time.
        self.reports: Mapping[Gid, pb.GroupReport] = {}  # Those of the last poll.
        self._down_since: dict[tuple[Gid, int], float] = {}  # The key is a group and a replica's number.
        # For each departed group: since when nothing has used it, and its last entry at that time.
        self._unused_since: dict[Gid, tuple[float, int]] = {}
        self._departed: dict[Gid, PlannerLine] = {}  # See `Observations.departed`.
        self.transferred_at: dict[Gid, float] = {}  # When the executor last requested a transfer.
        self._calls: dict[Callee, _Call | None] = {}  # None stands for a process that has not been called yet.
        self._advances: dict[int, _Advance] = {}  # The key is the number of a replica that lags.
        self._stalled: set[int] = set()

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
        """Whether all nodes have had the time to find this leader, and it has called those that did."""
        for id, heartbeat in self.heartbeats(now).items():
            if id in table.nodes and self._calls.get(Callee(id, heartbeat.node.address)) is None:
                return False
        if now - self._began >= self._options.unreachable_seconds:
            return True
        expected = [node for node in table.nodes.values() if node.state in (pb.Node.ACTIVE, pb.Node.DRAINING)]
        return all(node.id in self._heartbeats for node in expected)

    def due_calls(
        self, table: NodeTable, known_groups: Collection[Gid], now: float
    ) -> tuple[list[Callee], list[Callee]]:
        """The processes to call for the first time, and those to call again. All others are forgotten."""
        heartbeats = self.heartbeats(now)
        callees = [Callee(id, heartbeat.node.address) for id, heartbeat in heartbeats.items()]
        for each in table.replicas.values():
            is_in_new_group = each.gid != CONTROLLERS and each.gid not in known_groups
            is_new = each.state != pb.Assignment.MEMBER or is_in_new_group
            should_run = each.state in RUNNING or is_probe(each)
            # An incarnation shows that the node has created the directory.
            if is_new and should_run and each.incarnation and each.node in heartbeats:
                callees.append(Callee(each.node, each.address, each.gid, each.replica))
        self._calls = {callee: self._calls.get(callee) for callee in callees}
        oldest = now - self._options.unreachable_seconds
        first, again = [], []
        for callee, call in self._calls.items():
            if call is None:
                first.append(callee)
            elif call.level is None or call.at < oldest:
                again.append(callee)
        return first, again

    def record_call(self, callee: Callee, began: float, level: int | None) -> None:
        """Record the level in the reply to a call, or None if there was no reply."""
        if callee not in self._calls:
            return  # It was forgotten during the call.
        last = self._calls[callee]
        if level is None and last is not None and last.level is None:
            return  # The record keeps the time of the first failure.
        has_replied_before = last is not None and last.has_replied
        self._calls[callee] = _Call(began, level, has_replied=has_replied_before or level is not None)
        is_first_reply_after_failures = last is not None and not has_replied_before
        if is_first_reply_after_failures and callee.replica != OWN_PORT:
            # The replica has only just started, so its group gets the full time to elect a leader and to reach
            # it. Later starts do not count, or a replica that keeps crashing would never be given up.
            self._down_since.pop((callee.gid, callee.replica), None)
            self._down_since.pop((callee.gid, WHOLE_GROUP), None)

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
        self._find_stalled(now)
        self._update_down_timers(polled.keys() - self.reports.keys(), table, now)
        departed = [gid for gid in polled if gid in known_groups and gid not in config.groups]
        self._unused_since = {gid: since for gid, since in self._unused_since.items() if gid in departed}
        known = {gid: report for gid, report in polled.items() if gid in known_groups}
        self._departed = {gid: self._deletion_obstacle(gid, known, config.num, now) for gid in departed}

    def _update_down_timers(self, unreported: Collection[Gid], table: NodeTable, now: float) -> None:
        """Start the timers of the groups and replicas that are down, and drop those of all others."""
        down = {(gid, WHOLE_GROUP) for gid in unreported}
        # While a group has no report, the timers of its replicas stand still.
        for gid, replica in self._down_since:
            if replica != WHOLE_GROUP and gid in unreported:
                down.add((gid, replica))
                self._down_since[gid, replica] += now - self._polled_at
        self._polled_at = now
        # A new replica counts as down until its group reaches it. A paused planner does not add it, though.
        if not table.settings.is_paused:
            for each in table.replicas.values():
                if each.state == pb.Assignment.JOINING and each.gid in self.reports:
                    down.add((each.gid, each.replica))
        failing = self._stalled | {
            local.assignment.replica
            for heartbeat in self.heartbeats(now).values()
            for local in heartbeat.replicas
            if local.failure or not heartbeat.spare_bytes
        }
        for gid, report in self.reports.items():
            for member in report.members:
                if member.is_reached and member.replica not in failing:
                    down.discard((gid, member.replica))
                else:
                    down.add((gid, member.replica))
        self._down_since = {key: self._down_since.get(key, now) for key in down}

    def _find_stalled(self, now: float) -> None:
        """Find the followers that lag, and get neither further entries nor further in a snapshot."""
        advances = {}
        for report in self.reports.values():
            for member in report.members:
                if not member.is_reached or member.is_caught_up or not member.HasField("replication"):
                    continue
                sent = member.replication
                position = report.replica, sent.match_index, min(sent.failed_snapshots, MAX_FRESH_SNAPSHOTS)
                bytes_left = sent.snapshot_bytes_left if sent.HasField("snapshot_bytes_left") else inf
                last = self._advances.get(member.replica)
                if last is None or position != last.position or bytes_left < last.bytes_left:
                    last = _Advance(now, position, bytes_left)
                advances[member.replica] = last
        self._advances = advances
        oldest = now - self._options.unreachable_seconds
        self._stalled = {replica for replica, advance in advances.items() if advance.at <= oldest}

    def _deletion_obstacle(
        self, gid: Gid, reports: Mapping[Gid, pb.GroupReport | None], config_num: int, now: float
    ) -> PlannerLine:
        """Why a departed group cannot be deleted yet: it is needed, or has not been unused for long enough."""
        own = reports[gid]
        since, last_index = self._unused_since.pop(gid, (now, own.applied_index if own else 0))
        is_overdue = now - since >= self._options.archiver_seconds
        awaited_index = 0 if is_overdue else last_index  # An archiver that takes too long counts as gone.
        reason = retention_reason(gid, reports, config_num, awaited_index)
        # Any other reason is a use of the group, after which the timer begins again.
        if reason in (NOT_NEEDED, UNARCHIVED):
            self._unused_since[gid] = since, last_index
        if not reason and now - since < self._options.departed_seconds:
            return PlannerLine("an archiver may still read its log")
        return reason

    def observe(self, table: NodeTable, now: float) -> Observations:
        oldest = now - self._options.transfer_seconds
        self.transferred_at = {gid: at for gid, at in self.transferred_at.items() if at > oldest}
        heartbeats = self.heartbeats(now)
        last_seen_at = {node: at for node, (at, _) in self._heartbeats.items()}
        unanswered = {(node, OWN_PORT): 0.0 for node in heartbeats}
        levels = {}
        for callee, call in self._calls.items():
            key = callee.node, callee.replica
            if call is None:
                unanswered[key] = 0.0
            elif call.level is None:
                # Only the time until the last heartbeat counts, since a node that has died replies to nothing.
                unanswered[key] = max(0.0, last_seen_at[callee.node] - call.at)
            elif callee.replica == OWN_PORT:
                unanswered.pop(key, None)
            else:
                levels[callee.replica] = call.level
        return Observations(
            heartbeats=heartbeats,
            reports=self.reports,
            silent_seconds={node: now - last_seen_at.get(node, self._began) for node in table.nodes},
            down_seconds={key: now - since for key, since in self._down_since.items()},
            departed=self._departed,
            transferred=self.transferred_at,
            stalled=self._stalled,
            unanswered_seconds=unanswered,
            levels=levels,
        )
