"""The commands that run one process in the foreground: a controller or a group's replica."""

import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from shardkv.raft import ReplicaOptions
from shardkv.shardctrler.balance.modes import DRY_RUN, MODES
from shardkv.wire.kv.frames import Limits
from shardkv.wire.rpc.resolver import is_ip_address, is_loopback, resolve_blocking
from shardkv.wire.security.other_machines import HOW_TO_OPEN, OPEN_VARIABLE
from shardkv.wire.util.address import single_address, split_address, split_addresses
from shardkv_ops.admin.errors import Failed
from shardkv_ops.cli.shared.common import (
    LazyGroup,
    NonEmptyPath,
    Number,
    handle_errors,
    output_option,
    parsed_with,
)
from shardkv_ops.cli.shared.options import find_tls, tls_options
from shardkv_ops.cli.shared.output import warn
from shardkv_ops.cli.shared.server_options import (
    CACHE_MB,
    config_option,
    log_format_option,
    log_level_option,
    max_key_bytes_option,
    max_value_bytes_option,
    read_lease_option,
    replace_leader_option,
    reserve_mb_option,
    scrub_rate_option,
    web_host_option,
    web_open_option,
)
from shardkv_ops.process.child import abandoned_from_node, founding_from_node, handoff_from_node
from shardkv_ops.process.options import ProcessOptions
from shardkv_ops.process.secret_file import SECRET, local_cluster_secret_file
from shardkv_ops.process.serving.run import CannotServe, run

PROXY_COMMANDS = {"http": "shardkv_addons.http.cli:http", "redis": "shardkv_addons.resp.cli:redis"}
LOOKUP_SECONDS = 30.0  # A host that does not resolve in this time does not count as loopback.


@click.group(cls=LazyGroup, lazy=PROXY_COMMANDS, context_settings={"auto_envvar_prefix": "SHARDKV"})
def serve() -> None:
    """Run one process in the foreground, until SIGTERM.

    Every option can also be set in a TOML file (--config) or in the environment: --log-format of
    `serve group` as SHARDKV_GROUP_LOG_FORMAT. If an option's variable has another name, a warning gives it. The
    command exits if the file has an unknown option, or if the data directory belongs to another replica.

    A group's replica does not start if `ulimit -v` is below 512 MiB or `ulimit -d` is below 200 MiB. For a
    controller, these minimums are 256 MiB and 80 MiB.

    \b
    Example:
      shardkv serve redis --port 6379
    """


_parse_address = parsed_with(lambda value: single_address(value) if value else "")


def _replica_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that controllers and groups share."""
    for option in (
        handle_errors,
        output_option,
        click.option(
            "--id",
            "replica",
            type=Number(),
            required=True,
            help=(
                "Number of this replica: its position in --peers, from 1. With --join, a number that the "
                "group has never used."
            ),
        ),
        click.option(
            "--peers",
            callback=parsed_with(lambda value: split_addresses(value) if value else ()),
            default="",
            metavar="HOST:PORT,…",
            help="Addresses of the group's first replicas, in order.",
        ),
        click.option(
            "--join",
            "joins_as",
            callback=_parse_address,
            default="",
            metavar="HOST:PORT",
            help=(
                "Address of this replica, if it joins an existing group. Use this instead of --peers; `admin "
                "member` then adds the replica."
            ),
        ),
        click.option(
            "--data",
            type=NonEmptyPath(path_type=Path, file_okay=False),
            required=True,
            help="Data directory of this replica.",
        ),
        click.option(
            "--listen",
            callback=_parse_address,
            default="",
            metavar="HOST:PORT",
            help="Address to listen on, if it differs from the one in --peers.",
        ),
        click.option("--ephemeral/--no-ephemeral", help="Keep the data in memory instead of RocksDB."),
        click.option(
            "--preferred-leader",
            type=click.IntRange(0, 1 << 31),
            default=0,
            metavar="ID",
            help=(
                "Number of the replica that should lead whenever it can, such as the one near most callers. "
                "Give all replicas of the group the same. 0: any."
            ),
        ),
        read_lease_option,
        replace_leader_option,
        reserve_mb_option,
        click.option(
            "--metrics",
            callback=_parse_address,
            default="",
            metavar="HOST:PORT",
            help="Address to serve Prometheus metrics on.",
        ),
        click.option(
            "--audit-log",
            "audit",
            type=click.Choice(["file", "stderr"]),
            default="file",
            show_default=True,
            help="Where to write the audit log: audit.log in the data directory, or stderr.",
        ),
        log_format_option,
        log_level_option,
        config_option,
        click.option(
            "--secret-file",
            type=NonEmptyPath(path_type=Path, exists=True, dir_okay=False),
            help=(
                "File with the cluster's secret, by which processes without certificates recognize each "
                "other. If --data is in the directory of a cluster of `shardkv up`, the default is that "
                "cluster's secret. Otherwise a group uses SHARDKV_SECRET_FILE."
            ),
        ),
        click.option(
            "--no-access-control/--require-protection",
            envvar=OPEN_VARIABLE,
            help=(
                "Listen beyond loopback even without TLS or a secret, so that anyone who reaches this process "
                f"can do everything. {OPEN_VARIABLE}=1 does the same."
            ),
        ),
        tls_options,
    ):
        command = option(command)
    return command


def _process_options(given: dict[str, Any], **more: Any) -> ProcessOptions:
    """Convert the command's parameters to the options of a process."""
    # A running server prints no document, so `-o` affects only how `main` reports a failure.
    given.pop("output")
    reserve_mb = given.pop("reserve_mb")
    raft = ReplicaOptions.with_leases() if given.pop("read_lease") else ReplicaOptions()
    if given.pop("replace_leader") == "hung":
        raft = raft.keeping_slow_leaders()
    given["secret_file"] = given["secret_file"] or local_cluster_secret_file(given["data"])
    given["founding"] = founding_from_node()
    given["abandoned"] = abandoned_from_node()
    given["handoff"] = handoff_from_node()
    return ProcessOptions(**given, **more, reserve_bytes=reserve_mb << 20, raft=raft)


