"""The commands `up` and `down`, which start and stop a whole cluster on this machine.

The logic is in `shardkv.admin.startup`, `shardkv.process.supervision` and `shardkv.process.lost_disks`. The
cluster's *plan* is its list of processes and their addresses, which the manifest cluster.json stores.
"""

from __future__ import annotations

import os
import shlex
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import click

from shardkv.__main__ import SERVER_PACKAGES
from shardkv.admin.errors import REJECTED, Failed
from shardkv.admin.session import Session
from shardkv.admin.spread import spread_shards
from shardkv.admin.startup import (
    READY_TIMEOUT_SECONDS,
    SMOKE_TEST_VALUE,
    check_versions,
    departed_replicas,
    reasons_to_keep,
    run_smoke_test,
    wait_ready,
)
from shardkv.cli.common import NonEmptyPath, Number, handle_errors, output_option_with
from shardkv.cli.map_changes import changes_json, print_changes
from shardkv.cli.options import (
    DEFAULT_DATA,
    TLS_FILES,
    find_login,
    find_tls,
    given_tls,
    tls_options,
    use_secret,
    use_tls,
)
from shardkv.cli.output import print_json, print_line, print_result, print_table, warn
from shardkv.cli.progress import ProgressLine, show_waiting
from shardkv.cli.session import with_session
from shardkv.client import ShardClerk, ShardKVError
from shardkv.observe.collecting.overview import Overview
from shardkv.observe.diagnosing.diagnosis import problems
from shardkv.process.file_names import IDENTITY
from shardkv.process.local_cluster import (
    PROXIES,
    Cluster,
    ClusterError,
    Interrupted,
    Process,
    acquire_start_lock,
    find_restarted,
    interrupted_by_signals,
    sync_members,
)
from shardkv.process.lost_disks import lost_replicas, repair_advice
from shardkv.process.secret_file import MANIFEST, BadSecretFile
from shardkv.process.supervision import (
    ExitMonitor,
    delete_if_ephemeral,
    describe_exits,
    extend_plan,
    stop_started,
    wait_listening,
)
from shardkv.shardctrler.balance.state import MODES, ON
from shardkv.shardctrler.client import AccessDenied, ControllerUnavailable
from shardkv.shardctrler.shard_map import Change
from shardkv.wire.rpc.status import INTERACTIVE_TIMEOUT_SECONDS
from shardkv.wire.security.auth import node_names_in
from shardkv.wire.security.tls import BadCertificate
from shardkv.wire.util.address import split_address
from shardkv.wire.util.extras import install_advice
from shardkv.wire.util.text import plural

