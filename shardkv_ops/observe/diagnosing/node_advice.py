"""Says what is wrong with the groups and the machines of a cluster of nodes, and what the operator should do.

The controllers keep the shard map and the list of the nodes. Their planner replaces dead replicas.

`diagnosis.py` calls these functions for `shardkv status`. They only read an `Overview`, with its three sources:

- The replicas' statuses. A status is None if its replica is *silent*, which means that it has not replied.
- The nodes' own reports (`overview.reports`). A report is None if its node is silent.
- The controllers' list of the nodes (`overview.nodes`), with the lines in which the planner says what it does.
  If the controllers do not serve, this list is empty, and `overview.failure` says why.

The first two suffice to find problems, so the diagnosis works without controllers. The third adds to the texts,
and gives `missing_voters` the wanted number of controllers, which is otherwise taken to be `REPLICAS`. While
the controllers serve, `node_summary.py` reports the machines from their list, in place of `machine_problems`.

An unreachable machine looks like a dead one. So each text begins with the remedy that loses nothing, which is
to start the old disk. There is one exception. A *recovery*, such as `shardkv recover`, continues without some
disks, and so *gives them up*. If they started again, they could form a second majority with outdated data.

    old_disks.py         `judge_all_disks`: IN_DOUBT if a recovery has run, so texts must warn, or else WANTED
    survivors.py         `find_survivors`: which replicas of a group without a leader are alive, and which lost
    recovery_advice.py   the recoveries, for the case that disks are gone for good
    pods.py              `pod_of`: the commands for a node in Kubernetes, or None for any other node
"""

import shlex

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.nodes.constants import CONTROLLERS
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.status import HostedReplica, NodeReport, ReplicaStatus, reachable
from shardkv.wire.util.text import plural
from shardkv_ops.observe.collecting.node_reports import node_of
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.last_resort import may_give_up, silent_group_advice
from shardkv_ops.observe.diagnosing.lookup_problems import is_hidden
from shardkv_ops.observe.diagnosing.node_summary import REVOKED_ADVICE, is_on_silent_node, running_node_advice
from shardkv_ops.observe.diagnosing.old_disks import (
    OldDisk,
    empty_node_advice,
    judge_all_disks,
    silent_node_advice,
)
from shardkv_ops.observe.diagnosing.survivors import find_survivors, hosted_replica, report_of_node
from shardkv_ops.observe.symptoms.login_problems import describe_rejection
from shardkv_ops.observe.symptoms.phrases import Phrase, Quotation, with_prefix
from shardkv_ops.observe.symptoms.pods import pod_of
from shardkv_ops.observe.symptoms.replica_problems import (
    FREE_SPACE,
    LATER_ADVICE,
    Problem,
    ProblemKind,
    election_advice,
)
from shardkv_ops.planning.lines import PlannerLine, doing_of, waits_of
from shardkv_ops.planning.options import REINSTATED, REPLICAS
from shardkv_ops.planning.planner import PAUSED

MAX_PLANNER_LINES = 2  # A problem quotes no more than this many of the planner's lines.
START_NODE = "start the machine and its node if they have stopped. If they run, they are frozen or cut off"
START_FIRST = "First start their machines on their old disks or, if those run, check the nodes and the network"
GOING_BACK = (
    "The recovered cluster has newer data, so first start its machines, or name one in --controllers. Only if "
    f"it is lost for good, go back to the old data: create the file `{REINSTATED}` in the directory of each "
    "abandoned replica. That loses all writes, revocations and changes of users since the recovery"
)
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


# ---- What the planner does about a group


