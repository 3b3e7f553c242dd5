"""The command `admin raise-level`, which raises the feature levels at once, or postpones their rise."""

import click

from shardkv.shardctrler.upgrades.hold import MAX_HOLD_SECONDS
from shardkv.wire.util.text import format_duration
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.members.levels import hold_levels, raise_levels
from shardkv_ops.admin.members.replicas import group_name
from shardkv_ops.cli.shared.common import Duration, Number, UnitlessSeconds
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import defer_json, print_line, warn
from shardkv_ops.cli.shared.session import with_session
from shardkv_ops.observe.collecting.levels import levels_in, newest_level


@click.command()
@click.argument("gids", nargs=-1, type=Number(0), metavar="[GID…]")
@click.option(
    "--hold",
    type=Duration(0, MAX_HOLD_SECONDS),
    metavar="DURATION",
    help="Raise nothing, and postpone the automatic rise for this time from now, such as 7d. 0 ends a hold.",
)
@cluster_options("failed, groups, ok; with --hold: groups, hold_seconds, ok")
def raise_level(gids: tuple[int, ...], hold: float | None, timeout: float, output: str) -> None:
    """Raise the feature levels now, or postpone their rise.

    After an upgrade, the levels rise by themselves once every process has run the new version for an hour.
    That switches on the fixes and features that `shardkv status` lists, and cannot be undone: afterwards,
    you cannot roll back. This command waits for neither the hour nor a hold. It is safe to repeat.

    By default, it raises all groups and the controllers, unless a replica, a node or the archiver is down or
    older. With GIDs, it raises only those groups, and checks only their replicas. Group 0 is the controllers.

    \b
    Examples:
      shardkv admin raise-level
      shardkv admin raise-level 1 2
      shardkv admin raise-level --hold 7d
    """
    if hold is None:
        _raise(gids, timeout, output)
    elif gids:
        raise click.UsageError("--hold applies to the whole cluster, so give no GID")
    elif hold and isinstance(hold, UnitlessSeconds):
        raise click.UsageError(f"--hold needs a unit, as in {hold:g}h or {hold:g}d")
    else:
        _hold(hold, timeout, output)


def _raise(gids: tuple[int, ...], timeout: float, output: str) -> None:
    levels = with_session(lambda session: raise_levels(session, gids, timeout))
    former, failed = levels.former, levels.failed
    reasons = {gid: str(failed[gid]) for gid in sorted(failed)}
    if output == "json":
        groups = [
            {"gid": gid, "level": max(level, newest_level(gid)), "changed": level < newest_level(gid)}
            for gid, level in sorted(former.items())
        ]
        defer_json({"ok": not failed, "groups": groups, "failed": reasons})
    else:
        for gid, level in sorted(former.items()):
            name, newest = group_name(gid), newest_level(gid)
            print_line(
                f"{name} has risen from level {level} to {newest}, and can no longer be rolled back"
                if level < newest
                else f"{name} is at level {level} already"
            )
    if failed:
        text = "; ".join(dict.fromkeys(reasons.values()))
        raise Failed(text, min(error.status for error in failed.values()))


def _hold(seconds: float, timeout: float, output: str) -> None:
    levels = levels_in(with_session(lambda session: hold_levels(session, seconds, timeout)))
    risen = [gid for gid, level in levels.items() if level >= newest_level(gid)]
    if seconds and risen:
        who = "the cluster" if len(risen) == len(levels) else ", ".join(map(group_name, risen))
        warn(f"shardkv: the hold cannot bring back a rollback for {who}, whose level has risen already")
    if output == "json":
        groups = [{"gid": gid, "level": level or None, "changed": False} for gid, level in levels.items()]
        defer_json({"ok": True, "groups": groups, "hold_seconds": seconds})
    elif seconds:
        print_line(f"no level rises by itself for the next {format_duration(seconds)}")
    else:
        print_line("the levels are not on hold")
