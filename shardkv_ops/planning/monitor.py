"""The failure detector of the controllers' leader: turns heartbeats and reports into durations. Pure.

All times are readings of this leader's monotonic clock. A new leader begins with a new monitor, which
continues the timers of the previous one (`timers.py`).
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.archiver import NO_RECORD, ArchiverRecord
from shardkv.shardctrler.nodes.constants import CONTROLLERS
from shardkv.shardctrler.nodes.state import RUNNING, NodeTable, is_probe
from shardkv.shardctrler.shard_map import Config, Gid
from shardkv_ops.planning.departures import Departure
from shardkv_ops.planning.followers import LaggingFollowers
from shardkv_ops.planning.lines import PlannerLine
from shardkv_ops.planning.options import NodeOptions
from shardkv_ops.planning.timers import HeldTimers

WHOLE_GROUP = 0  # In place of a replica's number, this stands for a group that has no report.
OWN_PORT = 0  # In place of a replica's number, this stands for its node's supervisor.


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


@dataclass(frozen=True, slots=True)
class Observations:
    """What the leader has observed. It is the planner's input besides the replicated state."""

    heartbeats: Mapping[int, pb.Heartbeat]  # The last heartbeat of each reachable node.
    reports: Mapping[Gid, pb.GroupReport]  # Only groups with a quorum have one.
    silent_seconds: Mapping[int, float] = field(default_factory=dict)  # The time since each node's heartbeat.
    # How long a replica has been unreachable for its group, failing, out of disk space, stalled, or closed.
    down_seconds: Mapping[tuple[Gid, int], float] = field(default_factory=dict)
    # For each departed group, why it cannot be deleted yet. The reason is empty if it can.
    departed: Mapping[Gid, PlannerLine] = field(default_factory=dict)
    transferred: Collection[Gid] = ()  # The leadership of these groups was transferred recently.
    stalled: Collection[int] = ()  # These replicas lag, and make no progress.
    # How long calls to a node's own port or to a new replica have failed while the node sent heartbeats, by
    # node and replica. It is 0 before the first call.
    unanswered_seconds: Mapping[tuple[int, int], float] = field(default_factory=dict)
    levels: Mapping[int, int] = field(default_factory=dict)  # The levels that new replicas have replied with.
    slow_copies: Collection[int] = ()  # These new replicas are not known to receive their data quickly.
    # What is wrong with a node's certificate, if that has made the last call to its own port fail.
    certificate_faults: Mapping[int, str] = field(default_factory=dict)