def planner_text(overview: Overview, gid: Gid) -> str:
    """One or two sentences about what the planner does for a group, or what it waits for.

    An example is "The planner waits: replica 7 of group 2 is down, and is replaced in 90 s".
    """
    if overview.failure is not None and not overview.is_map_in_doubt:
        return "The planner can repair nothing until the controllers are back"
    if overview.failure is not None or overview.nodes.is_recovering:
        return "The planner can repair nothing until the map is rebuilt"
    if overview.nodes.settings.is_paused:
        return with_prefix("Nothing is repaired while ", Quotation(PAUSED))

    # Of all that the planner does, only the addition of a replica repairs a group.
    additions = [line for line in doing_of(overview.nodes) if line.kind == pb.LineFields.ADDING]
    waits = waits_of(overview.nodes)
    sentences = [_quote("The planner is ", line) for line in additions if gid in line.gids]
    sentences += [_quote("The planner waits: ", line) for line in waits if gid in line.gids]
    if not sentences:
        # A reason that names no group, such as an outage of half the nodes, may hold up this one too.
        sentences = [_quote("The planner waits: ", line) for line in waits if not line.gids]
    shown = sentences[:MAX_PLANNER_LINES]
    return Phrase(". ".join(shown), shown) if shown else MAY_REPAIR


def _quote(prefix: str, line: PlannerLine) -> Phrase:
    # The short text omits the group's number of voters, which `missing_voters` gives itself.
    return with_prefix(prefix, Quotation(line.short_text))


# ---- Problems of a whole group


def missing_voters(overview: Overview, gid: Gid, name: str) -> list[Problem]:
    """Report a group with fewer voters than it should have.

    A move of a replica never causes this, because it removes the old voter only together with adding the new.
    """
    leader = overview.leader(gid)
    if leader is None:
        return []
    wanted = REPLICAS
    if gid == CONTROLLERS:
        wanted = overview.nodes.settings.controllers or REPLICAS  # The setting is 0 without the list of nodes.
    count = len(leader.members.voters)
    if not 0 < count < wanted:
        return []
    if count == 1:
        risk = "so its data has a single copy, which is lost if that disk fails"
    elif count == 2:
        risk = "so it stops if either of them fails"
    else:
        risk = "so it survives fewer failures than it should"
    text = f"{name} has only {plural(count, 'voter')} instead of {wanted}, {risk}"
    planner = planner_text(overview, gid)
    return [Problem(ProblemKind.ONE_REPLICA, f"{text}. {planner}", facts=[risk, planner])]


def leaderless_problem(overview: Overview, gid: Gid, name: str) -> Problem:
    """Report a group without a leader.

    A replica is *alive* if it runs on its own disk, if it rejects our login, which shows that it runs, or if it
    is silent but its node lists it without a fault, as during its start. `lost` has the other voters, but is
    empty as long as the living are a majority, or if all of them are still starting.

        alive   lost    problem
        some    none    NO_LEADER: the group can still elect one.
        some    some    NO_MAJORITY
        none    any     SILENT_GROUP
    """
    alive, lost = find_survivors(overview, gid)
    text = f"{name} has no leader that replies"
    if alive and not lost:
        advice = election_advice(overview.replicas(gid))
        return Problem(ProblemKind.NO_LEADER, f"{text}: {advice}", facts=[advice])

    if lost:
        verb = "is" if len(lost) == 1 else "are"
        cause = f"{', '.join(lost)} {verb} down"
    else:
        cause = "none of its replicas is known"
    abandoned = [address for address in lost if _is_abandoned(overview, gid, address)]
    if abandoned:  # The data exists, so no advice may suggest giving it up.
        kind = ProblemKind.NO_MAJORITY if alive else ProblemKind.SILENT_GROUP
        text += f": `shardkv recover` has abandoned {', '.join(abandoned)}. {GOING_BACK}"
        return Problem(kind, text, facts=["abandoned"], addresses=abandoned)
    remedy = _how_to_bring_back(overview, lost)
    if not may_give_up(overview, gid):
        remedy += f". {LATER_ADVICE}"
    elif not alive and gid != CONTROLLERS:  # `recovery_advice.py` has the steps for the other cases.
        last_resort = silent_group_advice(overview, gid)
        remedy = Phrase(f"{remedy}. {last_resort}", [remedy, last_resort])
    if alive:
        text += f", because it has no majority: {cause}. {remedy}"
        return Problem(ProblemKind.NO_MAJORITY, text, facts=[remedy], addresses=lost)
    text += f": {cause}. {remedy}"
    return Problem(ProblemKind.SILENT_GROUP, text, facts=[remedy], addresses=lost)


def _is_abandoned(overview: Overview, gid: Gid, address: str) -> bool:
    hosted = hosted_replica(overview, gid, address)
    return hosted is not None and hosted.is_abandoned


