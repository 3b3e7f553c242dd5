"""The pytest plugin: its fixtures, the isolation of tests, and the guard against writes to a real cluster."""

import os
from collections import Counter
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import pytest

from shardkv_ops.testing.cluster import (
    ThrowawayCluster,
    has_started,
    known_test_addresses,
    remember_map,
    restart_killed_leaders,
    restore_map,
)

# pytest loads this module in every run, even where only the client is installed. So it imports the rest of
# shardkv only when a cluster is used.
# Annotations with the names below are quoted, or `inspect.signature`, which pytest and mocks call, would fail.
# ruff: noqa: UP037
if TYPE_CHECKING:
    from shardkv.client import AsyncShardClerk, ShardClerk
    from shardkv_ops.testing.initial_map import InitialMap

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
    initial_map: InitialMap | None  # It is None unless the cluster was isolated and could be cleared.


def _can_clear(cluster: ThrowawayCluster) -> bool:
    """Whether a clerk without certificates can reach all groups."""
    from shardkv_ops.local.processes import PROXIES

    state = cluster.cluster()
    margins = Counter[int]()  # By group, the number of running replicas minus that of the others.
    for process in state.members:
        if process.role not in PROXIES:
            margins[process.gid] += 1 if process.running else -1
    return not state.tls and min(margins.values()) > 0


class _TestIsolation:
    """A pytest plugin that prepares the cluster for each test that uses it.

    It does so before the test's fixtures run, so that they can write keys and call `from_env`.

    A *shared fixture* takes `shardkv_cluster` and spans several tests. It may have written keys, changed the
    shard map and set variables for them. So while one is alive, only the clerk fixtures delete keys, and
    neither the map nor the environment is restored.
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
        """Export the cluster, and if possible, delete its keys and restore its shard map."""
        self._export(live, has_clerk)
        if not live.is_isolated or (self._shared_fixtures and not has_clerk):
            return
        restart_killed_leaders(live.cluster)
        if _can_clear(live.cluster):
            live.cluster.clear()
            if live.initial_map is not None and not self._shared_fixtures:
                restore_map(live.cluster, live.initial_map)

    @contextmanager
    def around_clerk(self, cluster: ThrowawayCluster) -> Iterator[None]:
        """Delete the keys after a clerk fixture, since the next test may use only a shared fixture."""
        found = [live for live in self._live.values() if live is not None and live.cluster is cluster]
        if found and not self._is_prepared:  # The hooks miss a fixture that is requested dynamically.
            self._prepare(found[-1], has_clerk=True)
        try:
            yield
            if isinstance(cluster, ThrowawayCluster) and has_started(cluster):
                restart_killed_leaders(cluster)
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
    ) -> Generator[None, Any]:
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
            if isinstance(value, ThrowawayCluster) and has_started(value):
                sets_environment = os.environ.get("SHARDKV_CONTROLLERS") != before
                initial_map = remember_map(value) if is_isolated and _can_clear(value) else None
                live = _LiveCluster(value, is_isolated, sets_environment, initial_map)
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
    from shardkv_ops.local.errors import ClusterError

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

        others = [",".join(each) for each in set(clusters_from_env) if known_test_addresses.isdisjoint(each)]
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
    ) -> Generator[None, Any]:
        """Check again, since an earlier fixture may have called `from_env`, or a request may be dynamic."""
        outcome = yield
        if outcome.excinfo is not None:
            return
        if fixturedef.argname == "shardkv_cluster":
            self._running[fixturedef] = _controllers_of(outcome.get_result())
            known_test_addresses.update(self._running[fixturedef])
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
    text = "Reset keys, shard map and credentials before each test even if `shardkv_cluster` is overridden."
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
def shardkv_clerk(shardkv_cluster: ThrowawayCluster) -> "Iterator[ShardClerk]":
    """A blocking clerk on `shardkv_cluster`, which has no keys when the test begins, and after it."""
    with _isolation.around_clerk(shardkv_cluster), shardkv_cluster.clerk() as clerk:
        yield clerk


@pytest.fixture
def shardkv_async_clerk(shardkv_cluster: ThrowawayCluster) -> "Iterator[AsyncShardClerk]":
    """An async clerk on `shardkv_cluster`, which has no keys when the test begins, and after it.

    It binds to the test's event loop on first use, so it works with pytest-asyncio, AnyIO or `asyncio.run`.
    """
    from shardkv.client._async.driver import close_blocking

    with _isolation.around_clerk(shardkv_cluster):
        clerk = shardkv_cluster.async_clerk()
        yield clerk
        close_blocking(clerk)
