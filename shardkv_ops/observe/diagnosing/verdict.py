"""The health verdict of `status`, the web page and the metrics, derived from the cluster's problems."""

from collections.abc import Sequence
from typing import Any

from shardkv.wire.status import reachable
from shardkv.wire.util.steps import Steps, run_at_once
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.availability import unavailable_shards
from shardkv_ops.observe.symptoms.replica_problems import Problem, ProblemKind

# With these problems, a group or some keys accept no reads or no writes, or their reads may be wrong. With all
# others, clients are still served, but redundancy or safety is reduced.
CRITICAL_KINDS = frozenset(
    (
        ProblemKind.LOST_GROUP,
        ProblemKind.LOST_MAP,
        ProblemKind.LOST_SHARD,
        ProblemKind.NO_GROUP,
        ProblemKind.NO_LEADER,
        ProblemKind.NO_MAJORITY,
        ProblemKind.NO_WRITES,
        ProblemKind.READ_ONLY,
        ProblemKind.RECOVERING,
        ProblemKind.RESTORING,
        ProblemKind.SILENT_GROUP,
        ProblemKind.TWO_OWNERS,
        ProblemKind.UNDECIDED,
    )
)


def is_map_known(overview: Overview, problems: Sequence[Problem]) -> bool:
    """False if the overview has only the initial map, because the controllers are down or have lost theirs."""
    is_lost = not overview.config.groups and any(each.kind is ProblemKind.LOST_MAP for each in problems)
    return overview.failure is None and not is_lost


def problems_json(problems: Sequence[Problem]) -> list[dict[str, Any]]:
    """Critical problems come first."""
    return [
        {"kind": problem.kind, "critical": problem.kind in CRITICAL_KINDS, "text": problem}
        for problem in sorted(problems, key=lambda problem: problem.kind not in CRITICAL_KINDS)
    ]


def health_json(overview: Overview, problems: Sequence[Problem]) -> dict[str, Any]:
    """The verdict ("healthy", "degraded" or "critical") and its evidence."""
    return run_at_once(health_steps(overview, problems))


def health_steps(overview: Overview, problems: Sequence[Problem]) -> Steps[dict[str, Any]]:
    listed = problems_json(problems)
    has_map = is_map_known(overview, problems)
    unavailable = (yield from unavailable_shards(overview)) if has_map else []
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
