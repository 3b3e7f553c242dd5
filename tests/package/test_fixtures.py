"""The pytest fixtures isolate the tests of an application, with any plugin for asyncio or with none."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from shardkv import DeadlineExceeded
from shardkv.testing import ThrowawayCluster

pytestmark = [pytest.mark.processes, pytest.mark.versions]

THEIR_TESTS = """
import asyncio, os
import pytest
from shardkv import AsyncShardClerk, ShardClerk

@pytest.fixture
def seed(shardkv_cluster):
    with ShardClerk.from_env() as clerk:
        clerk.put("seed", "1")

def test_the_first_fixture_finds_the_cluster(seed):
    pass

def test_with_only_the_cluster(shardkv_cluster):
    with ShardClerk.from_env() as clerk:
        assert clerk.count() == 0
        clerk.put("left", "over")

def test_other_tests_keep_their_environment():
    assert os.environ["SHARDKV_CONTROLLERS"] == "127.0.0.1:1" and os.environ["SHARDKV_USER"] == "app"

def test_an_earlier_fixture_keeps_its_keys(seed, shardkv_clerk, shardkv_async_clerk):
    assert list(shardkv_clerk.scan(keys_only=True)) == [b"seed"]
    assert asyncio.run(shardkv_async_clerk.get("seed")) == b"1"

def test_a_dynamic_request(request):
    assert request.getfixturevalue("shardkv_clerk").count() == 0
    assert asyncio.run(AsyncShardClerk.from_env().incr("n")) == 1

class TestSharedKeys:
    @pytest.fixture(scope="class")
    @classmethod
    def shared(cls, shardkv_cluster):
        with ShardClerk.from_env() as clerk:
            clerk.put("shared", "1")
            yield clerk

    @pytest.mark.parametrize("number", [1, 2])
    def test_they_stay(self, shared, number):
        assert list(shared.scan(keys_only=True)) == [b"shared"]

    def test_but_not_for_a_clerk_fixture(self, shared, shardkv_clerk):
        assert shardkv_clerk.count() == 0

@pytest.fixture
def anyio_backend():
    return "asyncio"

async def use(clerk):
    assert await clerk.count() == 0
    await clerk.register("service", "here").__aenter__()

@pytest.mark.asyncio(loop_scope="session")
async def test_on_a_loop_that_outlives_the_test(shardkv_async_clerk):
    await use(shardkv_async_clerk)

@pytest.mark.asyncio
async def test_with_pytest_asyncio(shardkv_async_clerk):
    await use(shardkv_async_clerk)

@pytest.mark.anyio
async def test_with_anyio(shardkv_async_clerk):
    await use(shardkv_async_clerk)
"""


# These tests pass with the fixtures of 0.4 too.
TESTS_FOR_0_4 = """
import os
import pytest
from shardkv import ShardClerk
from shardkv.testing import ThrowawayCluster

class TestSharedFixture:
    @pytest.fixture(scope="class")
    @classmethod
    def app(cls, shardkv_cluster):
        with pytest.MonkeyPatch.context() as patch:
            for name, value in shardkv_cluster.environment.items():
                patch.setenv(name, value)
            patch.delenv("SHARDKV_USER", raising=False)
            with ShardClerk.from_env() as clerk:
                clerk.put("seed", "1")
                yield clerk

    def test_it_seeds(self, app):
        assert app.get("seed") == b"1"

    def test_its_variables_stay(self):
        assert "SHARDKV_SECRET_FILE" in os.environ and os.environ["SHARDKV_CONTROLLERS"] != "127.0.0.1:1"

    def test_without_it(self, shardkv_cluster):
        assert "SHARDKV_SECRET_FILE" in os.environ

    def test_its_keys_stay(self, app):
        assert app.get("seed") == b"1"

    def test_a_clerk_fixture_writes(self, shardkv_clerk):
        shardkv_clerk.put("left", "over")

    def test_and_has_cleaned_up(self, app):
        assert app.count() == 0

def test_the_environment_is_restored():
    assert os.environ["SHARDKV_CONTROLLERS"] == "127.0.0.1:1" and "SHARDKV_SECRET_FILE" not in os.environ