QUIET_SECONDS = 10.0  # A start that takes longer than this shows what it waits for.
SPLIT_SECONDS = 20.0  # Timeout of each step that splits a shard for a new group.
MAX_REPLICAS = 31  # The largest group. Every write is sent to all of its replicas.
MAX_PROCESSES = 500  # The largest cluster on one machine.
MEMBERS_TIMEOUT_SECONDS = 2.0  # The timeout for querying the current members before the cluster is stopped.
# The interval at which `up` checks for processes that have exited.
POLL_SECONDS = 0.5
# After these errors, the saved plan must do: a lost secret must not keep the processes running.
QUERY_ERRORS = (
    ControllerUnavailable,
    AccessDenied,
    BadSecretFile,
    BadCertificate,
    Failed,
    click.ClickException,
)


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
    type=NonEmptyPath(path_type=Path, file_okay=False),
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
def up(
    groups: int,
    replicas: int,
    controllers: int,
    shards: int | None,
    auto: str,
    data: Path,
    port: int,
    metrics_port: int | None,
    web_port: int | None,
    redis_port: int | None,
    http_port: int | None,
    ephemeral: bool,
    read_lease: bool | None,
    detach: bool,
    output: str,
) -> None:
    """Start a cluster on this machine, until Ctrl-C.

    If --data has a cluster already, start its processes that are down. A group that has left stays stopped
    until `admin join` adds it again. With a larger --groups, also start the new groups and let them join, as
    `admin join` does. If the cluster cannot serve everything, the processes keep running so that you can repair
    it. The exit status is 1 if a replica exited or could not start, even if the cluster serves.

    \b
    Examples:
      shardkv up --detach
      shardkv up --groups 3 --web-port 7500
    """
    with interrupted_by_signals() as interrupted, acquire_start_lock(data, interrupted) as directory_lock:
        cluster = _prepare(
            data,
            groups=groups,
            replicas=replicas,
            controllers=controllers,
            shards=shards,
            auto=auto,
            port=port,
            metrics_port=metrics_port,
            web_port=web_port,
            redis_port=redis_port,
            http_port=http_port,
            ephemeral=ephemeral,
            read_lease=read_lease,
        )
        if all(process.running for process in cluster.replicas("controller", 0)):
            running = {process.gid for process in cluster.members if process.running}
            _note_departed(cluster, [gid for gid in cluster.gids() if gid not in running])
        down = [process for process in cluster.members if not process.running]
        new = [process for process in down if not process.has_data and process.role not in PROXIES]
        admitted = set[int]()  # The groups that have joined during this start, and so may own shards.
        try:
            started = cluster.start_all()
            if output != "json":
                ran = len(cluster.members) - len(down)
                others = f", {ran} ran already" if ran else ""
                click.echo(
                    f"{len(started)} of {len(cluster.members)} processes started{others}, data in {data}"
                )
            departed = with_session(
                _controllers(cluster), lambda session: departed_replicas(session, cluster, started, interrupted)
            )
            lost = lost_replicas(cluster)
            try:
                _wait_and_verify(cluster, started, interrupted, output, admitted)
            except (Failed, ControllerUnavailable):
                # Include departed groups, because a migration may still be waiting for their data.
                _print_repair_advice(cluster, lost)
                raise
            # Only now is it known whether a group continues without a lost replica, as after `shardkv recover`.
            _print_repair_advice(cluster, [process for process in lost if process not in departed])
            started += _restart_empty(cluster, departed)
        except (ClusterError, Failed, ControllerUnavailable) as error:
            cannot_start = isinstance(error, ClusterError) or interrupted()
            kept = stop_started(cluster, down if cannot_start else new, admitted)
            if interrupted():
                raise Interrupted(f"interrupted while starting{kept}") from None
            if cannot_start or new:
                raise Failed(f"{error}{kept}") from None
            text = (
                f"{error}\nThe processes go on, so that you can repair the cluster: see `shardkv admin status`"
            )
            if detach:
                raise Failed(text) from None
            click.echo(text, err=True)
        if detach:
            ended = wait_listening(started)
            for line in describe_exits(cluster, ended):
                click.echo(f"! {line}", err=True)
            if ended or lost_replicas(cluster):
                sys.exit(REJECTED)
            return
        # Release the directory's lock, so that another `up` can restart processes that exit.
        directory_lock.close()
        click.echo("Ctrl-C stops the cluster.", err=output == "json")
        _monitor(cluster, interrupted)
        lost = lost_replicas(cluster)
        click.echo(f"stopped {plural(_stop(cluster), 'process', 'processes')}", err=output == "json")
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
    use_tls(cluster.tls)
    if cluster.secret_file.exists():
        use_secret(cluster.secret_file)
    stopped = _stop(cluster) if gid is None else _stop_group(cluster, gid)
    print_result(output, {"ok": True, "stopped": stopped}, f"stopped {plural(stopped, 'process', 'processes')}")
    if gid is None:
        delete_if_ephemeral(cluster)


def _wait_and_verify(
    cluster: Cluster,
    started: list[Process],
    interrupted: Callable[[], bool],
    output: str,
    admitted: set[int],
) -> None:
    """Wait until every shard is served, run a smoke test, and print the cluster.

    The groups that join are added to `admitted`. Raises ClusterError, Failed, ControllerUnavailable.
    """
    overview, changes = _wait_ready(cluster, started, interrupted, admitted, output)
    _sync_members(cluster, overview)
    cluster.save()  # The manifest now records which directories have data.
    if output != "json":
        _print_cluster(cluster, overview)
    try:
        with ShardClerk(cluster.addresses("controller", 0), tls=find_tls(), login=find_login()) as clerk:
            took_ms = run_smoke_test(clerk)
    except ShardKVError as error:
        ended = describe_exits(cluster, [process for process in started if not process.running])
        lines = [f"the first put and get failed: {error}", *problems(overview), *ended]
        raise Failed("\n! ".join(lines)) from None
    if output == "json":
        print_json(_cluster_json(cluster, overview, started, took_ms) | changes_json(changes))
    else:
        click.echo(f"first put and get: {SMOKE_TEST_VALUE.decode()!r} in {took_ms:.1f} ms")
        if cluster.directory.resolve() != Path(DEFAULT_DATA).resolve():
            click.echo(f"for commands and programs: export {_format_environment(cluster)}")


