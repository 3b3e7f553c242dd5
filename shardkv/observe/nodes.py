"""Describes the nodes and their planner, and finds groups that depend on a single host or zone."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Any

from shardkv.observe.replica_problems import Problem, ProblemKind
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.options import CONTROLLERS, OPTIONS
from shardkv.shardctrler.nodes.state import RUNNING, describe_replica, name_of
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.util.address import host_of
from shardkv.wire.util.text import plural

STATES = ("active", "unreachable", "dead", "decommissioning")
STATE_NAMES = {pb.Node.DEAD: "dead", pb.Node.DRAINING: "decommissioning"}
MAX_NAMED_GROUPS = 5  # A problem names no more than this many groups.


def state_of(status: pb.NodeStatus) -> str:
    """One of `STATES`. A node whose heartbeat a new leader has not received yet still counts as active."""
    return STATE_NAMES.get(status.node.state, "unreachable" if _is_silent(status) else "active")


def _is_silent(status: pb.NodeStatus) -> bool:
    return not status.is_reachable and status.silent_ms >= 1000 * OPTIONS.unreachable_seconds


def _present(listed: pb.NodeList) -> list[pb.NodeStatus]:
    return [status for status in listed.nodes if status.node.state != pb.Node.REMOVED]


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


def planner_lines(listed: pb.NodeList) -> list[str]:
    return [
        *(f"planner: {line}" for line in listed.doing),
        *(f"planner waits: {line}" for line in listed.waits),
    ]


def node_notes(listed: pb.NodeList) -> list[str]:
    """What the planner does, and what is unusual about the nodes but endangers nothing."""
    lines = planner_lines(listed)
    for status in _present(listed):
        node = status.node
        if status.used_slots > node.slots:
            used = f"{plural(status.used_slots, 'replica')} in {plural(node.slots, 'slot')}"
            lines.append(f"node {node.address} is overcommitted, with {used}: add a machine")
        if node.state == pb.Node.DEAD and not any(each.state in RUNNING for each in status.replicas):
            command = f"`shardkv admin node decommission {node.id:016x}`"
            lines.append(f"node {node.address} is dead, and has no replicas left: {command} retires it")
        lines += [
            f"{describe_replica(each)} is stopped, and only you may delete its directory: {each.reason}"
            for each in status.replicas
            if each.state == pb.Assignment.KEPT
        ]
    return lines


def node_problems(listed: pb.NodeList) -> list[Problem]:
    texts = []
    for status in _present(listed):
        texts += status.problems
        if _is_silent(status) and any(each.state in RUNNING for each in status.replicas):
            texts.append(
                f"node {status.node.address} has been unreachable for {status.silent_ms / 1000:,.0f} s: start "
                f"it. Its replicas are replaced after {listed.settings.replace_after_ms / 1000:,.0f} s, or at "
                f"once with `shardkv admin node decommission {status.node.id:016x}`"
            )
    return [Problem(ProblemKind.NODE, text) for text in texts]


# ---- Placement


def placement_problems(
    voters: Mapping[Gid, Collection[str]], nodes: pb.NodeList | None = None, only: Collection[Gid] | None = None
) -> list[Problem]:
    """Report each host and zone without which some group has no majority.

    `voters` has the addresses of all groups and of the controllers, and `only` selects groups to report. A
    cluster on one host or in one zone, and a group with one voter, do not try to survive such a loss.
    """
    present = _present(nodes) if nodes is not None else []
    hosts = {address: _machine_of(address) for addresses in voters.values() for address in addresses}
    zones = {each.address: status.node.zone for status in present for each in status.replicas}
    places = [("host", hosts)] if len(set(hosts.values())) > 1 else []
    places += [("zone", zones)] if len({status.node.zone for status in present}) > 1 else []
    found: dict[tuple[str, str], list[tuple[Gid, str]]] = {}
    for kind, place_of in places:
        for gid, addresses in sorted(voters.items()):
            for place, count in Counter(place_of.get(address, "") for address in addresses).items():
                is_vital = count > 1 and 2 * count >= len(addresses)
                if place and is_vital and (only is None or gid in only):
                    share = f"{count} of the {len(addresses)} voters of {name_of(gid)}"
                    found.setdefault((kind, place), []).append((gid, share))
    problems = []
    for (kind, place), groups in found.items():
        shares = ", ".join(share for _, share in groups[:MAX_NAMED_GROUPS])
        if (more := len(groups) - MAX_NAMED_GROUPS) > 0:
            shares += f", and most voters of {plural(more, 'more group')}"
        advice = (
            f"The planner moves replicas once there are nodes in at least three {kind}s"
            if present
            else "Start a replica on another machine, and run "
            f"`shardkv admin member replace {groups[0][0]} OLD NEW=HOST:PORT`"
        )
        text = f"{kind} {place} has {shares}, so no majority is left if that {kind} fails. {advice}"
        problems.append(Problem(ProblemKind.PLACEMENT, text))
    return problems


def _machine_of(address: str) -> str:
    host = host_of(address).lower()
    return "127.0.0.1" if host in ("localhost", "::1") else host