def _how_to_bring_back(overview: Overview, lost: list[str]) -> str:
    """The remedy that loses nothing, for the voters at these addresses."""
    machines_run = bool(lost) and all(report_of_node(overview, address) for address in lost)
    remedy = "First try to bring back their old directories" if machines_run else START_FIRST
    if judge_all_disks(overview) is OldDisk.IN_DOUBT:
        remedy += ", but never start a disk that a recovery has given up"
    return remedy


# ---- Problems of one voter
#
# The caller puts the voter's address before each text, so a text begins with a space and a verb.


def voter_problems(overview: Overview, gid: Gid, address: str, status: ReplicaStatus | None) -> list[Problem]:
    """Report a voter that does not count towards its group's majority, because it is silent or cut off."""
    leader = overview.leader(gid)
    if leader and not _is_voter(leader, address):
        return []  # It is being added, or the map still lists it after its replacement.

    if status is None:
        if not leader and _is_lost_with_its_node(overview, gid, address):
            return []  # `leaderless_problem` names it, with the same remedy.
        kind = ProblemKind.SILENT
        text: str = with_prefix(" does not answer", _explain_silence(overview, gid, address))
    elif leader and _is_cut_off(status, leader):
        kind = ProblemKind.BEHIND
        text = " runs, but has no contact with its leader. If this lasts, check the network between them"
        if has_revocations(overview):
            text += f". {REVOKED_ADVICE}"
    else:
        return []

    if not leader:  # The planner can change the members only of a group that has a leader.
        return [Problem(kind, text)]
    planner = planner_text(overview, gid)
    return [Problem(kind, f"{text}. {planner}", facts=[text, planner])]


def _is_voter(leader: ReplicaStatus, address: str) -> bool:
    """Whether the leader counts a replica's vote. In joint consensus, the outgoing voters count too."""
    return address in leader.members.voters.values() or address in leader.members.outgoing.values()


def _is_lost_with_its_node(overview: Overview, gid: Gid, address: str) -> bool:
    """Whether a group lacks this voter for a majority, and the voter's node has not replied either."""
    return report_of_node(overview, address) is None and address in find_survivors(overview, gid).lost


def _is_cut_off(status: ReplicaStatus, leader: ReplicaStatus) -> bool:
    """Whether a follower that replies to us has no contact with its leader, and the network may be to blame."""
    if status.is_leader:
        return False
    if status.disk != "ok" or status.has_wrong_disk:
        return False  # Its disk keeps it from replying to the leader, and is reported as a problem of its own.
    # A partition may block only one direction, so the views of both ends count.
    knows_no_leader = not status.leader
    return knows_no_leader or status.replica in leader.silent_followers


def _explain_silence(overview: Overview, gid: Gid, address: str) -> str:
    """Why a replica does not reply, as far as its node can tell. The text follows "does not answer"."""
    report = report_of_node(overview, address)
    if report is not None:
        hosted = hosted_replica(overview, gid, address)
        return with_prefix(": ", _explain_from_report(report, hosted, address))
    if _has_own_node_problem(overview, gid, address):
        return ", and neither does its node"
    advice = silent_node_advice(judge_all_disks(overview), pod_of(address), START_NODE)
    return f", and neither does its node: {advice}"


def _has_own_node_problem(overview: Overview, gid: Gid, address: str) -> bool:
    """Whether another problem is expected to name the remedy for the silent node of this replica.

    This only avoids giving the same advice twice. The silent replica is reported in either case.
    """
    if overview.failure is not None:
        return True  # `machine_problems` reports every node that has not replied to us.
    # `node_summary.py::node_problems` reports a node only once the controllers have missed it for a while.
    return overview.leader(gid) is not None and is_on_silent_node(overview.nodes, address)


