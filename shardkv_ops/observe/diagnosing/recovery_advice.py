"""The last resorts for a cluster of nodes, as commands with their real hosts and paths.

A node's *login* is its certificate or, without TLS, the cluster's secret.

| what is lost for good               | command                     | where it runs               |
| ----------------------------------- | --------------------------- | --------------------------- |
| a majority of a group's voters      | `shardkv recover`           | on the best survivor's node |
| all controllers                     | `shardkv init --recover`    | with any node's login       |
| perhaps the map, after one of those | `shardkv admin rebuild-map` | with any node's login       |

The first two lose data, so their texts begin with "only if". `node_advice.py` names the harmless remedies.
`survivors.py` finds a group's *survivors* (`alive`), and puts the *best* one first, which has the newest log.
Its `lost` voters are empty unless the group lacks a majority. `symptoms/pods.py` words the commands for
Kubernetes.
"""

import shlex
from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.constants import CONTROLLERS
from shardkv.shardctrler.nodes.state import directory_name, name_of
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.status import NodeReport
from shardkv.wire.util.address import split_address
from shardkv_ops.observe.collecting.node_reports import node_of
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.last_resort import may_give_up
from shardkv_ops.observe.diagnosing.lookup_problems import is_hidden
from shardkv_ops.observe.diagnosing.survivors import find_survivors, hosted_replica
from shardkv_ops.observe.symptoms.pods import any_pod, pod_of
from shardkv_ops.observe.symptoms.replica_problems import Problem, ProblemKind

UNKNOWN_DATA = "DATA"  # This stands for the --data of a node that has not reported it.


def recovery_problems(overview: Overview) -> list[Problem]:
    """The last resorts, in the order in which they must run. One step covers all replicas of a node.

    The operator needs the command of every step. So these problems have no facts, and are never folded.
    """
    # For each node: the groups whose best survivor it has, each with all of its survivors.
    groups_by_node: dict[str, dict[Gid, list[str]]] = {}
    has_lost_controllers = False
    for gid in (CONTROLLERS, *sorted(overview.groups)):
        if overview.leader(gid) is not None or is_hidden(overview, gid) or not may_give_up(overview, gid):
            continue
        alive, lost = find_survivors(overview, gid)
        if lost and alive:
            node = node_of(overview.reports, alive[0]) or alive[0]
            groups_by_node.setdefault(node, {})[gid] = alive
        elif lost and gid == CONTROLLERS:
            has_lost_controllers = True
    found = [_recover_step(overview, node, groups_by_node[node]) for node in sorted(groups_by_node)]
    # `init --recover` is rejected while a node has a controller's directory, even one that keeps failing.
    if has_lost_controllers and not _has_controller_directory(overview):
        found.append(_new_controllers_step(overview))
    return found


def rebuild_problems(overview: Overview) -> list[Problem]:
    """Report controllers that wait for `rebuild-map`, after `recover` or `init --recover`."""
    if not overview.awaits_rebuild:
        return []
    step = _run_as_node(overview, "shardkv admin rebuild-map --yes")
    text = (
        "the controllers were recovered, and may lack the current map. The groups have that map. Once every "
        f"group has a leader, {step}"
    )
    return [Problem(ProblemKind.MAP_IN_DOUBT if overview.is_map_in_doubt else ProblemKind.LOST_MAP, text)]


def _reports(overview: Overview) -> list[NodeReport]:
    """The reports of the nodes that have replied."""
    return [report for report in overview.reports.values() if report]


# ---- `shardkv init --recover`


def _has_controller_directory(overview: Overview) -> bool:
    return any(
        replica.gid == CONTROLLERS and not replica.is_missing
        for report in _reports(overview)
        for replica in report.replicas
    )


def _new_controllers_step(overview: Overview) -> Problem:
    if overview.groups:
        keys = "The groups keep the keys and users that are on their surviving disks, but the"
    else:
        keys = "No node that replies has a replica of a group, so only a backup may have the keys. The"
    step = _run_as_node(overview, "shardkv init --recover", with_all_nodes=True)
    return Problem(
        ProblemKind.LOST_MAP,
        f"only if the disks of all controllers are gone for good, start empty controllers: {step}. {keys} pins "
        "of shards, the balancing mode and the map's history are lost. Never start the old controllers' disks "
        "afterwards. Then `shardkv status` names the next step",
    )


