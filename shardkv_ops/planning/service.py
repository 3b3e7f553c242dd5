"""The controllers' calls for nodes and their operators: heartbeats, the list of nodes, and admin requests.

Only the leader serves them, because only it has the heartbeats. An admin request sets a value, so a retry has
the same result and needs no session.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace

from shardkv.raft import Busy, RaftError, majority
from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.balance.state import BALANCER_USER
from shardkv.shardctrler.nodes.constants import CONTROLLERS
from shardkv.shardctrler.nodes.descriptions import leave_note
from shardkv.shardctrler.nodes.interface import NodePlanner, PlannerContext
from shardkv.shardctrler.nodes.state import RUNNING, as_order, changed, check_node, describe_replica, name_of
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.shardctrler.service import CallHandler
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.calls import NEW_LEADER, Code, ok_reply, reject
from shardkv.wire.util.address import split_address
from shardkv.wire.util.text import plural
from shardkv_ops.planning.bookkeeping import recover_nodes, stop_leftovers
from shardkv_ops.planning.corrupt_logs import corruption_of, describe_corrupt_log
from shardkv_ops.planning.executor import Executor, omitted_groups
from shardkv_ops.planning.lines import PlannerLine, add_lines
from shardkv_ops.planning.links import find_missing_link
from shardkv_ops.planning.monitor import Observations
from shardkv_ops.planning.names import choose_node, stopped_with
from shardkv_ops.planning.placement import NEW_DISK, Site
from shardkv_ops.planning.planner import PAUSED, RECOVERING
from shardkv_ops.planning.problems import NodeProblem
from shardkv_ops.planning.survey import NO_MAJORITY, Survey, is_dependable, renewal_needed
from shardkv_ops.planning.verdicts import hindrance

BY_HAND = (
    "this cluster was started by hand, and cannot have nodes: found a new cluster with `shardkv init`, and "
    "move the data with `shardkv backup create` and `shardkv restore`"
)
NO_PLANNER = (
    "this cluster has no nodes, so no planner sets its number of groups. To add groups to a local cluster, run "
    "`shardkv up --groups N`. If the cluster was started by hand, start a group and run `shardkv admin join`"
)
OLD_MACHINE_TEXTS = {
    pb.OldMachine.STOPPED: (
        "has returned with replicas that `shardkv recover` has abandoned, and has stopped them. Turn the "
        "machine off, or give it an empty disk"
    ),
    pb.OldMachine.RUNNING: (
        "STILL RUNS replicas that `shardkv recover` has abandoned, and may accept writes that this cluster "
        "never gets. Turn the machine off now"
    ),
    pb.OldMachine.OLD_RELEASE: (
        "runs, but sends no heartbeats, and its release is too old to stop replicas that `shardkv recover` has "
        "abandoned. If it has any, it may accept writes that this cluster never gets: turn the machine off now"
    ),
}
COMMIT_ATTEMPTS = 5  # A change is rejected if one of the planner's is committed first.


class NodeService(NodePlanner):
    """Handles the calls that concern nodes. Each handler raises RaftError, DecodeError or ValueError."""

    def __init__(self, context: PlannerContext) -> None:
        self._replica = context.replica
        self._machine = context.machine
        self._cluster = context.cluster
        self._dialer = context.dialer
        self._clock = asyncio.get_running_loop().time
        self.executor = Executor(context)
        # The last reply of `list_nodes`, its term and version of the state, and the time when it expires.
        self._list_reply = b""
        self._list_key = (0, 0)
        self._list_expires_at = 0.0

    def handlers(self) -> dict[str, CallHandler]:
        return {
            "ctl.heartbeat": self.heartbeat,
            "ctl.nodes": lambda payload: self.list_nodes(),
            "ctl.node_admin": self.admin,
        }

    def on_replica_step(self) -> None:
        self.executor.start_if_due()

    async def stop(self) -> None:
        await self.executor.stop()

    async def commit(self, change: pb.NodeChange) -> str:
        return await self.executor.commit(change)

    async def _read_state(self) -> None:
        await self._replica.read_barrier()
        if not self._machine.config.num:
            raise Busy("the controllers are still starting")

    def _observe(self) -> Observations:
        return self.executor.monitor.observe(self._machine.nodes, self._clock())

    async def heartbeat(self, payload: bytes) -> bytes:
        """Record a heartbeat, and reply with the node's orders as of the latest committed state."""
        heartbeat = pb.Heartbeat.FromString(payload)
        node = heartbeat.node
        check_node(node)
        for local in heartbeat.replicas:
            split_address(local.assignment.address)
            if local.assignment.node != node.id:
                raise ValueError("a node may report only its own replicas")
        await self._read_state()
        table = self._machine.nodes
        if not table.founding:
            return reject(Code.BAD_REQUEST, BY_HAND)
        if heartbeat.founding not in (0, table.founding) or heartbeat.generation > table.generation:
            # The node's own controllers may be at another of its addresses, so it must keep trying.
            return reject(Code.RETRY, "these controllers belong to another cluster than the node's directory")
        known = table.nodes.get(node.id, node)
        if heartbeat.founding and known.address != node.address:
            reason = f"this directory is a copy of the node at {known.address}: a new node needs another --data"
            return reject(Code.BAD_REQUEST, reason)
        monitor, leader = self.executor.monitor, self._replica.leader_address
        count = len(table.present_nodes())
        if node.id not in table.nodes and count >= self.executor.options.max_nodes:
            return reject(Code.BAD_REQUEST, f"the cluster already has {count:,} nodes, which is the limit")
        orders = pb.Orders(founding=table.founding, generation=table.generation, cluster=self._cluster)
        leader_first = sorted(self._replica.voters(), key=lambda address: address != leader)
        orders.controllers.extend(leader_first)
        # A new node first only learns the founding. It is registered once it has stored that.
        if heartbeat.founding:
            if monitor.record_heartbeat(heartbeat, self._clock()):
                self.executor.wake()
            monitor.published.add_to(orders, self._clock())
            if not table.is_recovering:
                orders.settings.CopyFrom(table.settings)
                orders.replicas.extend(map(as_order, table.replicas_on(node.id)))
                orders.state = known.state
                addresses, checksum = table.addresses()
                if heartbeat.HasField("nodes_checksum") and heartbeat.nodes_checksum != checksum:
                    orders.nodes.extend(addresses)
        return ok_reply(orders.SerializeToString())

    def recovered_nodes(self, omitted: Collection[Gid]) -> tuple[bytes, list[str]]:
        machine = self._machine
        if not machine.nodes.founding:
            return b"", []
        change, lines = recover_nodes(machine.nodes, self._observe().heartbeats, machine.known_groups)
        encoded = change.SerializeToString(deterministic=True)
        return stop_leftovers(encoded, machine.nodes, omitted), lines

    async def list_nodes(self) -> bytes:
        """Any user may call this, and a list surveys the whole cluster. So a large cluster reuses its reply
        for as long as the executor waits between two rounds.
        """
        await self._read_state()
        key, now = (self._replica.term, self._machine.nodes.version), self._clock()
        if key != self._list_key or now >= self._list_expires_at:
            self._list_reply = ok_reply(self.node_list().SerializeToString())
            self._list_key = key
            seconds = self.executor.options.seconds_per_group * len(self._machine.config.groups)
            self._list_expires_at = now + seconds
        return self._list_reply

    def node_list(self) -> pb.NodeList:
        machine, table = self._machine, self._machine.nodes
        if not table.founding:
            return pb.NodeList()
        seen = self._observe()
        options = self.executor.options
        survey = Survey(table, machine.config, machine.known_groups, seen, options, with_removed_nodes=True)
        silent_seconds = self.executor.monitor.silent_seconds(table, table.nodes, self._clock())
        reply = pb.NodeList(settings=table.settings, is_recovering=table.is_recovering)
        add_lines(reply, self.executor.plan.doing, self._waits())
        for id, site in sorted(survey.sites.items(), key=lambda item: item[1].address):
            replicas = table.replicas_on(id)
            in_slots = [each for each in replicas if each.gid != CONTROLLERS and each.state in RUNNING]
            problems = _problems_of(survey, site)
            reply.nodes.add(
                node=site.node,
                is_reachable=site.heartbeat is not None,
                silent_ms=int(1000 * silent_seconds[id]),
                replicas=replicas,
                used_slots=len(in_slots),
                leaders=site.leaders,
                spare_bytes=site.heartbeat.spare_bytes if site.heartbeat else 0,
                problems=problems,
                problem_kinds=[each.kind for each in problems],
                corrupt_logs=_corrupt_logs_among(survey, replicas),
            )
        return reply

    def _waits(self) -> list[PlannerLine]:
        """What the planner waits for."""
        # These two reasons name a command, which may have run since the last round. So they follow the state.
        others = [line for line in self.executor.plan.waits if line not in (RECOVERING, PAUSED)]
        if self._machine.nodes.is_recovering:
            return [RECOVERING, *others]
        if self._machine.nodes.settings.is_paused:
            return [PAUSED, *others]
        return others

    async def replace_lost_groups(self, before: pb.Settings) -> str:
        """Undo the effect of a loss on the number of groups. Returns `leave_note` if that has failed.

        The loss's own entry fixes the number in every release that has nodes. So this is a second entry, which
        all of them apply alike.
        """
        with suppress(RaftError, AdminRejection):
            for _ in range(COMMIT_ATTEMPTS):
                if not leave_note(before, self._machine.nodes.settings):
                    break
                settings, what = self._plan_settings(pb.NodeAdminRequest(groups=before.groups))
                event = pb.NodeEvent(user=BALANCER_USER, what=what, reason="a lost group is replaced")
                version = self._machine.nodes.version
                await self.executor.commit(pb.NodeChange(version=version, settings=settings, events=[event]))
        self.executor.wake()
        return leave_note(before, self._machine.nodes.settings)

    # ---- Admin requests

    async def admin(self, payload: bytes) -> bytes:
        request = pb.NodeAdminRequest.FromString(payload)
        await self._read_state()
        reply = pb.NodeAdminReply()
        try:
            change = await self._plan_request(request, reply)
        except AdminRejection as rejected:
            reply.refusal, reply.message = rejected.kind, str(rejected)
        else:
            if change is not None:
                change.version = self._machine.nodes.version
                change.events[0].user = request.user
                rejection = await self.executor.commit(change)
                if rejection:
                    raise Busy(rejection)
                self.executor.wake()
        return ok_reply(reply.SerializeToString())

    async def _plan_request(
        self, request: pb.NodeAdminRequest, reply: pb.NodeAdminReply
    ) -> pb.NodeChange | None:
        """The change that a request needs in the current state, if any. Raises AdminRejection."""
        table, operation = self._machine.nodes, request.WhichOneof("op")
        if not table.founding:
            raise AdminRejection(RejectionCode.BAD_REQUEST, NO_PLANNER if operation == "groups" else BY_HAND)
        if table.is_recovering:
            raise AdminRejection(RejectionCode.IN_DOUBT, RECOVERING)
        if operation is None:
            raise ValueError("the request has no operation that these controllers support")
        if operation in ("pause", "groups"):
            settings, what = self._plan_settings(request)
            if settings == table.settings:
                return None
            return pb.NodeChange(settings=settings, events=[{"what": what}])
        if not self.executor.monitor.is_complete(table, self._clock()):
            raise Busy(NEW_LEADER)
        name = getattr(request, operation)  # Each of the other operations has the name of a node.
        listed = self.node_list()
        if operation == "can_stop":
            stopping = [each.node.id for each in stopped_with(listed, name)]
            reply.node = stopping[-1]
            await self._check_can_stop(stopping, await self._poll_groups_of(stopping))
            return None
        reply.node = choose_node(listed, name, is_cancel=operation == "cancel").node.id
        if operation == "cancel":
            return self._plan_cancellation(reply.node)
        change = await self._plan_decommission(reply.node)
        return None if operation == "can_decommission" else change

    async def _plan_decommission(self, id: int) -> pb.NodeChange | None:
        reports = await self._poll_groups_of([id])
        node = self._machine.nodes.nodes[id]  # It is read only now, because it may change during the poll.
        if node.state in (pb.Node.DRAINING, pb.Node.REMOVED):
            return None
        node = changed(node, state=pb.Node.DRAINING)
        self._check_decommission(node, reports)
        return pb.NodeChange(nodes=[node], events=[{"what": f"node {node.address} is being decommissioned"}])

    def _plan_cancellation(self, id: int) -> pb.NodeChange | None:
        node = self._machine.nodes.nodes[id]
        if node.state == pb.Node.REMOVED:
            reason = f"node {node.address} is decommissioned: to add it again, give it another --data"
            raise AdminRejection(RejectionCode.BAD_REQUEST, reason)
        if node.state != pb.Node.DRAINING:
            return None
        node = changed(node, state=pb.Node.ACTIVE, since=self._machine.nodes.version + 1)
        what = f"the decommission of {node.address} is cancelled"
        return pb.NodeChange(nodes=[node], events=[{"what": what}])

    def _plan_settings(self, request: pb.NodeAdminRequest) -> tuple[pb.Settings, str]:
        settings, count = changed(self._machine.nodes.settings), len(self._machine.config.groups)
        if request.HasField("pause"):
            settings.is_paused = request.pause
            return settings, f"the planner {'is paused' if request.pause else 'resumes'}"
        if not request.groups:
            settings.ClearField("groups")
            return settings, "the number of groups follows the slots"
        if request.groups < count:
            reason = f"the cluster has {count} groups, and the planner removes none: use `shardkv admin leave`"
            raise AdminRejection(RejectionCode.BAD_REQUEST, reason)
        settings.groups = request.groups
        return settings, f"the number of groups is fixed at {request.groups}"

    async def _poll_groups_of(self, nodes: Collection[int]) -> dict[int, pb.GroupReport]:
        polled = await self.executor.poll(sorted({each.gid for each in self._running_on(nodes)}))
        return {gid: report for gid, report in polled.items() if report is not None}

    def _running_on(self, nodes: Collection[int]) -> list[pb.Assignment]:
        table = self._machine.nodes
        return [each for node in nodes for each in table.replicas_on(node) if each.state in RUNNING]

    def _check_decommission(self, node: pb.Node, reports: dict[int, pb.GroupReport]) -> None:
        """Raise AdminRejection unless a dry run finds a target for each replica of the node."""
        machine = self._machine
        table = replace(machine.nodes, nodes=machine.nodes.nodes | {node.id: node})
        seen = replace(self._observe(), reports=reports)
        survey = Survey(table, machine.config, machine.known_groups, seen, self.executor.options)
        reason = survey.decommission_obstacle(node.id)
        if reason:
            raise AdminRejection(
                RejectionCode.UNSAFE, f"node {node.address} cannot be decommissioned: {reason}"
            )

    async def _check_can_stop(self, nodes: Collection[int], reports: dict[int, pb.GroupReport]) -> None:
        """Raise AdminRejection unless every group keeps a connected majority without these nodes."""
        table = self._machine.nodes
        stopping = {each.replica for node in nodes for each in table.replicas_on(node)}
        node_by_group = {each.gid: table.nodes[each.node] for each in self._running_on(nodes)}
        # No shard waits for a group that `rebuild-map` has left out. If it has lost its majority, it would
        # block these nodes for ever, because it cannot be declared lost.
        beyond_repair = omitted_groups(self._machine) - reports.keys()
        gids = sorted(node_by_group.keys() - beyond_repair)
        reasons = [_obstacle_to_stop(reports.get(gid), stopping) for gid in gids]
        if not any(reasons) and not table.settings.is_paused:
            joining = self._soon_promoted(nodes, reports)
            reasons = [_obstacle_after_promotion(reports[gid], joining.get(gid), stopping) for gid in gids]
        if not any(reasons):
            reasons = await asyncio.gather(
                *(self._obstacle_to_election(reports[gid], stopping) for gid in gids)
            )
        for gid, reason in zip(gids, reasons, strict=True):
            if reason:
                text = f"node {node_by_group[gid].address} cannot stop now: {name_of(gid)} {reason}"
                raise AdminRejection(RejectionCode.UNSAFE, text)

    def _soon_promoted(
        self, nodes: Collection[int], reports: dict[int, pb.GroupReport]
    ) -> dict[int, pb.Assignment]:
        """The new replicas on these nodes, by group, except those that cannot become voters.

        Those may wait for the very upgrade or repair for which their node is to stop.
        """
        joining = [each for each in self._running_on(nodes) if each.state == pb.Assignment.JOINING]
        if not joining:
            return {}
        machine, seen = self._machine, replace(self._observe(), reports=reports)
        survey = Survey(machine.nodes, machine.config, machine.known_groups, seen, self.executor.options)
        return {each.gid: each for each in joining if not hindrance(survey, survey.groups[each.gid], each)}

    async def _obstacle_to_election(self, report: pb.GroupReport, stopping: Collection[int]) -> str:
        """Like `_obstacle_to_stop`, for the links between the voters that stay."""
        all_voters = [member for member in report.members if member.is_voter]
        staying = [each.address for each in all_voters if each.replica not in stopping and is_dependable(each)]
        quorum = majority(len(all_voters))
        link = await find_missing_link(self._dialer, staying, quorum, self.executor.options.call_seconds)
        if link is None:
            return ""
        return f"could not elect a leader. First repair the network between {' and '.join(link)}"