class Monitor:
    """Collects the observations of one term."""

    def __init__(self, now: float, options: NodeOptions) -> None:
        self._options = options
        self._began = now  # A node that has sent no heartbeat counts as silent since then.
        self._polled_at = now
        self._heartbeats: dict[int, tuple[float, pb.Heartbeat]] = {}  # Each node's last one, and its time.
        self._removed_seen_at: dict[int, float] = {}  # Only the time is kept of a removed node that is gone.
        self.reports: Mapping[Gid, pb.GroupReport] = {}  # Those of the last poll.
        self._down_since: dict[tuple[Gid, int], float] = {}  # The key is a group and a replica's number.
        self._departures: dict[Gid, Departure] = {}
        self.transferred_at: dict[Gid, float] = {}  # When the executor last requested a transfer.
        self._calls: dict[Callee, _Call | None] = {}  # None stands for a process that has not been called yet.
        self.certificate_faults: dict[int, str] = {}  # `callbacks.py` keeps this for `Observations`.
        self._followers = LaggingFollowers(options)
        self._inherited = HeldTimers()  # The timers of an earlier leader.
        self._has_resumed = False  # Whether those have been taken over, which the first complete round does.
        self.published = HeldTimers()  # This leader's timers as of its last round, for the nodes to keep.

    def record_heartbeat(self, heartbeat: pb.Heartbeat, now: float) -> bool:
        """Record a heartbeat. Returns whether the node was unreachable, or now has other replicas."""
        at, last = self._heartbeats.get(heartbeat.node.id, (now, None))
        self._heartbeats[heartbeat.node.id] = now, heartbeat
        if not self._has_resumed:
            self._inherited.take_from(heartbeat, now)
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
        nodes = table.present_nodes().values()
        expected = [node for node in nodes if node.state in (pb.Node.ACTIVE, pb.Node.DRAINING)]
        awaited = {node.id for node in expected} - self._heartbeats.keys()
        # A node that was already unreachable may have just returned. It gets the time for one failed heartbeat.
        if now - self._began >= self._options.call_seconds + self._options.heartbeat_seconds:
            awaited.difference_update(self._inherited_timers(table).silent_seconds)
        return not awaited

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
        for node in self._heartbeats.keys() - heartbeats.keys():
            if node in table.nodes and node not in table.present_nodes():
                self._removed_seen_at[node], _ = self._heartbeats.pop(node)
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
        if is_first_reply_after_failures:
            self._record_late_start(callee)

    def _record_late_start(self, callee: Callee) -> None:
        """Give the group of a replica that has only just started the full time to elect a leader and reach it.

        Only the first start counts, or a replica that keeps crashing would never be given up.
        """
        if callee.replica != OWN_PORT:
            self._down_since.pop((callee.gid, callee.replica), None)
            self._down_since.pop((callee.gid, WHOLE_GROUP), None)

    def record_reports(
        self,
        polled: Mapping[Gid, pb.GroupReport | None],
        table: NodeTable,
        config: Config,
        known_groups: Collection[Gid],
        now: float,
        archiver: ArchiverRecord = NO_RECORD,
    ) -> None:
        """Record the result of polling all groups."""
        self.reports = {gid: report for gid, report in polled.items() if report is not None}
        departed = [gid for gid in polled if gid in known_groups and gid not in config.groups]
        self._departures = {gid: self._departures.get(gid) or Departure(gid, self._options) for gid in departed}
        # The timers are resumed first, so that this poll ends those whose faults are over.
        if not self._has_resumed and self.is_complete(table, now):
            self._resume(self._inherited_timers(table), now)
        self._followers.record(polled, now)
        self._update_down_timers(polled.keys() - self.reports.keys(), table, now)
        known = {gid: report for gid, report in polled.items() if gid in known_groups}
        for departure in self._departures.values():
            departure.record(known, config.num, now, elapsed=now - self._polled_at, archiver=archiver)
        self._polled_at = now
        if self._has_resumed:
            self.published.keep(self._read_timers(table, now), now)

    def _update_down_timers(self, unreported: Collection[Gid], table: NodeTable, now: float) -> None:
        """Start the timers of the groups and replicas that are down, and drop those of all others."""
        down = {(gid, WHOLE_GROUP) for gid in unreported}
        # While a group has no report, the timers of its replicas stand still.
        for gid, replica in self._down_since:
            if replica != WHOLE_GROUP and gid in unreported:
                down.add((gid, replica))
                self._down_since[gid, replica] += now - self._polled_at
        # A new replica counts as down until its group reaches it. A paused planner does not add it, though.
        if not table.settings.is_paused:
            for each in table.replicas.values():
                if each.state == pb.Assignment.JOINING and each.gid in self.reports:
                    down.add((each.gid, each.replica))
        failing = self._followers.stalled | self._failing_replicas(now)
        for gid, report in self.reports.items():
            closed = {member.replica for member in report.members if member.is_closed}
            # If the leader is closed too, all certificates may have expired. It could not connect to a new
            # replica, and after the first renewal, the other machines should have the full time for theirs.
            if report.replica not in closed:
                failing |= closed
            for member in report.members:
                if member.is_reached and member.replica not in failing:
                    down.discard((gid, member.replica))
                else:
                    down.add((gid, member.replica))
        self._down_since = {key: self._down_since.get(key, now) for key in down}

    def _failing_replicas(self, now: float) -> set[int]:
        """The replicas that keep exiting or lack disk space, according to their nodes."""
        return {
            local.assignment.replica
            for heartbeat in self.heartbeats(now).values()
            for local in heartbeat.replicas
            if local.failure or not heartbeat.spare_bytes
        }

    def silent_seconds(self, table: NodeTable, nodes: Collection[int], now: float) -> dict[int, float]:
        """The time since the last heartbeat of each of these nodes."""
        inherited = self._inherited_timers(table).silent_seconds
        last_seen_at = {node: self._began - seconds for node, seconds in inherited.items()}
        last_seen_at |= {node: self._removed_seen_at[node] for node in nodes if node in self._removed_seen_at}
        last_seen_at |= {node: at for node, (at, _) in self._heartbeats.items()}
        return {node: now - last_seen_at.get(node, self._began) for node in nodes}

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
        joining = {number for number, each in table.replicas.items() if each.state == pb.Assignment.JOINING}
        return Observations(
            heartbeats=heartbeats,
            reports=self.reports,
            silent_seconds=self.silent_seconds(table, table.present_nodes(), now),
            down_seconds={key: now - since for key, since in self._down_since.items()},
            departed={gid: departure.obstacle for gid, departure in self._departures.items()},
            transferred=self.transferred_at,
            stalled=self._followers.stalled,
            unanswered_seconds=unanswered,
            levels=levels,
            slow_copies=joining - self._followers.fast,
            certificate_faults=self.certificate_faults,
        )

    # ---- The timers that pass from leader to leader

    def _read_timers(self, table: NodeTable, now: float) -> pb.Timers:
        timers = pb.Timers(lagging=self._followers.timers(now))
        for node, seconds in self.silent_seconds(table, table.present_nodes(), now).items():
            if seconds >= self._options.unreachable_seconds and table.nodes[node].state != pb.Node.REMOVED:
                timers.silent_seconds[node] = seconds
        last_entries = self._last_entries_of_unreachable(now)
        for (gid, replica), since in self._down_since.items():
            timers.down.add(
                gid=gid, replica=replica, seconds=now - since, match_index=last_entries.get(replica)
            )
        for callee, call in self._calls.items():
            if call is not None and call.level is None:
                timers.unanswered.add(
                    node=callee.node,
                    replica=callee.replica,
                    seconds=now - call.at,
                    has_replied=call.has_replied,
                )
        for gid, departure in self._departures.items():
            timers.unarchived_seconds[gid] = departure.unarchived_seconds
        return timers

    def _last_entries_of_unreachable(self, now: float) -> dict[int, int]:
        """The match index of each replica whose only known fault is that its leader does not reach it."""
        failing = self._failing_replicas(now)
        return {
            member.replica: member.replication.match_index
            for report in self.reports.values()
            for member in report.members
            if not member.is_reached and member.replica not in failing
        }

    def _inherited_timers(self, table: NodeTable) -> pb.Timers:
        """The timers of an earlier leader. They are empty if they were too old when this term began."""
        max_age = min(self._options.max_timer_age_seconds, table.settings.replace_after_ms / 1000)
        age = self._began - self._inherited.read_at
        return self._inherited.timers if age <= max_age else pb.Timers()

    def _resume(self, timers: pb.Timers, now: float) -> None:
        """Add the times that earlier leaders have observed to those of this term."""
        self._has_resumed = True
        self._followers.resume(timers.lagging, self._began)
        self._resume_down_timers(timers, now)
        unanswered = {(each.node, each.replica): each for each in timers.unanswered}
        for callee, call in self._calls.items():
            earlier = unanswered.get((callee.node, callee.replica))
            if earlier is None or call is None:
                continue
            if not call.has_replied:
                self._calls[callee] = _Call(call.at - earlier.seconds, None, earlier.has_replied)
            elif not earlier.has_replied:
                self._record_late_start(callee)
        for gid, departure in self._departures.items():
            departure.unarchived_seconds += timers.unarchived_seconds.get(gid, 0.0)

    def _resume_down_timers(self, timers: pb.Timers, now: float) -> None:
        last_entries = self._last_entries_of_unreachable(now)
        for each in timers.down:
            if each.HasField("match_index") and last_entries.get(each.replica, 0) > each.match_index:
                continue  # It has worked between the two leaders' polls, so this is a new failure.
            key = each.gid, each.replica
            self._down_since[key] = self._down_since.get(key, self._polled_at) - each.seconds
