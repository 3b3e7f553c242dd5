"""Least privilege for the cluster's own processes: a process may only do what its own group needs, so that one
stolen key does not open the whole cluster.
"""

from collections.abc import Callable

from shardkv import shardkv_pb2 as pb
from shardkv.access.payloads import parse
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.nodes.constants import SUPERVISORS
from shardkv.wire.calls import CALLS, RAFT_METHOD, Permission
from shardkv.wire.rpc.relayed_calls import RELAY
from shardkv.wire.rpc.users_poll import USERS_POLL
from shardkv.wire.security.auth import Member

CONTROLLER_GID = 0  # The group id of the controllers.


def node_denial(
    member: Member,
    callee: Member,
    method: str,
    payload: bytes,
    migration_target: Callable[[pb.PullRequest], int | None],
) -> str:
    """Why the process `member` may not make this call to `callee`, or an empty string if it may."""
    call = CALLS.get(method)
    if call is None or not (call.nodes_too or call.permission is Permission.NODE):
        return "processes of the cluster may not make this call"
    if method == RAFT_METHOD and member.group != callee.group:
        return f"{member} may send Raft messages to its own group only, not to {callee}"
    if method in ("shard.waiters", "shard.reads") and member.group != callee.group:
        return f"{member} may only report reads to its own group"
    if method == "kv.users" and member.group != callee.group:
        return f"{member} may only copy the users from its own group"
    if method == RELAY and member.group != callee.group:
        return f"{member} may only relay calls through its own group"
    if method == "node.secret" and member.group != CONTROLLER_GID:
        return f"{member} is not a controller, and only controllers renew the secret"
    if method == USERS_POLL and member.group != CONTROLLER_GID:
        return f"{member} is not a controller, and only controllers wait for changes of the users"
    if method in ("kv.holdings", "ctl.rebuild") and member.group != CONTROLLER_GID:
        return f"{member} is not a controller, and only controllers rebuild the shard map"
    if method in ("raft.members", "raft.report", "kv.transfer") and member.group != CONTROLLER_GID:
        return f"{member} is not a controller, and only controllers place replicas"
    if method == "kv.raise_level" and member.group != CONTROLLER_GID:
        return f"{member} is not a controller, and only controllers finish an upgrade"
    if method in ("ctl.heartbeat", "ctl.node_admin", "node.found") and member.group != SUPERVISORS:
        return f"{member} is not the supervisor of a node"
    if method == "shard.pull":
        request = parse(pb.PullRequest, payload)
        # Without a target, no such migration is in progress here, and the reply has no data.
        target = migration_target(request) if request is not None else None
        if target is not None and target != member.group:
            return f"{member} may only copy shards that its own group gets"
    if method == "ctl.claim" and _group_in(ctl.Claim, payload) != member.group:
        return f"{member} may only claim joins of its own group"
    if method == "ctl.report" and _group_in(ctl.LoadReport, payload) != member.group:
        return f"{member} may only report the load of its own group"
    if method == "ctl.admin" and _readdressed_group(payload) != member.group:
        return f"{member} may only change the addresses of its own group"
    return ""


def _group_in(kind: type[ctl.Claim | ctl.LoadReport], payload: bytes) -> int:
    """The group of a registration or a load report, or 0 if the payload is malformed."""
    return int((parse(kind, payload) or kind()).gid)


def _readdressed_group(payload: bytes) -> int:
    """The group whose addresses an admin request changes, or 0 for any other request."""
    request = parse(ctl.AdminRequest, payload) or ctl.AdminRequest()
    return int(request.readdress.gid or request.relocate.gid)  # At most one operation is set.