def _obstacle_to_stop(report: pb.GroupReport | None, stopping: Collection[int]) -> str:
    """Why a group cannot do without these replicas, as a phrase that follows its name, or an empty string."""
    if report is None:
        return NO_MAJORITY
    if report.is_changing:
        return "is changing its members"
    all_voters = [member for member in report.members if member.is_voter]
    staying = [member for member in all_voters if member.replica not in stopping]
    behind = [member.address for member in staying if not member.is_caught_up and not member.is_closed]
    caught_up = sum(map(is_dependable, staying))
    if caught_up >= majority(len(all_voters)):
        return ""
    reason = f"would have {plural(caught_up, 'caught-up voter')} of {len(all_voters)}"
    if behind:
        reason += f". First start {' and '.join(behind)}, or wait for the catch-up"
    renewal = renewal_needed(staying)
    if renewal:
        reason += f". {renewal}"
    return reason


def _obstacle_after_promotion(
    report: pb.GroupReport, joining: pb.Assignment | None, stopping: Collection[int]
) -> str:
    """Like `_obstacle_to_stop`, if the planner makes a new replica a voter just before its node stops."""
    if joining is None:
        return ""
    members = [each for each in report.members if each.replica not in (joining.replica, joining.replaces)]
    members.append(pb.MemberReport(replica=joining.replica, is_voter=True))
    reason = _obstacle_to_stop(pb.GroupReport(members=members), stopping)
    return reason and f"is about to promote {joining.address}, and then {reason}"