def _format_environment(cluster: Cluster) -> str:
    """Return the environment variables with which commands find a cluster that is not in ./data."""
    variables = {"CONTROLLERS": _controllers(cluster)}
    if cluster.secret_file.exists():
        variables["SECRET_FILE"] = str(cluster.secret_file.resolve())
    variables |= {f"TLS_{name.upper()}": path for name, path in cluster.tls.items()}
    return " ".join(f"SHARDKV_{name}={shlex.quote(value)}" for name, value in variables.items())


def _sync_members(cluster: Cluster, overview: Overview) -> int:
    """Update the plan to the groups' current members, stop replaced replicas, and return their number."""
    for change in sync_members(cluster, overview.members()):
        print_line(change, err=True)
    return cluster.stop([process for process in cluster.processes if process.retired])


def _stop(cluster: Cluster) -> int:
    """Stop all processes of the cluster, and return how many were running."""
    retired = 0
    if any(process.running for process in cluster.members):
        with suppress(*QUERY_ERRORS):
            overview = with_session(
                _controllers(cluster), lambda session: session.overview(MEMBERS_TIMEOUT_SECONDS)
            )
            retired = _sync_members(cluster, overview)
            _note_departed(cluster, [gid for gid in cluster.gids() if gid not in overview.config.groups])
    return retired + cluster.stop_all()


def _stop_group(cluster: Cluster, gid: int) -> int:
    """Stop a group that has left, and return how many of its processes were running. Raises Failed."""
    if gid not in cluster.gids():
        raise Failed(f"the cluster in {cluster.directory} has no group {gid}")
    reasons = with_session(
        _controllers(cluster), lambda session: reasons_to_keep(session, [gid], INTERACTIVE_TIMEOUT_SECONDS)
    )
    if reasons[gid]:
        raise Failed(reasons[gid])
    cluster.left = sorted({*cluster.left, gid})
    return cluster.stop([process for process in cluster.processes if process.gid == gid])


def _note_departed(cluster: Cluster, gids: Sequence[int]) -> None:
    """Record which of these groups have left and are not needed, so that `up` does not start them.

    A group with a lost disk is skipped, because `up` must advise on its repair, or start it anew.
    """
    skipped = {process.gid for process in cluster.processes if process.is_lost}.union(cluster.left)
    gids = [gid for gid in gids if gid not in skipped]
    if gids:
        with suppress(*QUERY_ERRORS):
            reasons = with_session(
                _controllers(cluster), lambda session: reasons_to_keep(session, gids, MEMBERS_TIMEOUT_SECONDS)
            )
            cluster.left += [gid for gid in gids if not reasons[gid]]