def _run(options: ProcessOptions) -> None:
    if bool(options.peers) == bool(options.joins_as):
        raise click.UsageError("give either --peers, or --join for a replica that joins an existing group")
    if options.peers and options.replica > len(options.peers):
        raise click.UsageError(
            f"--id is {options.replica}, but the number of addresses in --peers is {len(options.peers)}"
        )
    tls = find_tls()
    if tls is None and options.secret_file is None:
        _warn_of_unused_secret(options.data)
        if not options.no_access_control:
            _require_loopback(options.listen or options.address)
    try:
        run(replace(options, tls=tls))
    except CannotServe as error:
        raise Failed(str(error), kind=error.kind) from None


def _require_loopback(address: str) -> None:
    """Refuse an address that other machines may reach. A machine's own name may resolve to loopback."""
    host, _ = split_address(address)
    ips = [host] if is_ip_address(host) or is_loopback(host) else resolve_blocking(host, LOOKUP_SECONDS)
    if not ips or not all(map(is_loopback, ips)):
        raise Failed(
            f"{address} is not a loopback address, so this process needs TLS (`shardkv certs`) or a "
            f"--secret-file. To let other machines do everything without them, use {HOW_TO_OPEN}",
            kind="CannotStart",
        )


def _warn_of_unused_secret(data: Path) -> None:
    """Using such a secret unasked would cut a restarted replica off from peers that run without it."""
    advice = "so this process has no secret: give --secret-file"
    beside = data.resolve().parent / SECRET
    if os.environ.get("SHARDKV_SECRET_FILE"):
        warn(f"shardkv: SHARDKV_SECRET_FILE is ignored by a controller, {advice}")
    elif os.path.exists(beside):
        warn(f"shardkv: {beside} is ignored outside a cluster of `shardkv up`, {advice}")


@serve.command()
@_replica_options
@click.option("--cluster", default="shardkv", show_default=True, help="Id of the cluster.")
@click.option(
    "--shards",
    type=click.IntRange(1, 4096),
    default=8,
    show_default=True,
    help="Number of shards to begin with.",
)
@click.option(
    "--auto",
    type=click.Choice(MODES),
    default=DRY_RUN,
    show_default=True,
    help="Whether a new cluster splits, merges and moves shards by itself. `admin auto` changes it later.",
)
@click.option(
    "--web", callback=_parse_address, default="", metavar="HOST:PORT", help="Address to serve the web page on."
)
@web_host_option
@web_open_option
def controller(shards: int, **options: Any) -> None:
    """Run a replica of the shard controller.

    \b
    Example, on the first of three machines:
      shardkv serve controller --id 1 --peers c1:7400,c2:7400,c3:7400 \\
        --data /srv/shardkv --secret-file data/secret
    """
    _run(_process_options(options, initial_shards=shards))


@serve.command()
@_replica_options
@click.option(
    "--cluster", default="", help="Id of the cluster. By default the replica gets it from the controllers."
)
@click.option("--gid", type=Number(), required=True, help="Number of the group.")
@click.option(
    "--controllers",
    callback=parsed_with(split_addresses),
    required=True,
    envvar="SHARDKV_CONTROLLERS",
    metavar="HOST:PORT,…",
    help="Addresses of the controllers.",
)
@max_key_bytes_option
@max_value_bytes_option
@scrub_rate_option
@click.option(
    "--cache-mb", type=CACHE_MB, default=64, show_default=True, help="Memory in MiB for caching data from disk."
)
def group(max_key_bytes: int, max_value_bytes: int, scrub_rate: int, cache_mb: int, **options: Any) -> None:
    """Run a replica of a group. `admin join` adds the group to the cluster.

    All processes of a cluster need the same --secret-file, or TLS certificates. `shardkv up` writes its secret
    to data/secret: copy that file to the new machines.

    \b
    Example, on the first of three machines:
      shardkv serve group --gid 1 --id 1 --peers g1:7400,g2:7400,g3:7400 \\
        --controllers c1:7400,c2:7400,c3:7400 --data /srv/shardkv \\
        --secret-file data/secret
    """
    exported = os.environ.get("SHARDKV_SECRET_FILE")  # `shardkv up` prints this variable for users to export.
    if exported and not options["secret_file"] and not local_cluster_secret_file(options["data"]):
        options["secret_file"] = Path(exported)
    frame_bytes = max(Limits().frame_bytes, 4 * max_value_bytes)
    limits = Limits(max_key_bytes, max_value_bytes, frame_bytes)
    _run(
        _process_options(
            options, limits=limits, scrub_bytes_per_second=scrub_rate << 20, cache_bytes=cache_mb << 20
        )
    )
