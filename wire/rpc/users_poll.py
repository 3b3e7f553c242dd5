"""The call `node.users`, by which the controllers' leader learns whether a process enforces a change of users.

Every kind of process serves it. The reply is a status with only a few fields, so that a poll of a large cluster
is cheap. `shardkv_ops/process/cluster_wide/users_wait.py` has the caller's side.
"""

from collections.abc import Awaitable, Callable

from shardkv.wire.calls import ok_reply
from shardkv.wire.status import ReplicaStatus

USERS_POLL = "node.users"
REFRESH = b"refresh"  # With this payload, the process first fetches the users from the controllers.


async def reply_to_users_poll(
    payload: bytes,
    version: Callable[[], int | None],
    refresh: Callable[[], Awaitable[None]],
    raft: Callable[[], ReplicaStatus] = ReplicaStatus,
) -> bytes:
    """`version` returns that of the users in force. `raft` returns a replica's members, role and term."""
    if payload == REFRESH:
        await refresh()
    return ok_reply((raft() | ReplicaStatus(users_version=version())).encode())
