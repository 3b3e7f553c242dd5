"""The commands `admin retain`, which chooses the retained changes, and `history`, which lists them."""

import shlex
from dataclasses import replace
from math import ceil

import click

from shardkv.client import ShardClerk
from shardkv.client.change_history.pager import PastChange, to_wall_ms
from shardkv.client.errors import ChangesLost
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.shard_map import Retention
from shardkv.wire.util.key_text import json_bytes
from shardkv.wire.util.text import format_time
from shardkv_ops.admin.data.retention import (
    change_log_of,
    describe_change_logs,
    describe_losses,
    format_period,
    format_size,
    set_rule,
)
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.session import Session
from shardkv_ops.cli.shared.clerk import open_clerk
from shardkv_ops.cli.shared.common import AmbiguousSeconds, Duration, UnitlessSeconds
from shardkv_ops.cli.shared.key_arguments import escaped_option, format_key, key_bytes
from shardkv_ops.cli.shared.key_ranges import warn_about_wildcard
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import format_bytes, print_json, print_json_update, print_line, warn
from shardkv_ops.cli.shared.session import with_session
from shardkv_ops.cli.shared.times import TIME_HELP, TimeOption, clock_lag, parse_time
from shardkv_ops.observe.collecting.overview import Overview

DEFAULT_LIMITS = Retention(minutes=24 * 60, max_bytes=1024 * 10**6)
MAX_SECONDS = 3650 * 24 * 3600


@click.command()
@click.argument("prefixes", nargs=-1, metavar="[PREFIX…]")
@click.option(
    "--for",
    "seconds",
    type=Duration(60, MAX_SECONDS),
    help="How long to keep changes, such as 72h. A number without a unit means seconds. At a terminal, the "
    "command asks before such a number shortens the retention. A number below 100 may mean hours or days, "
    "so it shortens the retention only with a unit. Default: as before, or 24h.",
)
@click.option(
    "--max-mb",
    type=click.IntRange(1, 10**9),
    help="The limit of each group's log. Default: as before, or 1024.",
)
@click.option("--clear", is_flag=True, help="Retain nothing, and delete all retained changes.")
@click.option("--yes", is_flag=True, help="Confirm a rule that deletes retained changes.")
@escaped_option
@cluster_options("groups, max_bytes, prefixes, seconds (each group has gid, since_ms, size_bytes)")
def retain(
    prefixes: tuple[str, ...],
    seconds: float | None,
    max_mb: int | None,
    clear: bool,
    yes: bool,
    timeout: float,
    output: str,
) -> None:
    """Show or choose the keys whose changes are retained.

    Each group keeps a log of the changes of the keys that begin with a PREFIX; '' stands for all keys. Watches
    resume from it, and `shardkv history` lists it. The cluster has one rule, which this command replaces: name
    all prefixes each time. A rule that drops a prefix, or lowers a limit, needs --yes. The oldest changes are
    deleted when they exceed the time or the size, or when disk space is short.

    \b
    Examples:
      shardkv admin retain config/ --for 24h --max-mb 1024
      shardkv admin retain
      shardkv admin retain --clear --yes
    """
    if clear and prefixes:
        raise click.UsageError("give either PREFIX or --clear")
    if not prefixes and (seconds or max_mb):
        raise click.UsageError("--for and --max-mb need the prefixes to retain")
    keys = tuple(key_bytes(prefix) for prefix in prefixes)
    for prefix in prefixes:
        _warn_about_pattern(prefix)

    new = None
    if prefixes or clear:
        config = with_session(lambda session: session.controller.query(None, timeout))
        old = config.retention or Retention()
        new = Retention() if clear else _new_rule(old, keys, seconds, max_mb)
        losses = describe_losses(old, new)
        if losses and not yes:
            raise Failed(
                f"the rule was not changed, because {'; and '.join(losses)}. To confirm that, add --yes"
            )

    async def run(session: Session) -> Overview:
        if new is None:
            return await session.overview(timeout, with_sizes=False)
        wanted = pb.Retention(prefixes=new.prefixes, minutes=new.minutes, max_bytes=new.max_bytes)
        return await set_rule(session, wanted, timeout)

    overview = with_session(run)
    rule = overview.config.retention or Retention()
    if output == "json":
        logs = {gid: change_log_of(overview, gid) for gid in sorted(overview.groups)}
        groups = [
            {"gid": gid, "size_bytes": log.size_bytes, "since_ms": log.since_ms}
            for gid, log in logs.items()
            if log is not None
        ]
        retained = [json_bytes(prefix) for prefix in rule.prefixes]
        print_json(
            {"prefixes": retained, "seconds": rule.minutes * 60, "max_bytes": rule.max_bytes, "groups": groups}
        )
    elif not rule.prefixes:
        print_line(rule.describe_keys())
    else:
        print_line(f"{rule.describe_keys()} for {format_period(rule)}, up to {format_size(rule)} per group")
        for line in describe_change_logs(overview):
            print_line(line)


