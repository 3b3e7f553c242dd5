"""Recognises a replica whose Raft log is corrupt, and finds such replicas in the planner's history. Pure.

Such a replica exits at its start with the text of `raft/errors.py::CorruptLog`. Nodes of all releases pass that
text on as the replica's failure, and the history has only text too. So this module owns both phrases,
and `tests/compat/test_phrases.py` pins them.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.state import RUNNING
from shardkv.shardctrler.shard_map import Gid

HAS_CORRUPT_LOG = "has a corrupt log"
# The first sentence of the error. A node may have truncated it.
FAILURE = re.compile(r"wal-\S+\.log: corrupt at byte \d+: .*?(?=\. |$)")
FINDING = re.compile(
    rf"replica (?P<replica>\d+) of (?:group (?P<gid>\d+)|the controller group) at (?P<address>\S+) "
    rf"{HAS_CORRUPT_LOG}: (?P<file>\S+): (?P<reason>.*)"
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


def describe_corrupt_log(local: pb.LocalReplica | None) -> str:
    """A phrase that follows the replica's name and address, or an empty string if the log is not to blame."""
    found = FAILURE.search(local.failure) if local is not None else None
    return f"{HAS_CORRUPT_LOG}: {found[0]}" if found else ""


def find_corrupt_logs(listed: pb.NodeList, history: Iterable[pb.NodeEvent]) -> list[CorruptLogFinding]:
    """The corrupt logs that the planner's history names, followed by those that only the nodes report yet."""
    running = {each.replica for node in listed.nodes for each in node.replicas if each.state in RUNNING}
    texts = [(event.at_ms, event.reason) for event in history]
    texts += [(0, problem) for node in listed.nodes for problem in node.problems]
    findings: dict[int, CorruptLogFinding] = {}
    for at_ms, text in texts:
        found = FINDING.fullmatch(text)
        if found is None:
            continue
        number = int(found["replica"])
        finding = CorruptLogFinding(
            gid=int(found["gid"] or 0),
            address=found["address"],
            file=found["file"],
            reason=found["reason"],
            planned_ms=at_ms,
            is_replaced=number not in running,
        )
        findings.setdefault(number, finding)
    return list(findings.values())
