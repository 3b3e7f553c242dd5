"""A local cluster for `shardkv up`: plans, starts and stops the processes of a cluster on this machine.

The manifest, DIR/cluster.json, holds the plan and the current state of every process. The whole file is
replaced whenever a process starts. Each process has its own directory with its log file, so that any process
can be killed and restarted separately.

DIR may be renamed at any time. Replicas run in it with relative paths, so they move with it. After a rename or
a copy, the paths and pids in the manifest may be outdated, so a process's open files decide to which copy it
belongs.
"""

from __future__ import annotations

import errno
import itertools
import json
import os
import re
import secrets
import shlex
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from shardkv.process.child import STOP_SECONDS, exit_reason, portable_environment, serve_command, spawn
from shardkv.process.file_names import IDENTITY, LOG_FILE
from shardkv.process.secret_file import MANIFEST, SECRET, fresh_secret, write_secrets
from shardkv.raft.file_permissions import make_directory
from shardkv.shardctrler.balance.modes import DRY_RUN
from shardkv.wire.util.address import HTTP_PORT, split_address
from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.error_kind import ErrorWithKind
from shardkv.wire.util.files import replace_file
from shardkv.wire.util.os_errors import describe_os_error
from shardkv.wire.util.platform import MachineLock, command_line, find_processes, open_files
from shardkv.wire.util.text_files import UnreadableText, read_text

MANIFEST_ADVICE = (
    "Restore a copy of the file, or start each replica by hand with `shardkv serve`: the file identity.json "
    "in its directory has its group and number"
)


REDIS_PROXY, HTTP_PROXY = "redis", "http"  # The roles of the proxies, which are not replicas.


class ProxyKind(NamedTuple):
    """How to name and reach the proxies of one role."""

    protocol: str
    default_port: int
    path: str

    def url(self, address: str, has_tls: bool) -> str:
        return f"{self.protocol.lower()}{'s' if has_tls else ''}://{address}{self.path}"


PROXIES = {REDIS_PROXY: ProxyKind("Redis", 6379, "/0"), HTTP_PROXY: ProxyKind("HTTP", HTTP_PORT, "")}


class ClusterError(ErrorWithKind, kind="ClusterError"):
    """The cluster cannot be started or stopped. The text says why in one line."""


class Interrupted(ClusterError, kind="Interrupted"):
    """A signal has interrupted the start of a cluster."""


@dataclass
class Process:
    """One process of the plan, with its addresses, and its pid while it runs (otherwise 0). The field names are
    keys of the manifest.
    """

    role: str
    """Either "controller", "group", "redis" or "http"."""
    gid: int
    """The number of its group, or 0 for a controller or a proxy."""
    index: int
    address: str
    """Its address, as host:port."""
    pid: int
    """Its process id, as of when the `Cluster` was loaded or has started it."""
    data: str
    listen: str = ""  # The address that it binds, if that differs from `address`, as behind a proxy.
    metrics: str = ""  # Its address for Prometheus, if any.
    web: str = ""  # Its address for the web page, if any.
    has_data: bool = False  # Its directory once had an identity, so an empty directory means lost data.
    retired: bool = False  # It is no longer a member of its group.
    stopping: bool = False  # A command is stopping it, so its exit is expected.
    started_as: list[str] = field(default_factory=list)  # The command line, if a user started it by hand.
    started_in: str = ""  # The working directory, if a user started it by hand.

    @property
    def is_lost(self) -> bool:
        """Whether its directory had a replica's data, and is empty or not mounted now."""
        try:
            (Path(self.data) / IDENTITY).stat()
        except OSError as error:  # A file that this user may not see is not lost.
            return self.has_data and isinstance(error, FileNotFoundError | NotADirectoryError)
        return False

    @property
    def running(self) -> bool:
        """Whether this process is running. Another program that has reused its pid does not count."""
        if self.pid <= 0:
            return False
        # For a moment after a child's start, its command line is still empty, and it would look like another
        # program. A child that has exited proves nothing, because a later process may have got its pid.
        child = _children.get(self.pid)
        if child is not None and child.poll() is None:
            return True
        arguments = command_line(self.pid)
        if not arguments:
            return arguments is not None  # A process that is exiting still has its files and its port.
        if self.started_as:
            is_as_planned = arguments == [argument.encode() for argument in self.started_as]
        else:
            own = split_address(self.address)[1] if self.role in PROXIES else self.data
            is_as_planned = str(own).encode() in arguments
        return is_as_planned or any(
            each.address == self.address or each.data == self.data for each in find_serve_processes([self.pid])
        )

    @property
    def listens(self) -> bool:
        """Whether its address accepts connections, as it does once its data is open."""
        try:
            socket.create_connection(split_address(self.listen or self.address), 1.0).close()
        except OSError:
            return False
        return True


