"""Reads the state of automatic balancing, and sets its mode."""

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerUnavailable
from shardkv.wire.status import BalancerStatus, reachable
from shardkv_ops.admin.session import Session


async def query_or_set_mode(session: Session, mode: str | None, timeout: float) -> BalancerStatus:
    """Set the mode unless it is None, and return the balancer's state. Raises ControllerUnavailable."""
    if mode is not None:
        await session.controller.admin(pb.AdminRequest(set_auto=pb.SetAuto(mode=mode)), timeout)
    try:
        statuses = reachable(await session.controller_statuses(timeout)).values()
        if not statuses:
            raise ControllerUnavailable("no controller replied")
    except ControllerUnavailable as error:
        raise (error if mode is None else error.after(f"the mode is now {mode}")) from None
    leader = max(statuses, key=lambda status: (status.is_leader, status.applied_index))
    return leader.auto | BalancerStatus(mode=mode or leader.auto.mode)
