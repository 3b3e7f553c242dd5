"""Diagnoses the groups of a cluster of nodes, and names each recovery step with its real host and paths.

The problems follow from the replicas' statuses and the nodes' own reports. What the planner does is only added
to their texts. An unreachable machine looks like a dead one, so each text begins with the remedy that loses
nothing, and offers a recovery only for the case that the disks are gone for good.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterable, Sequence
from pathlib import PurePosixPath

from shardkv.observe.logins import LOGIN_ADVICE, describe_rejection
from shardkv.observe.node_reports import UNKNOWN_DATA, node_of
from shardkv.observe.nodes import REVOKED_ADVICE, running_node_advice
from shardkv.observe.old_disks import OldDisk, any_disk, empty_node_advice, silent_node_advice
from shardkv.observe.overview import Overview
from shardkv.observe.pods import any_pod, pod_of
from shardkv.observe.replica_problems import (
    FREE_SPACE,
    Problem,
    ProblemKind,
    election_advice,
    lost_group_advice,
)
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.options import CONTROLLERS, REPLICAS
from shardkv.shardctrler.nodes.planner import PAUSED
from shardkv.shardctrler.nodes.state import directory_name, name_of
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.status import HostedReplica, NodeReport, ReplicaStatus, reachable
from shardkv.wire.util.address import split_address
from shardkv.wire.util.text import plural

MAX_PLANNER_LINES = 2  # A problem quotes no more than this many of the planner's lines.
START_NODE = "start the machine and its node if they have stopped. If they run, they are frozen or cut off"
START_FIRST = "First start their machines on their old disks or, if those run, check the nodes and the network"
MAY_REPAIR = "The planner repairs the group if this lasts and a node can take a new replica"


def running_replicas(overview: Overview) -> set[str]:
    """The addresses of the replicas that have replied, even if only with a rejection."""
    return {
        address
        for replicas in (overview.controllers, *overview.groups.values())
        for address, status in replicas.items()
        if status or address in overview.rejections
    }


def has_revocations(overview: Overview) -> bool:
    """Whether the cluster has revoked any certificate. Its holder may still reply to a command."""
    return any(status.revoked_certificates for status in reachable(overview.controllers).values())


def _hosted(overview: Overview, gid: Gid, address: str) -> tuple[NodeReport | None, HostedReplica | None]:
    """The report of a replica's node if that replies, and the replica's entry if the report has one."""
    report = overview.reports.get(node_of(overview.reports, address))
    replicas = report.replicas if report else []
    return report, next((each for each in replicas if (each.gid, each.address) == (gid, address)), None)


def _run_on(report: NodeReport, *commands: str) -> str:
    """How to run commands on a node's machine, or in its pod."""
    if pod := pod_of(report.address, report):
        return f"run `{' && '.join(map(pod.exec, commands))}`"
    user = "as root, " if report.unit else ""
    return f"on {split_address(report.address)[0]}, {user}run `{' && '.join(commands)}`"


def _run_as_node(overview: Overview, command: str, with_all_nodes: bool = False) -> str:
    """How to run a command that needs a node's login. A node's own files spare the search for a copy."""
    reports = [report for report in overview.reports.values() if report]
    members = [report for report in reports if report.is_member]
    own = next((report for report in members if report.login is not None), None)
    addresses = [report.address for report in (members if with_all_nodes or own is None else [own])]
    command += f" {shlex.join(['--controllers', ','.join(addresses)])}" if addresses else ""
    if own is None and (pod := any_pod(addresses)):
        return f"run `{pod.exec(command)}`"  # The pod's variables name its certificate.
    if own is None:
        return f"run `{command}` with a node's certificate or, without TLS, with the secret"
    return _run_on(own, " ".join([command, *map(shlex.quote, own.login or ())]))


# ---- Groups that have a leader


def planner_text(overview: Overview, gid: Gid) -> str:
    """A sentence about what the planner does for a group, or what it waits for."""
    if overview.failure is not None:
        return "The planner can repair nothing until the controllers are back"
    if overview.nodes.is_recovering:
        return "The planner can repair nothing until the map is rebuilt"
    if overview.nodes.settings.is_paused:
        return f"Nothing is repaired while {PAUSED}"
    lines = [
        *(("is", line) for line in overview.nodes.doing if line.startswith("adding ")),
        *(("waits:", line) for line in overview.nodes.waits),
    ]
    own = [each for each in lines if re.search(rf"{name_of(gid)}\b", each[1])]
    general = [each for each in lines if not re.search(r"group \d|controller group", each[1])]
    quoted = [f"The planner {prefix} {quoted_part(line)}" for prefix, line in own or general]
    return ". ".join(quoted[:MAX_PLANNER_LINES]) or MAY_REPAIR


