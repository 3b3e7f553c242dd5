"""The call `node.users`, by which the controllers' leader learns whether a process enforces a change of users.

Every kind of process serves it. The reply is a status with only two fields, so that a poll of a large cluster
is cheap. `shardkv/process/cluster_wide/users_wait.py` has the caller's side.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from shardkv.wire.calls import ok_reply
from shardkv.wire.status import Members, ReplicaStatus

USERS_POLL = "node.users"
REFRESH = b"refresh"  # With this payload, the process first fetches the users from the controllers.


async def reply_to_users_poll(
    payload: bytes, version: Callable[[], int | None], refresh: Callable[[], Awaitable[None]], members: Members
) -> bytes:
    """`version` returns that of the users in force. `members` are those of the process's Raft group."""
    if payload == REFRESH:
        await refresh()
    return ok_reply(ReplicaStatus(users_version=version(), members=members).encode())
