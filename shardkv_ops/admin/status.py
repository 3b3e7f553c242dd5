"""Collects what `shardkv status` shows."""

from shardkv_ops.admin.errors import UNREACHABLE, Failed
from shardkv_ops.admin.session import Session
from shardkv_ops.observe.collecting.double_owners import add_double_owners
from shardkv_ops.observe.collecting.levels import add_bystanders
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.departed import DepartedGroup, find_departed
from shardkv_ops.observe.diagnosing.diagnosis import diagnose_controllers


async def collect_status(
    session: Session, timeout: float, may_be_brief: bool
) -> tuple[Overview, list[DepartedGroup]]:
    """Return the overview, and the groups that have left but are running or still needed.

    If the controllers do not serve, a cluster of nodes still has an overview, from the nodes' own reports. For
    any other cluster, this raises the controllers' error, or Failed if their statuses show its cause.
    """
    overview = await session.diagnosis(timeout, may_be_brief=may_be_brief)
    if overview.failure is None:
        departed = await find_departed(overview, session.controller, session.dialer, timeout)
        await add_double_owners(overview, session.dialer)
        await add_bystanders(overview, session.dialer)
        return overview, departed
    if overview.has_nodes:
        return overview, []
    reason = diagnose_controllers(overview)
    if reason is None:
        raise overview.failure
    raise Failed(f"{overview.failure}\n! {reason}", UNREACHABLE)
