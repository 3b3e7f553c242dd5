"""Describes the nodes and their planner, and finds groups that depend on a single host or zone."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.constants import CONTROLLERS
from shardkv.shardctrler.nodes.state import RUNNING, describe_replica, name_of
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.calls import Rejection
from shardkv.wire.util.text import plural
from shardkv_ops.observe.diagnosing.old_disks import (
    OldDisk,
    abandoned_disk_advice,
    empty_node_advice,
    listed_disk,
    silent_node_advice,
)
from shardkv_ops.observe.symptoms.login_problems import (
    describe_rejection,
    has_invalid_certificate,
    login_advice,
)
from shardkv_ops.observe.symptoms.phrases import Phrase, Quotation, with_prefix
from shardkv_ops.observe.symptoms.pods import Pod, any_pod, pod_of
from shardkv_ops.observe.symptoms.replica_problems import START_IF_STOPPED, Problem, ProblemKind
from shardkv_ops.planning.domains import HOST, ZONE, Domain, domains_of, enforced_kinds, vital_domains
from shardkv_ops.planning.lines import PlannerLine, doing_of, waits_of
from shardkv_ops.planning.options import OPTIONS
from shardkv_ops.planning.placement import REMOVED_ADVICE
from shardkv_ops.planning.problems import problems_of

STATES = ("active", "unreachable", "dead", "decommissioning")
STATE_NAMES = {pb.Node.DEAD: "dead", pb.Node.DRAINING: "decommissioning"}
MAX_NAMED_GROUPS = 5  # A problem names no more than this many groups.
REVOKED_ADVICE = "If its certificate is revoked (`shardkv admin revoke --list`), give it a new one"


def state_of(status: pb.NodeStatus) -> str:
    """One of `STATES`. A node whose heartbeat a new leader has not received yet still counts as active."""
    if status.node.state in STATE_NAMES:
        return STATE_NAMES[status.node.state]
    return "unreachable" if _is_silent(status) else "active"


def _is_silent(status: pb.NodeStatus) -> bool:
    return not status.is_reachable and status.silent_ms >= 1000 * OPTIONS.unreachable_seconds


def _present(listed: pb.NodeList) -> list[pb.NodeStatus]:
    return [status for status in listed.nodes if status.node.state != pb.Node.REMOVED]


def is_on_silent_node(listed: pb.NodeList, address: str) -> bool:
    """Whether the replica at this address should run on a node that counts as unreachable."""
    replicas = (each for status in _present(listed) if _is_silent(status) for each in status.replicas)
    return any(each.address == address and each.state in RUNNING for each in replicas)


def node_rows(listed: pb.NodeList) -> list[dict[str, Any]]:
    """A JSON object for each node that has not been decommissioned."""
    return [
        {
            "id": f"{status.node.id:016x}",
            "address": status.node.address,
            "zone": status.node.zone,
            "state": state_of(status),
            "is_reachable": status.is_reachable,
            "slots": status.node.slots,
            "used_slots": status.used_slots,
            "leaders": status.leaders,
            "has_controller": any(
                each.gid == CONTROLLERS and each.state in RUNNING for each in status.replicas
            ),
            "spare_bytes": status.spare_bytes,
            "replicas": [
                {
                    "gid": each.gid,
                    "replica": each.replica,
                    "address": each.address,
                    "state": pb.Assignment.State.Name(each.state).lower(),
                }
                for each in status.replicas
            ],
            "problems": list(status.problems),
        }
        for status in _present(listed)
    ]


def nodes_json(listed: pb.NodeList) -> dict[str, object]:
    """The nodes and the planner, which is null in a cluster that was started by hand."""
    settings = listed.settings
    planner = {
        "doing": list(listed.doing),
        "waits": list(listed.waits),
        "is_paused": settings.is_paused,
        "groups": settings.groups if settings.HasField("groups") else None,
        "replace_after_seconds": settings.replace_after_ms / 1000,
    }
    return {"nodes": node_rows(listed), "planner": planner if listed.nodes else None}


def planner_notes(listed: pb.NodeList) -> list[tuple[Phrase, PlannerLine]]:
    """Each line of the planner, after the note in which `status` shows it."""
    doing = [(with_prefix("planner: ", Quotation(line), ["doing"]), line) for line in doing_of(listed)]
    waits = [(with_prefix("planner waits: ", Quotation(line), ["waits"]), line) for line in waits_of(listed)]
    return doing + waits


def planner_lines(listed: pb.NodeList) -> list[str]:
    return [note for note, _ in planner_notes(listed)]


def _decommission(status: pb.NodeStatus) -> str:
    """The command names the identity, because its address may belong to a live node too."""
    return f"`shardkv admin node decommission {status.node.id:016x}`"


def _has_replicas(status: pb.NodeStatus) -> bool:
    return any(each.state in RUNNING for each in status.replicas)


def _successors(listed: pb.NodeList) -> dict[str, pb.Node]:
    """The identity that has sent the latest heartbeat from each address, unless the address is silent."""
    reachable = [each for each in _present(listed) if each.is_reachable]
    reachable.sort(key=lambda each: -each.silent_ms)  # The latest comes last, and so overwrites the others.
    return {status.node.address: status.node for status in reachable}


def _blocks(status: pb.NodeStatus, successor: pb.Node | None) -> bool:
    """Whether an old identity keeps the node that has replaced it from getting replicas."""
    return successor is not None and status.node.state == pb.Node.ACTIVE and status.node.since < successor.since


def node_notes(listed: pb.NodeList) -> list[str]:
    """What the planner does, and what is unusual about the nodes but endangers nothing."""
    lines = planner_lines(listed)
    successors = _successors(listed)
    if listed.settings.HasField("groups"):
        lines.append(
            f"the number of groups is fixed at {listed.settings.groups}, so new machines add none: "
            "`shardkv admin node groups 0` lets it follow the slots again"
        )
    for status in _present(listed):
        node = status.node
        successor = successors.get(node.address)
        if status.used_slots > node.slots:
            used = f"{plural(status.used_slots, 'replica')} in {plural(node.slots, 'slot')}"
            lines.append(f"node {node.address} is overcommitted, with {used}: add a machine")
        if status.is_reachable and node.state == pb.Node.ACTIVE and not status.spare_bytes:
            lines.append(f"node {node.address} has no disk space to spare, so it gets no replicas: free some")
        is_idle = not _has_replicas(status) and not _blocks(status, successor) and not listed.is_recovering
        if is_idle and state_of(status) in ("dead", "unreachable"):
            lines.append(_idle_node_note(listed, status, has_successor=successor is not None))
        lines += [
            _kept_replica_note(each)
            for each in status.replicas
            if each.state == pb.Assignment.KEPT and not each.is_probe
        ]
    lines += [
        f"node {each.node.address} {REMOVED_ADVICE}"
        for each in listed.nodes
        if each.node.state == pb.Node.REMOVED and each.is_reachable and each.node.address not in successors
    ]
    return lines


def _kept_replica_note(replica: pb.Assignment) -> Phrase:
    text = f"{describe_replica(replica)} is stopped, and only you may delete its directory: {replica.reason}"
    return Phrase(text, ["kept", replica.gid == CONTROLLERS, Quotation(replica.reason)], [replica.address])


def _idle_node_note(listed: pb.NodeList, status: pb.NodeStatus, has_successor: bool) -> str:
    """The note about a node that is gone, and has no replicas left."""
    address = status.node.address
    retire = f"{_decommission(status)} retires it"
    if has_successor:
        return f"an earlier disk of node {address} has no replicas left: {retire}"
    note = f"node {address} is {state_of(status)}, and has no replicas left. If it is gone for good, {retire}"
    if listed_disk(listed, status, abandoned=(), leaderless=()) is OldDisk.UNUSED:
        note += f". {abandoned_disk_advice(OldDisk.UNUSED, pod_of(address))}"
    return note


def node_problems(
    listed: pb.NodeList,
    leaderless: Collection[Gid] = (),
    running: Collection[str] = (),
    has_revocations: bool = False,
    abandoned: Collection[int] = (),
    rejections: Mapping[str, Rejection] | None = None,
) -> list[Problem]:
    """The problems of the nodes. A node with a replica of a `leaderless` group cannot be decommissioned.

    `running` has the addresses of the replicas that are known to run, and `abandoned` the numbers of those that
    `recover` has given up. `rejections` are those of the caller's own requests, by address.
    """
    found: list[Problem] = []
    new_disks: dict[str, str] = {}  # The address of each reported problem about a new disk, by its text.
    explained: set[str] = set()  # The addresses whose new disks have a more helpful text than the reported one.
    successors = _successors(listed)
    for status in _present(listed):
        node = status.node
        certificate_problem = _certificate_problem(status, rejections or {})
        reported = problems_of(status)
        if certificate_problem is not None:
            found.append(certificate_problem)
            # The controllers may know only that their calls fail, and would blame a firewall.
            reported = [each for each in reported if each.kind != pb.NodeStatus.NO_REPLY_TO_CALLS]
        new_disks |= {each: node.address for each in reported if each.kind == pb.NodeStatus.NEW_DISK}
        # Several nodes may report the same old machine.
        quoted = [_quoted_problem(each, status) for each in reported]
        found += [problem for problem in quoted if problem not in found]
        disk = listed_disk(listed, status, abandoned, leaderless)
        pod = pod_of(node.address)
        successor = successors.get(node.address)
        is_replaced = successor is not None and successor.id != node.id
        if is_replaced and (_blocks(status, successor) or _has_replicas(status)):
            text = f"node {node.address} has returned without its old disk. {empty_node_advice(disk, pod)}"
            condition = "If the disk is lost for good, " if disk.may_help else ""
            remedy = f"{condition}{_decommission(status)} lets the new one get replicas"
            explained.add(node.address)
        elif _is_silent(status) and _has_replicas(status) and certificate_problem is None:
            text = _describe_silence(status, running, disk, pod)
            if has_revocations and disk.may_help:
                text += f". {REVOKED_ADVICE}"
            remedy = _replacement_advice(status, disk, pod, _needs_machine(listed, status))
        else:
            continue
        # The remedy is a decommission, so it is left out if that would be rejected, or has begun.
        is_stuck = listed.is_recovering or any(
            each.gid in leaderless and each.state in RUNNING for each in status.replicas
        )
        if not is_stuck and node.state != pb.Node.DRAINING:
            text += f". {remedy}"
        found.append(Problem(ProblemKind.NODE, text, node.address))
    return [problem for problem in found if new_disks.get(problem) not in explained]


def _quoted_problem(text: str, status: pb.NodeStatus) -> Problem:
    """A problem that the controllers report for a node. It is about those of its replicas that it names."""
    words = text.split()
    named = [replica.address for replica in status.replicas if replica.address in words]
    return Problem(ProblemKind.NODE, Quotation(text), addresses=named)


def _needs_machine(listed: pb.NodeList, silent: pb.NodeStatus) -> bool:
    """Whether a silent node has a replica that no other node could take."""
    usable = [
        each
        for each in listed.nodes
        if each.is_reachable and each.node.state == pb.Node.ACTIVE and each.spare_bytes
    ]
    return any(all(gid in _gids_at(other) for other in usable) for gid in _gids_at(silent))


def _gids_at(status: pb.NodeStatus) -> set[Gid]:
    return {each.gid for each in status.replicas if each.state in RUNNING}


def _certificate_problem(status: pb.NodeStatus, rejections: Mapping[str, Rejection]) -> Problem | None:
    """Report a node whose certificate we have rejected at one of its replicas, which all use its TLS files."""
    address = status.node.address
    for replica in status.replicas:
        rejection = rejections.get(replica.address)
        if rejection is not None and replica.state in RUNNING and has_invalid_certificate(rejection):
            text = f"node {address} {describe_rejection(rejection)}. {login_advice(rejection)}"
            return Problem(ProblemKind.NODE, text, address)
    return None


def _describe_silence(status: pb.NodeStatus, running: Collection[str], disk: OldDisk, pod: Pod | None) -> str:
    """Describe a node whose heartbeats have stopped. Replicas exit with their node, so they show if it runs."""
    if not disk.may_help:  # The node may run on an empty disk, which recovered controllers do not list yet.
        return f"the old disk of node {status.node.address} is not in use. {abandoned_disk_advice(disk, pod)}"
    text = f"node {status.node.address} has been unreachable for {status.silent_ms / 1000:,.0f} s"
    if any(replica.address in running for replica in status.replicas):
        return f"{text}, although it still runs. {running_node_advice(pod)}"
    return f"{text}: {silent_node_advice(disk, pod, START_IF_STOPPED)}"


def running_node_advice(pod: Pod | None) -> str:
    log = f"`{pod.logs()}`" if pod else "its log"
    return f"It is frozen, waits for its disk, or is cut off: read {log}"


def _replacement_advice(status: pb.NodeStatus, disk: OldDisk, pod: Pod | None, needs_machine: bool) -> str:
    """How to rebuild the replicas of a silent node."""
    steps = f"{_decommission(status)} replaces its replicas at once"
    if needs_machine and pod is None:
        steps = f"add a machine, because no other can take its replicas. Then {steps}"
    if not disk.may_help:
        return f"Next, {steps}"  # `abandoned_disk_advice` has said how a pod gets a new volume.
    if needs_machine and pod is not None:
        steps = f"`{pod.replace_volume()}` gives the pod an empty volume. Then {steps}"
    return f"If it is gone for good, {steps}"


# ---- Placement


def placement_problems(
    voters: Mapping[Gid, Collection[str]], nodes: pb.NodeList | None = None, only: Collection[Gid] | None = None
) -> list[Problem]:
    """Report each host and zone without which some group has no majority.

    `voters` has the addresses of all groups and of the controllers, and `only` selects groups to report. A
    cluster on one host or in one zone, and a group with one voter, do not try to survive such a loss.
    """
    listed = nodes or pb.NodeList()
    present = [status.node for status in _present(listed)]
    located = _locate_voters(voters, listed)
    known = {domain for domains in located.values() for domain in domains}
    known |= {domain for node in present for domain in domains_of(node.address, node.zone)}
    counts = Counter(domain.kind for domain in known)
    kinds = [kind for kind in (HOST, ZONE) if counts[kind] > 1]  # The cluster spans several of these.

    shares: dict[Domain, dict[Gid, str]] = {}  # For each vital domain, the groups that depend on it.
    for gid, addresses in sorted(voters.items()):
        if only is not None and gid not in only:
            continue
        domains = [domain for address in addresses for domain in located[address] if domain.kind in kinds]
        for domain, count in vital_domains(domains, len(addresses)).items():
            shares.setdefault(domain, {})[gid] = f"{count} of the {len(addresses)} voters of {name_of(gid)}"
    enforced = enforced_kinds(present) if present else None
    texts = [_describe_vital_domain(domain, by_group, enforced) for domain, by_group in shares.items()]

    without_zone = [node.address for node in present if not node.zone]
    if without_zone and ZONE in kinds and only is None:
        texts.append(_describe_unknown_zones(without_zone))
    return [Problem(ProblemKind.PLACEMENT, text) for text in texts]


def _locate_voters(voters: Mapping[Gid, Collection[str]], listed: pb.NodeList) -> dict[str, list[Domain]]:
    """The host and the zone of each voter, by its address."""
    zones = {each.address: status.node.zone for status in _present(listed) for each in status.replicas}
    located = {}
    for addresses in voters.values():
        for address in addresses:
            host, zone = domains_of(address, zones.get(address, ""))
            # The zone of a replica that an operator has started by hand is unknown.
            located[address] = [host, zone] if address in zones else [host]
    return located


def _describe_vital_domain(domain: Domain, shares: Mapping[Gid, str], enforced: set[str] | None) -> str:
    """`shares` says for each group that depends on the domain how many of its voters are there.

    `enforced` has the kinds of domain over which the planner spreads voters. It is None without a planner.
    """
    named = ", ".join(list(shares.values())[:MAX_NAMED_GROUPS])
    if len(shares) > MAX_NAMED_GROUPS:
        named += f", and most voters of {plural(len(shares) - MAX_NAMED_GROUPS, 'more group')}"
    if enforced is None:
        command = f"shardkv admin member replace {min(shares)} OLD NEW=HOST:PORT"
        advice = f"Start a replica on another machine, and run `{command}`"
    elif domain.kind in enforced:
        advice = "The planner moves replicas, or says in `shardkv admin node list` why it waits"
    else:
        advice = f"The planner moves replicas once there are nodes in at least three {domain.kind}s"
    return f"{domain} has {named}, so no majority is left if that {domain.kind} fails. {advice}"


def _describe_unknown_zones(addresses: Sequence[str]) -> str:
    names = ", ".join(addresses[:MAX_NAMED_GROUPS])
    if len(addresses) > MAX_NAMED_GROUPS:
        names += ", and so on"
    advice = "restart each of them with --zone"
    if any_pod(addresses):
        advice = "label their machines with topology.kubernetes.io/zone, and restart their pods one by one"
    return (
        f"the zone of {plural(len(addresses), 'node')} is unknown ({names}), so a majority may be in one zone "
        f"unnoticed. Nodes without a zone count as a single zone: {advice}"
    )
