"""`ThrowawayCluster`, which runs `shardkv up` in a temporary directory, and can make its leaders fail."""

import atexit
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

# pytest loads this module in every run, even where only the client is installed. So it imports the rest of
# shardkv only when a cluster is used.
# Annotations with the names below are quoted, or `inspect.signature`, which pytest and mocks call, would fail.
# ruff: noqa: UP037
if TYPE_CHECKING:
    from shardkv.client import AsyncShardClerk, Operator, ShardClerk
    from shardkv.shardctrler.shard_map import Config
    from shardkv_ops.admin.api.async_admin import AsyncShardAdmin
    from shardkv_ops.admin.api.blocking_admin import ShardAdmin
    from shardkv_ops.local.cluster import Cluster
    from shardkv_ops.local.processes import Process
    from shardkv_ops.local.watchdog import Watchdog
    from shardkv_ops.testing.initial_map import InitialMap

SHARDKV = [sys.executable, "-P", "-m", "shardkv"]
# The timeout of a command. It exceeds the 600 s after which --wait gives up without progress.
COMMAND_SECONDS = 700.0
# How long `leader` waits for an election, and its pause between two queries.
ELECTION_SECONDS, ELECTION_POLL_SECONDS = 60.0, 0.05
# If the `with` block fails, this much of each process's log is printed.
LOG_TAIL_BYTES = 1500

# The controllers of all test clusters of this process, also of former ones. Any other cluster may be real.
known_test_addresses: set[str] = set()


class ClusterFailed(Exception):
    """A command on the throwaway cluster failed. The text has its output."""


