"""The health verdict at the top of the web page, derived from the problems that `shardkv status` lists."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from shardkv.observe.overview import Overview
from shardkv.observe.replica_problems import Problem, ProblemKind
from shardkv.wire.status import reachable

# With these problems, a group or some keys accept no reads or no writes. With all others, clients are still
# served, but redundancy or safety is reduced.
CRITICAL_KINDS = frozenset(
    (
        ProblemKind.LOST_GROUP,
        ProblemKind.LOST_MAP,
        ProblemKind.NO_GROUP,
        ProblemKind.NO_LEADER,
        ProblemKind.NO_MAJORITY,
        ProblemKind.NO_WRITES,
        ProblemKind.READ_ONLY,
        ProblemKind.RESTORING,
        ProblemKind.SILENT_GROUP,
        ProblemKind.UNDECIDED,
    )
)


def is_map_known(overview: Overview, problems: Sequence[Problem]) -> bool:
    """False if the overview has only the initial map, because the controllers are down or have lost theirs."""
    is_lost = not overview.config.groups and any(each.kind is ProblemKind.LOST_MAP for each in problems)
    return overview.failure is None and not is_lost


def health_json(overview: Overview, problems: Sequence[Problem]) -> dict[str, Any]:
    """The verdict ("healthy", "degraded" or "critical") and its evidence. Critical problems come first."""
    listed = [
        {"kind": problem.kind, "critical": problem.kind in CRITICAL_KINDS, "text": problem}
        for problem in sorted(problems, key=lambda problem: problem.kind not in CRITICAL_KINDS)
    ]
    has_map = is_map_known(overview, problems)
    unavailable = _unavailable_shards(overview) if has_map else []
    if not has_map or unavailable or any(problem["critical"] for problem in listed):
        verdict = "critical"
    elif listed:
        verdict = "degraded"
    else:
        verdict = "healthy"
    groups = [overview.controllers, *overview.groups.values()]
    return {
        "verdict": verdict,
        "problems": listed,
        "unavailable_shards": unavailable,
        "replicas": sum(map(len, groups)),
        "replicas_up": sum(len(reachable(replicas)) for replicas in groups),
    }


def _unavailable_shards(overview: Overview) -> list[int]:
    """The shards that no leader serves, except for the short pause at the end of a migration.

    A shard that its owner does not report yet is not an outage: the owner is about to apply a split or a move.
    """
    served: set[int] = set()
    blocked: set[int] = set()  # A group has these shards, but will not serve them within moments.
    for gid, shard, row in overview.all_shards():
        leader = overview.leader(gid)
        should_serve = row.state in ("SERVING", "LENDING")
        if should_serve and leader and leader.knows_users:
            served.add(shard)
            continue
        lacks_source = row.state == "PULLING" and row.peer in overview.groups and not overview.leader(row.peer)
        if should_serve or row.state == "RESTORING" or row.stuck_seconds or lacks_source:
            blocked.add(shard)
    unavailable = []
    for assigned in overview.config.shards():
        if assigned.id in served:
            continue
        if assigned.id in blocked or not assigned.gid or not overview.leader(assigned.gid):
            unavailable.append(assigned.id)
    return unavailable
