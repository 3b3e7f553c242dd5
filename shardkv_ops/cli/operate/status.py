"""The command `status`, which is also `admin status`."""

import sys
from collections.abc import Iterable

import click

from shardkv.wire.status import Statuses
from shardkv.wire.util.text import format_size, plural
from shardkv_ops.admin.data.retention import describe_change_logs
from shardkv_ops.admin.errors import REJECTED, UNREACHABLE, Failed
from shardkv_ops.admin.status import collect_status
from shardkv_ops.cli.operate.node_table import print_nodes
from shardkv_ops.cli.operate.status_table import print_groups, print_replicas
from shardkv_ops.cli.shared.departed_groups import print_departed
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import (
    console,
    print_json,
    print_line,
    print_table,
)
from shardkv_ops.cli.shared.session import with_session
from shardkv_ops.observe.collecting.node_reports import report_rows
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.departed import DepartedGroup
from shardkv_ops.observe.diagnosing.diagnosis import (
    diagnose_controllers,
    headline,
    notes,
    problems,
    status_json,
)
from shardkv_ops.observe.diagnosing.folding import fold_lines, fold_problems, has_many_groups
from shardkv_ops.observe.diagnosing.levels import describe_levels
from shardkv_ops.observe.diagnosing.migrations import describe_migrations
from shardkv_ops.observe.diagnosing.throttling import describe_throttling, throttled_users
from shardkv_ops.observe.diagnosing.verdict import health_json
from shardkv_ops.observe.symptoms.phrases import Phrase

PROXY_PROTOCOLS = {"redis": "Redis", "http": "HTTP"}  # By the role of the process.


def _local_proxies(role: str, addresses: Iterable[str]) -> list[str]:
    """Return the URLs of this machine's proxies of a role. There are none without the server's packages."""
    try:
        from shardkv_ops.local.adoption import proxy_urls
    except ModuleNotFoundError:
        return []
    return proxy_urls(role, addresses)


@click.command()
@cluster_options(
    "config_num, controllers, groups, health, http, left, levels, node_reports, nodes, notes, planner, "
    "problems, redis, serving, shards, throttled (health: its verdict is healthy, degraded or critical; "
    "serving: how many of the shards are served; left: the groups that have left, each with can_stop)"
)
def status(timeout: float, output: str) -> None:
    """Show the processes, the leaders and the moving shards.

    A group that has left is shown for as long as it is needed, and for a day after it left if it is running.
    Proxies (`serve redis`, `serve http`) are shown only if they run on this machine.

    The exit status is 1 if the cluster's health is critical, as when some keys cannot be read or written. If
    the controllers are down, any node shows what is alive and what to do, and the exit status is 3.

    \b
    Examples:
      shardkv status
      shardkv admin status -o json
    """
    is_table = output != "json"
    overview, departed = with_session(lambda session: collect_status(session, timeout, is_table))
    proxies = {role: _local_proxies(role, overview.controllers) for role in PROXY_PROTOCOLS}
    # The controllers' own errors would only name single attempts.
    failure = f"the controllers did not serve the map within {timeout:g} s" if overview.failure else ""
    if output == "json":
        left = {str(group.gid): group.as_json() for group in departed}
        kind = "Unreachable" if diagnose_controllers(overview) else "ControllerUnavailable"
        error = {"kind": kind, "message": failure, "status": UNREACHABLE}
        result = {"ok": False, "error": error} if failure else {}
        throttled = [entry.as_json() for entry in throttled_users(overview)]
        print_json(result | status_json(overview) | proxies | {"left": left, "throttled": throttled})
    else:
        _print_status(overview, departed, proxies)
    if failure:
        raise Failed(failure, UNREACHABLE)
    if health_json(overview, problems(overview))["verdict"] == "critical":
        if is_table:
            raise Failed("the cluster's health is critical: the lines that begin with `!` say why")
        sys.exit(REJECTED)  # The document is a negative answer, so it has no `error`.


def _print_status(overview: Overview, departed: list[DepartedGroup], proxies: dict[str, list[str]]) -> None:
    staying = sorted(overview.groups.keys() - {group.gid for group in departed})
    groups = [(f"group {gid}", overview.groups[gid]) for gid in staying]
    groups += [(f"group {group.gid} (left)", group.replicas) for group in departed]
    # A script gets the same table at any size.
    is_piped = not console().is_terminal
    is_compact = not is_piped and has_many_groups(overview)
    if is_compact:
        print_groups(overview, groups)
        click.echo("`shardkv status | less` lists every replica, move and note")
    else:
        click.echo(headline(overview))
        print_replicas(overview, groups)
    for line in fold_lines(overview, describe_change_logs(overview), is_piped):
        print_line(line)
    print_nodes(overview.nodes)
    if overview.failure is not None:
        print_table(("node", "state", "replicas"), report_rows(overview.reports))
    if is_compact:  # Above the tables, the headline would scroll off the screen.
        click.echo(headline(overview))
    if overview.failure is None:
        for line in describe_levels(overview):
            print_line(line)
    for role, urls in proxies.items():
        if urls:
            print_line(f"{PROXY_PROTOCOLS[role]} clients: {' '.join(urls)}")
    for line in fold_lines(overview, describe_migrations(overview), is_piped):
        print_line(line)
    print_departed(departed)
    snapshots = [
        Phrase(f"{name}: {line}", ["snapshots"])
        for name, replicas in groups
        if (line := _describe_read_snapshots(replicas))
    ]
    for line in fold_lines(overview, snapshots, is_piped):
        print_line(line)
    for entry in throttled_users(overview):
        print_line(describe_throttling(entry))
    for note in fold_lines(overview, notes(overview), is_piped):
        print_line(note)
    for problem in fold_problems(overview, problems(overview), is_piped):
        print_line(f"! {problem}")


def _describe_read_snapshots(replicas: Statuses) -> str:
    """Summarize a group's open read snapshots, by the replica that has the most. Empty if there are none."""
    reports = [status.read_snapshots for status in replicas.values() if status]
    count = max((report.open for report in reports), default=0)
    if not count:
        return ""
    seconds = max(report.oldest_seconds for report in reports)
    size = max(report.held_bytes for report in reports)
    return f"{plural(count, 'open snapshot')}, the oldest for {seconds} s, holding about {format_size(size)}"
