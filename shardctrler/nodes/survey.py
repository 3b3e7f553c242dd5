"""The planner's input, joined and indexed: each group with its replicas, its report and its nodes. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from math import inf

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.monitor import OWN_PORT, Observations
from shardkv.shardctrler.nodes.options import CONTROLLERS, REPLICAS, NodeOptions
from shardkv.shardctrler.nodes.placement import Site, Targets, make_sites
from shardkv.shardctrler.nodes.state import RUNNING, NodeTable, is_probe, name_of
from shardkv.shardctrler.shard_map import Config, Gid
from shardkv.wire.util.address import split_address
from shardkv.wire.util.backoff import delay_after

NO_MAJORITY = "has no majority that replies"


def backed_off(seconds: float, replicas: Iterable[pb.Assignment]) -> float:
    """A timeout that doubles for each of these replicas that was abandoned."""
    return delay_after(sum(each.state == pb.Assignment.KEPT for each in replicas), (seconds, inf))


@dataclass(slots=True, eq=False)
class PlacedGroup:
    """A group, or the controllers."""

    gid: Gid
    report: pb.GroupReport | None
    wanted: int  # The number of voters that it should have.
    replicas: list[pb.Assignment] = field(default_factory=list)
    members: dict[int, pb.MemberReport] = field(default_factory=dict)  # The members according to the report.
    # The nodes of the voters, as they will be after the pending change.
    voters: dict[int, Site] = field(default_factory=dict)
    leader: Site | None = None  # The node of the leader, which sends the copies to new replicas.
    pending: pb.Assignment | None = None  # The replica that is joining.
    size: float = 0.0  # The disk space that a new replica needs.
    is_busy: bool = False  # No change may begin in this round.

    @property
    def name(self) -> str:
        return name_of(self.gid)

    @property
    def is_well(self) -> bool:
        return bool(self.members) and all(member.is_caught_up for member in self.members.values())

    @property
    def level(self) -> int:
        """The feature level of its state, or 0 if that is unknown."""
        return self.report.level if self.report is not None else 0

    def others(self, replica: int) -> list[Site]:
        return [site for number, site in self.voters.items() if number != replica]


class Survey:
    """The cluster as of one version of the state and one round of observations."""

    def __init__(
        self,
        table: NodeTable,
        config: Config,
        known_groups: Collection[Gid],
        seen: Observations,
        options: NodeOptions,
    ) -> None:
        """`known_groups` has all groups that have ever joined."""
        self.table, self.config, self.known_groups, self.seen = table, config, known_groups, seen
        self.options, self.replace_after = options, table.settings.replace_after_ms / 1000
        # A new group may overcommit nodes if it is the first one, or if an operator has fixed the number.
        self.may_overcommit = table.settings.HasField("groups") or not config.groups
        used = {each.address for each in table.replicas.values() if each.state in RUNNING or is_probe(each)}
        used.update(address for group in config.groups.values() for address in group.addresses)
        self.sites = make_sites(table.nodes.values(), seen.heartbeats, used)
        self.local = {
            local.assignment.replica: local
            for heartbeat in seen.heartbeats.values()
            for local in heartbeat.replicas
        }
        self.groups: dict[Gid, PlacedGroup] = {}
        for gid in sorted({CONTROLLERS, *config.groups, *(each.gid for each in table.replicas.values())}):
            report = seen.reports.get(gid)
            group = self.groups[gid] = PlacedGroup(gid, report, REPLICAS if gid else table.settings.controllers)
            group.members = {member.replica: member for member in report.members} if report else {}
            group.is_busy = report is None or report.is_changing
        for _, replica in sorted(table.replicas.items()):
            self.groups[replica.gid].replicas.append(replica)
        for group in self.groups.values():
            self._count(group)
        self.closed_ports: dict[int, str] = {}  # For each node that calls do not reach: which, and what to do.
        self._find_unusable()
        self.targets = Targets(self.sites.values())
        self._leveled = [
            each
            for number in seen.levels
            if (each := table.replicas.get(number)) and each.state != pb.Assignment.MEMBER
        ]
        holders = {site for group in self.groups.values() for site in group.voters.values()}
        unreachable = sum(site.heartbeat is None for site in holders)
        # So many failures at once are more likely a partition, during which copies would only add load.
        self.outage = (
            f"repair pauses, because {unreachable} of the {len(holders)} nodes with replicas are unreachable"
            if unreachable and 2 * unreachable >= len(holders)
            else ""
        )

    def _find_unusable(self) -> None:
        """Exclude the nodes whose own port or new replicas do not reply."""
        for id, site in self.sites.items():
            if site.obstacle:
                continue
            node, own = site.node, self.seen.unanswered_seconds.get((id, OWN_PORT))
            silent = [each for each in self.table.replicas_on(id) if self.is_blocking(each)]
            if own is None and not silent:
                continue
            addresses = [node.address] if own is not None else [each.address for each in silent]
            ports = ", ".join(str(split_address(address)[1]) for address in addresses)
            site.is_unusable = True
            site.obstacle = f"does not reply to calls at {'ports' if len(addresses) > 1 else 'port'} {ports}"
            advice = (
                f"open its ports {split_address(node.address)[1]} and {node.first_port} to {node.last_port} "
                "for the other nodes"
            )
            if own is None:
                failures = (local.failure for each in silent if (local := self.local.get(each.replica)))
                if failure := next(filter(None, failures), ""):
                    advice = f"a new replica keeps failing: {failure}"
                else:
                    advice += ", unless its new replicas are only slow to start"
            if silent or (own or 0.0) >= self.options.call_seconds:
                self.closed_ports[id] = f"{site.obstacle}, so it gets no replicas: {advice}"

    def _count(self, group: PlacedGroup) -> None:
        """Find the group's voters, and add it to the counts of their nodes."""
        weight = group.gid != CONTROLLERS  # Controllers use no slots.
        for replica in group.replicas:
            number, state = replica.replica, replica.state
            if state in RUNNING:
                site = group.voters[number] = self.sites[replica.node]
                site.load += weight
                if (local := self.local.get(number)) is not None:
                    group.size = max(group.size, local.bytes * self.options.space_factor)
                if state == pb.Assignment.JOINING:
                    group.pending = replica
        leader = group.leader = group.voters.get(group.report.replica) if group.report is not None else None
        if leader is not None:
            leader.leaders += weight
        if (pending := group.pending) is not None:
            self.sites[pending.node].copies_in += 1
            self.sites[pending.node].spare_bytes -= group.size
            if leader is not None and not self.is_overdue(pending) and not self.is_too_old(pending, group):
                leader.copies_out += 1
            if (source := group.voters.pop(pending.replaces, None)) is not None:
                source.load -= weight
                source.leaving += weight

    def site_of(self, replica: int) -> Site | None:
        """The node of a replica, or None if an operator has started it by hand."""
        return self.sites[found.node] if (found := self.table.replicas.get(replica)) else None

    def is_overdue(self, replica: pb.Assignment) -> bool:
        """Whether a new replica has had the time to start, and does not reply."""
        if is_probe(replica):
            return replica.replica not in self.seen.levels
        seconds = self.seen.unanswered_seconds.get((replica.node, replica.replica), 0.0)
        return seconds >= self.options.start_seconds

    def is_starting(self, replica: pb.Assignment) -> bool:
        """Whether a new replica does not reply, but is not overdue yet.

        Its timer begins with the first call, and so later than its group's. If it were abandoned before it is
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
        """Whether a replica that is abandoned should keep running, to show when its node becomes usable."""
        return self.sites[replica.node].node.state == pb.Node.ACTIVE and (
            self.is_blocking(replica) or self.is_too_old(replica, self.groups[replica.gid])
        )

    def outdated_sites(self, group: PlacedGroup) -> list[Site]:
        """The nodes that are known to be too old for a group. The controllers have levels of their own."""
        return [
            self.sites[each.node]
            for each in self._leveled
            if bool(each.gid) == bool(group.gid) and self.is_too_old(each, group)
        ]

    def troubled_sites(self, group: PlacedGroup) -> list[Site]:
        """The nodes that are too old for this group, or on which one of its replicas was given up."""
        kept = [self.sites[each.node] for each in group.replicas if each.state == pb.Assignment.KEPT]
        return kept + self.outdated_sites(group)

    def has_departed(self, gid: Gid) -> bool:
        return gid in self.known_groups and gid not in self.config.groups

    def is_forming(self, group: PlacedGroup) -> bool:
        """Whether the group has replicas, but has never joined the map."""
        return group.gid != CONTROLLERS and group.gid not in self.known_groups and bool(group.voters)

    def is_missing(self, replica: pb.Assignment) -> bool:
        """Whether the node reports that it has no directory for the replica, and will never create one."""
        if (local := self.local.get(replica.replica)) is not None:
            return local.is_missing
        heartbeat = self.seen.heartbeats.get(replica.node)
        return heartbeat is not None and heartbeat.settings.next_replica > replica.replica

    def decommission_obstacle(self, node: int) -> str:
        """Why the nodes that are DRAINING cannot be emptied, or an empty string. This changes the counts."""
        for group in self.groups.values():
            if self.has_departed(group.gid) or self.sites[node] not in group.voters.values():
                continue
            if group.report is None and self.is_forming(group):
                continue  # It has no data, and is given up.
            if group.report is None:
                return f"{group.name} {NO_MAJORITY}"
            # A repair comes first, and may take the only target.
            for state in (pb.Node.DEAD, pb.Node.DRAINING):
                for number in [number for number, site in group.voters.items() if site.node.state == state]:
                    others, old = group.others(number), self.outdated_sites(group)
                    if (target := self.targets.best(others, group.wanted, group.size, old)) is not None:
                        self.targets.reserve(target, group.gid != CONTROLLERS, group.size)
                        target.take_address(number)
                        group.voters[number] = target
                    elif state == pb.Node.DRAINING:
                        reason = self.targets.explain(others, group.wanted, group.size, old)
                        return f"no node can take a replica of {group.name}: {reason}"
        return ""
