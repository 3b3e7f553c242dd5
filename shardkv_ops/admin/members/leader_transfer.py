"""The client side of leadership transfer (Raft thesis, section 3.10).

It requests the transfer from the leader, and then polls the voters until one leads in a higher term. The old
leader can then be stopped without the outage of an election timeout.
"""

from shardkv.wire.calls import Code
from shardkv.wire.rpc.retries import call_once
from shardkv.wire.status import ReplicaStatus
from shardkv.wire.util.polling import Polls
from shardkv_ops.admin.errors import UNREACHABLE, Failed
from shardkv_ops.admin.members.replicas import (
    group_name,
    query_replicas,
    query_statuses,
    require_leader,
    rpc_name,
)
from shardkv_ops.admin.session import Session

# The interval between two polls for the new leader.
POLL_SECONDS = 0.1


async def transfer_leadership(
    session: Session, gid: int, replica: int | None, timeout: float
) -> tuple[ReplicaStatus, ReplicaStatus]:
    """Transfer the leadership to `replica`, or to the most up-to-date replica if that is None.

    Returns the statuses of the old and the new leader, which may differ from `replica`. Raises Failed.
    """
    polls = Polls(timeout, POLL_SECONDS)
    replicas = await query_replicas(session, gid, timeout)
    former = require_leader(gid, replicas)
    if replica == former.replica:
        return former, former
    await _request_transfer(session, gid, former.leader, replica, timeout)
    # A voter that has not replied would delay each poll until its timeout.
    silent = {address for address, status in replicas.items() if status is None}
    voters = [address for address in former.members.voters.values() if address not in silent]
    async for _ in polls:
        for status in await query_statuses(session, gid, voters):
            if status and status.is_leader and status.term > former.term:
                return former, status
    raise Failed(
        f"{group_name(gid)} has no new leader after {timeout:g} s: `shardkv status` shows whether its other "
        "replicas reply",
        UNREACHABLE,
    )


async def _request_transfer(
    session: Session, gid: int, leader: str, replica: int | None, timeout: float
) -> None:
    payload = str(replica or 0).encode()
    result = await call_once(session.dialer, leader, rpc_name(gid, "transfer"), payload, timeout)
    if result.error is not None:
        raise Failed(result.detail, UNREACHABLE)
    if result.code is Code.NOT_LEADER:
        raise Failed(f"another replica has just become the leader of {group_name(gid)}: try again")
    if result.code is not Code.OK:
        raise Failed(f"{group_name(gid)} keeps its leader: {result.detail}")