def _old_machine_problems(survey: Survey, heartbeat: pb.Heartbeat) -> list[str]:
    """The old machines that a node has noticed. One that sends heartbeats itself gets orders instead."""
    if not heartbeat.old_machines:
        return []
    reachable = {each.node.address for each in survey.seen.heartbeats.values()}
    return [
        f"node {machine.address} {OLD_MACHINE_TEXTS[machine.state]}"
        for machine in heartbeat.old_machines
        if machine.state in OLD_MACHINE_TEXTS
        and (machine.state == pb.OldMachine.RUNNING or machine.address not in reachable)
    ]


def _problems_of(survey: Survey, site: Site) -> list[NodeProblem]:
    """What is wrong with a node and with its replicas, as far as its heartbeat tells."""
    others = [NodeProblem(text) for text in _reported_problems(survey, site)]
    obstacle = _obstacle_of(survey, site)
    if not obstacle or site.heartbeat is None or site.node.state != pb.Node.ACTIVE:
        return others
    return [NodeProblem(f"node {site.address} {obstacle}", obstacle.kind), *others]


def _obstacle_of(survey: Survey, site: Site) -> NodeProblem | None:
    """Why a node gets no replicas, as a phrase that follows its address. It is empty or None if it does."""
    if site.is_unusable:
        return survey.closed_ports.get(site.node.id)
    kind = pb.NodeStatus.NEW_DISK if site.obstacle == NEW_DISK else pb.NodeStatus.OTHER
    return NodeProblem(site.obstacle, kind)


