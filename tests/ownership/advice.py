"""An operator who runs the real `status`, and types the commands that it or a refusal advises.

The operator knows which disks are gone, and so never declares a running group lost. Nothing else is known: a
command that no message names is not typed.
"""

import re
from typing import NamedTuple

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv_ops.observe.collecting.overview import fetch_overview
from shardkv_ops.observe.diagnosing.departed import find_departed
from shardkv_ops.observe.diagnosing.diagnosis import problems
from shardkv_ops.observe.symptoms.replica_problems import ProblemKind
from tests.ownership.cluster import cluster_of, leader_tasks, run_task
from tests.ownership.controllers import Controllers
from tests.ownership.memo import memoized
from tests.ownership.process import CONTROLLERS, OneAttemptClient, address_of
from tests.ownership.tasks import Task

LEAVE = re.compile(r"`shardkv admin leave ([\d ]+) --data-is-lost")
REMOVE = re.compile(r"remove it: `shardkv admin leave (\d+)`")
REBUILD = re.compile(r"`shardkv admin rebuild-map( --data-is-lost)?")
STOP = re.compile(r"group (\d+) at \S+ follows another map.* stop it")
JOIN = re.compile("`shardkv admin join`|add another group")
UNDO = re.compile(r"undo the move: `shardkv admin move (\d+) (\d+)")
LOSSES = (ProblemKind.LOST_GROUP, ProblemKind.LOST_MAP, ProblemKind.LOST_SHARD)


class Report(NamedTuple):
    """What `status` prints."""

    lines: tuple
    losses: tuple  # Those of the lines which say that data is lost.


def repair_task(cluster, lost=(), data_is_lost=True, has_timed_out=False):
    """`leave --data-is-lost --yes` for the `lost` groups, or else `rebuild-map --yes`.

    The former cancels the moves to these groups, until its wait for their shards has timed out.
    """
    cancels_moves = bool(lost) and not has_timed_out
    command = f"leave {' '.join(map(str, lost))}" if lost else "rebuild-map"
    note = ", after its wait has timed out" if has_timed_out else ""
    return Task(
        f"admin {command}{' --data-is-lost' if data_is_lost else ''} --yes{note}",
        CONTROLLERS,
        Controllers.repair,
        (lost, data_is_lost, cancels_moves, _polls(cluster)),
        # Without a map, this option declares that every group which does not reply has lost its disks.
        needs_all_groups=data_is_lost and not cluster.controllers.is_intact,
    )


def admin_task(name, **operation):
    command = pb.AdminRequest(**operation).SerializeToString()
    return Task(f"admin {name}", CONTROLLERS, Controllers.propose, (command,), is_stateless=True)


def move_task(shard, gid):
    return admin_task(f"move {shard} {gid}", move={"shard": shard, "gid": gid})


def join_task(*gids):
    groups = [pb.Group(gid=gid, addresses=[address_of(gid)]) for gid in gids]
    return admin_task(f"join {' '.join(map(str, gids))}", join=pb.Join(groups=groups))


def status_of(cluster, down=()):
    """The report once the cluster has been in this state for a minute, during which some groups were `down`."""
    return _report_for(_without(cluster, down))


def drained_gids(cluster, down):
    """The groups of which `leave` and `status` say that they can be stopped."""
    return _drained_in(_without(cluster, down))


def _without(cluster, down):
    return tuple(None if gid in down else state for gid, state in enumerate(cluster.states))


@memoized
def _drained_in(states):
    cluster = cluster_of(states, None)
    if all(group.gid in cluster.controllers.machine.config.groups for group in cluster.groups):
        return ()
    return run_task(cluster, Task("status", CONTROLLERS, _drained, (_polls(cluster),))).result


@memoized
def _report_for(states):
    cluster, stalled = cluster_of(states, None), list(states)
    for group in cluster.groups:
        runs = [run_task(cluster, task) for task in leader_tasks(group)]
        stalls = tuple(stall for run in runs if not run.changes for stall in run.result)
        stalled[group.gid] = group.with_stalls(stalls)
    task = Task("status", CONTROLLERS, _status, (_polls(cluster),))
    return run_task(cluster_of(tuple(stalled), None), task).result


def advised_runs(cluster):
    """The run of each command that `status` advises, or that the refusal of such a command advises."""
    runs = {}
    tasks = [task for problem in status_of(cluster).lines for task in _commands_in(problem, cluster)]
    while tasks:
        task = tasks.pop(0)
        if task in runs:
            continue
        run = runs[task] = run_task(cluster, task)
        if task.function is Controllers.repair and not run.changes:
            refusal = " ".join(run.result.lines)
            tasks += _commands_in(refusal, cluster)
            if "with --data-is-lost" in refusal:
                tasks.append(repair_task(cluster))
            if run.result.awaits_returns:
                lost, *_ = task.arguments
                tasks.append(repair_task(cluster, lost, has_timed_out=True))
    return list(runs.values())


def advised_stops(cluster):
    """The groups that follow another map, and that `status` therefore advises to stop and to empty."""
    return [int(gid) for problem in status_of(cluster).lines for gid in STOP.findall(problem)]


def advised_joins(cluster):
    """The runs that end a forced leave of the last group. That is no repair, so it needs no disaster."""
    if cluster.controllers.machine.config.groups or not any(map(JOIN.search, status_of(cluster).lines)):
        return []
    return [run_task(cluster, join_task(group.gid)) for group in cluster.groups]


def advised_undos(cluster, down):
    """The next command for each move that `status` advises to undo. A source that has left must join first."""
    tasks = []
    for line in status_of(cluster, down).lines:
        for shard, source in UNDO.findall(line):
            tasks.append(join_task(int(source)) if JOIN.search(line) else move_task(int(shard), int(source)))
    return tasks


def _commands_in(text, cluster):
    for gids in LEAVE.findall(text):
        lost = tuple(map(int, gids.split()))
        if set(lost) <= set(cluster.lost_gids):
            yield repair_task(cluster, lost)
    for gid in map(int, REMOVE.findall(text)):
        if gid in cluster.lost_gids:
            yield admin_task(f"leave {gid}", leave={"gids": [gid]})
    for option in REBUILD.findall(text):
        yield repair_task(cluster, data_is_lost=bool(option))
    if JOIN.search(text):
        yield from (join_task(group.gid) for group in cluster.groups)


def _polls(cluster):
    return tuple(group.view.poll for group in cluster.groups)


async def _survey(controllers, polls):
    controllers.remember(polls)
    client = OneAttemptClient(controllers)
    overview = await fetch_overview(client, controllers, [address_of(CONTROLLERS)], 1.0, with_sizes=False)
    return overview, await find_departed(overview, client, controllers, 1.0)


async def _drained(controllers, polls):
    _, departed = await _survey(controllers, polls)
    return tuple(group.gid for group in departed if group.can_stop)


async def _status(controllers, polls):
    overview, departed = await _survey(controllers, polls)
    found = problems(overview)
    return Report(
        lines=tuple(map(str, [*departed, *found])),
        losses=tuple(str(problem) for problem in found if problem.kind in LOSSES or "LOST" in problem),
    )
