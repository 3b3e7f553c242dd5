"""The pytest fixtures fail a test if an earlier `from_env()` has named another cluster."""

import os
import subprocess
import sys

import pytest

from shardkv import AsyncShardClerk, ShardClerk
from shardkv.client.endpoint import clusters_from_env

NAMED = "an earlier from_env() has named the cluster"

APPLICATION = """
from shardkv import ShardClerk
clerk = ShardClerk.from_env()
def remove_all():
    clerk.delete_prefix("user/")
"""
# Each of these six tests would delete the real keys.
CARELESS_TESTS = """
import pytest
import users

@pytest.fixture(scope="session")
def unrelated():
    users.remove_all()

@pytest.fixture(scope="module")
def dependent(shardkv_cluster):
    users.remove_all()

def test_a_fixture_that_runs_before_ours(unrelated, shardkv_clerk): pass
def test_a_fixture_that_depends_on_ours(dependent): pass
def test_the_cluster(shardkv_cluster): users.remove_all()
def test_the_clerk(shardkv_clerk): users.remove_all()
def test_the_async_clerk(shardkv_async_clerk): users.remove_all()

def test_a_dynamic_request(request):
    request.getfixturevalue("shardkv_clerk")
    users.remove_all()

def test_without_the_fixtures(): pass

@pytest.mark.skip
def test_skipped(shardkv_clerk): pass
"""
AFTER_A_FIXTURE = """
import pytest

@pytest.fixture(scope="session", autouse=True)
def users():
    import users
    return users

@pytest.fixture(scope="session")
def dependent(shardkv_cluster, users):
    users.remove_all()

def test_first(dependent): pass
def test_second(dependent): pass
"""
DYNAMIC_TESTS = """
import pytest
import users

@pytest.mark.parametrize("run", [1, 2])
def test_it(request, run):
    request.getfixturevalue("shardkv_cluster")
    users.remove_all()
"""
AFTER_A_TEST = """
import asyncio
import pytest
from shardkv import AsyncShardClerk

clerks = []

@pytest.fixture
def dependent(shardkv_clerk):
    asyncio.run(clerks[0].delete_prefix("user/"))

def test_before(shardkv_clerk): pass
def test_without_the_fixtures(): clerks.append(AsyncShardClerk.from_env())
def test_after(dependent): pass
def test_a_dynamic_request(request): request.getfixturevalue("dependent")
"""
CAREFUL_TESTS = """
import os
import pytest
from shardkv import ShardClerk
from shardkv.testing import ThrowawayCluster

real = ShardClerk(os.environ["SHARDKV_CONTROLLERS"].split(","))
by_url = ShardClerk.from_url("shardkv://" + os.environ["SHARDKV_CONTROLLERS"])

def test_a_cluster_without_the_fixtures(monkeypatch):
    with ThrowawayCluster() as cluster:
        monkeypatch.setenv("SHARDKV_CONTROLLERS", ",".join(cluster.controllers))
        ShardClerk.from_env().close()

class TestOtherAttribute:
    @pytest.fixture(params=[3, "elsewhere:1"])
    def shardkv_cluster(self, request):
        return type("Cluster", (), {"controllers": request.param})

    def test_it_need_not_be_a_list(self, shardkv_cluster): pass

class TestOwnCluster:
    @pytest.fixture
    def shardkv_cluster(self):
        with ThrowawayCluster() as cluster:
            yield cluster

    def test_it_is_a_test_cluster_too(self, shardkv_cluster):
        ShardClerk.from_env().close()

class TestAnyObject:
    @pytest.fixture(params=[False, True])
    def shardkv_cluster(self, request):
        unstarted = ThrowawayCluster()
        yield unstarted if request.param else object()
        unstarted.remove()

    def test_it_may_have_no_controllers(self, shardkv_cluster): pass

@pytest.mark.parametrize("run", [1, 2])
def test_an_import_inside_the_test(shardkv_clerk, run):
    import users
    users.remove_all()
    assert real.count() == 1
"""


@pytest.fixture
def real(shardkv_clerk):
    """Our own test cluster stands in for the application's real one."""
    shardkv_clerk.put("user/ada", "real")
    return shardkv_clerk


@pytest.fixture
def run_pytest(real, tmp_path):
    def run(tests: str, *options: str) -> str:
        (tmp_path / "users.py").write_text(APPLICATION)
        (tmp_path / "test_theirs.py").write_text(tests)
        (tmp_path / "pytest.ini").write_text("[pytest]")
        done = subprocess.run(
            [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-p", "shardkv.testing", *options],
            cwd=tmp_path,
            env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
            capture_output=True,
            text=True,
            timeout=100,
        )
        return done.stdout + done.stderr

    return run


@pytest.mark.processes
@pytest.mark.versions
@pytest.mark.parametrize(
    ("tests", "options", "summary"),
    [
        (CARELESS_TESTS, (), "1 failed, 1 passed, 1 skipped, 5 errors"),
        (CARELESS_TESTS, ("-p", "xdist.plugin", "-n", "2"), "1 failed, 1 passed, 1 skipped, 5 errors"),
        (AFTER_A_FIXTURE, (), "\n2 errors"),
        (AFTER_A_TEST, (), "1 failed, 2 passed, 1 error"),
        (DYNAMIC_TESTS, (), "\n2 failed"),
    ],
    ids=["import", "xdist", "fixture", "test", "dynamic"],
)
def test_each_test_fails_before_it_writes(run_pytest, real, tests, options, summary):
    output = run_pytest(tests, *options)
    assert summary in output and f"{NAMED} {os.environ['SHARDKV_CONTROLLERS']}," in output, output
    assert "Pluggy" not in output
    assert real.get("user/ada") == b"real"


@pytest.mark.processes
@pytest.mark.versions
def test_explicit_addresses_and_test_clusters_pass(run_pytest, real) -> None:
    output = run_pytest(CAREFUL_TESTS)
    assert "8 passed in" in output, output
    assert real.get("user/ada") == b"real"


@pytest.mark.parametrize("kind", [ShardClerk, AsyncShardClerk])
def test_without_the_variable_there_is_no_default_cluster_to_write_to(kind, monkeypatch) -> None:
    monkeypatch.delenv("SHARDKV_CONTROLLERS", raising=False)
    with pytest.raises(ValueError, match="SHARDKV_CONTROLLERS is not set"):
        kind.from_env()
    assert not clusters_from_env
