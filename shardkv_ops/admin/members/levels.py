"""Raises the cluster or some of its groups to the newest feature level, or postpones the automatic rise."""

import asyncio
from collections.abc import Collection
from dataclasses import dataclass, field

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import NO_CHANGES, AdminRefused
from shardkv.shardctrler.rejections import RejectionCode
from shardkv.shardctrler.upgrades.hold import hold_request
from shardkv.wire.calls import Code, Rejection
from shardkv.wire.rpc.retries import call_once
from shardkv.wire.status import Statuses
from shardkv.wire.upgrades import with_upgrade_hint
from shardkv_ops.admin.data.retention import change_log_of, repeat_rule
from shardkv_ops.admin.errors import UNREACHABLE, Failed
from shardkv_ops.admin.members.replicas import CONTROLLERS, group_name, require_leader, rpc_name
from shardkv_ops.admin.session import Session
from shardkv_ops.observe.collecting.levels import add_bystanders, lagging_groups, newest_level
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.levels import assess_rise, format_blockers

BLOCKED_ADVICE = "If a process is older, upgrade it. If it is down, start or replace it"


@dataclass(slots=True)
class RaisedLevels:
    """The outcome for each group."""

    former: dict[int, int] = field(default_factory=dict)  # The former level of each group that has succeeded.
    failed: dict[int, Failed] = field(default_factory=dict)


async def hold_levels(session: Session, seconds: float, timeout: float) -> Overview:
    """Replace the hold, and return an overview from after that. Raises AdminRefused, ControllerUnavailable."""
    controller = session.controller
    # After a linearizable query, that controller's clock is current. The second reply has its time.
    await controller.query_groups(timeout)
    await controller.changes(NO_CHANGES, 0.0, timeout)
    request = hold_request(controller.clock_ms, seconds)
    reply = pb.AdminReply.FromString(await controller.call("ctl.admin", request, timeout))
    if reply.refusal != RejectionCode.UNKNOWN_SHARD:
        raise AdminRefused(reply.refusal, reply.message, reply.num)
    return await session.overview(timeout, with_sizes=False)


async def raise_levels(session: Session, gids: Collection[int], timeout: float) -> RaisedLevels:
    """Raise these groups, or without any, the whole cluster. Raises Failed if a group does not exist."""
    overview = await session.overview(timeout, with_sizes=False)
    unknown = set(gids) - {CONTROLLERS, *overview.groups}
    if unknown:
        raise Failed(f"there is no group {min(unknown)}; `shardkv admin query` lists the groups")
    levels = RaisedLevels()
    if not gids and lagging_groups(overview):
        await add_bystanders(overview, session.dialer)
        if blockers := assess_rise(overview).blockers:
            text = f"the cluster keeps its levels: {format_blockers(blockers)}. {BLOCKED_ADVICE}"
            has_leaders = all(map(overview.leader, (CONTROLLERS, *overview.groups)))
            blocked = Failed(text) if has_leaders else Failed(text, UNREACHABLE)
            return RaisedLevels(failed=dict.fromkeys(lagging_groups(overview), blocked))

    async def raise_one(gid: int) -> None:
        try:
            levels.former[gid] = await _request_level(session, gid, overview.replicas(gid), timeout)
        except Failed as error:
            levels.failed[gid] = error

    if not gids:  # The controllers go first, as in `process/cluster_wide/level_raiser.py`.
        await raise_one(CONTROLLERS)
    if not levels.failed:
        await asyncio.gather(*map(raise_one, set(gids or overview.groups)))
    # A group without a change log has ignored the rule at its former level.
    data_groups = levels.former.keys() - {CONTROLLERS}
    if overview.config.retention and any(change_log_of(overview, gid) is None for gid in data_groups):
        await repeat_rule(session, timeout)
    return levels


async def _request_level(session: Session, gid: int, replicas: Statuses, timeout: float) -> int:
    """Request the newest level from a group's leader, and return the former level. Raises Failed."""
    status = require_leader(gid, replicas)
    leader = status.leader
    method, payload = rpc_name(gid, "raise_level"), b"%d" % newest_level(gid)
    result = await call_once(session.dialer, leader, method, payload, timeout)
    unknown = f"{group_name(gid)} has not confirmed its new level"
    if result.error is not None:
        raise Failed(f"{unknown} ({result.error}): repeat the command", UNREACHABLE)
    if result.code is Code.OK:
        try:
            return int(result.body)
        except ValueError:
            raise Failed(
                f"{unknown} ({leader}: its reply is not a level): repeat the command", UNREACHABLE
            ) from None
    if result.code in (Code.NOT_LEADER, Code.RETRY, Code.STOPPED):
        raise Failed(f"{unknown}, because its leader is changing: repeat the command", UNREACHABLE)
    rejection = Rejection.parse(result.code, result.detail)
    raise Failed(f"{group_name(gid)} keeps its level: {with_upgrade_hint(str(rejection))}")