class TestOwnCluster:
    @pytest.fixture(scope="class")
    @classmethod
    def shardkv_cluster(cls):
        with ThrowawayCluster() as cluster:
            yield cluster

    def test_kills(self, shardkv_cluster):
        cluster = shardkv_cluster.cluster()
        cluster.kill(cluster.processes[-1])

    def test_finds_it_down(self, shardkv_cluster):
        assert not shardkv_cluster.cluster().processes[-1].running

@pytest.fixture
def seed(shardkv_cluster):
    with shardkv_cluster.clerk() as clerk:
        clerk.put("seed", "2")

def test_back_on_the_first_cluster(seed, shardkv_clerk):
    assert shardkv_clerk.get("seed") == b"2"
"""


# These tests pass with the fixtures of 0.3 too, except the last.
OVERRIDING_TESTS = """
import os
import pytest
from shardkv.testing import ThrowawayCluster

def count(cluster):
    with cluster.clerk() as clerk:
        return clerk.count()

class TestExtended:
    @pytest.fixture(scope="class")
    @classmethod
    def shardkv_cluster(cls, shardkv_cluster):
        with shardkv_cluster.clerk() as clerk:
            clerk.put("seed", "1")
        return shardkv_cluster

    @pytest.mark.parametrize("run", [1, 2])
    def test_keys_and_logins_stay(self, shardkv_cluster, run):
        assert count(shardkv_cluster) == 1 and os.environ["SHARDKV_USER"] == "app"

class TestReplaced:
    @pytest.fixture(scope="class")
    @classmethod
    def shardkv_cluster(cls):
        with ThrowawayCluster() as cluster, cluster.clerk() as clerk:
            clerk.put("seed", "1")
            yield cluster

    @pytest.mark.parametrize("run", [1, 2])
    def test_keys_and_logins_stay(self, shardkv_cluster, run):
        assert count(shardkv_cluster) == 1 and os.environ["SHARDKV_USER"] == "app"

    def test_a_clerk_fixture_sees_the_keys(self, shardkv_clerk):
        assert shardkv_clerk.count() == 1

class TestAttached:
    @pytest.fixture(scope="class")
    @classmethod
    def shardkv_cluster(cls, shardkv_cluster):
        attached = ThrowawayCluster()
        attached.remove()
        attached.directory = shardkv_cluster.directory
        return attached

    @pytest.mark.parametrize("run", [1, 2])
    def test_another_objects_cluster_is_never_cleared(self, shardkv_clerk, run):
        assert shardkv_clerk.incr("runs") == run
"""
TESTS_WITH_THE_OPTION = """
import os
import pytest
from shardkv import ShardClerk

@pytest.fixture(scope="session")
def shardkv_cluster(shardkv_cluster):
    return shardkv_cluster

@pytest.mark.parametrize("run", [1, 2])
def test_an_override_is_isolated(shardkv_cluster, run):
    with ShardClerk.from_env() as clerk:
        assert clerk.incr("runs") == 1 and "SHARDKV_USER" not in os.environ

def test_a_leader_stays_down(shardkv_cluster):
    assert not shardkv_cluster.kill_leader().running

def test_the_next_test_has_it_back(shardkv_cluster):
    assert all(process.running for process in shardkv_cluster.cluster().processes)
"""
TESTS_OF_THE_MAP = """
from unittest import mock
import pytest
from shardkv_ops.testing.initial_map import InitialMap

def layout(cluster):
    found = cluster.admin().query()
    return list(found.groups), [(shard.start, shard.gid) for shard in found.shards]

seen, forgotten_snapshots = [], []

@pytest.fixture(autouse=True, scope="module")
def restore():
    with mock.patch.object(InitialMap, "restore", autospec=True, side_effect=InitialMap.restore) as restore:
        yield restore

def test_the_first_map(shardkv_cluster):
    seen.append(layout(shardkv_cluster))

def test_a_move(shardkv_cluster, restore):
    assert not restore.called
    assert shardkv_cluster.move_shard("k") == 2
    seen.append(layout(shardkv_cluster))
    forgotten_snapshots.append(shardkv_cluster.clerk().snapshot())

def test_the_same_move_and_other_changes(shardkv_cluster):
    with forgotten_snapshots.pop() as snapshot:
        assert snapshot.get("k") is None, "the map is restored without waiting for this snapshot to expire"
    assert layout(shardkv_cluster) == seen[0]
    assert shardkv_cluster.move_shard("k") == 2 and layout(shardkv_cluster) == seen[1]
    admin = shardkv_cluster.admin()
    admin.leave(1, wait=True)
    first, second, third, *_ = admin.query().shards
    admin.merge(first.id, second.id, wait=True)
    admin.split(third.id, third.start + b"x", wait=True)
    assert shardkv_cluster.kill_leader(key="k").gid == 2

