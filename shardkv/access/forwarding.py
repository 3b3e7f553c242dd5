"""Authorization of `node.forward`, by which a process of another group calls through this replica.

The callee trusts the replicas of its own group, and does not learn who has made the call. So the replica that
forwards a call checks and rewrites it, as if it were the callee (`raft/relay/service.py`).
"""

from collections.abc import Callable

from shardkv import shardkv_pb2 as pb
from shardkv.access.payloads import parse
from shardkv.wire.calls import CALLS, Permission
from shardkv.wire.rpc.relayed_calls import RELAYED_CALLS, RelayedCall


def forwarding_denial(
    payload: bytes,
    migration_target: Callable[[pb.PullRequest], int | None],
    direct_denial: Callable[[str, Permission, bytes], str],
) -> str:
    """Why a process of another group may not have this call forwarded, or an empty string if it may.

    `direct_denial` returns why that process may not make a call directly.
    """
    call = _call_to_forward(payload)
    if call is None:
        return "only calls between groups are forwarded, and only to another replica"
    if call.method == "shard.pull":
        # This replica may lag, so the callee may have data for a migration that is unknown here.
        request = parse(pb.PullRequest, call.payload)
        if request is None or migration_target(request) is None:
            return "this replica does not know the migration, and so cannot forward its pulls"
    return direct_denial(call.method, CALLS[call.method].permission, call.payload)


def admit_forwarded(payload: bytes, admit: Callable[[str, bytes], bytes]) -> bytes:
    """Rewrite the call in a request with `admit`, which rewrites a direct call for its caller."""
    call = _call_to_forward(payload)
    return payload if call is None else call._replace(payload=admit(call.method, call.payload)).pack()


def _call_to_forward(payload: bytes) -> RelayedCall | None:
    """The call in a request. It is None if the request is invalid, or on its last hop."""
    try:
        call = RelayedCall.unpack(payload)
    except ValueError:
        return None
    return call if call.address and call.method in RELAYED_CALLS else None
