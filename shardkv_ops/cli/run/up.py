"""The commands `up` and `down`, which start and stop a whole cluster on this machine.

The logic is in `shardkv_ops/admin/local/local_plan.py`, `local_lifecycle.py` and `startup.py`.
"""

import shlex
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import click
from click.core import ParameterSource

from shardkv.client import ShardClerk
from shardkv.shardctrler.balance.modes import MODES, ON
from shardkv.shardctrler.shard_map import Change
from shardkv.wire.util.text import plural
from shardkv_ops.admin.errors import REJECTED, Failed, convert_errors
from shardkv_ops.admin.local.local_lifecycle import QUERY_ERRORS, Lifecycle, NeedsRepair
from shardkv_ops.admin.local.local_plan import (
    MAX_PROCESSES,
    TlsOptions,
    TooManyProcesses,
    lacks_listener,
    prepare_plan,
)
from shardkv_ops.admin.local.startup import SMOKE_TEST_VALUE
from shardkv_ops.admin.session import Session
from shardkv_ops.admin.shard_map.spread import Show
from shardkv_ops.cli.shared.common import NonEmptyPath, Number, handle_errors, output_option_with
from shardkv_ops.cli.shared.map_changes import changes_json, print_changes
from shardkv_ops.cli.shared.options import (
    DEFAULT_DATA,
    TLS_FILES,
    find_login,
    find_tls,
    given_tls,
    tls_options,
    use_secret,
    use_tls,
)
from shardkv_ops.cli.shared.output import defer_json, print_deferred_json, print_result, print_table, warn
from shardkv_ops.cli.shared.progress import Progress
from shardkv_ops.cli.shared.session import with_session
from shardkv_ops.cli.shared.waiting import show_waiting
from shardkv_ops.local.adoption import find_restarted
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.lost_disks import lost_replicas
from shardkv_ops.local.processes import PROXIES, Process
from shardkv_ops.local.start_lock import acquire_start_lock, interrupted_by_signals
from shardkv_ops.local.supervision import PlanOptions, delete_if_ephemeral, describe_exits, wait_listening
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.exporting.log_output import printing_in_background

QUIET_SECONDS = 10.0  # A start that takes longer than this shows what it waits for.
MAX_REPLICAS = 31  # The largest group. Every write is sent to all of its replicas.

T = TypeVar("T")


class Port(click.IntRange):
    """A port that needs no privilege, or 0."""

    def __init__(self) -> None:
        super().__init__(0, 65000)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        port: int = super().convert(value, param, ctx)
        if 0 < port < 1024:
            self.fail(f"{port} is neither 0 nor in the range 1024<=x<=65000.", param, ctx)
        return port


data_option = click.option(
    "--data",
    default=DEFAULT_DATA,
    show_default=True,
    type=NonEmptyPath(path_type=Path, file_okay=False, readable=False),
    help="Directory with the data of the whole cluster.",
)


@click.command()
@click.option(
    "--groups", type=click.IntRange(1, MAX_PROCESSES), default=2, show_default=True, help="Number of groups."
)
@click.option(
    "--replicas",
    type=click.IntRange(1, MAX_REPLICAS),
    default=3,
    show_default=True,
    help="Replicas in each new group.",
)
@click.option(
    "--controllers",
    type=click.IntRange(1, MAX_REPLICAS),
    default=3,
    show_default=True,
    help="Number of controllers.",
)
@click.option(
    "--shards",
    type=click.IntRange(1, 4096),
    help="Number of shards to begin with. The default is the number of groups.",
)
@click.option(
    "--auto",
    type=click.Choice(MODES),
    default=ON,
    show_default=True,
    help="Whether a new cluster splits, merges and moves shards by itself.",
)
@data_option
@click.option(
    "--port",
    type=Port(),
    default=7400,
    show_default=True,
    help="First port to use; 0 picks free ports.",
)
@click.option(
    "--metrics-port", type=click.IntRange(1024, 65000), help="First port for Prometheus; each process gets one."
)
@click.option(
    "--web-port",
    type=click.IntRange(1024, 65000),
    help="First port for the web page; each controller gets one.",
)
@click.option(
    "--redis-port", type=click.IntRange(1024, 65000), help="Port for Redis clients (`shardkv serve redis`)."
)
@click.option(
    "--http-port", type=click.IntRange(1024, 65000), help="Port for HTTP clients (`shardkv serve http`)."
)
@click.option("--ephemeral", is_flag=True, help="Keep all data in memory until the cluster stops.")
@click.option(
    "--read-lease/--no-read-lease",
    default=None,
    help=(
        "Start the processes with or without `--read-lease` (see `serve group`). The default is the previous "
        "setting."
    ),
)
@tls_options
@click.option(
    "--detach",
    is_flag=True,
    help="Return once the cluster serves every key. `shardkv down` stops the cluster.",
)
@output_option_with(
    "config_num, controllers, data, first_put_get_ms, groups, http, moves, ok, processes, redis, shards, "
    "splits, started, web"
)
@handle_errors
def up(data: Path, detach: bool, output: str, **plan_options: Any) -> None:
    """Start a cluster on this machine, until Ctrl-C.

    If --data has a cluster already, start its processes that are down. A group that has left stays stopped
    until `admin join` adds it again. With a larger --groups, also start the new groups and let them join, as
    `admin join` does. If the cluster cannot serve everything, the processes keep running so that you can repair
    it. The exit status is 1 if a replica exited or could not start, even if the cluster serves.

    `shardkv down` also stops the cluster, and ends this command. A cluster that began with --ephemeral stays
    ephemeral until it is stopped, which deletes the files that it has created.

    While the cluster runs, only a rename of the directory within its file system is safe. Stop the cluster
    before you copy the directory or move it to another file system, or the result lacks the latest writes. A
    copy has the same ports, so only one of them can run, and commands in the other one say so. If its TLS files
    have moved too, restart the cluster.

    \b
    Examples:
      shardkv up --detach
      shardkv up --groups 3 --web-port 7500
    """
    with interrupted_by_signals() as interrupted, acquire_start_lock(data, interrupted) as directory_lock:
        cluster = _prepare(data, plan_options)
        lifecycle = _attach_to(cluster)
        lifecycle.waits_for_rebuild = not detach
        try:
            started = lifecycle.start(interrupted, _StartDisplay(cluster, output))
        except NeedsRepair as error:
            if detach:
                raise
            click.echo(error, err=True)
        else:
            if detach:
                return _check_started(cluster, started)
        print_deferred_json()
        # Release the directory's lock, so that another `up` can restart processes that exit.
        directory_lock.close()
        click.get_current_context().with_resource(printing_in_background())
        click.echo("Ctrl-C stops the cluster.", err=output == "json")
        if not lifecycle.monitor(interrupted):
            return None  # `down` cleans up, and another `up` may own the directory by now.
        lifecycle = _attach_to(cluster)  # The secret moves with the directory.
        lost = lost_replicas(cluster)
        click.echo(f"stopped {plural(lifecycle.stop(), 'process', 'processes')}", err=output == "json")
        delete_if_ephemeral(cluster)
        if lost:
            sys.exit(REJECTED)