@pytest.mark.parametrize("run", [1, 2])
def test_they_are_undone_once(shardkv_cluster, shardkv_clerk, restore, run):
    assert layout(shardkv_cluster) == seen[0] and restore.call_count == 2
    assert shardkv_clerk.incr("k") == 1

class TestSharedMap:
    @pytest.fixture(scope="class")
    @classmethod
    def admin(cls, shardkv_cluster):
        admin = shardkv_cluster.admin()
        admin.split(admin.query().shard_for("kk").id, "kk", wait=True)
        return admin

    @pytest.mark.parametrize("run", [1, 2])
    def test_it_stays(self, admin, shardkv_clerk, run):
        assert admin.query().shard_for("kk").start == b"kk"

def test_but_not_after_its_fixture(shardkv_cluster):
    assert layout(shardkv_cluster) == seen[0]

def test_up_adds_a_group_that_an_earlier_test_had_added(shardkv_cluster):
    size = ["--groups", "2", "--replicas", "1"]
    shardkv_cluster.run("up", "--data", str(shardkv_cluster.directory), "--detach", "--port", "0", *size)
    assert {shard.gid for shard in shardkv_cluster.admin().query().shards} == {1, 2}
"""
SUITES = {
    "map": (TESTS_OF_THE_MAP, 9),
    "new": (THEIR_TESTS, 11),
    "0.4": (TESTS_FOR_0_4, 10),
    "overriding": (OVERRIDING_TESTS, 7),
    "option": (TESTS_WITH_THE_OPTION, 4),
}


@pytest.mark.parametrize(("tests", "count"), SUITES.values(), ids=list(SUITES))
def test_each_test_of_an_application_is_isolated(tests: str, count: int, tmp_path: Path) -> None:
    pytest.importorskip("pytest_asyncio")
    (tmp_path / "test_theirs.py").write_text(tests)
    (tmp_path / "conftest.py").write_text("from shardkv.testing import *" if tests is TESTS_FOR_0_4 else "")
    option = "shardkv_isolate_overrides = true" if tests is TESTS_WITH_THE_OPTION else ""
    (tmp_path / "pytest.ini").write_text(f"[pytest]\nasyncio_default_fixture_loop_scope = function\n{option}")
    plugins = ["-p", "shardkv.testing", "-p", "pytest_asyncio.plugin", "-p", "anyio.pytest_plugin"]
    strict = ["-W", "error::ResourceWarning", "-W", "error::pytest.PytestUnraisableExceptionWarning"]
    environment = {
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "SHARDKV_CONTROLLERS": "127.0.0.1:1",
        "SHARDKV_USER": "app",
    }
    if tests is THEIR_TESTS:  # The usual cluster has TLS.
        environment |= {f"SHARDKV_TLS_{kind}": "usual.pem" for kind in ("CERT", "KEY", "CA")}
    run = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *plugins, *strict],
        cwd=tmp_path,
        env=os.environ | environment,
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert run.returncode == 0 and f"{count} passed" in run.stdout and not run.stderr, run.stdout + run.stderr


def test_the_keys_outlast_each_failure_that_a_test_can_inject() -> None:
    with ThrowawayCluster() as cluster, cluster.clerk() as clerk:
        clerk.put("k", "v")
        with cluster.pause_leader() as paused, pytest.raises(DeadlineExceeded):
            clerk.get("k", timeout=0.1)
        cluster.restart_leader()
        assert clerk.get("k") == b"v" and not paused.running
        with pytest.raises(ValueError, match="no group 9"):
            cluster.kill_leader(9)
        with pytest.raises(ValueError, match="not both"):
            cluster.restart_leader(1, key="k")
        for group in (2, 1):
            assert cluster.move_shard("k") == group
            with cluster.pause_leader(key="k") as paused:
                assert paused.gid == group
            with cluster.clerk() as reader:
                assert reader.get("k") == b"v" and reader.answered_by_group() == {group: 1}
        assert cluster.kill_leader(0).role == "controller"
        assert cluster.leader(2).gid == 2
