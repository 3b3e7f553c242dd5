"""A node's readiness, for `shardkv health --ready`: whether every replica that belongs on it works.

The controllers assign replicas to a node (`agent.py`), and a *spare* is a node without any. A *disruption
budget* is Kubernetes' limit on the pods that may be stopped at once.

So if all nodes are ready, any one of them may stop. A disruption budget of one pod relies on that.

- Each voter on the node must be ready by its own account (`raft/monitoring/readiness.py`).
- Once after each start, the controllers must confirm that the node lacks no replica. Its disk cannot show that,
  because an empty disk looks like that of a spare. The confirmation is latched, so that an outage of the
  controllers does not make further nodes unready.
- After that, a learner counts only if its group is short of voters. Any other learner replaces a voter, for
  which that voter's node is responsible until the learner is promoted.

The controllers' part is only their list of the nodes, which every release with nodes serves.
"""

import asyncio
from collections.abc import Collection, Sequence

from google.protobuf.message import DecodeError

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.client import AccessDenied, BadQuery, ControllerClient, ControllerUnavailable
from shardkv.shardctrler.nodes.state import RUNNING, describe_replica
from shardkv.wire.calls import ONLY_IF_VOTER, Code, ok_reply, reject
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.rpc.retries import call_once
from shardkv.wire.util.shield import shielded
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv.wire.util.text import plural
from shardkv_ops.node.abandonment import describe_abandonment
from shardkv_ops.node.agent import IS_EMPTY, IS_REMOVED, NodeAgent
from shardkv_ops.planning.client import list_nodes
from shardkv_ops.planning.names import id_of
from shardkv_ops.planning.planner import RECOVERING
from shardkv_ops.planning.shortages import find_shortages

# The timeout of a check's calls. It exceeds a replica's wait for its read barrier, and is below a probe's.
CALL_SECONDS = 2.0
NEXT_STEP = "`shardkv status` names the next step"


class NodeReadiness:
    """Serves `node.ready` at a node's own port. It does nothing until it is called."""

    def __init__(self, agent: NodeAgent, controller: ControllerClient, dialer: Dialer) -> None:
        self._agent = agent
        self._controller = controller
        self._dialer = dialer
        self._is_confirmed = False  # The node has been ready once since its process started.
        self._check: asyncio.Task[str] | None = None

    async def handle(self) -> bytes:
        """Reply OK, or RETRY with the reason why the node is not ready."""
        # A probe needs no login. So concurrent probes share one check, which bounds the calls that they cause.
        if self._check is None or self._check.done():
            self._check = asyncio.get_running_loop().create_task(self._reason())
        reason = await shielded(self._check)
        return reject(Code.RETRY, reason) if reason else ok_reply(b"")

    async def stop(self) -> None:
        await cancel_and_wait(self._check)

    async def _reason(self) -> str:
        if not self._agent.cluster:
            return IS_EMPTY
        if self._agent.is_removed:
            return IS_REMOVED
        required = [replica for replica in self._agent.replicas if self._is_required(replica)]
        checks = [self._replica_reason(replica) for replica in required]
        successors = [each for each in self._agent.replicas if each.state in RUNNING and each not in required]
        checks += [self._successor_reason(replica) for replica in successors]
        if not self._is_confirmed:
            checks.append(self._controllers_reason({replica.replica for replica in required}))
        for reason in await asyncio.gather(*checks):
            if reason:
                return reason
        self._is_confirmed = True
        return ""

    def _is_required(self, replica: pb.Assignment) -> bool:
        """Whether the node's readiness depends on this replica.

        A JOINING replica is a learner. It is a *successor* if it `replaces` a voter when it is promoted.
        """
        is_successor = replica.state == pb.Assignment.JOINING and bool(replica.replaces)
        return replica.state in RUNNING and not (is_successor and self._is_confirmed)

    async def _replica_reason(self, replica: pb.Assignment) -> str:
        """Why one of the node's replicas is not ready, or an empty string."""
        if self._agent.notices.is_stopped(replica):
            return describe_abandonment(replica)
        result = await call_once(self._dialer, replica.address, "node.ready", b"", CALL_SECONDS)
        if result.error is not None:
            return f"{describe_replica(replica)} does not reply. If this lasts, see `shardkv status`"
        return "" if result.code is Code.OK else f"{describe_replica(replica)}: {result.text}"

    async def _successor_reason(self, replica: pb.Assignment) -> str:
        """Why a successor that already votes is not ready, or an empty string.

        A node that is cut off from the controllers does not learn of the promotion, so it asks the replica.
        """
        result = await call_once(self._dialer, replica.address, "node.ready", ONLY_IF_VOTER, CALL_SECONDS)
        is_unready = result.error is None and result.code is Code.RETRY
        return f"{describe_replica(replica)}: {result.text}" if is_unready else ""

    async def _controllers_reason(self, checked: Collection[int]) -> str:
        """Why the controllers do not confirm that the `checked` replicas are all that belong here."""
        try:
            listed = await list_nodes(self._controller, CALL_SECONDS)
        except (AccessDenied, BadQuery, ControllerUnavailable, DecodeError) as error:
            return f"the controllers have not confirmed which replicas belong here: {error}"
        if listed.is_recovering:
            return RECOVERING
        node = self._agent.node
        return _absence(listed, node, checked) or await self._shortage(listed)

    async def _shortage(self, listed: pb.NodeList) -> str:
        """Name a group that lacks a voter and has none here, as after a recovery. This node may get it."""
        if not any(status.used_slots for status in listed.nodes):
            return f"the cluster has no group yet. If this lasts, {NEXT_STEP}"
        for shortage in await find_shortages(listed, self._dialer, CALL_SECONDS):
            if self._agent.node.id not in shortage.nodes:
                return f"{shortage}: {NEXT_STEP}"
        return ""


def _absence(listed: pb.NodeList, node: pb.Node, checked: Collection[int]) -> str:
    """Name a replica that belongs at the node's address, but is not among the `checked` ones.

    A node's id belongs to its data directory. So after a disk was replaced, the controllers may list several
    nodes at one address, which are the `disks` here.
    """
    disks = [status for status in listed.nodes if status.node.address == node.address]
    if all(disk.node.id != node.id for disk in disks):
        return "the controllers have not registered this node yet"
    for disk in disks:
        absent = [each for each in disk.replicas if each.state in RUNNING and each.replica not in checked]
        if absent and disk.node.id != node.id:
            return _describe_other_disk(disk, absent)
        if absent:
            return f"{describe_replica(absent[0])} has not started yet"
    return ""


def _describe_other_disk(disk: pb.NodeStatus, absent: Sequence[pb.Assignment]) -> str:
    text = f"the cluster still counts on {plural(len(absent), 'replica')} of another disk at this address"
    if disk.node.state != pb.Node.ACTIVE:
        return f"{text}: `shardkv admin node list` shows the progress of the repair"
    # A decommission is rejected while a group has no majority, and only `status` knows about that.
    return (
        f"{text}. `shardkv status` says whether to bring it back. If the disk is lost for good, run "
        f"`shardkv admin node decommission {id_of(disk)}`, unless `shardkv status` names another step"
    )