def _prepare(
    data: Path,
    groups: int,
    replicas: int,
    controllers: int,
    shards: int | None,
    auto: str,
    port: int,
    metrics_port: int | None,
    web_port: int | None,
    redis_port: int | None,
    http_port: int | None,
    ephemeral: bool,
    read_lease: bool | None,
) -> Cluster:
    """Load or create the cluster, add the requested processes to its plan, and save it.

    Nothing is written if the checks fail. Raises Failed, ClusterError.
    """
    for package in sorted(SERVER_PACKAGES):
        if find_spec(package) is None:
            raise ModuleNotFoundError(f"no package {package}", name=package)
    for option, value in (("--web-port", web_port), ("--http-port", http_port)):
        if value is not None and find_spec("aiohttp") is None:
            raise Failed(f"{option} needs the package aiohttp: {install_advice('web')}")
    if (data / MANIFEST).exists():
        cluster = Cluster.load(data)
        check_versions(cluster)
        find_restarted(cluster)
        controllers, groups, replicas, port = _check_options(
            cluster,
            controllers=controllers,
            groups=groups,
            replicas=replicas,
            shards=shards or cluster.shards,
            auto=auto,
            port=port,
            ephemeral=ephemeral,
        )
        _switch_tls(cluster)
    elif (data / IDENTITY).exists():
        raise Failed(
            f"{data} has the data of one replica: give the directory of its whole cluster, or a new one"
        )
    else:
        tls = find_tls()
        files = tls.files() if tls is not None else {}
        cluster = Cluster(data, shards=shards or groups, ephemeral=ephemeral, auto=auto, tls=files)
        if tls is not None:
            cluster.cluster = next((name.cluster for name in node_names_in(tls.shown())), "")
    if read_lease is not None and read_lease != cluster.read_lease:
        cluster.read_lease = read_lease
        if any(process.running for process in cluster.members):
            now = "without" if read_lease else "with"
            print_line(
                f"the processes that run already go on {now} `--read-lease` until they restart", err=True
            )
    requested = controllers + groups * replicas
    if requested > max(MAX_PROCESSES, len(cluster.processes)):
        raise click.UsageError(
            f"{groups} groups of {replicas} and {controllers} controllers are {requested:,} processes: "
            f"on one machine, a cluster has at most {MAX_PROCESSES}"
        )
    extend_plan(
        cluster,
        controllers=controllers,
        groups=groups,
        replicas=replicas,
        port=port,
        metrics_port=metrics_port,
        web_port=web_port,
        redis_port=redis_port,
        http_port=http_port,
    )
    use_tls(cluster.tls)
    if cluster.secret_file.exists():
        use_secret(cluster.secret_file)
    cluster.save()
    return cluster


def _check_options(
    cluster: Cluster,
    controllers: int,
    groups: int,
    replicas: int,
    shards: int,
    auto: str,
    port: int,
    ephemeral: bool,
) -> tuple[int, int, int, int]:
    """Check the options against an existing cluster, and return (controllers, groups, replicas, port).

    Only options that were given explicitly count. They may add groups; any other difference raises Failed.
    """
    context = click.get_current_context()

    def is_given(name: str) -> bool:
        return context.get_parameter_source(name) is not click.core.ParameterSource.DEFAULT

    sizes = {len(cluster.addresses("group", gid)) for gid in cluster.gids()}
    has_controllers = len(cluster.addresses("controller", 0))
    has_groups = len(cluster.gids())
    first = split_address(cluster.processes[0].address)[1] if cluster.processes else port
    grows = is_given("groups") and groups > has_groups
    # Each option has its requested value, the cluster's value, and whether they are compatible. New groups may
    # have a size and ports of their own.
    existing: dict[str, tuple[object, object, bool]] = {
        "controllers": (controllers, has_controllers, controllers == has_controllers),
        "groups": (groups, has_groups, groups >= has_groups),
        "replicas": (replicas, " and ".join(map(str, sorted(sizes))), replicas in sizes or grows),
        "shards": (shards, cluster.shards, shards == cluster.shards),
        "port": (port, first, port in (0, first) or grows),
        "ephemeral": (ephemeral, cluster.ephemeral, ephemeral == cluster.ephemeral),
    }
    if is_given("auto") and auto != cluster.auto:
        raise Failed(
            f"the cluster in {cluster.directory} began with --auto {cluster.auto}: "
            f"`shardkv admin auto {auto}` changes it while the cluster runs"
        )
    differs = [
        f"--{name} {requested} (the cluster has {has})"
        for name, (requested, has, is_same) in existing.items()
        if is_given(name) and not is_same
    ]
    if differs:
        raise Failed(
            f"the cluster in {cluster.directory} differs from your options: {'; '.join(differs)}. "
            "Leave these options out to start the cluster as it is, or choose another --data"
        )
    return has_controllers, groups if grows else has_groups, replicas, port if is_given("port") else first


