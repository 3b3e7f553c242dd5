"""Reconciliation: brings the replicated state in line with what the nodes and the groups report. Pure.

A group's own log is the authority on its members. An assignment changes its state only after a leader with a
quorum has reported a committed membership:

    JOINING, UNDECIDED, KEPT → MEMBER     The group lists it as a voter.
    MEMBER → REMOVED → DELETING           The planner's own change has replaced it, and no `recover` followed.
    MEMBER, UNDECIDED, REMOVED → KEPT     It is not a member for any other reason.
    MEMBER → DELETING                     Its group has left without --force, and nothing needs it any more.

A new replica that is abandoned because of its node is KEPT as a probe, which still runs (`verdicts.py`).
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.balance.state import BALANCER_USER
from shardkv.shardctrler.nodes.state import RUNNING, NodeTable, changed, describe_replica, is_probe
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.util.text import plural
from shardkv_ops.planning.options import SKIPPED_NUMBERS
from shardkv_ops.planning.survey import PlacedGroup, Survey

State = pb.Assignment


@dataclass
class Edits:
    """A change of the state that is being put together."""

    table: NodeTable
    nodes: dict[int, pb.Node] = field(default_factory=dict)
    replicas: dict[int, pb.Assignment] = field(default_factory=dict)
    dropped: list[int] = field(default_factory=list)
    joins: list[Gid] = field(default_factory=list)
    events: list[pb.NodeEvent] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.settings = changed(self.table.settings)

    def record(self, what: str, reason: str = "") -> None:
        self.events.append(pb.NodeEvent(user=BALANCER_USER, what=what, reason=reason))

    def update(self, replica: pb.Assignment, **fields: Any) -> None:
        self.replicas[replica.replica] = changed(self.replicas.get(replica.replica, replica), **fields)

    def keep(self, replica: pb.Assignment, reason: str, as_probe: bool = False) -> None:
        self.update(replica, state=State.KEPT, reason=reason, is_probe=as_probe)
        what = "runs only to probe its node" if as_probe else "stops, and its directory is kept"
        self.record(f"{describe_replica(replica)} {what}", reason)

    def as_change(self) -> pb.NodeChange | None:
        """The change, or None if nothing changes."""
        is_same = self.settings == self.table.settings
        if is_same and not (self.nodes or self.replicas or self.dropped or self.events):
            return None
        return pb.NodeChange(
            version=self.table.version,
            nodes=self.nodes.values(),
            replicas=self.replicas.values(),
            dropped=self.dropped,
            settings=self.settings,
            joins=self.joins,
            events=self.events,
        )


def register(edits: Edits, heartbeats: Mapping[int, pb.Heartbeat], known_groups: Collection[Gid]) -> None:
    """Record new and changed nodes, and replicas and numbers that only the nodes know."""
    table, settings = edits.table, edits.settings
    settings.next_gid = max(settings.next_gid, max(known_groups, default=0) + 1)
    for id, heartbeat in heartbeats.items():
        known = table.nodes.get(id)
        if known is None or known.state == pb.Node.DEAD:
            # Recovered controllers learn from the node itself that it is being decommissioned.
            is_leaving = known is None and heartbeat.node.state in (pb.Node.DRAINING, pb.Node.REMOVED)
            node_state = heartbeat.node.state if is_leaving else pb.Node.ACTIVE
            edits.nodes[id] = changed(heartbeat.node, state=node_state, since=table.version + 1)
            what = "is back" if known else f"registers with {plural(heartbeat.node.slots, 'slot')}"
            edits.record(f"node {heartbeat.node.address} {what}")
        else:
            node = changed(heartbeat.node, state=known.state, since=known.since)
            if known.state == pb.Node.REMOVED:
                node.access, node.certificate = known.access, known.certificate
            if node != known:
                edits.nodes[id] = node
                edits.record(f"node {node.address} now has {plural(node.slots, 'slot')} and zone {node.zone!r}")
        settings.next_gid = max(settings.next_gid, heartbeat.settings.next_gid)
        settings.next_replica = max(settings.next_replica, heartbeat.settings.next_replica)
        for local in heartbeat.replicas:
            _register_replica(edits, local)


def _register_replica(edits: Edits, local: pb.LocalReplica) -> None:
    """Record the incarnation of a new directory, or a replica that the controllers have forgotten."""
    reported = local.assignment
    known = edits.table.replicas.get(reported.replica)
    if known is not None:
        if not known.incarnation:
            edits.update(known, incarnation=reported.incarnation)
        return
    should_run = reported.state in RUNNING
    if local.is_missing and not should_run:
        return  # Nothing is left of it.
    # Only its group can say whether it is still a voter (`reconcile`).
    state = State.UNDECIDED if should_run and not local.is_missing else State.KEPT
    edits.update(reported, state=state, replaces=0, reason="the controllers were recovered")
    edits.settings.next_gid = max(edits.settings.next_gid, reported.gid + 1)
    edits.settings.next_replica = max(edits.settings.next_replica, reported.replica + 1)


def recover_nodes(
    table: NodeTable, heartbeats: Mapping[int, pb.Heartbeat], known_groups: Collection[Gid]
) -> tuple[pb.NodeChange, list[str]]:
    """The change that rebuilds the assignments from the nodes and pauses the planner, and its description."""
    edits = Edits(NodeTable(version=table.version, settings=table.settings, nodes=table.nodes))
    register(edits, heartbeats, known_groups)
    _keep_retired(edits, table, heartbeats, known_groups)
    settings = edits.settings
    settings.first_gid = settings.next_gid = settings.next_gid + SKIPPED_NUMBERS
    settings.next_replica += SKIPPED_NUMBERS
    settings.is_paused = True
    edits.record("the assignments are rebuilt from the nodes, and the planner is paused")
    lines = []
    for node in sorted((table.nodes | edits.nodes).values(), key=lambda node: node.address):
        if node.id in heartbeats:
            intact = [local for local in heartbeats[node.id].replicas if not local.is_missing]
            lines.append(f"node {node.address} has {plural(len(intact), 'replica')}")
        elif node.state != pb.Node.REMOVED:
            lines.append(f"node {node.address} DOES NOT REPLY")
    change = edits.as_change()
    assert change is not None
    return change, [*lines, "the planner stays paused until `shardkv admin node resume`"]


def _keep_retired(
    edits: Edits, before: NodeTable, reachable: Collection[int], known_groups: Collection[Gid]
) -> None:
    """Carry over the replicas of retired groups on unreachable nodes, which may have missed the order to stop.

    If forgotten, such a replica would run again when its node returns, and wait for ever for its group's
    leader. It is not deleted, because the order may never have been committed. If its group still runs after
    all, `reconcile` makes it a MEMBER again.
    """
    retired = _retired_groups(before, known_groups)
    for _, replica in sorted(before.replicas.items()):
        if replica.gid in retired and replica.node not in reachable:
            edits.update(replica, state=State.KEPT, is_probe=False, reason="the controllers were recovered")


def stop_leftovers(encoded: bytes, before: NodeTable, omitted_groups: Collection[Gid]) -> bytes:
    """Amend an encoded change of `recover_nodes`, given the known groups that the rebuilt map lacks.

    A reachable node may have missed the order to stop a retired group too. But if that group still has a
    majority, the rebuilt map has it, and its replicas must keep running.
    """
    change = pb.NodeChange.FromString(encoded)
    retired = _retired_groups(before, omitted_groups)
    for replica in change.replicas:
        if replica.gid in retired:
            replica.state, replica.is_probe = State.KEPT, False
    return change.SerializeToString(deterministic=True)


def _retired_groups(table: NodeTable, gids: Collection[Gid]) -> set[Gid]:
    """Those of these groups that have assignments, none of which should run."""
    assigned = {each.gid for each in table.replicas.values()}
    running = {each.gid for each in table.replicas.values() if each.state in RUNNING}
    return (assigned - running).intersection(gids)


def reconcile(survey: Survey, edits: Edits, group: PlacedGroup) -> None:
    """Update the assignments of one group from its report."""
    report, members = group.report, group.members
    for replica in group.replicas:
        number, state = replica.replica, replica.state
        member = members.get(number)
        if state == State.MEMBER and member is not None and member.is_voter:
            continue
        is_unused = state not in RUNNING and member is None
        # The node lists a replica until its directory is deleted, by an order or by an operator.
        if is_unused and number not in survey.local and survey.is_missing(replica):
            edits.dropped.append(number)
        elif is_probe(replica) and not survey.needs_probe(replica):
            edits.keep(replica, replica.reason)  # This ends the probe.
        elif report is None or report.is_changing or state == State.DELETING:
            continue  # All further steps need a committed membership, and a deletion is final.
        elif member is not None and member.is_voter:
            edits.update(replica, state=State.MEMBER, replaces=0, reason="", is_probe=False)
            edits.record(f"{describe_replica(replica)} is a voter", replica.reason)
        elif state == State.MEMBER:
            # Cancelled attempts name this replica too, so only a voter counts as its successor.
            voters = {each.replica for each in members.values() if each.is_voter}
            promoted = (each for each in group.replicas if each.replica in voters)
            successor = next((each for each in promoted if each.replaces == number), None)
            if successor is not None and survey.is_blocking(replica):
                edits.keep(replica, "it has never replied", as_probe=True)
            elif successor is not None and replica.incarnation:
                edits.update(replica, state=State.REMOVED, abandoned=successor.abandoned)
            else:
                edits.keep(replica, "the planner cannot confirm that it has replaced this replica")
        elif state == State.UNDECIDED and member is None:
            edits.keep(replica, replica.reason, replica.is_probe or survey.needs_probe(replica))
        elif state == State.REMOVED and replica.abandoned != report.abandoned:
            edits.keep(replica, "`shardkv recover` has run on its group")
        elif state == State.REMOVED and member is None and replica.node in survey.seen.heartbeats:
            edits.update(replica, state=State.DELETING)
            edits.record(f"{describe_replica(replica)} is deleted", "its group has committed its removal")


def retire(survey: Survey, edits: Edits, group: PlacedGroup, reason: str, may_delete: bool = False) -> None:
    """Stop all replicas of a group. With `may_delete`, those that have been voters are deleted."""
    for replica in group.replicas:
        if may_delete and replica.incarnation and replica.state in (State.MEMBER, State.REMOVED):
            edits.update(replica, state=State.DELETING)
            edits.record(f"{describe_replica(replica)} is deleted", reason)
        elif replica.state not in (State.KEPT, State.DELETING):
            edits.keep(replica, reason, survey.needs_probe(replica))
