"""The throwaway cluster for applications' tests, used as an application would."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from shardkv.testing import ClusterFailed, ThrowawayCluster
from shardkv_ops.local.processes import Process

pytestmark = pytest.mark.processes

USERS_TESTS = """
def test_writes(shardkv_clerk):
    shardkv_clerk.put("user/1", "Ada")
    assert shardkv_clerk.get("user/1") == b"Ada"

def test_starts_on_an_empty_key_space(shardkv_clerk):
    assert list(shardkv_clerk.scan()) == []

async def use(cluster):
    async with cluster.async_clerk() as clerk:
        await clerk.put("k", "v")
        return await clerk.get("k")

def test_the_fixture_works_with_asyncio(shardkv_cluster):
    import asyncio
    assert asyncio.run(use(shardkv_cluster)) == b"v"
    shardkv_cluster.clear()
    with shardkv_cluster.clerk() as clerk:
        assert clerk.get("k") is None

def test_a_forked_child_does_not_stop_the_cluster(shardkv_cluster, shardkv_clerk):
    import os
    if os.fork() == 0:
        shardkv_cluster.__exit__(None, None, None)
        os._exit(0)
    os.wait()
    shardkv_clerk.put("k", "v", timeout=5)
"""


def test_users_tests_run_on_the_fixtures(tmp_path: Path) -> None:
    (tmp_path / "test_theirs.py").write_text(USERS_TESTS)
    # Load the plugin by module and not by entry point, so that this works without reinstalling the checkout.
    run = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            "-q",
            "-p",
            "no:shardkv",
            "-p",
            "shardkv.testing",
            "-p",
            "no:cacheprovider",
            str(tmp_path),
        ],
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    assert "4 passed" in run.stdout


def test_a_cluster_that_cannot_start_says_why_and_leaves_nothing() -> None:
    cluster = ThrowawayCluster(shards=0)
    with pytest.raises(ClusterFailed, match="--shards"), cluster:
        pass
    assert not cluster.directory.exists()


def test_a_port_that_needs_privileges_is_rejected(tmp_path: Path) -> None:
    run = subprocess.run(
        [sys.executable, "-m", "shardkv", "up", "--port", "80", "--data", str(tmp_path / "data")],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert run.returncode == 2
    assert "80" in run.stderr
    assert not (tmp_path / "data").exists()


def test_a_start_that_is_interrupted_leaves_no_process() -> None:
    started: list[Process] = []

    class Interrupted(ThrowawayCluster):
        def up(self) -> str:
            super().up()
            started.extend(self.cluster().processes)
            raise KeyboardInterrupt

    cluster = Interrupted()
    with pytest.raises(KeyboardInterrupt):
        cluster.__enter__()
    assert started and not any(process.running for process in started)
    assert not cluster.directory.exists()


BARE_CLIENT = """
import sys
names = "click rich cryptography google_crc32c grpc prometheus_client rocksdict uvloop obstore aiohttp"
for name in names.split():
    sys.modules[name] = None
import pytest
sys.exit(pytest.main(["-q", "-p", "shardkv.testing", "-p", "no:cacheprovider"]))
"""
TESTS_WITH_THE_BARE_CLIENT = """
import sys

def test_the_plugin_has_imported_nothing_else():
    own = {"shardkv", "shardkv.testing", "shardkv_ops", "shardkv_ops.testing"}
    own |= {"shardkv_ops.testing.cluster", "shardkv_ops.testing.plugin"}
    assert {name for name in sys.modules if name.startswith("shardkv")} == own

def test_with_a_fixture(shardkv_clerk):
    pass
"""


def test_with_only_the_client_pytest_runs_and_the_fixtures_name_the_missing_extra(tmp_path: Path) -> None:
    (tmp_path / "test_theirs.py").write_text(TESTS_WITH_THE_BARE_CLIENT)
    run = subprocess.run(
        [sys.executable, "-c", BARE_CLIENT],
        cwd=tmp_path,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert "1 passed, 1 error" in run.stdout and "pip install '.[server]'" in run.stdout, run.stdout


@pytest.mark.parametrize("names", [[], ["notes.txt"]])
def test_a_chosen_directory_is_deleted_only_if_it_had_no_files(tmp_path: Path, names: list[str]) -> None:
    cluster = ThrowawayCluster(no_such_option=True)
    cluster.remove()
    cluster.directory = tmp_path / "chosen"
    cluster.directory.mkdir()
    for name in names:
        (cluster.directory / name).touch()
    with pytest.raises(ClusterFailed, match="no-such-option"), cluster:
        pass
    assert [path.name for path in cluster.directory.glob("*")] == names
    assert cluster.directory.exists() == bool(names)
