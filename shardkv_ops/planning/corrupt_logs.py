"""Recognises a replica whose Raft log is corrupt, and finds such replicas in the planner's history. Pure.

Such a replica gives its node a `LogCorruption` as it exits (`shardkv_ops/process/exit_report.py`). Heartbeats
and the list of nodes pass that on, so no message needs a certain wording.

An event of the history is replicated state, in which a new field would make older controllers diverge. So the
event's reason is a *record* in the fixed format that all releases store. Only this module writes and reads it.
"""

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import RUNNING
from shardkv.shardctrler.shard_map import Gid

HAS_CORRUPT_LOG = "has a corrupt log"
_RECORD = re.compile(
    r"replica (?P<replica>\d+) of (?:group (?P<gid>\d+)|the controller group) at (?P<address>\S+) "
    r"has a corrupt log: (?P<file>\S+): (?P<reason>.*)"
)


@dataclass(frozen=True, slots=True)
class CorruptLogFinding:
    """A replica that has, or had, a corrupt log."""

    gid: Gid
    address: str
    file: str
    reason: str
    planned_ms: int  # When the planner began to replace the replica, or 0 if it has not yet.
    is_replaced: bool


def corruption_of(local: pb.LocalReplica | None) -> pb.LogCorruption | None:
    """What a node reports about a replica's log, or None if the log is not to blame."""
    return local.corrupt_log if local is not None and local.HasField("corrupt_log") else None


def describe_corrupt_log(local: pb.LocalReplica | None) -> str:
    """A phrase that follows the replica's name and address, or an empty string if the log is not to blame."""
    corruption = corruption_of(local)
    return "" if corruption is None else f"{HAS_CORRUPT_LOG}: {corruption.file}: {corruption.reason}"


def find_corrupt_logs(listed: pb.NodeList, history: Iterable[pb.NodeEvent]) -> list[CorruptLogFinding]:
    """The corrupt logs that the planner's history names, followed by those that only the nodes report yet."""
    running = {each.replica for node in listed.nodes for each in node.replicas if each.state in RUNNING}
    findings = _read_records(history, running)
    for node in listed.nodes:
        for number, finding in _reported_findings(node).items():
            findings.setdefault(number, finding)
    return list(findings.values())


def _reported_findings(node: pb.NodeStatus) -> dict[int, CorruptLogFinding]:
    return {
        each.replica: CorruptLogFinding(
            each.gid, each.address, corruption.file, corruption.reason, planned_ms=0, is_replaced=False
        )
        for each in node.replicas
        if (corruption := node.corrupt_logs.get(each.replica)) is not None
    }


# ---- The records in the history


def history_record(gid: Gid, member: pb.MemberReport, corruption: pb.LogCorruption) -> str:
    """The stored reason for the replacement of a voter. This is a format, and must not be reworded."""
    group = f"group {gid}" if gid else "the controller group"
    replica = f"replica {member.replica} of {group} at {member.address}"
    return f"{replica} has a corrupt log: {corruption.file}: {corruption.reason}"


def _read_records(events: Iterable[pb.NodeEvent], running: Collection[int]) -> dict[int, CorruptLogFinding]:
    """The first record of each replica, by its number."""
    findings: dict[int, CorruptLogFinding] = {}
    for event in events:
        found = _RECORD.fullmatch(event.reason)
        if found is None:
            continue
        number = int(found["replica"])
        finding = CorruptLogFinding(
            gid=int(found["gid"] or 0),
            address=found["address"],
            file=found["file"],
            reason=found["reason"],
            planned_ms=event.at_ms,
            is_replaced=number not in running,
        )
        findings.setdefault(number, finding)
    return findings