# ---- `shardkv recover`


def _recover_step(overview: Overview, node: str, survivors: Mapping[Gid, list[str]]) -> Problem:
    """The step for one node. `survivors` has the groups whose best survivor is on that node."""
    directories: list[str] = []
    forced: list[str] = []
    for gid, alive in survivors.items():
        directory = _directory(overview, gid, alive[0])
        directories.append(directory)
        # `recover` needs --force while another member runs. That is a learner or one of five voters, and its
        # log is no newer.
        if len(alive) > 1:
            forced.append(directory)
    report = overview.reports.get(node) or NodeReport(address=node)
    step = _how_to_recover(report, directories, forced)
    if any(PurePosixPath(directory).parts[0] == UNKNOWN_DATA for directory in directories):
        step += f" ({UNKNOWN_DATA} is its --data)"
    names = _join_with_and([name_of(gid) for gid in survivors])
    return Problem(
        ProblemKind.NO_MAJORITY,
        f"only if the other replicas of {names} are gone for good, recover the most up-to-date survivor: "
        f"{step}. This loses the writes that only the other replicas had, and their old disks must never "
        "start again. Then `shardkv status` names the next step",
    )


def _how_to_recover(report: NodeReport, directories: Sequence[str], forced: Sequence[str]) -> str:
    """The commands that recover these directories of one node. Those in `forced` need --force."""
    unforced = [directory for directory in directories if directory not in forced]
    batched_commands = []
    if unforced:
        batched_commands.append(_recover_command(unforced, is_forced=False))
    if forced:
        batched_commands.append(_recover_command(forced, is_forced=True))
    return _run_on(report, *batched_commands)  # The node itself stops the replicas while `recover` runs.


def _recover_command(directories: Sequence[str], is_forced: bool) -> str:
    command = shlex.join(["shardkv", "recover", *directories, "--writes-may-be-lost"])
    return f"{command} --force" if is_forced else command


def _directory(overview: Overview, gid: Gid, address: str) -> str:
    """The path of a replica's directory, with placeholders for the parts that nobody has reported."""
    hosted = hosted_replica(overview, gid, address)
    if hosted:
        return hosted.directory
    status = overview.replicas(gid).get(address)
    if status:
        name = directory_name(pb.Assignment(gid=gid, replica=status.replica))
    else:
        # A name ends with the replica's number, which only its status would give.
        name = directory_name(pb.Assignment(gid=gid, replica=0)).removesuffix("0") + "NUMBER"
    return f"{UNKNOWN_DATA}/{name}"


def _join_with_and(names: Sequence[str]) -> str:
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


# ---- Where and how to run a command


def _run_on(report: NodeReport, *commands: str) -> str:
    """How to run commands on a node's machine, or in its pod."""
    pod = pod_of(report.address, report)
    if pod:
        return f"run `{' && '.join(map(pod.exec, commands))}`"
    host, _ = split_address(report.address)
    user = "as root, " if report.unit else ""
    return f"on {host}, {user}run `{' && '.join(commands)}`"


def _run_as_node(overview: Overview, command: str, with_all_nodes: bool = False) -> str:
    """How to run a command that needs a node's login.

    If a node has reported the options that name its login files, the command runs on that node, so that the
    operator need not search for a copy. `with_all_nodes` lists all nodes in --controllers even then.
    """
    # A member is a node whose directory belongs to a cluster.
    members = [report for report in _reports(overview) if report.is_member]
    with_login = next((report for report in members if report.login is not None), None)
    if with_login is None or with_all_nodes:
        addresses = [report.address for report in members]
    else:
        addresses = [with_login.address]
    if addresses:
        command += f" --controllers {shlex.quote(','.join(addresses))}"

    if with_login is not None:
        login_options = map(shlex.quote, with_login.login or ())
        return _run_on(with_login, " ".join([command, *login_options]))
    pod = any_pod(addresses)
    if pod:
        return f"run `{pod.exec(command)}`"  # The pod's variables name its certificate.
    return f"run `{command}` with a node's certificate or, without TLS, with the secret"