def _explain_from_report(report: NodeReport, hosted: HostedReplica | None, address: str) -> str:
    """Why a replica does not reply although its node does. `hosted` is its entry in the node's `report`."""
    pod = pod_of(address, report)
    if hosted is None:
        return f"node {report.address} runs, but its disk does not have this replica"
    if hosted.is_missing:
        return Phrase(f"its directory {hosted.directory} is gone", ["missing"])
    if hosted.is_paused:
        text = (
            f"a command such as `recover` has locked {hosted.directory}. Its node starts it again when "
            "that command ends"
        )
        return Phrase(text, ["locked"])
    if hosted.is_abandoned:
        marker = f"{hosted.directory}/{REINSTATED}"
        touch = shlex.join(["touch", marker])
        step = f"`{pod.exec(touch)}`" if pod else f"`{touch}` on that machine"
        text = (
            "`shardkv recover` has abandoned it, so its node keeps it stopped. Only if the recovered "
            f"cluster is lost for good, run {step}"
        )
        return Phrase(text, ["abandoned"])
    log_path = f"{hosted.directory}/log"
    log = f"`{pod.exec(shlex.join(['tail', log_path]))}`" if pod else f"{log_path} on that machine"
    if hosted.failure:
        text = f"it keeps exiting ({hosted.failure}). Read {log}"
        return Phrase(text, ["exits", Quotation(hosted.failure)])
    if report.lacks_space:
        return f"its node lacks disk space, and a replica stops while its disk is full. {FREE_SPACE}"
    kill = pod.restart() if pod else "kill -9"
    text = (
        "its node runs, but restarts only replicas that exit. If this lasts, the process is frozen, waits "
        f"for its disk, or is behind a firewall: read {log}, and end a frozen process with `{kill}`"
    )
    return Phrase(text, ["frozen"])


# ---- Problems of the machines, while the controllers do not serve


def machine_problems(overview: Overview) -> list[Problem]:
    """Report the nodes that are down or have an empty directory, from their own reports."""
    if overview.failure is None:
        return []  # The controllers' list says more, and `node_summary.py` reports from that.
    # A member is a node whose directory belongs to a cluster.
    has_members = any(report and report.is_member for report in overview.reports.values())
    # Replicas exit with their node. So a node runs if one of its replicas does.
    running_nodes = {node_of(overview.reports, replica) for replica in running_replicas(overview)}
    old_disk = judge_all_disks(overview)  # This says whether it is safe to advise starting a node's old disk.
    if _is_controller_starting(overview):
        old_disk = OldDisk.IN_DOUBT  # `recover` may just have run, and only that controller could tell.

    found = []
    for address, report in overview.reports.items():
        failure = overview.lookup_failures.get(address)
        if failure and (not failure.is_missing or is_hidden(overview, CONTROLLERS)):
            continue  # It may be well, and `lookup_problems.py` names it.
        if report is None:
            found.append(_unreported_node_problem(overview, address, address in running_nodes, old_disk))
        elif not report.is_member:
            advice = empty_node_advice(old_disk, pod_of(address, report))
            text = f"node {address} runs on an empty directory. {advice}"
            if has_members:
                text += ". Otherwise it joins as a new node once the controllers are back"
            found.append(Problem(ProblemKind.NODE, text))
    if not has_members and not reachable(overview.controllers) and not overview.lookup_failures:
        text = (
            "no node that replies belongs to a cluster. If the cluster has other nodes, start them, and name "
            "one in --controllers. Only if these machines are new, or all disks of the cluster are lost, found "
            "a new cluster with `shardkv init`, and restore a backup if you have one"
        )
        found.append(Problem(ProblemKind.NO_GROUP, text))
    return found


def _unreported_node_problem(overview: Overview, address: str, is_running: bool, old_disk: OldDisk) -> Problem:
    """The problem of a node that has sent no report."""
    if address in overview.rejections:
        rejection = describe_rejection(overview.rejections[address])
        return Problem(ProblemKind.LOGIN, f"node {address} {rejection}. {overview.login_advice(address)}")
    pod = pod_of(address)
    if is_running:
        text = f"node {address} does not answer, although it still runs. {running_node_advice(pod)}"
    else:
        text = f"node {address} does not answer: {silent_node_advice(old_disk, pod, START_NODE)}"
    return Problem(ProblemKind.NODE, text, address)


def _is_controller_starting(overview: Overview) -> bool:
    """Whether a node lists a controller as starting, and no controller has sent a status yet."""
    alive, lost = find_survivors(overview, CONTROLLERS)
    return bool(alive) and not lost and not reachable(overview.controllers)