def _corrupt_logs_among(survey: Survey, replicas: Collection[pb.Assignment]) -> dict[int, pb.LogCorruption]:
    """The corrupt logs of those replicas that should run, by number."""
    due = [each.replica for each in replicas if each.state in RUNNING and not survey.is_missing(each)]
    reported = {number: corruption_of(survey.local.get(number)) for number in due}
    return {number: corruption for number, corruption in reported.items() if corruption is not None}


def _reported_problems(survey: Survey, site: Site) -> list[str]:
    """The faults that a node has reported itself."""
    problems = []
    if site.heartbeat is not None:
        if site.heartbeat.failure:
            problems.append(f"node {site.address} cannot carry out its orders: {site.heartbeat.failure}")
        problems += [f"node {site.address} {text}" for text in site.heartbeat.tls_problems]
        problems += _old_machine_problems(survey, site.heartbeat)
    for replica in survey.table.replicas_on(site.node.id):
        if replica.state not in RUNNING:
            continue
        local = survey.local.get(replica.replica)
        if survey.is_missing(replica):
            problems.append(f"{describe_replica(replica)} has lost its directory")
        elif local is not None and local.failure:
            fault = describe_corrupt_log(local) or f"keeps failing: {local.failure}"
            problems.append(f"{describe_replica(replica)} {fault}")
    return problems