def _new_rule(
    old: Retention, prefixes: tuple[bytes, ...], seconds: float | None, max_mb: int | None
) -> Retention:
    """The rule that the arguments ask for. An omitted limit keeps its value."""
    rule = replace(old if old.prefixes else DEFAULT_LIMITS, prefixes=prefixes)
    if max_mb is not None:
        rule = replace(rule, max_bytes=max_mb * 10**6)
    if seconds is None:
        return rule
    minutes = ceil(seconds / 60)
    if isinstance(seconds, UnitlessSeconds):
        number = f"{seconds:.12g}"  # The default precision would print a month with an exponent.
        reading = f"--for {number} has no unit, so it counts as seconds"
        if seconds < AmbiguousSeconds.BELOW and minutes < old.minutes:
            minutes = old.minutes
            reading += f". That would delete changes, so the time stays {format_period(old)}"
        warn(f"shardkv: {reading}. Add the unit that you mean: {number}s, {number}h or {number}d")
    return replace(rule, minutes=minutes)


def _warn_about_pattern(prefix: str) -> None:
    """Give a hint if a prefix looks like a wildcard or a list. Keys may contain both characters."""
    if "*" not in prefix and "," not in prefix:
        return
    parts = [part.strip() for part in prefix.split(",")]
    meant = [part.partition("*")[0] for part in parts if part]
    advice = f". You may mean: {shlex.join(meant)}" if meant else ""
    warn(f"shardkv: {prefix!r} is one literal prefix: stars and commas are ordinary characters{advice}")


@click.command()
@click.argument("prefix")
@click.option("--since", metavar="TIME", required=True, callback=parse_time, help=TIME_HELP)
@escaped_option
@cluster_options("key, previous, previous_known, time, value, version (null stands for an absent key)")
def history(prefix: str, since: TimeOption, timeout: float, output: str) -> None:
    """List the retained changes of keys.

    It lists the changes of the keys that begin with PREFIX; '' stands for all keys. `shardkv admin retain`
    chooses the retained keys. The changes of one key are in order.

    \b
    TIME VERSION created KEY VALUE
    TIME VERSION changed KEY VALUE PREVIOUS
    TIME VERSION deleted KEY PREVIOUS

    If the log does not cover all these keys or the whole period, the command prints what it has, says what is
    missing, and exits with status 1.

    \b
    Example:
      shardkv history config/ --since 15m
    """
    keys = key_bytes(prefix)
    has_printed = False
    with open_clerk(timeout, ShardClerk) as clerk:
        warn_about_wildcard(clerk, prefix, "'' stands for all keys")
        lag_seconds = clock_lag(clerk, keys)
        start = since.by_cluster(lag_seconds)
        try:
            for change in clerk.history(keys, since=start):
                _print_change(change, output)
                has_printed = True
        except ChangesLost as gap:
            if not has_printed:  # Listing again after the first change would repeat lines.
                for change in clerk.history(keys, since=start, allow_gaps=True):
                    _print_change(change, output)
            raise Failed(str(gap), kind="ChangesLost") from None
    if not has_printed:  # Changes may be dated in the future, if most clocks were ahead.
        since.reject_future(lag_seconds)


def _print_change(change: PastChange, output: str) -> None:
    when = format_time(to_wall_ms(change.time))
    value, previous = change.value, change.previous
    if output == "json":
        print_json_update(
            {
                "key": json_bytes(change.key),
                "time": when,
                "version": change.version,
                "value": None if value is None else json_bytes(value),
                "previous": None if previous is None else json_bytes(previous),
                "previous_known": change.is_previous_known,
            }
        )
        return
    if value is None:
        action = "deleted"
    elif previous is None and change.is_previous_known:
        action = "created"
    else:
        action = "changed"
    values = [format_bytes(each) for each in (value, previous) if each is not None]
    click.echo("\t".join([when, str(change.version), action, format_key(change.key), *values]))