def quoted_part(line: str) -> str:
    """A line of the planner without the number of voters, which the problem that quotes it has given."""
    return re.sub(r"^[\w ]+ has only \d+ voters?, but |: [\w ]+ has only \d+ voters?$", "", line)


def missing_voters(overview: Overview, gid: Gid, name: str) -> list[Problem]:
    """Report a group with fewer voters than it should have. A move adds a voter before it removes one."""
    leader = overview.leader(gid)
    wanted = REPLICAS if gid else overview.nodes.settings.controllers or REPLICAS
    if leader is None or not 0 < (count := len(leader.members.voters)) < wanted:
        return []
    risk = {
        1: "so its data has a single copy, which is lost if that disk fails",
        2: "so it stops if either of them fails",
    }.get(count, "so it survives fewer failures than it should")
    text = f"{name} has only {plural(count, 'voter')} instead of {wanted}, {risk}"
    return [Problem(ProblemKind.ONE_REPLICA, f"{text}. {planner_text(overview, gid)}")]


def voter_problems(overview: Overview, gid: Gid, address: str, status: ReplicaStatus | None) -> list[Problem]:
    """Report a voter that does not count towards its group's majority. The text follows its address."""
    leader = overview.leader(gid)
    if leader and address not in (*leader.members.voters.values(), *leader.members.outgoing.values()):
        return []  # It is being added, or the map still lists it after its replacement.
    planner = f". {planner_text(overview, gid)}" if leader else ""
    if status is None:
        if not leader and not _hosted(overview, gid, address)[0] and address in _survey(overview, gid)[1]:
            return []  # `leaderless_problem` names it, with the same remedy.
        return [Problem(ProblemKind.SILENT, f" does not answer{_silence(overview, gid, address)}{planner}")]
    if status.disk != "ok":
        return []  # Its replies to the leader wait for the disk, which is reported as slow or hung.
    # A partition may block only one direction, so the views of both ends count.
    is_cut_off = leader and (not status.leader or status.replica in leader.silent_followers)
    if is_cut_off and not status.is_leader and not status.has_wrong_disk:
        text = " runs, but has no contact with its leader. If this lasts, check the network between them"
        if has_revocations(overview):
            text += f". {REVOKED_ADVICE}"
        return [Problem(ProblemKind.BEHIND, text + planner)]
    return []


def _silence(overview: Overview, gid: Gid, address: str) -> str:
    """Why a replica does not reply, as far as its node can tell. The text follows "does not answer"."""
    report, hosted = _hosted(overview, gid, address)
    pod = pod_of(address, report)
    if report is None:
        # A node that the cluster cannot reach either is a problem of its own, which names the remedy.
        leader = overview.leader(gid)
        silent = [leader.members.voters.get(str(each)) for each in leader.silent_followers] if leader else []
        is_listed = overview.failure is not None or address in silent
        advice = "" if is_listed else f": {silent_node_advice(any_disk(overview), pod, START_NODE)}"
        return f", and neither does its node{advice}"
    if hosted is None and (report.replicas or report.login is not None or not report.is_member):
        return f": node {report.address} runs, but its disk does not have this replica"
    if hosted and hosted.is_missing:
        return f": its directory {hosted.directory} is gone"
    if hosted and hosted.is_paused:
        return (
            f": a command such as `recover` has locked {hosted.directory}. Its node starts it again when that "
            "command ends"
        )
    log = f"{hosted.directory}/log on that machine" if hosted else "its log"
    if hosted and pod:
        log = f"`{pod.exec(shlex.join(['tail', f'{hosted.directory}/log']))}`"
    if hosted and hosted.failure:
        return f": it keeps exiting ({hosted.failure}). Read {log}"
    if report.lacks_space:
        return f": its node lacks disk space, and a replica stops while its disk is full. {FREE_SPACE}"
    kill = pod.restart() if pod else "kill -9"
    return (
        ": its node runs, but restarts only replicas that exit. If this lasts, the process is frozen, waits "
        f"for its disk, or is behind a firewall: read {log}, and end a frozen process with `{kill}`"
    )


# ---- Groups without a leader


def _is_alive(overview: Overview, gid: Gid, address: str) -> bool:
    """Whether a replica runs or is being started. Without a leader, it may be unable to check logins."""
    if status := overview.replicas(gid).get(address):
        return not status.has_wrong_disk
    hosted = _hosted(overview, gid, address)[1]
    return address in overview.rejections or bool(hosted and not hosted.is_missing and not hosted.failure)


