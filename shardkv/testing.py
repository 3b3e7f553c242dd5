"""A throwaway cluster for the tests of applications: real processes on free loopback ports.

    def test_ada(shardkv_clerk):
        shardkv_clerk.put("user/1", "Ada")

Once shardkv is installed with the extra [server], pytest finds the fixtures by itself. `shardkv_cluster` is one
cluster for the whole session, and `shardkv_clerk` and `shardkv_async_clerk` are clerks on it. A test that uses
one of them begins without keys, and `from_env()` finds the cluster while it runs. Without pytest, use
`ThrowawayCluster` as a context manager.

A clerk from an earlier `from_env()`, such as one at module level, still uses the cluster that your shell names.
If that is another cluster, each test that uses the fixtures fails before it can write there.

Keys are not deleted between tests if the cluster has TLS or a group is down. To share data between tests, write
it in a class, module or session fixture that takes `shardkv_cluster`. The data stays while that fixture is
active, but a test that uses `shardkv_clerk` or `shardkv_async_clerk` still begins without keys.

During a test, subprocesses find the test cluster too, and the credentials for any other cluster are unset.
`shardkv_async_clerk` works with pytest-asyncio, AnyIO or `asyncio.run`.

If you override `shardkv_cluster`, your fixture decides on keys and logins. The clerk fixtures then delete the
keys only after their test. The pytest option `shardkv_isolate_overrides = true` treats your fixture like the
built-in one. The fixtures never delete keys in a cluster that its object has not started.

By default, a cluster has one controller and one group of one replica, with its data in memory. It starts in
about a second. To test failures, use its methods `kill_leader`, `pause_leader`, `restart_leader` and
`move_shard`. A leader that a test has killed is restarted before the next test. A group of one replica is down
while its leader is; with `replicas=3`, it elects another.

If the test process ends without stopping its cluster, even by SIGKILL, the servers are killed and the temporary
directory is deleted. Only a cluster that was started with `up` instead of `with` outlives a normal exit.
"""

from __future__ import annotations

import atexit
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from base64 import b64decode
from collections import Counter
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, NamedTuple, Self

# pytest loads this module in every run, even where only the client is installed. So it imports the rest of
# shardkv only when a cluster is used.
if TYPE_CHECKING:
    from shardkv.admin._sync_api import ShardAdmin
    from shardkv.admin.api import AsyncShardAdmin
    from shardkv.client import AsyncShardClerk, Operator, ShardClerk
    from shardkv.process.local_cluster import Cluster, Process
    from shardkv.process.watchdog import Watchdog

SHARDKV = [sys.executable, "-P", "-m", "shardkv.cli.main"]
# The timeout of a command. It exceeds the 600 s after which --wait gives up without progress.
COMMAND_SECONDS = 700.0
# How long `leader` waits for an election, and its pause between two queries.
ELECTION_SECONDS, ELECTION_POLL_SECONDS = 60.0, 0.05
# If the `with` block fails, this much of each process's log is printed.
LOG_TAIL_BYTES = 1500

# The controllers of all test clusters of this process, also of former ones. Any other cluster may be real.
_test_addresses: set[str] = set()


class ClusterFailed(Exception):
    """A command on the throwaway cluster failed. The text has its output."""