class ThrowawayCluster:
    """A cluster in a temporary directory. `with` starts it, and stops and removes it at the end.

    The options are those of `shardkv up`, with underscores for dashes: `replicas=3`, `web_port=7500`.
    True sets a flag, and False leaves it out.
    """

    _started_in: Path | None = None  # The directory in which this object has created a cluster.
    _killed: tuple[str, ...] = ()  # The addresses of the leaders that `kill_leader` has left down.
    _seen_map: "Config | None" = None  # The shard map as of the last `_use_clerk`.
    _removed_groups: frozenset[int] = frozenset()  # The groups that `restore_map` has taken out of the map.
    _temporary: Path | None = None  # The directory that this object has made. A user may choose another.
    _watchdog: "Watchdog | None" = None
    _is_entered = False  # Whether a `with` block owns the cluster.
    _has_users_files = False  # Whether the user has chosen a directory that had files before that block.

    def __init__(
        self,
        groups: int = 1,
        replicas: int = 1,
        controllers: int = 1,
        ephemeral: bool = True,
        **options: object,
    ) -> None:
        for package in ("click", "grpc", "rocksdict"):
            if find_spec(package) is None:
                from shardkv.wire.util.extras import install_advice

                raise ClusterFailed(f"a test cluster needs the package {package}: {install_advice('server')}")
        from shardkv_ops.local.cluster import Cluster

        self._load = Cluster.load
        self.directory = self._temporary = Path(tempfile.mkdtemp(prefix="shardkv-"))
        self._process = os.getpid()
        given: dict[str, object] = {"groups": groups, "replicas": replicas, "controllers": controllers}
        # The cluster must not change the map by itself, so that tests find only their own changes.
        given |= {"ephemeral": ephemeral, "shards": 8, "auto": "off"}
        self._options = ["--port", "0"]
        for name, value in (given | options).items():
            option = f"--{name.replace('_', '-')}"
            if value is True:
                self._options.append(option)
            elif value is not False:
                self._options += [option, str(value)]

    def __enter__(self) -> Self:
        self._is_entered = True
        self._has_users_files = self.directory != self._temporary and any(self.directory.glob("*"))
        try:
            self.up()
        except BaseException:  # `with` does not call `__exit__` if `__enter__` fails.
            if self._exists():  # Ctrl-C or a timeout kills `up`, but not the processes that it has started.
                self.cluster().stop_all()
            self.remove()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if os.getpid() != self._process:
            return  # A forked child leaves the cluster alone, because it belongs to the parent.
        if error is not None:
            for log in sorted(self.directory.glob("*/log")):
                tail = log.read_bytes()[-LOG_TAIL_BYTES:].decode(errors="replace")
                print(f"--- {log.parent.name}\n{tail}", file=sys.stderr)
        self.cluster().stop_all()
        self.remove()

    def _exists(self) -> bool:
        from shardkv_ops.process.secret_file import MANIFEST

        return (self.directory / MANIFEST).exists()

    def remove(self) -> None:
        """Delete the cluster's directory, as the end of `with` does. It stays if `with` found files in it."""
        watchdog, self._watchdog = self._watchdog, None
        if watchdog is not None:
            watchdog.close()
        if not self._has_users_files:
            shutil.rmtree(self.directory)

    def up(self) -> str:
        """Start all processes that are down, and wait until every shard serves. Raises ClusterFailed."""
        # Restart an existing cluster without options, because groups may have joined since.
        options = () if self._exists() else self._options
        self._started_in, self._killed = self.directory if options else self._started_in, ()
        output = self.run("up", "--data", str(self.directory), "--detach", *options)
        known_test_addresses.update(self.controllers)
        return output

    def cluster(self) -> "Cluster":
        """Return a `Cluster` with the current processes. It can kill, stop and start each of them."""
        return self._load(self.directory)

    @property
    def controllers(self) -> list[str]:
        """The controllers' addresses, for a clerk."""
        return self.cluster().addresses("controller", 0)

    @property
    def secret_file(self) -> Path:
        """The file with the secret that the processes and the operator share."""
        return self.cluster().secret_file

    @property
    def environment(self) -> dict[str, str]:
        """Environment variables with which a command uses the cluster as its operator."""
        found = {"SHARDKV_CONTROLLERS": ",".join(self.controllers)}
        return found | ({"SHARDKV_SECRET_FILE": str(self.secret_file)} if self.secret_file.exists() else {})

    @property
    def operator(self) -> "Operator":
        """A login with admin permissions."""
        from shardkv.client import Operator
        from shardkv_ops.process.secret_file import read_secrets

        return Operator(read_secrets(self.secret_file)[0], self.secret_file)

    def run(self, *arguments: str, check: bool = True) -> str:
        """Run `shardkv ARGUMENTS` against the cluster, and return its standard output.

        Raises ClusterFailed if the command fails and `check` is true.
        """
        from shardkv_ops.local.watchdog import MARKER, Watchdog

        environment = os.environ | ({} if arguments[0] == "up" else self.environment)
        if arguments[0] == "up" and self._watchdog is None and not self._exists():
            try:
                self._watchdog = Watchdog(self.directory, self.directory == self._temporary)
            except (OSError, subprocess.CalledProcessError) as error:
                raise ClusterFailed(f"cannot start the cluster's watchdog: {error}") from None
            if not self._is_entered:  # A script may start a cluster for others to use.
                atexit.register(self._watchdog.dismiss)
        if self._watchdog is not None:
            environment[MARKER] = str(self._watchdog.directory)
        done = subprocess.run(
            [*SHARDKV, *arguments],
            env=environment,
            capture_output=True,
            text=True,
            timeout=COMMAND_SECONDS,
            check=False,
        )
        if check and done.returncode:
            output = f"{done.stderr}{done.stdout}".strip()
            raise ClusterFailed(f"shardkv {' '.join(arguments)}: exit {done.returncode}: {output}")
        sets_groups = arguments[0] == "up" and any(each.startswith("--groups") for each in arguments)
        if sets_groups and not done.returncode:
            # `up` brings back no group that has left, but this test has not asked for that leave.
            for gid in sorted(self._removed_groups):
                self._rejoin(gid)
        return done.stdout

    def clerk(self, timeout: float = 30.0) -> "ShardClerk":
        """A new blocking clerk. The caller must close it."""
        from shardkv.client import ShardClerk

        return ShardClerk(self.controllers, timeout=timeout)

    def async_clerk(self, timeout: float = 30.0) -> "AsyncShardClerk":
        """A new clerk for asyncio. The caller must close it."""
        from shardkv.client import AsyncShardClerk

        return AsyncShardClerk(self.controllers, timeout=timeout)

    def admin(self, timeout: float = 30.0) -> "ShardAdmin":
        """A new blocking admin, which logs in as the operator."""
        from shardkv_ops.admin.api.blocking_admin import ShardAdmin

        return ShardAdmin(self.controllers, timeout, **self._credentials_of_operator())

    def async_admin(self, timeout: float = 30.0) -> "AsyncShardAdmin":
        """Like `admin`, for asyncio."""
        from shardkv_ops.admin.api.async_admin import AsyncShardAdmin

        return AsyncShardAdmin(self.controllers, timeout, **self._credentials_of_operator())

    def _credentials_of_operator(self) -> dict[str, Any]:
        """The arguments `tls` and `login` for a client or a dialer."""
        from shardkv.client import Tls

        cluster = self.cluster()
        tls = Tls(**cluster.tls) if cluster.tls else None
        return {"tls": tls, "login": self.operator if cluster.secret_file.exists() else None}

    def clear(self) -> None:
        """Delete every key."""
        self._use_clerk(lambda clerk: clerk.delete_range(None, None))

    def _use_clerk(self, call: "Callable[[ShardClerk], object]") -> None:
        """Make a call with a new clerk, and keep the shard map that it has loaded anyway."""
        from shardkv.client import PermissionDenied, ShardClerk
        from shardkv.client._sync.driver import core_of

        try:
            with self.clerk() as clerk:
                call(clerk)
        except PermissionDenied:  # A test has enabled access control.
            with ShardClerk(self.controllers, timeout=30.0, login=self.operator) as clerk:
                call(clerk)
        self._seen_map = core_of(clerk).cached_map

    # ---- Failures

    def leader(self, gid: int | None = None, *, key: str | bytes | None = None) -> "Process":
        """Wait until a group has a leader, and return its process.

        The group is `gid`, or the one that has `key`, or else group 1. Group 0 is the controllers.

        Raises ValueError if there is no such group, and ClusterFailed if it elects no leader.
        """
        from shardkv.client._sync.driver import background_loop
        from shardkv.client.core.runtime.waiting import LoopCall

        if key is not None:
            if gid is not None:
                raise ValueError("give either a group or a key, not both")
            with self.admin() as admin:
                gid = admin.query().shard_for(key).gid
        elif gid is None:
            gid = 1
        if gid and gid not in self.cluster().gids():
            raise ValueError(f"the cluster has no group {gid!r}: give a group's number, or a key as `key=`")
        deadline = time.monotonic() + ELECTION_SECONDS
        while time.monotonic() < deadline:
            if leader := LoopCall(background_loop(), partial(self._find_leader, gid)).start().result():
                return leader
            time.sleep(ELECTION_POLL_SECONDS)
        raise ClusterFailed(
            f"group {gid} has elected no leader in {ELECTION_SECONDS:g} s: if replicas are down, call up()"
        )

    async def _find_leader(self, gid: int) -> "Process | None":
        """Request the status of each replica, which also works while the controllers are down."""
        import asyncio

        from shardkv.wire.rpc.dialer import TcpDialer
        from shardkv.wire.rpc.status import fetch_status
        from shardkv.wire.status import leader_among

        cluster = self.cluster()
        role, method = ("group", "kv.status") if gid else ("controller", "ctl.status")
        replicas, dialer = cluster.replicas(role, gid), TcpDialer(**self._credentials_of_operator())
        try:
            statuses = await asyncio.gather(*(fetch_status(dialer, each.address, method) for each in replicas))
        finally:
            await dialer.close()
        leader = leader_among(statuses)
        return None if leader is None else replicas[statuses.index(leader)]

    def kill_leader(self, gid: int | None = None, *, key: str | bytes | None = None) -> "Process":
        """Kill the process that `leader` returns with SIGKILL, and return it. `up` starts it again."""
        leader = self.leader(gid, key=key)
        self.cluster().kill(leader)
        self._killed += (leader.address,)
        return leader

    def restart_leader(self, gid: int | None = None, *, key: str | bytes | None = None) -> None:
        """Kill a group's leader, start it again with its data, and wait until the group has a leader."""
        self.kill_leader(gid, key=key)
        self._restart_killed(self._killed[-1:])

    @contextmanager
    def pause_leader(self, gid: int | None = None, *, key: str | bytes | None = None) -> "Iterator[Process]":
        """Suspend a group's leader during a `with` block. Its connections stay open, but it does not reply."""
        leader = self.leader(gid, key=key)
        os.kill(leader.pid, signal.SIGSTOP)
        try:
            yield leader
        finally:
            if leader.running:
                os.kill(leader.pid, signal.SIGCONT)

    def move_shard(self, key: str | bytes, gid: int | None = None) -> int:
        """Move the shard of `key` to a group, wait until it serves there, and return the group's number.

        By default, the shard moves to any other group. If there is none, a second group joins first, and also
        takes over some other shards.
        """
        with self.admin() as admin:
            shard_map = admin.query()
        shard, cluster = shard_map.shard_for(key), self.cluster()
        if gid is None:
            gid = next((each for each in (*shard_map.groups, *cluster.gids()) if each != shard.gid), 2)
        if cluster.gids() == [1] and gid == 2:
            size = ["--groups", "2", "--replicas", str(len(cluster.addresses("group", 1)))]
            self.run("up", "--data", str(self.directory), "--detach", "--port", "0", *size)
            return self.move_shard(key, gid)
        if gid in cluster.gids() and gid not in shard_map.groups:  # It has left, perhaps after an earlier test.
            self._rejoin(gid)
            return self.move_shard(key, gid)
        if gid != shard.gid:
            self.run("admin", "move", str(shard.id), str(gid), "--wait")
        return gid

    def _rejoin(self, gid: int) -> None:
        """Bring back a group that has left, unless the test has done that itself."""
        self._removed_groups -= {gid}
        with self.admin() as admin:
            has_left = gid not in admin.query().groups
        if has_left:
            self.run("admin", "join", str(gid), ",".join(self.cluster().addresses("group", gid)), "--wait")

    def _restart_killed(self, addresses: tuple[str, ...]) -> None:
        """Start these leaders again, but no process that the test has stopped in another way."""
        if not addresses:
            return
        cluster, self._killed = self.cluster(), tuple(each for each in self._killed if each not in addresses)
        killed = [each for each in cluster.members if each.address in addresses and not each.running]
        for process in killed:
            cluster.start(process)
        for process in killed:
            while process.running and not process.listens:
                time.sleep(ELECTION_POLL_SECONDS)
        down = {each.gid for each in cluster.members if not each.running}
        for gid in {process.gid for process in killed} - down:
            self.leader(gid)


def has_started(cluster: ThrowawayCluster) -> bool:
    """Return whether this object has created the cluster that its clerks connect to."""
    return (
        cluster._started_in is not None
        and cluster._started_in == cluster.directory
        and list(cluster.controllers) == cluster.cluster().addresses("controller", 0)
    )


def restart_killed_leaders(cluster: ThrowawayCluster) -> None:
    """Start all leaders that `kill_leader` has left down."""
    cluster._restart_killed(cluster._killed)


def remember_map(cluster: ThrowawayCluster) -> InitialMap:
    """Return the cluster's present shard map, for `restore_map`."""
    from shardkv_ops.testing.initial_map import InitialMap

    cluster._use_clerk(lambda clerk: clerk.exists("any key"))
    assert cluster._seen_map is not None
    return InitialMap(cluster._seen_map)


def restore_map(cluster: ThrowawayCluster, initial: InitialMap) -> None:
    """Undo the changes of the map that the last `clear` has seen. Without any, this contacts no server."""
    if cluster._seen_map is not None and cluster._seen_map.num > initial.num:
        with cluster.admin() as admin:
            cluster._removed_groups |= initial.restore(admin)
