"""Plans, starts and stops the processes of a cluster on this machine.

Each process has its own directory with its log file, so that any process can be killed and restarted alone.
"""

import itertools
import os
import secrets
import shlex
import signal
from contextlib import suppress
from pathlib import Path

from shardkv.wire.util.address import split_address
from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.file_permissions import make_directory
from shardkv_ops.local.errors import ClusterError
from shardkv_ops.local.manifest import Manifest
from shardkv_ops.local.ports import (
    check_free,
    unused_addresses,
)
from shardkv_ops.local.processes import (
    PROXIES,
    Process,
    children,
    send_signal,
    wait_exited,
)
from shardkv_ops.local.search import ServeProcess, find_serve_processes
from shardkv_ops.process.child import STOP_SECONDS, exit_reason, portable_environment, serve_command, spawn
from shardkv_ops.process.file_names import IDENTITY


class Cluster(Manifest):
    """The plan of a local cluster, as stored in its manifest, with methods to start and stop its processes."""

    # ---- Other clusters at the same addresses

    def find_foreign_server(self, processes: list[Process]) -> ServeProcess | None:
        """A server at the address of one of `processes` whose data is another cluster's, or deleted."""
        by_address = {process.address: process for process in processes}
        pids = [process.pid for process in processes] if all(process.running for process in processes) else None
        for found in find_serve_processes(pids):
            if (own := by_address.get(found.address)) is not None:
                home = Path(found.data).parent
                is_foreign = self._is_other_cluster(home) or not os.path.exists(home)
                # A server in a container is listed too, but it has the address in another network.
                if is_foreign and (found.pid == own.pid if own.running else own.listens):
                    return found
        return None

    def describe_foreign_server(self, server: ServeProcess) -> str:
        """Say which cluster runs in place of this one, and how to stop it."""
        home = Path(server.data).parent
        text = f"the cluster at {server.address} runs on the data in {home}, not in {self.directory.resolve()}"
        holder = home
        if not os.path.exists(home):
            # Our manifest has its pids after a move to another file system, but not if it is an older copy.
            holder = self.directory
            pids = self._find_pids_beside(server)
            if not pids <= {process.pid for process in self.processes}:
                kill = f"kill {' '.join(map(str, sorted(pids)))}"
                return f"{text}. `shardkv down` does not know all of its processes: `{kill}` stops them"
        return f"{text}: `shardkv down --data {shlex.quote(str(holder))}` stops it"

    def _find_pids_beside(self, server: ServeProcess) -> set[int]:
        """The pids of the replicas in the same cluster and directory as `server`, and of their proxies."""
        home, cluster_id = Path(server.data).parent, server.option("cluster")
        running = list(find_serve_processes())
        replicas = {
            each.address: each.pid
            for each in running
            if each.option("cluster") == cluster_id and Path(each.data).parent == home
        }
        proxy_ports = {str(split_address(each.address)[1]) for each in self.processes if each.role in PROXIES}
        proxies = {
            each.pid
            for each in running
            if each.option("port") in proxy_ports and replicas.keys() & each.option("controllers").split(",")
        }
        return {server.pid, *replicas.values(), *proxies}

    # ---- Planning

    def plan(self, controllers: int, groups: int, replicas: int, port: int) -> None:
        """Add missing processes to the plan. Existing ones keep their address and data."""
        if not self.cluster:
            self.cluster = secrets.token_hex(8)
        wanted = [("controller", 0, n) for n in range(controllers)]
        wanted += [("group", gid, n) for gid in range(1, groups + 1) for n in range(replicas)]
        known = {(process.role, process.gid) for process in self.processes}
        unused = unused_addresses(
            port, {at for each in self.processes for at in (each.address, each.metrics, each.web)}
        )
        for role, gid, index in wanted:
            if (role, gid) in known:
                continue  # An existing Raft group keeps its size.
            name = f"controller-{index}" if role == "controller" else f"group-{gid}-{index}"
            data = str((self.directory / name).resolve())
            self.processes.append(Process(role, gid, index, next(unused), 0, data))

    def plan_metrics(self, port: int) -> None:
        """Give a metrics port, from `port` upwards, to each replica that has none, for its next start."""
        unused = unused_addresses(port, {process.metrics for process in self.processes})
        for process in self.processes:
            if not process.metrics and process.role not in PROXIES:
                process.metrics = next(unused)

    def plan_web(self, port: int) -> None:
        """Give a web port, from `port` upwards, to each controller that has none, for its next start."""
        unused = unused_addresses(port, {process.web for process in self.processes})
        for process in self.processes:
            if process.role == "controller" and not process.web:
                process.web = next(unused)

    def plan_proxy(self, role: str, port: int) -> None:
        """Add a "redis" or "http" proxy at this port. Raises ClusterError if one is running at another port."""
        address = f"127.0.0.1:{port}"
        for proxy in [process for process in self.processes if process.role == role]:
            if proxy.address == address:
                return
            if proxy.running:
                raise ClusterError(
                    f"{PROXIES[role].protocol} clients are served at {proxy.address}: stop the cluster before "
                    "you choose another port"
                )
            self.processes.remove(proxy)
        self.processes.append(Process(role, 0, 0, address, 0, str((self.directory / role).resolve())))

    # ---- Starting and stopping

    def command(self, process: Process) -> list[str]:
        """The command line that starts `process`. A user may type it too."""
        if process.started_as:
            return process.started_as
        command = serve_command(process.role)
        tls = [option for name, path in self.tls.items() for option in (f"--tls-{name}", path)]
        if process.role in PROXIES:
            port = str(split_address(process.address)[1])
            return [*command, "--port", port, "--controllers", ",".join(self.addresses("controller", 0)), *tls]
        # --peers lists the initial members, even if some have been replaced since, because it must never change
        # (`directory/identity.py`).
        peers = ",".join(
            each.address
            for each in self.processes
            if (each.role, each.gid) == (process.role, process.gid) and not each.started_as
        )
        membership = ["--join", process.address] if _joined_later(process) else ["--peers", peers]
        options = ["--id", str(process.index + 1), *membership, "--data", process.data]
        options += ["--cluster", self.cluster]
        if process.role == "controller":
            options += ["--shards", str(self.shards), "--auto", self.auto]
        else:
            options += ["--gid", str(process.gid), "--controllers", ",".join(self.addresses("controller", 0))]
        if process.listen:
            options += ["--listen", process.listen]
        if self.secret_file.exists():
            options += ["--secret-file", str(self.secret_file)]
        options += tls
        if process.metrics:
            options += ["--metrics", process.metrics]
        if process.web:
            options += ["--web", process.web]
        if self.ephemeral:
            options.append("--ephemeral")
        if self.read_lease:
            options.append("--read-lease")
        return [*command, *options]

    def start(self, process: Process) -> None:
        """Start a stopped process. Raises ClusterError if its port is in use or the plan cannot be saved."""
        check_free([process.listen or process.address], "stop that program, because a cluster keeps its ports")
        data = Path(process.data)
        make_directory(data)
        if process.started_as or process.role in PROXIES:
            child = spawn(self.command(process), data, process.started_in or None)
        else:
            # After a move, absolute paths lead nowhere, or into the cluster that has taken our place. Scripts
            # find a process by them, so they stay in the command line, and relative ones override them.
            home, command = self.directory.resolve(), self.command(process)
            for option, value in list(itertools.pairwise(command)):
                if option in ("--data", "--secret-file") and Path(value).is_relative_to(home):
                    command += [option, str(Path(value).relative_to(home))]
            child = spawn(command, data, home, portable_environment())
        process.pid, process.stopping = child.pid, False
        children[child.pid] = child
        self.save()

    def start_all(self) -> list[Process]:
        """Start all processes that are down and have their data. Returns those that were started."""
        down = [process for process in self.members if not process.running and not process.is_lost]
        for process in down:
            self.start(process)
        return down

    def start_left(self, gid: int) -> list[Process]:
        """Start a group that was stopped after it had left. Returns the processes that were started.

        If all of its directories are empty, it begins anew.
        """
        self.left.remove(gid)
        replicas = self.replicas("group", gid)
        intact = [process for process in replicas if not process.is_lost]
        down = [process for process in intact or replicas if not process.running]
        for process in down:
            self.start(process)
        self.save()
        return down

    @property
    def is_in_default_directory(self) -> bool:
        """Whether commands find this cluster without options."""
        # `resolve` would fail if the working directory has been deleted.
        return os.path.exists("data") and self.directory.resolve() == Path("data").resolve()

    def stop_command(self, gid: int) -> str:
        """The command with which a user stops a group that has left."""
        data = [] if self.is_in_default_directory else ["--data", str(self.directory)]
        return shlex.join(["shardkv", "down", "--group", str(gid), *data])

    def kill(self, process: Process) -> None:
        """Send SIGKILL, and wait until the process has ended."""
        send_signal(process, signal.SIGKILL)
        wait_exited([process], STOP_SECONDS)

    def stop_all(self) -> int:
        """Stop every process. Returns how many were running."""
        return self.stop(self.processes)

    def stop(self, processes: list[Process]) -> int:
        """Send SIGTERM, then SIGKILL to those that do not end. Returns how many were running."""
        running = [process for process in processes if process.running]
        for process in running:
            process.stopping = True
        if running:
            self._save_if_possible()  # An `up` in another terminal may be monitoring the cluster.
        for process in running:
            send_signal(process, signal.SIGTERM)
        for process in wait_exited(running, STOP_SECONDS):
            self.kill(process)
        for process in processes:
            process.pid, process.stopping = 0, False
        self._save_if_possible()
        return len(running)

    def _save_if_possible(self) -> None:
        """Save the plan, ignoring errors: processes must stop even with a full disk or a missing directory."""
        with suppress(ClusterError):
            self.save()

    def exit_reason(self, process: Process) -> str:
        """Why a process exited: a signal, or the last line of its log, which probably gives the reason."""
        child = children.get(process.pid)
        status = child.poll() if child is not None else None
        return exit_reason(status, Path(process.data), "fewer --groups or --replicas need less")


def _joined_later(process: Process) -> bool:
    """Whether a user has re-added an initial member with --join, after `recover` had removed it."""
    try:
        identity = parse_json((Path(process.data) / IDENTITY).read_bytes())
        return isinstance(identity, dict) and identity.get("first_members") == {}
    except OSError, ValueError:
        return False  # Either the replica is new, or the file is corrupt, which the replica reports itself.
