"""Sends a change of the shard map, and tells whether a repeated change still has work to wait for."""

from __future__ import annotations

from collections.abc import Callable, Collection

from shardkv.admin.errors import Failed
from shardkv.admin.retention import warnings_for_leave
from shardkv.admin.session import Session
from shardkv.observe.collecting.overview import (
    Overview,
)
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.shard_map import Config, Shard


async def submit_change(
    session: Session,
    request: pb.AdminRequest | None,
    leaving: Collection[int],
    timeout: float,
    on_warning: Callable[[str], None],
) -> tuple[int, int]:
    """Send a change, and return the numbers of the configurations before and after it.

    They are equal if `request` is None, or if a rebalance had nothing to do. `leaving` has the groups that the
    change removes.
    """
    before = 0
    if request is None or request.HasField("rebalance"):  # These may not create a new configuration.
        before = (await session.controller.query(None, timeout)).num
    if request is None:
        return before, before
    for line in await warnings_for_leave(session, leaving, timeout):
        on_warning(line)
    num, warning = await session.controller.change(request, timeout)
    if warning:
        on_warning(warning)
        await _check_logins(session, [group.gid for group in request.join.groups], timeout)
    return before or num - 1, num


async def _check_logins(session: Session, gids: Collection[int], timeout: float) -> None:
    """Fail if a group that has just joined has the wrong secret. Controllers before 0.4 only warn about it."""
    overview = await session.overview(timeout, with_sizes=False) if gids else Overview(Config())
    for gid in gids:
        for address, problem in overview.login_problems(gid).items():
            advice = overview.login_advice(address)
            raise Failed(f"group {gid} has joined, but cannot serve: {address} {problem}. {advice}")


def is_unfinished(overview: Overview, concerns: Callable[[Shard], bool]) -> bool:
    """Whether one of the selected shards has yet to be served by its owner, so that waiting may help."""
    return any(concerns(shard) and not overview.has_lost_disks(shard.gid) for shard in overview.unserved())


async def describe_still_needed(session: Session, gids: Collection[int], timeout: float) -> str:
    """Return a warning if these groups have left but are still needed, or else ""."""
    overview = await session.overview(timeout, with_sizes=False)
    known = {gid for gid, _ in await session.controller.incarnations(timeout)}
    if not set(gids) <= known - overview.config.groups.keys():
        return ""
    if not overview.unserved():
        departed = await session.departed(gids, timeout)
        return "; ".join(str(group) for group in departed if group.readers)
    named = ", ".join(f"group {gid}" for gid in sorted(gids))
    has, them = ("has", "it") if len(gids) == 1 else ("have", "them")
    return (
        f"{named} {has} left, but may still have the only data of a shard: stop {them} only when every "
        "shard serves (`shardkv admin status`)"
    )
