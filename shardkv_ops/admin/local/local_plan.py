"""Turns the options of `shardkv up` into the plan of a new or an existing local cluster.

The *plan* is the cluster's list of processes and their addresses, which the manifest cluster.json stores. An
existing cluster can gain groups and proxies, and change its TLS files and its use of read leases. Any other
difference from the options is rejected before anything is written.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Literal

from shardkv.wire.security.auth import node_names_in
from shardkv.wire.security.tls import Tls
from shardkv.wire.util.address import split_address
from shardkv.wire.util.extras import SERVER_PACKAGES, install_advice
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.local.startup import check_versions
from shardkv_ops.local.adoption import find_restarted
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.processes import Process
from shardkv_ops.local.search import find_serve_processes
from shardkv_ops.local.supervision import PlanOptions, extend_plan
from shardkv_ops.process.file_names import IDENTITY
from shardkv_ops.process.secret_file import MANIFEST

MAX_PROCESSES = 500  # The largest cluster on one machine.
Listener = Literal["web", "metrics"]  # Each is both a field of `Process` and an option of `shardkv serve`.


class TooManyProcesses(Exception):
    """The options ask for a larger cluster than one machine may run."""


@dataclass(frozen=True, kw_only=True)
class TlsOptions:
    """How to find the TLS files. The functions can fail, so each is called only if its result is needed."""

    find_given: Callable[[], Tls | None]  # This returns the files from the command line or the environment.
    find_for_new_cluster: Callable[[], Tls | None]  # This falls back to the files of the cluster in ./data.
    is_on_command_line: bool


def prepare_plan(data: Path, options: PlanOptions, tls: TlsOptions, notify: Callable[[str], None]) -> Cluster:
    """Load or create the cluster in `data`, add the requested processes to its plan, and save it.

    Nothing is written if the checks fail. Raises Failed, ClusterError, TooManyProcesses.
    """
    _check_packages(options)
    if (data / MANIFEST).exists():
        cluster = Cluster.load(data)
        check_versions(cluster)
        find_restarted(cluster)
        # A copy must not even start a replica whose port is free, which would join the original with old data.
        if (foreign := cluster.find_foreign_server(cluster.members)) is not None:
            raise Failed(cluster.describe_foreign_server(foreign))
        options = _reconcile_options(cluster, options)
        _switch_tls(cluster, tls)
        if cluster.ephemeral and not options.ephemeral:
            notify(
                f"shardkv: the cluster in {data} began with --ephemeral, so stopping it deletes its data. For "
                "a persistent cluster, stop this one first, or choose another --data"
            )
    else:
        cluster = _new_cluster(data, options, tls)
    _switch_read_lease(cluster, options.read_lease, notify)
    _check_size(cluster, options)
    extend_plan(cluster, options)
    cluster.save()
    _check_listeners(cluster, "web", options.web_port, notify)
    _check_listeners(cluster, "metrics", options.metrics_port, notify)
    return cluster


def lacks_listener(process: Process, listener: Listener) -> bool:
    """Whether the process was started before the plan gave it this listener, and still runs."""
    return process.running and any(not each.option(listener) for each in find_serve_processes([process.pid]))


def _check_listeners(
    cluster: Cluster, listener: Listener, port: int | None, notify: Callable[[str], None]
) -> None:
    """Warn if --web-port or --metrics-port has no effect, or none yet."""
    planned = [process for process in cluster.processes if getattr(process, listener)]
    if port is None or not planned:
        return
    ports = [split_address(getattr(process, listener))[1] for process in planned]
    if port not in ports:
        notify(
            f"shardkv: --{listener}-port {port} is ignored: the cluster keeps its ports from {min(ports)} on"
        )
    if any(lacks_listener(process, listener) for process in planned):
        notify(
            f"shardkv: --{listener}-port has no effect on running processes until they restart: stop the "
            "cluster, and run `shardkv up` again"
        )


def _check_packages(options: PlanOptions) -> None:
    """Raise an error if a process would exit at once because a package is missing."""
    for package in sorted(SERVER_PACKAGES):
        if find_spec(package) is None:
            raise ModuleNotFoundError(f"no package {package}", name=package)
    for option, port in (("--web-port", options.web_port), ("--http-port", options.http_port)):
        if port is not None and find_spec("aiohttp") is None:
            raise Failed(f"{option} needs the package aiohttp: {install_advice('web')}")


def _check_size(cluster: Cluster, options: PlanOptions) -> None:
    if options.groups == len(cluster.gids()):
        return  # No group is added, so `options.replicas` does not apply.
    requested = options.controllers + options.groups * options.replicas
    if requested > max(MAX_PROCESSES, len(cluster.processes)):
        raise TooManyProcesses(
            f"{options.groups} groups of {options.replicas} and {options.controllers} controllers are "
            f"{requested:,} processes: on one machine, a cluster has at most {MAX_PROCESSES}"
        )


def _new_cluster(data: Path, options: PlanOptions, tls_options: TlsOptions) -> Cluster:
    if (data / IDENTITY).exists():
        raise Failed(
            f"{data} has the data of one replica: give the directory of its whole cluster, or a new one"
        )
    shards = options.shards or options.groups
    cluster = Cluster(data, shards=shards, ephemeral=options.ephemeral, auto=options.auto)
    tls = tls_options.find_for_new_cluster()
    if tls is not None:
        cluster.tls = tls.files()
        cluster.cluster = next((name.cluster for name in node_names_in(tls.shown())), "")
    return cluster


def _reconcile_options(cluster: Cluster, options: PlanOptions) -> PlanOptions:
    """Check the options against an existing cluster, and return them with its values instead of the defaults.

    The given options may add groups. Any other difference raises Failed.
    """
    if "auto" in options.given and options.auto != cluster.auto:
        raise Failed(
            f"the cluster in {cluster.directory} began with --auto {cluster.auto}: "
            f"`shardkv admin auto {options.auto}` changes it while the cluster runs"
        )
    controllers = len(cluster.addresses("controller", 0))
    groups = len(cluster.gids())
    sizes = sorted({len(cluster.addresses("group", gid)) for gid in cluster.gids()})
    first_port = split_address(cluster.processes[0].address)[1] if cluster.processes else options.port
    grows = "groups" in options.given and options.groups > groups
    # Each option has its requested value, the cluster's value, and whether they are compatible. New groups may
    # have a size and ports of their own.
    comparisons: dict[str, tuple[object, object, bool]] = {
        "controllers": (options.controllers, controllers, options.controllers == controllers),
        "groups": (options.groups, groups, options.groups >= groups),
        "replicas": (options.replicas, " and ".join(map(str, sizes)), options.replicas in sizes or grows),
        "shards": (options.shards, cluster.shards, options.shards == cluster.shards),
        "port": (options.port, first_port, options.port in (0, first_port) or grows),
        "ephemeral": (options.ephemeral, cluster.ephemeral, options.ephemeral == cluster.ephemeral),
    }
    differences = [
        f"--{name} {requested} (the cluster has {actual})"
        for name, (requested, actual, is_compatible) in comparisons.items()
        if name in options.given and not is_compatible
    ]
    if differences:
        raise Failed(
            f"the cluster in {cluster.directory} differs from your options: {'; '.join(differences)}. "
            "Leave these options out to start the cluster as it is, or choose another --data"
        )
    return replace(
        options,
        controllers=controllers,
        groups=options.groups if grows else groups,
        port=options.port if "port" in options.given else first_port,
    )


def _switch_read_lease(cluster: Cluster, read_lease: bool | None, notify: Callable[[str], None]) -> None:
    if read_lease is None or read_lease == cluster.read_lease:
        return
    cluster.read_lease = read_lease
    if any(process.running for process in cluster.members):
        now = "without" if read_lease else "with"
        notify(f"the processes that run already go on {now} `--read-lease` until they restart")


def _switch_tls(cluster: Cluster, options: TlsOptions) -> None:
    """Switch a stopped cluster to the TLS files that the options name. Changes nothing if it raises Failed.

    If the cluster uses TLS already, files from the environment are only for this command's own connections.
    """
    tls = options.find_given()
    if tls is None or (cluster.tls and not options.is_on_command_line):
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