class ThrowawayCluster:
    """A cluster in a temporary directory. `with` starts it, and stops and removes it at the end.

    The options are those of `shardkv up`, with underscores for dashes: `replicas=3`, `web_port=7500`.
    True sets a flag, and False leaves it out.
    """

    _started_in: Path | None = None  # The directory in which this object has created a cluster.
    _killed: tuple[str, ...] = ()  # The addresses of the leaders that `kill_leader` has left down.
    _temporary: Path | None = None  # The directory that this object has made. A user may choose another.
    _watchdog: Watchdog | None = None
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
        from shardkv.process.local_cluster import Cluster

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
        from shardkv.process.secret_file import MANIFEST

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
        _test_addresses.update(self.controllers)
        return output

    def _has_started(self) -> bool:
        """Return whether this object has created the cluster that its clerks connect to."""
        return (
            self._started_in is not None
            and self._started_in == self.directory
            and list(self.controllers) == self.cluster().addresses("controller", 0)
        )

    def cluster(self) -> Cluster:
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
    def operator(self) -> Operator:
        """A login with admin permissions."""
        from shardkv.client import Operator
        from shardkv.process.secret_file import read_secrets

        return Operator(read_secrets(self.secret_file)[0], self.secret_file)

    def run(self, *arguments: str, check: bool = True) -> str:
        """Run `shardkv ARGUMENTS` against the cluster, and return its standard output.

        Raises ClusterFailed if the command fails and `check` is true.
        """
        from shardkv.process.watchdog import MARKER, Watchdog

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
        return done.stdout

    def clerk(self, timeout: float = 30.0) -> ShardClerk:
        """A new blocking clerk. The caller must close it."""
        from shardkv.client import ShardClerk

        return ShardClerk(self.controllers, timeout=timeout)

    def async_clerk(self, timeout: float = 30.0) -> AsyncShardClerk:
        """A new clerk for asyncio. The caller must close it."""
        from shardkv.client import AsyncShardClerk

        return AsyncShardClerk(self.controllers, timeout=timeout)

    def admin(self, timeout: float = 30.0) -> ShardAdmin:
        """A new blocking admin, which logs in as the operator. Later tests see its changes of the map."""
        from shardkv.admin._sync_api import ShardAdmin

        return ShardAdmin(self.controllers, timeout, **self._credentials_of_operator())

    def async_admin(self, timeout: float = 30.0) -> AsyncShardAdmin:
        """Like `admin`, for asyncio."""
        from shardkv.admin.api import AsyncShardAdmin

        return AsyncShardAdmin(self.controllers, timeout, **self._credentials_of_operator())

    def _credentials_of_operator(self) -> dict[str, Any]:
        """The arguments `tls` and `login` for a client or a dialer."""
        from shardkv.client import Tls

        cluster = self.cluster()
        tls = Tls(**cluster.tls) if cluster.tls else None
        return {"tls": tls, "login": self.operator if cluster.secret_file.exists() else None}

    def clear(self) -> None:
        """Delete every key."""
        from shardkv.client import PermissionDenied, ShardClerk

        try:
            with self.clerk() as clerk:
                clerk.delete_range(None, None)
        except PermissionDenied:  # A test has enabled access control.
            with ShardClerk(self.controllers, timeout=30.0, login=self.operator) as clerk:
                clerk.delete_range(None, None)

    # ---- Failures

    def leader(self, gid: int = 1) -> Process:
        """Wait until a group has a leader, and return its process. Group 0 is the controllers.

        Raises ValueError if there is no such group, and ClusterFailed if it elects no leader.
        """
        from shardkv.client._sync.driver import background_loop
        from shardkv.client.runtime.waiting import LoopCall

        if gid and gid not in self.cluster().gids():
            raise ValueError(f"the cluster has no group {gid!r}")
        deadline = time.monotonic() + ELECTION_SECONDS
        while time.monotonic() < deadline:
            if leader := LoopCall(background_loop(), partial(self._find_leader, gid)).start().result():
                return leader
            time.sleep(ELECTION_POLL_SECONDS)
        raise ClusterFailed(
            f"group {gid} has elected no leader in {ELECTION_SECONDS:g} s: if replicas are down, call up()"
        )

    async def _find_leader(self, gid: int) -> Process | None:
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

    def kill_leader(self, gid: int = 1) -> Process:
        """Kill a group's leader with SIGKILL, and return its process. `up` starts it again."""
        leader = self.leader(gid)
        self.cluster().kill(leader)
        self._killed += (leader.address,)
        return leader

    def restart_leader(self, gid: int = 1) -> None:
        """Kill a group's leader, start it again with its data, and wait until the group has a leader."""
        self.kill_leader(gid)
        self._restart_killed(self._killed[-1:])

    @contextmanager
    def pause_leader(self, gid: int = 1) -> Iterator[Process]:
        """Suspend a group's leader during a `with` block. Its connections stay open, but it does not reply."""
        leader = self.leader(gid)
        os.kill(leader.pid, signal.SIGSTOP)
        try:
            yield leader
        finally:
            if leader.running:
                os.kill(leader.pid, signal.SIGCONT)

    def move_shard(self, key: str | bytes, gid: int | None = None) -> int:
        """Move the shard of `key` to a group, wait until it serves there, and return the group's number.

        By default, the shard moves to any other group. If there is none, a second group is started first, and
        also takes over some other shards.
        """
        from shardkv.client.requests import to_bytes

        def start_of(shard: dict[str, Any]) -> bytes:
            start = shard["start"]
            return start.encode() if isinstance(start, str) else b64decode(start["base64"])

        config = json.loads(self.run("admin", "query", "-o", "json"))
        shard = [each for each in config["shards"] if start_of(each) <= to_bytes(key)][-1]
        others, cluster = [int(each) for each in config["groups"] if int(each) != shard["gid"]], self.cluster()
        if cluster.gids() == [1] and gid in (None, 2):
            size = ["--groups", "2", "--replicas", str(len(cluster.addresses("group", 1)))]
            self.run("up", "--data", str(self.directory), "--detach", "--port", "0", *size)
            return self.move_shard(key, 2)
        if gid is None:
            if not others:
                raise ClusterFailed("the shard cannot move, because all other groups have left the cluster")
            gid = others[0]
        if gid != shard["gid"]:
            self.run("admin", "move", str(shard["id"]), str(gid), "--wait")
        return gid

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


