"""The command `admin raise-level`, which raises groups or the controllers to the newest feature level."""

from __future__ import annotations

import asyncio

import click

from shardkv.admin.errors import UNREACHABLE, Failed
from shardkv.admin.replicas import CONTROLLERS, group_name, require_leader, rpc_name
from shardkv.admin.retention import change_log_of, repeat_rule
from shardkv.admin.session import Session
from shardkv.cli.common import Number, handle_errors, output_option_with, timeout_option
from shardkv.cli.options import controllers_option
from shardkv.cli.output import print_json, print_line
from shardkv.cli.session import with_session
from shardkv.shardctrler.machine import LEVEL as CONTROLLER_LEVEL
from shardkv.wire.calls import Code, Reason, Rejection, Unreachable, parse_reply
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.status import Statuses
from shardkv.wire.upgrades import UPGRADE_FIRST


@click.command()
@click.argument("gids", nargs=-1, type=Number(0), metavar="[GID…]")
@controllers_option
@timeout_option
@output_option_with("failed, groups, ok")
@handle_errors
def raise_level(gids: tuple[int, ...], controllers: str | None, timeout: float, output: str) -> None:
    """Raise groups to the newest feature level.

    This cannot be undone: afterwards, you cannot roll these groups back to an earlier version. Level 5 makes
    moves and restores into a group faster. Level 6 gives keys versions, which conditional writes and retained
    changes need. Level 7 records locks and TTLs in the change log, for `shardkv undo`. Level 8 frees the
    expiry timers that moves leave behind, and deletes expired sessions faster. Level 9 lets `shardkv history`
    report a gap even after a clock was set back. Level 10 lets `admin leave --data-is-lost` keep a shard that
    was moved on while it was on its way to the lost group. No data is rewritten. The default is all groups. A
    group keeps its level unless all of its replicas are running and upgraded. It is safe to repeat the command.

    Group 0 means the controllers, which rise only if you name it. Their level 8 dates the changes in `admin
    history` by the wall clock, so that they are right after a shutdown too.

    \b
    Examples:
      shardkv admin raise-level
      shardkv admin raise-level 1 2
      shardkv admin raise-level 0
    """
    former: dict[int, int] = {}  # The former level of each group whose request has succeeded.
    failed: dict[int, Failed] = {}

    async def run(session: Session) -> None:
        overview = await session.overview(timeout, with_sizes=False)
        unknown = set(gids) - {CONTROLLERS, *overview.config.groups}
        if unknown:
            raise Failed(f"there is no group {min(unknown)}; `shardkv admin query` lists the groups")

        async def raise_one(gid: int) -> None:
            try:
                former[gid] = await _request_level(session, gid, overview.replicas(gid), timeout)
            except Failed as error:
                failed[gid] = error

        await asyncio.gather(*map(raise_one, set(gids or overview.config.groups)))
        # A group without a change log has ignored the rule at its former level.
        data_groups = former.keys() - {CONTROLLERS}
        if overview.config.retention and any(change_log_of(overview, gid) is None for gid in data_groups):
            await repeat_rule(session, timeout)

    with_session(controllers, run)
    reasons = {gid: str(failed[gid]) for gid in sorted(failed)}
    if output == "json":
        groups = [
            {"gid": gid, "level": max(level, _newest_level(gid)), "changed": level < _newest_level(gid)}
            for gid, level in sorted(former.items())
        ]
        print_json({"ok": not failed, "groups": groups, "failed": reasons})
    else:
        for gid, level in sorted(former.items()):
            name, newest = group_name(gid), _newest_level(gid)
            print_line(
                f"{name} has risen from level {level} to {newest}, and can no longer be rolled back"
                if level < newest
                else f"{name} is at level {level} already"
            )
    if failed:
        raise Failed("; ".join(reasons.values()), min(error.status for error in failed.values()))


def _newest_level(gid: int) -> int:
    return CONTROLLER_LEVEL if gid == CONTROLLERS else LEVEL


async def _request_level(session: Session, gid: int, replicas: Statuses, timeout: float) -> int:
    """Request the newest level from a group's leader, and return the former level. Raises Failed."""
    status = require_leader(gid, replicas)
    leader = status.leader
    method, payload = rpc_name(gid, "raise_level"), b"%d" % _newest_level(gid)
    unknown = f"{group_name(gid)} has not confirmed its new level"
    try:
        code, body = parse_reply(await session.dialer.call(leader, method, payload, timeout))
    except Unreachable as error:
        raise Failed(f"{unknown} ({error}): repeat the command", UNREACHABLE) from None
    if code is Code.OK:
        return int(body)
    rejection = Rejection.parse(code, body.decode(errors="replace") or code.name)
    if code in (Code.NOT_LEADER, Code.RETRY, Code.STOPPED):
        raise Failed(f"{unknown}, because its leader is changing: repeat the command", UNREACHABLE)
    is_older_controller = gid == CONTROLLERS and status.knows_level < CONTROLLER_LEVEL
    if rejection.reason is Reason.UNKNOWN_METHOD or is_older_controller:
        rejection = Rejection(f"its leader at {leader} runs an older version: {UPGRADE_FIRST}")
    raise Failed(f"{group_name(gid)} keeps its level: {rejection}")
