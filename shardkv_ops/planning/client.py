"""The calls of `shardkv admin node`. All raise AccessDenied, BadQuery and ControllerUnavailable."""

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.client import NO_CHANGES, AdminRefused, ControllerClient, ControllerUnavailable
from shardkv.wire.calls import Reason
from shardkv_ops.planning.options import OPTIONS

MAX_GROUPS = 100_000  # The highest number of groups that an operator may fix.


async def list_nodes(controller: ControllerClient, timeout: float) -> pb.NodeList:
    """The nodes, and what the planner is doing. The list is empty in a cluster that was started by hand."""
    return pb.NodeList.FromString(await controller.call("ctl.nodes", pb.NodeList(), timeout))


async def node_admin(controller: ControllerClient, request: pb.NodeAdminRequest, timeout: float) -> int:
    """Carry out a request. Returns the id of the node that it names, or 0. Raises AdminRefused.

    One attempt gets the whole timeout, because the controllers may first have to query the node's groups. A new
    leader first waits for silent nodes, as when the last one has died with its machine. That time is added.
    """
    is_change = request.WhichOneof("op") not in ("can_stop", "can_decommission")
    try:
        body = await controller.call("ctl.node_admin", request, timeout, timeout, is_change=is_change)
    except ControllerUnavailable as error:
        if error.reason is not Reason.NEW_LEADER:
            raise
        timeout += OPTIONS.unreachable_seconds
        body = await controller.call("ctl.node_admin", request, timeout, timeout, is_change=is_change)
    reply = pb.NodeAdminReply.FromString(body)
    if reply.refusal:
        raise AdminRefused(reply.refusal, reply.message)
    return reply.node


async def node_history(controller: ControllerClient, timeout: float) -> list[pb.NodeEvent]:
    """The latest steps of the planner and its operators, oldest first. Only admins get the users."""
    request = ctl.ChangesRequest(since=NO_CHANGES, with_users=True, with_node_events=True)
    reply = ctl.ChangesReply.FromString(await controller.call("ctl.changes", request, timeout))
    return [pb.NodeEvent.FromString(event) for event in reply.node_events]