try:
    import pytest
except ModuleNotFoundError:  # The context manager works without pytest.
    pass
else:
    ISOLATE_OVERRIDES = "shardkv_isolate_overrides"

    def _cluster_definitions(item: pytest.Item) -> Sequence[pytest.FixtureDef[object]]:
        """The definitions of `shardkv_cluster` that a test uses. The last one overrides the others."""
        # pytest has no public way to find out which definitions of a fixture a test sees.
        definitions = getattr(getattr(item, "_fixtureinfo", None), "name2fixturedefs", {})
        return tuple(definitions.get("shardkv_cluster", ()))

    class _Variables:
        """Temporary changes of the environment. Undoing them keeps what others have set meanwhile."""

        def __init__(self) -> None:
            self._changes: list[tuple[str, str | None, str | None]] = []

        def set(self, name: str, value: str | None) -> None:
            self._changes.append((name, os.environ.get(name), value))
            self._assign(name, value)

        def undo(self) -> None:
            while self._changes:
                name, before, value = self._changes.pop()
                if os.environ.get(name) == value:
                    self._assign(name, before)

        @staticmethod
        def _assign(name: str, value: str | None) -> None:
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value

    class _LiveCluster(NamedTuple):
        """A value of `shardkv_cluster` whose object has started the cluster itself."""

        cluster: ThrowawayCluster
        is_isolated: bool  # False for an overriding fixture.
        sets_environment: bool  # Whether the fixture has set SHARDKV_CONTROLLERS itself.

    class _TestIsolation:
        """A pytest plugin that prepares the cluster for each test that uses it.

        It does so before the test's fixtures run, so that they can write keys and call `from_env`.

        A *shared fixture* takes `shardkv_cluster` and spans several tests. It may have written keys and set
        variables for them. So while one is alive, only the clerk fixtures delete keys, and the environment is
        not restored.
        """

        def __init__(self) -> None:
            self._live: dict[object, _LiveCluster | None] = {}  # By the definition of the fixture.
            self._shared_fixtures: list[object] = []
            self._controllers, self._credentials = _Variables(), _Variables()
            self._exported: ThrowawayCluster | None = None  # The cluster that the environment names.
            self._item: pytest.Item | None = None  # The current test.
            self._is_prepared = False  # Whether a hook has prepared the current test.

        def _unset_credentials(self, cluster: ThrowawayCluster | None = None) -> None:
            """Unset the credentials if SHARDKV_CONTROLLERS names another cluster, because they are for that."""
            from shardkv.client.endpoint import OPTIONS

            own = "" if cluster is None else ",".join(cluster.controllers)
            if os.environ.get("SHARDKV_CONTROLLERS", "") not in ("", own):
                for name in {*OPTIONS, "token"} - {"timeout"}:
                    self._credentials.set(f"SHARDKV_{name.upper()}", None)

        def _export(self, live: _LiveCluster, has_clerk: bool) -> None:
            """Point `from_env` at the cluster, so that no test reaches a real one by accident."""
            if live.cluster is self._exported or live.sets_environment:
                return
            if live.is_isolated or has_clerk:
                self._unset_credentials(live.cluster)
            self._controllers.set("SHARDKV_CONTROLLERS", ",".join(live.cluster.controllers))
            self._exported = live.cluster

        def _restore_environment(self) -> None:
            if not self._shared_fixtures:
                self._controllers.undo()
                self._credentials.undo()
                self._exported = None

        def _prepare(self, live: _LiveCluster, has_clerk: bool) -> None:
            """Export the cluster, and delete its keys unless that needs certificates or a group is down."""
            from shardkv.process.local_cluster import PROXIES

            self._export(live, has_clerk)
            if not live.is_isolated or (self._shared_fixtures and not has_clerk):
                return
            live.cluster._restart_killed(live.cluster._killed)
            state = live.cluster.cluster()
            margins = Counter[int]()  # By group, the number of running replicas minus that of the others.
            for process in state.members:
                if process.role not in PROXIES:
                    margins[process.gid] += 1 if process.running else -1
            if not state.tls and min(margins.values()) > 0:
                live.cluster.clear()

        @contextmanager
        def around_clerk(self, cluster: ThrowawayCluster) -> Iterator[None]:
            """Delete the keys after a clerk fixture, since the next test may use only a shared fixture."""
            found = [live for live in self._live.values() if live is not None and live.cluster is cluster]
            if found and not self._is_prepared:  # The hooks miss a fixture that is requested dynamically.
                self._prepare(found[-1], has_clerk=True)
            try:
                yield
                if isinstance(cluster, ThrowawayCluster) and cluster._has_started():
                    cluster._restart_killed(cluster._killed)
                    cluster.clear()
            finally:
                if not self._is_prepared:
                    self._restore_environment()

        @staticmethod
        def _has_clerk(node: object) -> bool:
            return not {"shardkv_clerk", "shardkv_async_clerk"}.isdisjoint(getattr(node, "fixturenames", ()))

        @pytest.hookimpl(tryfirst=True)
        def pytest_runtest_setup(self, item: pytest.Item) -> None:
            self._item = item
            for definition in reversed(_cluster_definitions(item)):
                if (live := self._live.get(definition)) is not None:
                    self._is_prepared = True
                    self._prepare(live, self._has_clerk(item))
                if definition in self._live or "shardkv_cluster" not in definition.argnames:
                    return

        @pytest.hookimpl(hookwrapper=True)
        def pytest_fixture_setup(
            self, fixturedef: pytest.FixtureDef[object], request: pytest.FixtureRequest
        ) -> Generator[None, Any, None]:
            is_cluster, has_clerk = fixturedef.argname == "shardkv_cluster", self._has_clerk(self._item)
            is_isolated = is_cluster and fixturedef.func.__module__ == __name__
            with suppress(ValueError):  # A conftest.py may import only some hooks, and so lack the option.
                is_isolated |= is_cluster and request.config.getini(ISOLATE_OVERRIDES)
            if is_cluster and (is_isolated or has_clerk) and self._exported is None:
                self._unset_credentials()  # `up` would start the processes with the user's certificate.
            elif is_cluster and not (is_isolated or has_clerk):
                self._credentials.undo()
            before = os.environ.get("SHARDKV_CONTROLLERS")
            outcome = yield
            if outcome.excinfo is not None:
                return
            if fixturedef.scope != "function" and "shardkv_cluster" in fixturedef.argnames and not is_isolated:
                self._shared_fixtures.append(fixturedef)
                request.addfinalizer(lambda: self._shared_fixtures.remove(fixturedef))
            if is_cluster:
                value, self._live[fixturedef] = outcome.get_result(), None
                request.addfinalizer(lambda: self._live.pop(fixturedef))
                if isinstance(value, ThrowawayCluster) and value._has_started():
                    live = _LiveCluster(value, is_isolated, os.environ.get("SHARDKV_CONTROLLERS") != before)
                    self._live[fixturedef], self._is_prepared = live, True
                    self._export(live, has_clerk)

        def pytest_runtest_logfinish(self) -> None:
            self._is_prepared = False
            self._restore_environment()

    def _controllers_of(cluster: object) -> list[str]:
        """The addresses in a value of `shardkv_cluster`. An override may be any object, or not yet started."""
        if not isinstance(cluster, ThrowawayCluster):
            controllers = getattr(cluster, "controllers", None)
            if isinstance(controllers, str):
                return controllers.split(",")
            return list(controllers) if isinstance(controllers, list | tuple) else []
        from shardkv.process.local_cluster import ClusterError

        try:
            return list(cluster.controllers)
        except ClusterError:
            return []

    class _OtherClusterGuard:
        """A pytest plugin that fails a test if `from_env` has named a cluster that is not a test cluster.

        Changing the environment cannot redirect a clerk that exists already, so a test would write there.
        """

        def __init__(self) -> None:
            self._running: dict[object, list[str]] = {}  # The controllers, by the definition of their fixture.

        def check(self, controllers: list[str] | None) -> None:
            """Fail the test. `controllers` are those of the test's cluster, or None if it has yet to start."""
            from shardkv.client.endpoint import clusters_from_env

            others = [",".join(each) for each in set(clusters_from_env) if _test_addresses.isdisjoint(each)]
            if not others:
                return
            own = f"is {','.join(controllers)}" if controllers else "has no address yet"
            message = (
                f"an earlier from_env() has named the cluster {' and '.join(sorted(others))}, but the test "
                f"cluster {own}. That clerk can change or delete real keys. Call from_env(), or import the "
                "module that calls it, only inside tests and fixtures that use shardkv's fixtures. If you want "
                "both clusters, give that clerk explicit addresses"
            )
            pytest.fail(message, pytrace=False)

        def pytest_runtest_setup(self, item: pytest.Item) -> None:
            """This runs after pytest has evaluated the skip marks, and before it sets up any fixture."""
            if definitions := _cluster_definitions(item):
                self.check(self._running.get(definitions[-1]))

        @pytest.hookimpl(hookwrapper=True)
        def pytest_fixture_setup(
            self, fixturedef: pytest.FixtureDef[object], request: pytest.FixtureRequest
        ) -> Generator[None, Any, None]:
            """Check again, since an earlier fixture may have called `from_env`, or a request may be dynamic."""
            outcome = yield
            if outcome.excinfo is not None:
                return
            if fixturedef.argname == "shardkv_cluster":
                self._running[fixturedef] = _controllers_of(outcome.get_result())
                _test_addresses.update(self._running[fixturedef])
                request.addfinalizer(lambda: self._running.pop(fixturedef))
            elif "shardkv_cluster" not in fixturedef.argnames:
                return
            try:
                self.check(next(reversed(self._running.values()), None))
            except pytest.fail.Exception as error:
                outcome.force_exception(error)

    _isolation = _TestIsolation()
    _guard = _OtherClusterGuard()

    def pytest_addoption(parser: pytest.Parser) -> None:
        text = "Delete keys and unset credentials before each test even if `shardkv_cluster` is overridden."
        parser.addini(ISOLATE_OVERRIDES, text, type="bool", default=False)

    def pytest_configure(config: pytest.Config) -> None:
        if not config.pluginmanager.is_registered(_isolation):  # A conftest.py may import this hook too.
            config.pluginmanager.register(_isolation, "shardkv-isolation")
            config.pluginmanager.register(_guard, "shardkv-other-cluster")

    @pytest.fixture(scope="session")
    def shardkv_cluster() -> Iterator[ThrowawayCluster]:
        """One throwaway cluster for all tests of this session (with pytest-xdist: one for each worker)."""
        _guard.check(None)  # pytest repeats a failure here for each later request, even for a dynamic one.
        with ThrowawayCluster() as cluster:
            yield cluster

    @pytest.fixture
    def shardkv_clerk(shardkv_cluster: ThrowawayCluster) -> Iterator[ShardClerk]:
        """A blocking clerk on `shardkv_cluster`, which has no keys when the test begins, and after it."""
        with _isolation.around_clerk(shardkv_cluster), shardkv_cluster.clerk() as clerk:
            yield clerk

    @pytest.fixture
    def shardkv_async_clerk(shardkv_cluster: ThrowawayCluster) -> Iterator[AsyncShardClerk]:
        """An async clerk on `shardkv_cluster`, which has no keys when the test begins, and after it.

        It binds to the test's event loop on first use, so it works with pytest-asyncio, AnyIO or `asyncio.run`.
        """
        from shardkv.client._async.driver import close_blocking

        with _isolation.around_clerk(shardkv_cluster):
            clerk = shardkv_cluster.async_clerk()
            yield clerk
            close_blocking(clerk)