def _switch_tls(cluster: Cluster) -> None:
    """Switch a stopped cluster to the TLS files that the options name. Changes nothing if it raises Failed.

    If the cluster uses TLS already, files from the environment are only for this command's own connections.
    """
    tls = given_tls()
    context = click.get_current_context()
    sources = {context.get_parameter_source(f"tls_{name}") for name in TLS_FILES}
    if tls is None or (cluster.tls and click.core.ParameterSource.COMMANDLINE not in sources):
        return
    if _targets(tls.files()) == _targets(cluster.tls):
        cluster.tls = tls.files()  # Up to 0.8, the plan had the targets of links instead of the links.
        return
    if any(process.running for process in cluster.members):
        has = "with other TLS files" if cluster.tls else "without TLS"
        raise Failed(
            f"the cluster in {cluster.directory} runs {has}: stop it with `shardkv down`, then run `up` with "
            "these options"
        )
    if cluster.cluster and all(name.cluster != cluster.cluster for name in node_names_in(tls.shown())):
        raise Failed(
            f"{tls.cert} is not for the processes of this cluster, {cluster.cluster}: "
            f"`shardkv certs DIRECTORY --cluster {cluster.cluster}` creates a certificate for them"
        )
    cluster.tls = tls.files()


def _targets(files: dict[str, str]) -> dict[str, str]:
    """The files to which these paths lead now."""
    return {name: os.path.realpath(path) for name, path in files.items()}


def _restart_empty(cluster: Cluster, departed: Sequence[Process]) -> list[Process]:
    """Restart departed groups on their empty directories. All shards are served, so no data is missing."""
    for process in departed:
        cluster.start(process)
    for gid in sorted({process.gid for process in departed}):
        addresses = ",".join(cluster.addresses("group", gid))
        click.echo(
            f"group {gid} has left, and its directories are empty, so it begins anew: "
            f"`shardkv admin join {gid} {addresses}` lets it in",
            err=True,
        )
    return list(departed)


def _print_repair_advice(cluster: Cluster, lost: Sequence[Process]) -> None:
    for line in repair_advice(cluster, lost):
        click.echo(line, err=True)


def _wait_ready(
    cluster: Cluster,
    started: list[Process],
    interrupted: Callable[[], bool],
    admitted: set[int],
    output: str = "table",
) -> tuple[Overview, list[Change]]:
    """Run `wait_ready` with a progress display. Raises Failed.

    Returns the overview, and the changes of the map that added groups to an existing cluster.
    """

    changes: list[Change] = []
    progress = ProgressLine(output)
    quiet_until = time.monotonic() + QUIET_SECONDS

    def on_poll(overview: Overview) -> None:
        if changes or time.monotonic() >= quiet_until:
            show_waiting(progress, overview, is_starting=all(process.running for process in cluster.members))

    async def on_join(session: Session, num: int) -> None:
        with ProgressLine(output) as splitting:
            last = await spread_shards(session, num, SPLIT_SECONDS, SPLIT_SECONDS, splitting.show, warn)
        changes.extend(await session.changes_between(num - 1, last, READY_TIMEOUT_SECONDS))
        if output != "json":
            print_changes(changes)

    with progress:
        overview = with_session(
            _controllers(cluster),
            lambda session: wait_ready(session, cluster, started, interrupted, admitted, on_poll, on_join),
        )
    return overview, changes


def _controllers(cluster: Cluster) -> str:
    return ",".join(cluster.addresses("controller", 0))


def _monitor(cluster: Cluster, interrupted: Callable[[], bool]) -> None:
    """Report processes that exit, until Ctrl-C. Another `up` can restart them."""
    monitor = ExitMonitor(cluster)
    while not interrupted():
        time.sleep(POLL_SECONDS)
        for line in monitor.poll():
            click.echo(line, err=True)
        sys.stdout.flush()


# ---- The output of `up` once the cluster serves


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
    return [f"{scheme}://{process.web}/" for process in cluster.processes if process.web]


def _proxy_urls(cluster: Cluster) -> dict[str, list[str]]:
    """The URLs of the cluster's proxies, by role."""
    return {
        role: [kind.url(address, bool(cluster.tls)) for address in cluster.addresses(role, 0)]
        for role, kind in PROXIES.items()
    }
