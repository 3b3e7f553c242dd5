"""The planner's input, joined and indexed: each group with its replicas, its report and its nodes. Pure.

It joins the replicated `NodeTable` (`state.py`), the shard map `Config`, and the leader's `Observations`
(`monitor.py`). `planner.py` defines nodes, slots and assignments, and has a table of an assignment's states. A
`Site` is a node with its counts (`placement.py`). If it has an `obstacle`, it gets no new replicas.

The controllers' leader calls each new replica, to learn whether it can be reached, and its *level*: the newest
format of a group's state that its release knows. A new replica may be:

    starting    It has not replied, and `start_seconds` have not passed yet.
    overdue     It has not replied in that time.
    blocking    It is overdue, and its node gets no further replicas because of that.
    too old     Its level is below its group's. Its node is then *outdated* for that group.
    missing     Its node has no directory for it. This can also happen to a voter.
    a probe     It was given up (KEPT) while blocking or too old, but still runs, to show when that ends.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from math import inf

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.constants import CONTROLLERS
from shardkv.shardctrler.nodes.state import RUNNING, NodeTable, is_probe, name_of
from shardkv.shardctrler.shard_map import Config, Gid
from shardkv.wire.security.renewal_advice import INVALID_CERTIFICATE_ADVICE, describe_invalid_certificate
from shardkv.wire.util.address import split_address
from shardkv.wire.util.backoff import delay_after
from shardkv_ops.planning.monitor import OWN_PORT, Observations
from shardkv_ops.planning.options import REPLICAS, NodeOptions
from shardkv_ops.planning.placement import Site, Targets, make_sites
from shardkv_ops.planning.problems import NodeProblem

NO_MAJORITY = "has no majority that replies"
HAS_INVALID_FILES = "has invalid TLS files"


def is_dependable(member: pb.MemberReport) -> bool:
    """Whether a member would count towards the majority of any leader, and not only of the present one."""
    return member.is_caught_up and not member.is_closed


def renewal_needed(members: Iterable[pb.MemberReport]) -> str:
    """A sentence about those of these members that accept no new connections, or an empty string."""
    closed = " and ".join(member.address for member in members if member.is_closed)
    return f"First renew the TLS files of {closed}, to which no new connection can be made" if closed else ""


def backed_off(seconds: float, replicas: Iterable[pb.Assignment]) -> float:
    """A timeout that doubles for each of these replicas that was given up: with two, 30 s become 120 s."""
    given_up = [each for each in replicas if each.state == pb.Assignment.KEPT]
    return delay_after(len(given_up), (seconds, inf))


@dataclass(slots=True, eq=False)
class PlacedGroup:
    """A group, or the controllers."""

    gid: Gid
    report: pb.GroupReport | None  # It is None unless a leader with a quorum has replied.
    wanted: int  # The number of voters that it should have.
    replicas: list[pb.Assignment] = field(default_factory=list)  # Its assignments, in any state.
    members: dict[int, pb.MemberReport] = field(default_factory=dict)  # The members according to the report.
    # The nodes of the voters by replica number, as they will be after the pending change.
    voters: dict[int, Site] = field(default_factory=dict)
    leader: Site | None = None  # The node of the leader, which sends the copies to new replicas.
    pending: pb.Assignment | None = None  # The replica that is joining.
    size: float = 0.0  # The disk space that a new replica needs.
    is_busy: bool = False  # No change may begin in this round.

    @property
    def name(self) -> str:
        return name_of(self.gid)

    @property
    def slots_per_replica(self) -> int:
        return 0 if self.gid == CONTROLLERS else 1

    @property
    def is_well(self) -> bool:
        """Whether it has a report, in which all members have caught up with the leader, and none is closed."""
        return bool(self.members) and all(map(is_dependable, self.members.values()))

    @property
    def level(self) -> int:
        """The feature level of its state, or 0 if that is unknown."""
        return self.report.level if self.report is not None else 0

    def others(self, replica: int) -> list[Site]:
        """The nodes of all voters but this one."""
        return [site for number, site in self.voters.items() if number != replica]

    def obstacle_to_replace(self, replica: int) -> str:
        """Why a voter must stay for now, as a phrase that follows the group's name, or an empty string.

        If the majority includes closed voters, it depends on their open connections, which a successor would
        not have. A voter that is closed or behind may always be replaced, because that repairs the group.
        """
        voters = [member for member in self.members.values() if member.is_voter]
        dependable = [member.replica for member in voters if is_dependable(member)]
        renewal = renewal_needed(voters)
        # `status` imports this module, and must work without the packages that Raft's modules need.
        has_majority = 2 * len(dependable) > len(voters)
        if renewal and replica in dependable and not has_majority:
            return f"would have no majority without replica {replica}. {renewal}"
        return ""

    def voters_on(self, state: pb.Node.State) -> list[int]:
        """The numbers of the voters whose nodes are in this state."""
        return [number for number, site in self.voters.items() if site.node.state == state]


class Survey:
    """The cluster as of one version of the state and one round of observations."""

    def __init__(
        self,
        table: NodeTable,
        config: Config,
        known_groups: Collection[Gid],
        seen: Observations,
        options: NodeOptions,
        with_removed_nodes: bool = False,
    ) -> None:
        """`known_groups` has all groups that have ever joined."""
        self.table = table
        self.config = config
        self.known_groups = known_groups
        self.seen = seen
        self.options = options
        self.replace_after = (
            table.settings.replace_after_ms / 1000
        )  # A replica is dead once it is down so long.
        # A new group may overcommit nodes if it is the first one, or if an operator has fixed the number.
        self.may_overcommit = table.settings.HasField("groups") or not config.groups
        # These addresses are not free for new replicas.
        used = {each.address for each in table.replicas.values() if each.state in RUNNING or is_probe(each)}
        used.update(address for group in config.groups.values() for address in group.addresses)
        nodes = table.nodes if with_removed_nodes else table.present_nodes()
        self.sites = make_sites(nodes.values(), seen.heartbeats, used)
        # What the reachable nodes report about their replicas, by the replicas' numbers.
        self.local = {
            local.assignment.replica: local
            for heartbeat in seen.heartbeats.values()
            for local in heartbeat.replicas
        }
        self.groups = self._make_groups()
        for group in self.groups.values():
            self._count(group)
        # For each node that calls do not reach: which, and what to do.
        self.closed_ports: dict[int, NodeProblem] = {}
        for site in self.sites.values():
            if not site.obstacle:
                self._exclude_if_unusable(site)
        self._exclude_closed_nodes()
        self.targets = Targets(self.sites.values())
        # The new replicas and probes that have replied with their level. They show their nodes' versions.
        replied = [table.replicas[number] for number in seen.levels if number in table.replicas]
        self._with_known_level = [each for each in replied if each.state != pb.Assignment.MEMBER]
        self.outage = self._describe_outage()  # While this is not empty, nothing counts as dead.

    def _make_groups(self) -> dict[Gid, PlacedGroup]:
        """The controllers, and all groups that are in the map or have assignments."""
        assigned = {each.gid for each in self.table.replicas.values()}
        groups = {}
        for gid in sorted({CONTROLLERS, *self.config.groups, *assigned}):
            report = self.seen.reports.get(gid)
            wanted = self.table.settings.controllers if gid == CONTROLLERS else REPLICAS
            members = {member.replica: member for member in report.members} if report else {}
            is_busy = report is None or report.is_changing
            groups[gid] = PlacedGroup(gid, report, wanted, members=members, is_busy=is_busy)
        for _, replica in sorted(self.table.replicas.items()):
            groups[replica.gid].replicas.append(replica)
        return groups

    def _describe_outage(self) -> str:
        """A text if at least half of the nodes with voters are unreachable, and otherwise an empty string."""
        holders = {site for group in self.groups.values() for site in group.voters.values()}
        unreachable = len([site for site in holders if site.heartbeat is None])
        if not unreachable or 2 * unreachable < len(holders):
            return ""
        # So many failures at once are more likely a partition, during which copies would only add load.
        return f"repair pauses, because {unreachable} of the {len(holders)} nodes with replicas are unreachable"

    def _exclude_if_unusable(self, site: Site) -> None:
        """Give a node an obstacle if its supervisor's own port or one of its new replicas does not reply."""
        node = site.node
        # This is None if the node's own port has replied.
        own_port_seconds = self.seen.unanswered_seconds.get((node.id, OWN_PORT))
        silent = [each for each in self.table.replicas_on(node.id) if self.is_blocking(each)]
        if own_port_seconds is None and not silent:
            return
        site.is_unusable = True
        fault = self.seen.certificate_faults.get(node.id)
        if fault:
            site.obstacle = describe_invalid_certificate(fault)
            self.closed_ports[node.id] = NodeProblem(f"{site.obstacle}. {INVALID_CERTIFICATE_ADVICE}")
            return
        _, own_port = split_address(node.address)
        advice = f"open its ports {own_port} and {node.first_port} to {node.last_port} for the other nodes"
        if own_port_seconds is not None:
            ports = [own_port]
        else:
            ports = [split_address(each.address)[1] for each in silent]
            reported = [self.local[each.replica] for each in silent if each.replica in self.local]
            failures = [local.failure for local in reported if local.failure]
            if failures:
                advice = f"a new replica keeps failing: {failures[0]}"
            else:
                advice += ", unless its new replicas are only slow to start"
        noun = "ports" if len(ports) > 1 else "port"
        site.obstacle = f"does not reply to calls at {noun} {', '.join(map(str, ports))}"
        # A node is excluded from before its first call, but it is reported only once a call had time to fail.
        if silent or (own_port_seconds or 0.0) >= self.options.call_seconds:
            text = f"{site.obstacle}, so it gets no replicas: {advice}"
            self.closed_ports[node.id] = NodeProblem(text, pb.NodeStatus.NO_REPLY_TO_CALLS)

    def _exclude_closed_nodes(self) -> None:
        """A new replica would use the same TLS files as a closed one, even if its node still replies to us."""
        for report in self.seen.reports.values():
            for member in report.members:
                site = self.site_of(member.replica) if member.is_closed else None
                if site is not None and not site.obstacle:
                    site.is_unusable = True
                    site.obstacle = HAS_INVALID_FILES

    def _count(self, group: PlacedGroup) -> None:
        """Find the group's voters, and add it to the counts of their nodes."""
        for replica in group.replicas:
            if replica.state not in RUNNING:
                continue
            site = self.sites[replica.node]
            site.load += group.slots_per_replica
            group.voters[replica.replica] = site
            if replica.replica in self.local:
                group.size = max(group.size, self.local[replica.replica].bytes * self.options.space_factor)
            if replica.state == pb.Assignment.JOINING:
                group.pending = replica
        if group.report is not None:
            group.leader = group.voters.get(group.report.replica)
        if group.leader is not None and group.gid != CONTROLLERS:
            group.leader.leaders += 1
        if group.pending is not None:
            self._count_move(group, group.pending)

    def _count_move(self, group: PlacedGroup, pending: pb.Assignment) -> None:
        """Count the copy to a new replica, and count the voter that it replaces as gone."""
        target = self.sites[pending.node]
        is_slow = pending.replica in self.seen.slow_copies
        target.copies_in += 1
        target.has_slow_copy |= is_slow
        target.spare_bytes -= group.size
        # A replica that cannot receive a copy must not keep the leader's node from sending others.
        if group.leader is not None and not self.is_overdue(pending) and not self.is_too_old(pending, group):
            group.leader.copies_out += 1
            group.leader.has_slow_copy |= is_slow
        source = group.voters.pop(pending.replaces, None)
        if source is not None:
            source.load -= group.slots_per_replica
            source.leaving += group.slots_per_replica

    def site_of(self, replica: int) -> Site | None:
        """The node of a replica, or None if an operator has started it by hand."""
        assignment = self.table.replicas.get(replica)
        return self.sites[assignment.node] if assignment else None

    def is_overdue(self, replica: pb.Assignment) -> bool:
        """Whether a new replica has had the time to start, and does not reply."""
        if is_probe(replica):  # It has had its time already, and has a level once it has replied.
            return replica.replica not in self.seen.levels
        seconds = self.seen.unanswered_seconds.get((replica.node, replica.replica), 0.0)
        return seconds >= self.options.start_seconds

    def is_starting(self, replica: pb.Assignment) -> bool:
        """Whether a new replica does not reply, but is not overdue yet.

        Its timer begins with the first call, and so later than its group's. If it were given up before it is
        overdue, it would not become a probe, and its node would count as usable.
        """
        return (replica.node, replica.replica) in self.seen.unanswered_seconds and not self.is_overdue(replica)

    def is_blocking(self, replica: pb.Assignment) -> bool:
        """Whether an overdue replica keeps others off its node.

        If its process keeps exiting, only its port may be in use. So the node is tried again after a backoff.
        """
        if not self.is_overdue(replica) or self.is_missing(replica):
            return False
        local = self.local.get(replica.replica)
        seconds = self.seen.unanswered_seconds.get((replica.node, replica.replica), 0.0)
        timeout = backed_off(self.options.start_seconds, self.table.replicas_on(replica.node))
        return local is None or not local.failure or seconds < timeout

    def is_too_old(self, replica: pb.Assignment, group: PlacedGroup) -> bool:
        """Whether the version of a new replica does not know the group's level."""
        return self.seen.levels.get(replica.replica, inf) < group.level

    def needs_probe(self, replica: pb.Assignment) -> bool:
        """Whether a replica that is given up should keep running, to show when its node becomes usable."""
        return self.sites[replica.node].node.state == pb.Node.ACTIVE and (
            self.is_blocking(replica) or self.is_too_old(replica, self.groups[replica.gid])
        )

    def outdated_sites(self, group: PlacedGroup) -> list[Site]:
        """The nodes that are known to be too old for a group. The controllers have levels of their own."""
        return [
            self.sites[each.node]
            for each in self._with_known_level
            if (each.gid == CONTROLLERS) == (group.gid == CONTROLLERS) and self.is_too_old(each, group)
        ]

    def troubled_sites(self, group: PlacedGroup) -> list[Site]:
        """The nodes that are too old for this group, or on which one of its replicas was given up."""
        kept = [self.sites[each.node] for each in group.replicas if each.state == pb.Assignment.KEPT]
        return kept + self.outdated_sites(group)

    def has_departed(self, gid: Gid) -> bool:
        """Whether the group was in the map, and has left it."""
        return gid in self.known_groups and gid not in self.config.groups

    def is_forming(self, group: PlacedGroup) -> bool:
        """Whether the group has replicas, but has never joined the map."""
        return group.gid != CONTROLLERS and group.gid not in self.known_groups and bool(group.voters)

    def is_missing(self, replica: pb.Assignment) -> bool:
        """Whether the node reports that it has no directory for the replica, and will never create one."""
        if replica.replica in self.local:
            return self.local[replica.replica].is_missing
        # Replica numbers only rise. A heartbeat has the `next_replica` of the last assignments that the node
        # has carried out, and the node never creates a replica below that later.
        heartbeat = self.seen.heartbeats.get(replica.node)
        return heartbeat is not None and heartbeat.settings.next_replica > replica.replica

    def decommission_obstacle(self, node: int) -> str:
        """Why the nodes that are DRAINING cannot be emptied, or an empty string.

        It tries the moves of the groups that have a voter on `node`. That changes the counts, so do not plan
        with this survey afterwards.
        """
        for group in self.groups.values():
            if self.has_departed(group.gid) or self.sites[node] not in group.voters.values():
                continue
            if group.report is None and self.is_forming(group):
                continue  # It has no data, and is given up.
            if group.report is None:
                return f"{group.name} {NO_MAJORITY}"
            # A repair comes first, and may take the only target.
            for number in group.voters_on(pb.Node.DEAD):
                self._try_move(group, number)
            for number in group.voters_on(pb.Node.DRAINING):
                obstacle = group.obstacle_to_replace(number)
                if obstacle:
                    return f"{group.name} {obstacle}"
                if not self._try_move(group, number):
                    outdated = self.outdated_sites(group)
                    reason = self.targets.explain(group.others(number), group.wanted, group.size, outdated)
                    return f"no node can take a replica of {group.name}: {reason}"
        return ""

    def _try_move(self, group: PlacedGroup, number: int) -> bool:
        """Pretend that a voter moves to the best target. Returns False if there is none."""
        target = self.targets.best(group.others(number), group.wanted, group.size, self.outdated_sites(group))
        if target is None:
            return False
        self.targets.reserve(target, group.slots_per_replica, group.size)
        target.take_address(number)
        group.voters[number] = target
        return True
