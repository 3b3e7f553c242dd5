"""Queries the status of the replicas of one group, and finds its leader. Group 0 means the controllers."""

import asyncio
from collections.abc import Iterable

from shardkv.shardctrler.nodes.constants import CONTROLLERS as CONTROLLERS
from shardkv.wire.calls import Rejection
from shardkv.wire.rpc.status import fetch_status
from shardkv.wire.status import ReplicaStatus, Statuses, leader_among, reachable
from shardkv_ops.admin.errors import UNREACHABLE, Failed
from shardkv_ops.admin.session import Session


def group_name(gid: int) -> str:
    return f"group {gid}" if gid else "group 0 (the controllers)"


def rpc_name(gid: int, method: str) -> str:
    """Return the RPC name of `method`, such as `status`. Groups and controllers use different prefixes."""
    return f"{'kv' if gid else 'ctl'}.{method}"


async def query_replicas(
    session: Session, gid: int, timeout: float, rejections: dict[str, Rejection] | None = None
) -> Statuses:
    """Return the status of each replica by address, or None if it is unreachable.

    This includes members that are not in the shard map yet. Rejected logins are added to `rejections`. Raises
    Failed if every running replica rejects the login.
    """
    # A request for sizes would make the leader of every group scan its data.
    overview = await session.overview(timeout, with_sizes=False)
    if gid and gid not in overview.groups:
        raise Failed(
            f"configuration {overview.config.num} has no group {gid}; `shardkv admin query` lists the groups"
        )
    replicas = overview.replicas(gid)
    if rejections is not None:
        rejections |= overview.rejections
    if not any(replicas.values()):
        for address, problem in overview.login_problems(gid).items():
            advice = overview.login_advice(address)
            raise Failed(f"{group_name(gid)}: {address} {problem}. {advice}", kind="PermissionDenied")
    others = {address for status in reachable(replicas).values() for _, address in status.members.everyone()}
    new = sorted(others - replicas.keys() - {""})
    return {**replicas, **dict(zip(new, await query_statuses(session, gid, new), strict=True))}


async def query_statuses(session: Session, gid: int, addresses: Iterable[str]) -> list[ReplicaStatus | None]:
    """Query these replicas concurrently. An unreachable one yields None."""
    return await asyncio.gather(
        *(fetch_status(session.dialer, address, rpc_name(gid, "status")) for address in addresses)
    )


def require_leader(gid: int, replicas: Statuses) -> ReplicaStatus:
    """Return the status of the leader. Raises Failed if there is none."""
    leader = leader_among(replicas.values())
    if not leader:
        raise Failed(
            f"{group_name(gid)} has no leader that replies; `shardkv status` shows its replicas", UNREACHABLE
        )
    return leader