def _survey(overview: Overview, gid: Gid) -> tuple[list[str], list[str]]:
    """A leaderless group's live members, newest log first, and its other voters if a majority needs them."""
    replicas = overview.replicas(gid)
    statuses = reachable(replicas)
    ranked = sorted(
        replicas, key=lambda at: statuses[at].log_position if at in statuses else (-1, -1), reverse=True
    )
    alive = [address for address in ranked if _is_alive(overview, gid, address)]
    members = next((statuses[at].members for at in alive if at in statuses), None)
    if members is None and alive and not overview.rejections.keys() & alive:
        return alive, []  # A replica that is still starting may be the only voter, as after `recover`.
    for voters in (members.voters.values(), members.outgoing.values()) if members else (replicas,):
        lost = [address for address in voters if address and not _is_alive(overview, gid, address)]
        if lost and 2 * len(lost) >= len(voters):
            return alive, lost
    return alive, []


def leaderless_problem(overview: Overview, gid: Gid, name: str) -> Problem:
    """Report a group without a leader. `recovery_problems` has the steps for a lost majority."""
    alive, lost = _survey(overview, gid)
    text, down = f"{name} has no leader that replies", f"{', '.join(lost)} {'are' if lost[1:] else 'is'} down"
    has_machines = bool(lost) and all(_hosted(overview, gid, address)[0] for address in lost)
    first = "First try to bring back their old directories" if has_machines else START_FIRST
    if any_disk(overview) is OldDisk.IN_DOUBT:
        first += ", but never start a disk that a recovery has given up"
    if alive and not lost:
        advice = election_advice(overview.replicas(gid))
        return Problem(ProblemKind.NO_LEADER, f"{text}: {advice}")
    if alive:
        return Problem(ProblemKind.NO_MAJORITY, f"{text}, because it has no majority: {down}. {first}")
    text += f": {down if lost else 'none of its replicas is known'}. {first}"
    if gid:
        text += f". If all of their disks are lost, {lost_group_advice(gid)}"
    return Problem(ProblemKind.SILENT_GROUP, text)


def recovery_problems(overview: Overview) -> list[Problem]:
    """The last resorts, in the order in which they must run. One step covers all replicas of a node."""
    survivors: dict[str, list[tuple[Gid, list[str]]]] = {}
    has_lost_controllers = False
    for gid in (CONTROLLERS, *sorted(overview.groups)):
        alive, lost = _survey(overview, gid) if overview.leader(gid) is None else ([], [])
        if alive and lost:
            survivors.setdefault(node_of(overview.reports, alive[0]) or alive[0], []).append((gid, alive))
        has_lost_controllers |= gid == CONTROLLERS and bool(lost) and not alive
    found = [_recover_step(overview, node, groups) for node, groups in sorted(survivors.items())]
    # `init --recover` is rejected while a node has a controller's directory, even one that keeps failing.
    hosted = [each for report in overview.reports.values() if report for each in report.replicas]
    if has_lost_controllers and not any(each.gid == CONTROLLERS and not each.is_missing for each in hosted):
        keys = "The groups keep the keys and users that are on their surviving disks, but the"
        if not overview.groups:
            keys = "No node that replies has a replica of a group, so only a backup may have the keys. The"
        text = (
            "only if the disks of all controllers are gone for good, start empty controllers: "
            f"{_run_as_node(overview, 'shardkv init --recover', with_all_nodes=True)}. {keys} pins of "
            "shards, the balancing mode and the map's history are lost. Never start the old controllers' disks "
            "afterwards. Then `shardkv status` names the next step"
        )
        found.append(Problem(ProblemKind.LOST_MAP, text))
    return found


def _recover_step(overview: Overview, node: str, groups: Collection[tuple[Gid, list[str]]]) -> Problem:
    report = overview.reports.get(node) or NodeReport(address=node)
    directories = [_directory(overview, gid, alive[0]) for gid, alive in groups]
    # Another live member, which is a learner or one of five voters, has an older log.
    forced = [directory for directory, (_, alive) in zip(directories, groups, strict=True) if alive[1:]]
    step = _how_to_recover(report, directories, forced)
    if any(PurePosixPath(directory).parts[0] == UNKNOWN_DATA for directory in directories):
        step += f" ({UNKNOWN_DATA} is its --data)"
    names = _names(name_of(gid) for gid, _ in groups)
    return Problem(
        ProblemKind.NO_MAJORITY,
        f"only if the other replicas of {names} are gone for good, recover the most up-to-date survivor: "
        f"{step}. This loses the writes that only the other replicas had, and their old disks must never "
        "start again. Then `shardkv status` names the next step",
    )