@click.command()
@data_option
@click.option("--group", "gid", type=Number(), help="Stop only this group, which must have left the cluster.")
@output_option_with("ok, stopped")
@handle_errors
def down(data: Path, gid: int | None, output: str) -> None:
    """Stop the cluster in --data.

    \b
    Examples:
      shardkv down
      shardkv down --group 3
    """
    cluster = Cluster.load(data)
    find_restarted(cluster)
    if (foreign := cluster.find_foreign_server(cluster.members)) is not None:
        warn(f"shardkv: {cluster.describe_foreign_server(foreign)}")
    lifecycle = _attach_to(cluster)
    stopped = lifecycle.stop() if gid is None else lifecycle.stop_group(gid)
    print_result(output, {"ok": True, "stopped": stopped}, f"stopped {plural(stopped, 'process', 'processes')}")
    if gid is None:
        delete_if_ephemeral(cluster)


def _prepare(data: Path, plan_options: dict[str, Any]) -> Cluster:
    """Call `prepare_plan` with the options, and with where their values come from."""
    source_of = click.get_current_context().get_parameter_source
    given = frozenset(name for name in plan_options if source_of(name) is not ParameterSource.DEFAULT)
    tls = TlsOptions(
        find_given=given_tls,
        find_for_new_cluster=find_tls,
        is_on_command_line=any(source_of(f"tls_{name}") is ParameterSource.COMMANDLINE for name in TLS_FILES),
    )
    with convert_errors(TooManyProcesses, click.UsageError):
        return prepare_plan(data, PlanOptions(given=given, **plan_options), tls, warn)


def _attach_to(cluster: Cluster) -> Lifecycle:
    """Make this command use the cluster's TLS files and secret, and return the cluster's lifecycle."""
    use_tls(cluster.tls)
    if cluster.secret_file.exists():
        use_secret(cluster.secret_file)
    return Lifecycle(cluster, _Connector(cluster), warn)