@dataclass
class Cluster:
    """The plan of a local cluster, as stored in its manifest, with methods to start and stop its processes."""

    directory: Path
    cluster: str = ""
    shards: int = 8
    ephemeral: bool = False
    auto: str = DRY_RUN  # The balancer's initial mode.
    # The paths of the TLS files by name (cert, key, ca). Empty without TLS.
    tls: dict[str, str] = field(default_factory=dict)
    # Whether leaders serve reads under a lease, without a round trip to the followers.
    read_lease: bool = False
    processes: list[Process] = field(default_factory=list)
    # The groups that have left the shard map and are no longer needed. They stay stopped until they join again.
    left: list[int] = field(default_factory=list)
    # The files that an ephemeral cluster has found in its directory, and so must not delete.
    earlier_files: list[str] = field(default_factory=list)

    # ---- The manifest

    @classmethod
    def load(cls, directory: Path) -> Cluster:
        """Load DIR/cluster.json. Raises ClusterError if it is missing or corrupt."""
        path = directory / MANIFEST
        try:
            found = parse_json(read_text(path))
        except UnreadableText as error:
            if isinstance(error.__cause__, FileNotFoundError):
                raise ClusterError(f"no cluster was started in {directory}: {path} does not exist") from None
            if isinstance(error.__cause__, OSError):
                raise ClusterError(describe_os_error(error.__cause__)) from None
            raise ClusterError(f"{error}. {MANIFEST_ADVICE}") from None
        except ValueError as error:
            raise ClusterError(f"{path} is corrupt: {error}. {MANIFEST_ADVICE}") from None
        try:
            loaded = cls(
                directory=directory,
                cluster=found["cluster"],
                shards=found["shards"],
                ephemeral=found["ephemeral"],
                auto=found.get("auto", DRY_RUN),
                tls=found.get("tls", {}),
                read_lease=found.get("read_lease", False),
                processes=[Process(**process) for process in found["processes"]],
                left=list(map(int, found.get("left", []))),
                earlier_files=list(map(str, found.get("earlier_files", []))),
            )
        except (KeyError, TypeError, AttributeError, ValueError) as error:
            raise ClusterError(
                f"{path} is corrupt: {type(error).__name__}: {error}. {MANIFEST_ADVICE}"
            ) from None
        if not _has_same_types(loaded, cls(directory)) or not all(
            _has_same_types(each, Process("", 0, 0, "", 0, ""))
            and _is_address(each.address)
            and all(isinstance(argument, str) for argument in each.started_as)
            for each in loaded.processes
        ):
            raise ClusterError(f"{path} is corrupt: a field has a value of a wrong type. {MANIFEST_ADVICE}")
        loaded._follow_directory(Path(str(found.get("directory", directory.resolve()))))
        if any(loaded._is_other_cluster(home) for home in loaded.running_directories()):
            for process in loaded.processes:  # This is a copy, which must not stop the original's processes.
                process.pid = 0
        return loaded

    def _follow_directory(self, before: Path) -> None:
        """Update the plan's paths if the directory was moved or copied from `before`."""
        now = self.directory.resolve()

        def moved(path: str) -> str:
            if now == before or not os.path.isabs(path):
                return path
            # A path outside the directory, such as ../pki/ca.pem, has moved too if the whole project has.
            candidate = os.path.normpath(now / os.path.relpath(path, before))
            return candidate if Path(path).is_relative_to(before) or os.path.exists(candidate) else path

        for process in self.processes:
            # In another working directory, the relative --data of a replica that has stayed would be empty.
            if moved(process.data) != process.data:
                process.data, process.started_in = moved(process.data), moved(process.started_in)
            split_arguments = (re.split("(=)", argument, maxsplit=1) for argument in process.started_as)
            process.started_as = ["".join(map(moved, parts)) for parts in split_arguments]
            # Releases up to 0.12 saved the old paths of running processes together with the new `directory`.
            planned = now / Path(process.data).name
            if not process.started_as and os.path.exists(planned):
                process.data = str(planned.resolve())
        self.tls = {name: moved(path) for name, path in self.tls.items()}

    def running_directories(self) -> Iterator[Path]:
        """For each running process, the directory in which its own directory is now."""
        for process in self.processes:
            found = _open_directory(process.pid, Path(process.data).name) if process.pid else None
            if found is not None:
                yield found.parent

    def _is_other_cluster(self, directory: Path) -> bool:
        """Whether `directory` has another local cluster, or another copy of this one."""
        return os.path.exists(directory / MANIFEST) and not directory.samefile(self.directory)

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

    def save(self) -> None:
        """Write the plan. Raises ClusterError if that fails, as on a full disk."""
        path = self.directory / MANIFEST
        for process in self.processes:
            process.has_data |= os.path.exists(Path(process.data) / IDENTITY)
        manifest = {
            "directory": str(self.directory.resolve()),
            "controllers": self.addresses("controller", 0),
            "groups": {str(gid): self.addresses("group", gid) for gid in self.gids()},
            "processes": [asdict(process) for process in self.processes],
            "cluster": self.cluster,
            "shards": self.shards,
            "ephemeral": self.ephemeral,
            "auto": self.auto,
            "tls": self.tls,
            "read_lease": self.read_lease,
            "left": self.left,
            "earlier_files": self.earlier_files,
        }
        try:
            replace_file(path, (json.dumps(manifest, indent=1) + "\n").encode())
        except OSError as error:
            raise ClusterError(f"cannot write {describe_os_error(error)}") from None

    @property
    def secret_file(self) -> Path:
        """The file with the secret that the cluster's processes share."""
        return (self.directory / SECRET).resolve()

    def make_secret(self) -> None:
        """Create the secret if it is missing. This does nothing while processes run without one, because they
        would reject the new processes.
        """
        if not self.secret_file.exists() and not any(process.running for process in self.processes):
            write_secrets(self.secret_file, [fresh_secret()])

    @property
    def members(self) -> list[Process]:
        """The processes that should run."""
        return [process for process in self.processes if not process.retired and process.gid not in self.left]

    def replicas(self, role: str, gid: int) -> list[Process]:
        """The current members of a Raft group, even if it has left."""
        return [each for each in self.processes if (each.role, each.gid) == (role, gid) and not each.retired]

    def addresses(self, role: str, gid: int) -> list[str]:
        """The addresses of the members with this role and group number."""
        return [process.address for process in self.replicas(role, gid)]

    def gids(self) -> list[int]:
        return sorted({each.gid for each in self.processes if each.role == "group" and not each.retired})

    # ---- Planning

    def plan(self, controllers: int, groups: int, replicas: int, port: int) -> None:
        """Add missing processes to the plan. Existing ones keep their address and data."""
        if not self.cluster:
            self.cluster = secrets.token_hex(8)
        wanted = [("controller", 0, n) for n in range(controllers)]
        wanted += [("group", gid, n) for gid in range(1, groups + 1) for n in range(replicas)]
        known = {(process.role, process.gid) for process in self.processes}
        unused = _unused_addresses(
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
        unused = _unused_addresses(port, {process.metrics for process in self.processes})
        for process in self.processes:
            if not process.metrics and process.role not in PROXIES:
                process.metrics = next(unused)

    def plan_web(self, port: int) -> None:
        """Give a web port, from `port` upwards, to each controller that has none, for its next start."""
        unused = _unused_addresses(port, {process.web for process in self.processes})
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
        _children[child.pid] = child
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
        _signal(process, signal.SIGKILL)
        _wait_exited([process], STOP_SECONDS)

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
            _signal(process, signal.SIGTERM)
        for process in _wait_exited(running, STOP_SECONDS):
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
        child = _children.get(process.pid)
        status = child.poll() if child is not None else None
        return exit_reason(status, Path(process.data), "fewer --groups or --replicas need less")


def _unused_addresses(port: int, used: set[str]) -> Iterator[str]:
    """The loopback addresses from `port` upwards that are not in `used`."""
    addresses = (f"127.0.0.1:{number}" for number in itertools.count(port))
    return (address for address in addresses if address not in used)


def _joined_later(process: Process) -> bool:
    """Whether a user has re-added an initial member with --join, after `recover` had removed it."""
    try:
        identity = parse_json((Path(process.data) / IDENTITY).read_bytes())
        return isinstance(identity, dict) and identity.get("first_members") == {}
    except (OSError, ValueError):
        return False  # Either the replica is new, or the file is corrupt, which the replica reports itself.


def check_free(addresses: Iterable[str], advice: str = "", option: str = "--port") -> None:
    """Raise ClusterError if a program listens at one of these addresses. Empty ones are ignored.

    `option` is the option of `shardkv up` that chose the addresses.
    """
    for address in filter(None, addresses):
        host, port = split_address(address)
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise ClusterError(f"cannot listen at {address}: {error.strerror}") from None
                advice = advice or (
                    f"stop that program, or choose other ports with {option} "
                    f"{port + 1000 if port < 64000 else 7400} (`make up UP='{option} …'`)"
                )
                raise ClusterError(f"port {port} is in use by another program: {advice}") from None


def _open_directory(pid: int, name: str) -> Path | None:
    """The present path of the directory with this name in which a process has its lock, or else its log."""
    found = None
    for file in open_files(pid):
        if file.parent.name == name and file.name == ".lock":
            return file.parent
        if file.parent.name == name and file.name == LOG_FILE:
            found = file.parent
    return found


def _has_same_types(loaded: Cluster | Process, sample: Cluster | Process) -> bool:
    """Whether each field has the type that it has in `sample`."""
    return all(
        type(value) is type(getattr(sample, name))
        for name, value in vars(loaded).items()
        if name != "directory"
    )


def _is_address(text: str) -> bool:
    try:
        split_address(text)
    except ValueError:
        return False
    return True


# The processes that this process has started, by pid.
_children: dict[int, subprocess.Popen[bytes]] = {}


def _signal(process: Process, number: int) -> None:
    with suppress(ProcessLookupError):  # The process may have exited already.
        os.kill(process.pid, number)


def _wait_exited(processes: list[Process], seconds: float) -> list[Process]:
    """Wait until the processes have ended. Returns those that have not."""
    deadline = time.monotonic() + seconds
    left = processes
    while left and time.monotonic() < deadline:
        left = [process for process in left if process.running]
        time.sleep(0.01)
    return left


@contextmanager
def interrupted_by_signals() -> Iterator[Callable[[], bool]]:
    """Let SIGINT, SIGTERM and SIGHUP set a flag instead of ending this process. Yields the flag's getter."""
    caught: list[int] = []

    numbers = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # Under nohup, SIGHUP stays ignored.
        numbers.append(signal.SIGHUP)
    before = {number: signal.signal(number, lambda received, _: caught.append(received)) for number in numbers}
    try:
        yield lambda: bool(caught)
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def acquire_start_lock(directory: Path, interrupted: Callable[[], bool]) -> MachineLock:
    """Wait until no other command is starting the cluster in `directory`. Close the returned lock at the end.

    Without the lock, two concurrent commands would give the processes different addresses. Raises Interrupted
    if a signal ends the wait.
    """
    lock = MachineLock(f"shardkv up {sha256(os.fsencode(directory.resolve())).hexdigest()}")
    while not interrupted():
        if lock.try_acquire():
            return lock
        time.sleep(0.05)
    raise Interrupted(f"interrupted: another `shardkv up` is starting the cluster in {directory}")


# ---- Replicas that were added or removed since the plan was made
#
# `admin member` and `admin join` change the cluster, and a user may have started the new replicas by hand
# (`shardkv serve …`). The next command discovers both kinds of change: in the groups' own lists of members, and
# in the command lines of this machine's processes. It ignores processes on other machines, and those that got
# their address from a file or the environment.


Members = Mapping[int, str]  # The address of each replica id.


@dataclass(frozen=True)
class ServeProcess:
    """A running `shardkv serve` process, as described by its command line."""

    pid: int
    arguments: tuple[str, ...]
    directory: str  # Its working directory.
    variables: Mapping[str, str] = field(default_factory=dict)  # Its environment variables.

    def option(self, name: str) -> str:
        """The last value of option --name; empty if the command line does not have it."""
        for argument, following in reversed(list(itertools.pairwise((*self.arguments, "")))):
            if argument == f"--{name}":
                return following
            if argument.startswith(f"--{name}="):
                return argument.partition("=")[2]
        return ""

    @property
    def address(self) -> str:
        """The process's address; empty if the command line does not have it."""
        if self.option("join"):
            return self.option("join")
        peers = self.option("peers").split(",")
        number = self.option("id")
        is_listed = number.isdecimal() and 0 < int(number) <= len(peers)
        return peers[int(number) - 1].strip() if is_listed else ""

    @property
    def data(self) -> str:
        """Where its data directory is now; empty if the command line does not have it."""
        if not self.option("data"):
            return ""
        given = (Path(self.directory) / self.option("data")).resolve()
        return str(_open_directory(self.pid, given.name) or given)

    def as_process(self, role: str, gid: int, number: int) -> Process:
        return Process(
            role,
            gid,
            number - 1,
            self.address,
            self.pid,
            self.data,
            listen=self.option("listen"),
            metrics=self.option("metrics"),
            web=self.option("web"),
            started_as=list(self.arguments),
            started_in=self.directory,
        )


def find_serve_processes(
    pids: Iterable[int] | None = None, processes: Path | None = None
) -> Iterator[ServeProcess]:
    """The `shardkv serve` processes among `pids`, or on the whole machine, that this user may inspect."""
    return (ServeProcess(*found) for found in find_processes("serve", pids, processes))


def sync_members(cluster: Cluster, members: Mapping[int, Members]) -> list[str]:
    """Update the plan to `members`, keyed by group id (0 for the controllers). Returns a line per change."""
    changes: list[str] = []
    newcomers: list[tuple[str, int, int, str]] = []
    for gid, now in members.items():
        role = "group" if gid else "controller"
        own = [process for process in cluster.processes if (process.role, process.gid) == (role, gid)]
        for process in own:
            is_member = now.get(process.index + 1) == process.address
            if is_member == process.retired:
                process.retired = not is_member
                became = "is a member again" if is_member else "is no longer a member, so `up` leaves it out"
                changes.append(
                    f"replica {process.index + 1} of {_group_name(gid)} at {process.address} {became}"
                )
        known = {process.address for process in own if not process.retired}
        newcomers += [(role, gid, number, address) for number, address in now.items() if address not in known]
    if newcomers:
        by_address = {each.address: each for each in find_serve_processes()}
        for role, gid, number, address in newcomers:
            if address in by_address:
                cluster.processes.append(by_address[address].as_process(role, gid, number))
                changes.append(
                    f"replica {number} of {_group_name(gid)} at {address} is in the plan now: `up` and `down` "
                    "include it"
                )
    return changes


def find_restarted(cluster: Cluster) -> None:
    """Find the new pids of replicas that a user has restarted by hand, as `up` advises after a lost disk."""
    down = {process.data: process for process in cluster.members if not process.running}
    for found in find_serve_processes() if down else ():
        process = down.get(found.data)
        if process is not None and process.address in (found.address, found.option("listen")):
            process.pid = found.pid


def proxy_urls(role: str, controllers: Iterable[str]) -> list[str]:
    """The URLs of this machine's "redis" or "http" proxies for these controllers, whoever started them."""
    found = []
    for each in find_serve_processes():
        if each.arguments[each.arguments.index("serve") :][1:2] != (role,):
            continue
        here = Cluster(Path(each.directory))
        # Options that were not given default to those of the cluster in its working directory.
        with suppress(ClusterError):
            here = Cluster.load(here.directory / "data")
        named = each.option("controllers") or each.variables.get("SHARDKV_CONTROLLERS", "")
        addresses = (
            [address.strip() for address in named.split(",")] if named else here.addresses("controller", 0)
        )
        if not set(addresses).isdisjoint(controllers):
            is_secured = each.option("tls-cert") or each.variables.get("SHARDKV_TLS_CERT") or here.tls
            host = each.option("host") or "127.0.0.1"
            if ":" in host:  # A URL has an IPv6 address in brackets.
                host = f"[{host}]"
            port = each.option("port") or PROXIES[role].default_port
            found.append(PROXIES[role].url(f"{host}:{port}", bool(is_secured)))
    return sorted(found)


def _group_name(gid: int) -> str:
    return f"group {gid}" if gid else "the controllers"


# ---- Free loopback ports, for short-lived clusters


FIRST_PORT, LAST_PORT = 10_000, 30_000  # Linux uses higher ports for outgoing connections.


def free_port_base(count: int = 40) -> int:
    """Find and reserve `count` consecutive free ports, and return the first.

    The search starts at an offset derived from the pid, so that concurrent searches find different ports.
    """
    base = FIRST_PORT + (os.getpid() * 101) % (LAST_PORT - FIRST_PORT - count)
    while not all(_is_free(port) for port in range(base, base + count)):
        base += count
        if base + count > LAST_PORT:
            base = FIRST_PORT
    reserve_ports(range(base, base + count))
    return base


def reserve_ports(ports: Iterable[int]) -> None:
    """Keep other searches away from these ports for about a minute, so that servers have time to bind them.

    A closed connection is left in the state TIME_WAIT on each port. That blocks a plain `bind`, as in
    `_is_free`, but not a server, which sets SO_REUSEADDR. If another program binds a port all the same, the
    cluster fails to start with a one-line error.
    """
    for port in ports:
        address = ("127.0.0.1", port)
        with suppress(OSError), socket.create_server(address) as server, socket.create_connection(address, 1.0):
            server.settimeout(1.0)
            server.accept()[0].close()  # The side that closes first enters TIME_WAIT.


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