def _how_to_recover(report: NodeReport, directories: Sequence[str], forced: Sequence[str]) -> str:
    """The commands that recover these directories of one node. Those in `forced` need --force."""

    def command(batch: Sequence[str]) -> str:
        force = ["--force"] if batch[0] in forced else []
        return shlex.join(["shardkv", "recover", *batch, "--writes-may-be-lost", *force])

    unforced = [directory for directory in directories if directory not in forced]
    beside_node = _run_on(report, *(command(batch) for batch in (unforced, forced) if batch))
    if report.can_pause:
        return beside_node
    if pod_of(report.address, report):  # A node cannot be stopped without its pod.
        return f"if its pod runs a release before 0.9, restart it with a newer image. Then {beside_node}"
    # Before 0.9, `recover` takes one directory, and needs a stopped node.
    commands = [command([directory]) for directory in directories]
    if report.unit:
        unit = shlex.quote(report.unit)
        return _run_on(report, f"systemctl stop {unit}", *commands, f"systemctl start {unit}")
    return f"stop the node {report.address}; {_run_on(report, *commands)}; and start the node again"


def _directory(overview: Overview, gid: Gid, address: str) -> str:
    if hosted := _hosted(overview, gid, address)[1]:
        return hosted.directory
    status = overview.replicas(gid).get(address)
    name = directory_name(pb.Assignment(gid=gid, replica=status.replica if status else 0))
    return f"{UNKNOWN_DATA}/{name if status else name.removesuffix('0') + 'NUMBER'}"


def _names(names: Iterable[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


# ---- The controllers and the nodes


def rebuild_problems(overview: Overview) -> list[Problem]:
    """Report controllers that wait for `rebuild-map`, after `recover` or `init --recover`."""
    in_doubt = any(status.in_doubt for status in reachable(overview.controllers).values())
    is_reported = overview.failure and any(each and each.is_recovering for each in overview.reports.values())
    if not (in_doubt or is_reported or overview.nodes.is_recovering):
        return []
    step = _run_as_node(overview, "shardkv admin rebuild-map --yes")
    text = (
        "the controllers were recovered, and may lack the current map. The groups have that map, and keep "
        f"serving. Once every group has a leader, {step}. Repeat that while it waits for the groups"
    )
    return [Problem(ProblemKind.MAP_IN_DOUBT if in_doubt else ProblemKind.LOST_MAP, text)]


def _is_controller_starting(overview: Overview) -> bool:
    """Whether a controller is meant to run, but none has replied."""
    alive, lost = _survey(overview, CONTROLLERS)
    return bool(alive) and not lost and not reachable(overview.controllers)


def machine_problems(overview: Overview) -> list[Problem]:
    """Without the controllers' list of the nodes, report those that are down or have an empty directory."""
    if overview.failure is None:
        return []
    found = []
    has_members = any(report and report.is_member for report in overview.reports.values())
    running_nodes = {node_of(overview.reports, replica) for replica in running_replicas(overview)}
    disk = any_disk(overview)
    if _is_controller_starting(overview):
        disk = OldDisk.IN_DOUBT  # `recover` may just have run, and only that controller could tell.
    for address, report in overview.reports.items():
        pod = pod_of(address, report)
        if report is None and address in overview.rejections:
            text = f"node {address} {describe_rejection(overview.rejections[address])}. {LOGIN_ADVICE}"
            found.append(Problem(ProblemKind.LOGIN, text))
        elif report is None and address in running_nodes:
            text = f"node {address} does not answer, although it still runs. {running_node_advice(pod)}"
            found.append(Problem(ProblemKind.NODE, text))
        elif report is None:
            text = f"node {address} does not answer: {silent_node_advice(disk, pod, START_NODE)}"
            found.append(Problem(ProblemKind.NODE, text))
        elif not report.is_member:
            text = f"node {address} runs on an empty directory. {empty_node_advice(disk, pod)}"
            if has_members:
                text += ". Otherwise it joins as a new node once the controllers are back"
            found.append(Problem(ProblemKind.NODE, text))
    if not has_members and not reachable(overview.controllers):
        text = (
            "no node that replies belongs to a cluster. If the cluster has other nodes, start them, and name "
            "one in --controllers. Only if these machines are new, or all disks of the cluster are lost, found "
            "a new cluster with `shardkv init`, and restore a backup if you have one"
        )
        found.append(Problem(ProblemKind.NO_GROUP, text))
    return found