class _Connector:
    """The `Connector` of `local_lifecycle.py`. It looks up the addresses each time, as the plan may change."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def with_session(self, work: Callable[[Session], Awaitable[T]]) -> T:
        return with_session(work, controllers=_controllers(self._cluster))

    def if_reachable(self, work: Callable[[Session], Awaitable[T]]) -> T | None:
        with suppress(*QUERY_ERRORS, click.ClickException):
            return self.with_session(work)
        return None

    def open_clerk(self) -> ShardClerk:
        return ShardClerk(self._cluster.addresses("controller", 0), tls=find_tls(), login=find_login())


def _check_started(cluster: Cluster, started: list[Process]) -> None:
    """Raise Failed if a started process has ended, or if a replica has lost its data."""
    ended = wait_listening(started)
    for line in describe_exits(cluster, ended):
        warn(f"! {line}")
    if ended or lost_replicas(cluster):
        raise Failed("the cluster serves, but not all of its processes run: see `shardkv status`")


def _format_environment(cluster: Cluster) -> str:
    """Return the environment variables with which commands find a cluster that is not in ./data."""
    variables = {"CONTROLLERS": _controllers(cluster)}
    if cluster.secret_file.exists():
        variables["SECRET_FILE"] = str(cluster.secret_file.resolve())
    variables |= {f"TLS_{name.upper()}": path for name, path in cluster.tls.items()}
    return " ".join(f"SHARDKV_{name}={shlex.quote(value)}" for name, value in variables.items())


def _controllers(cluster: Cluster) -> str:
    return ",".join(cluster.addresses("controller", 0))


# ---- The output of `up`


class _StartDisplay:
    """Prints each step of a start as text, or its result as one JSON document."""

    def __init__(self, cluster: Cluster, output: str) -> None:
        self._cluster = cluster
        self._output = output
        self._changes: Sequence[Change] = ()

    def show_started(self, started: int, already_running: int) -> None:
        cluster = self._cluster
        if self._output != "json":
            others = f", {already_running} ran already" if already_running else ""
            click.echo(
                f"{started} of {len(cluster.members)} processes started{others}, data in {cluster.directory}"
            )

    @contextmanager
    def waiting(self) -> Iterator[Callable[[Overview], None]]:
        quiet_until = time.monotonic() + QUIET_SECONDS

        def on_poll(overview: Overview) -> None:
            if self._changes or time.monotonic() >= quiet_until:
                is_starting = all(process.running for process in self._cluster.members)
                show_waiting(progress, overview, is_starting=is_starting)

        with Progress(self._output) as progress:
            yield on_poll

    @contextmanager
    def splitting(self) -> Iterator[Show]:
        with Progress(self._output) as progress:
            yield progress.show

    def show_changes(self, changes: Sequence[Change]) -> None:
        self._changes = changes
        if self._output != "json":
            print_changes(changes)

    def show_cluster(self, overview: Overview) -> None:
        if self._output != "json":
            _print_cluster(self._cluster, overview)

    def show_success(self, overview: Overview, started: list[Process], smoke_test_ms: float) -> None:
        cluster = self._cluster
        if self._output == "json":
            defer_json(_cluster_json(cluster, overview, started, smoke_test_ms) | changes_json(self._changes))
            return
        click.echo(f"first put and get: {SMOKE_TEST_VALUE.decode()!r} in {smoke_test_ms:.1f} ms")
        if not cluster.is_in_default_directory:
            click.echo(f"for commands and programs: export {_format_environment(cluster)}")


def _print_cluster(cluster: Cluster, overview: Overview) -> None:
    counts = overview.config.counts()
    rows: list[tuple[object, ...]] = [("controller", " ".join(cluster.addresses("controller", 0)), "")]
    for gid, group in sorted(overview.config.groups.items()):
        rows.append((f"group {gid}", " ".join(group.addresses), counts[gid]))
    print_table(("joined", "addresses", "shards"), rows)
    for gid in sorted(set(cluster.gids()) - overview.config.groups.keys()):
        addresses = ",".join(cluster.addresses("group", gid))
        click.echo(f"group {gid} has left: `shardkv admin join {gid} {addresses}` adds it again")
        if gid not in cluster.left:
            click.echo(f"`{cluster.stop_command(gid)}` stops it")
    web_urls = _web_urls(cluster)
    if web_urls:
        click.echo(f"web page: {' '.join(web_urls)}")
    for role, urls in _proxy_urls(cluster).items():
        if urls:
            click.echo(f"{PROXIES[role].protocol} clients: {' '.join(urls)}")
    serving, total = overview.served_counts()
    summary = f"all {total} shards are assigned and serve" if total > 1 else "1 shard is assigned and serves"
    if serving < total:
        summary = (
            f"{serving} of {total} shards have arrived, and their old groups serve the others meanwhile: see "
            "`shardkv admin status`"
        )
    click.echo(f"configuration {overview.config.num}: {summary}")


def _cluster_json(
    cluster: Cluster, overview: Overview, started: list[Process], took_ms: float
) -> dict[str, object]:
    counts = overview.config.counts()
    return {
        "ok": True,
        "data": str(cluster.directory),
        "started": len(started),
        "processes": len(cluster.members),
        "controllers": cluster.addresses("controller", 0),
        "groups": {
            str(gid): {"addresses": list(group.addresses), "shards": counts[gid]}
            for gid, group in sorted(overview.config.groups.items())
        },
        "config_num": overview.config.num,
        "shards": len(overview.config.by_id),
        "web": _web_urls(cluster),
        **_proxy_urls(cluster),
        "first_put_get_ms": round(took_ms, 3),
    }


def _web_urls(cluster: Cluster) -> list[str]:
    scheme = "https" if cluster.tls else "http"
    running = [process for process in cluster.processes if process.web and process.running]
    return [f"{scheme}://{process.web}/" for process in running if not lacks_listener(process, "web")]


def _proxy_urls(cluster: Cluster) -> dict[str, list[str]]:
    """The URLs of the cluster's proxies, by role."""
    return {
        role: [kind.url(address, bool(cluster.tls)) for address in cluster.addresses(role, 0)]
        for role, kind in PROXIES.items()
    }
