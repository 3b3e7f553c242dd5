"""Process supervision for `shardkv up`: plans the processes of a local cluster, monitors them, and cleans up.

Unlike a supervisor such as systemd, it only reports a process that exits, and never restarts it.
"""

import os
import shlex
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from shardkv.wire.util.file_permissions import make_directory, restrict_permissions
from shardkv_ops.local.cluster import Cluster
from shardkv_ops.local.ephemeral_files import delete_own_files, record_earlier_files
from shardkv_ops.local.errors import ClusterError
from shardkv_ops.local.ports import check_free, free_port_base
from shardkv_ops.local.processes import HTTP_PROXY, PROXIES, REDIS_PROXY, Process
from shardkv_ops.process.secret_file import MANIFEST, SECRET

LISTEN_TIMEOUT_SECONDS = 10.0  # How long a new process gets to start listening, or to exit with an error.


@dataclass(frozen=True, kw_only=True)
class PlanOptions:
    """The options of `shardkv up` that shape the cluster. Its help describes them."""

    controllers: int
    groups: int
    replicas: int
    shards: int | None
    auto: str
    port: int
    metrics_port: int | None
    web_port: int | None
    redis_port: int | None
    http_port: int | None
    ephemeral: bool
    read_lease: bool | None
    # The names of the options that the user has given. The defaults of the others are only for a new cluster.
    given: frozenset[str]


def extend_plan(cluster: Cluster, options: PlanOptions) -> None:
    """Add the missing processes to the plan, and create the cluster's directory and secret.

    Raises ClusterError, before anything is written, if a new port is in use, or if an ephemeral cluster would
    start on the data of another.
    """
    existing, data = list(cluster.processes), cluster.directory
    port = options.port or free_port_base(options.controllers + options.groups * options.replicas)
    cluster.plan(options.controllers, options.groups, options.replicas, port)
    if options.metrics_port is not None:
        cluster.plan_metrics(options.metrics_port)
    if options.web_port is not None:
        cluster.plan_web(options.web_port)
    if options.redis_port is not None:
        cluster.plan_proxy(REDIS_PROXY, options.redis_port)
    if options.http_port is not None:
        cluster.plan_proxy(HTTP_PROXY, options.http_port)
    new = [process for process in cluster.processes if process not in existing]
    check_free(process.address for process in new if process.role not in PROXIES)
    for role in PROXIES:
        check_free((process.address for process in new if process.role == role), option=f"--{role}-port")
    check_free((process.metrics for process in new), option="--metrics-port")
    check_free((process.web for process in new), option="--web-port")
    if cluster.ephemeral:
        new_directories = {Path(each.data) for each in new} - {Path(each.data) for each in existing}
        record_earlier_files(cluster, sorted(new_directories))
        if not existing and cluster.secret_file.exists():
            cluster.earlier_files.append(SECRET)
    make_directory(data)
    # Each process restricts the permissions of its own directory.
    for path in (data, data / MANIFEST, data / SECRET):
        restrict_permissions(path, deep=False)
    cluster.make_secret()


def stop_started(cluster: Cluster, started: Sequence[Process], admitted: Collection[int]) -> str:
    """Undo a failed start by stopping `started`. Returns a note about the groups that keep running, if any.

    A group in `admitted` has joined and may own shards by now, so it keeps running, unless no controller would
    be left for it.
    """
    has_controllers = any(
        process.role == "controller" and process not in started for process in cluster.members
    )
    kept = sorted({process.gid for process in started} & set(admitted)) if has_controllers else []
    cluster.stop([process for process in started if process.gid not in kept])
    named = ", ".join(f"group {gid}" for gid in kept)
    verb = "goes" if len(kept) == 1 else "go"
    return f"\n{named} may have shards by now, and {verb} on: see `shardkv admin status`" if kept else ""


def delete_if_ephemeral(cluster: Cluster) -> None:
    """Delete the files that an ephemeral cluster has created, after it has stopped."""
    if cluster.ephemeral:
        delete_own_files(cluster)


def is_stopped_by_command(cluster: Cluster) -> bool:
    """Whether another command has begun to stop all the processes that `cluster` has started or found."""
    if not any(process.pid for process in cluster.members):
        return False
    try:
        remaining = [process for process in Cluster.load(cluster.directory).members if process.pid]
    except ClusterError:  # `down` deletes the manifest of an ephemeral cluster.
        remaining = []
    if remaining:
        return all(process.stopping for process in remaining)
    return not any(process.running for process in cluster.members)


def describe_exits(cluster: Cluster, ended: list[Process]) -> list[str]:
    """Return one line for each process that has exited, with the reason from its log."""
    return [f"{process.role} at {process.address} ended: {cluster.exit_reason(process)}" for process in ended]


def wait_listening(started: list[Process]) -> list[Process]:
    """Wait until each process listens or has exited. Returns those that have exited."""
    deadline = time.monotonic() + LISTEN_TIMEOUT_SECONDS
    waiting = list(started)
    # A process that replays a long log may still be starting at the deadline.
    while waiting and time.monotonic() < deadline:
        waiting = [process for process in waiting if process.running and not process.listens]
        time.sleep(0.05)
    return [process for process in started if not process.running]


class ExitMonitor:
    """Reports each process that exits, once. Processes that a command stops are not reported one by one."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._reported_pids: set[int] = set()
        self.is_running = True  # Whether any process ran, or was being stopped, at the last poll.
        self.is_stopped = False  # Whether a command has stopped them all.
        # The last error from reading the manifest, kept so that it is reported only once.
        self._last_error = ""

    def poll(self) -> list[str]:
        """Return the messages about what has happened since the last poll."""
        cluster = self._cluster
        home = next(cluster.running_directories(), cluster.directory)
        if os.path.exists(home / MANIFEST) and home.resolve() != cluster.directory.resolve():
            cluster.directory = home  # The directory has been moved.
        try:
            saved = Cluster.load(cluster.directory)
            if saved.cluster != cluster.cluster:
                raise ClusterError(f"{cluster.directory} has another cluster now")
            cluster.processes, cluster.left, cluster.tls = saved.processes, saved.left, saved.tls
            cluster.earlier_files = saved.earlier_files
        except ClusterError as error:
            # The directory may have been removed. The processes must still be stopped on Ctrl-C.
            self.is_running = any(process.running for process in cluster.processes)
            self.is_stopped = not self.is_running  # `down` deletes the manifest of an ephemeral cluster.
            is_new, self._last_error = self.is_running and str(error) != self._last_error, str(error)
            return [f"{error}. Ctrl-C stops the processes that were started"] if is_new else []
        restart_hint = f"`shardkv up --data {shlex.quote(str(cluster.directory))} --detach` starts"
        ended = [
            process
            for process in cluster.members
            if process.pid and not (process.running or process.stopping or process.pid in self._reported_pids)
        ]
        self._reported_pids |= {process.pid for process in ended}
        lines = [f"{line}; {restart_hint} it again" for line in describe_exits(cluster, ended)]
        self.is_running = any(process.running or process.stopping for process in cluster.members)
        is_stopped = not any(process.pid for process in cluster.members)
        if is_stopped and not self.is_stopped:
            lines.append(f"another command has stopped the cluster; {restart_hint} it again")
        self.is_stopped = is_stopped
        return lines
