"""Feature levels rise past an absent member, with real releases. If it returns too old, it stops."""

from __future__ import annotations

import os
from pathlib import Path
from unittest import mock

import pytest

from bench.live import LiveCluster, attempt, free_port_base
from shardkv.process.directory.identity import Identity
from shardkv.process.file_names import IDENTITY
from shardkv.process.local_cluster import Process
from shardkv.shardctrler.machine import AUTOMATIC_LEVEL, LEVEL, POLICY_LEVEL
from shardkv.shardctrler.upgrades import oldest_member
from tests.check.sources import ROOT
from tests.compat.releases import code_of, run_with
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes


def running(code: Path):
    """Start processes and commands with this code."""
    return mock.patch.dict(os.environ, {"PYTHONPATH": str(code)})


def restart(cluster: LiveCluster, index: int, code: Path) -> None:
    """Restart the controller with this index, and wait until it serves."""
    plan = cluster.cluster()
    process = plan.replicas("controller", 0)[index]
    plan.stop([process])
    with running(code):
        plan.start(process)
    until(lambda: attempt(cluster, "health", process.address).returncode == 0)


def kill_last_controller(cluster: LiveCluster) -> Process:
    plan = cluster.cluster()
    plan.kill(process := plan.replicas("controller", 0)[-1])
    return process


def recorded_levels(cluster: LiveCluster) -> set[int]:
    controllers = cluster.cluster().replicas("controller", 0)
    return {Identity.decode((Path(each.data) / IDENTITY).read_bytes()).level for each in controllers}


def assert_stops(cluster: LiveCluster, process: Process, code: Path) -> None:
    ended = run_with(code, cluster.cluster().command(process))
    assert ended.returncode == 1 and "start the newer version again" in ended.stderr, ended.stderr


def test_a_cluster_of_0_8_uses_a_feature_with_a_controller_down_and_can_be_rolled_back(tmp_path_factory):
    last = code_of("0.8", tmp_path_factory)
    with running(last), LiveCluster(groups=1, replicas=1, shards=1) as cluster, running(ROOT):
        cluster.run("put", "a/1", "before")
        for index in (0, 1):
            restart(cluster, index, ROOT)
        assert recorded_levels(cluster) == {AUTOMATIC_LEVEL}
        absent = kill_last_controller(cluster)
        cluster.run("admin", "retain", "a/", "--for", "1h")

        assert_stops(cluster, absent, code_of("0.7.1", tmp_path_factory))
        for index in (2, 1):
            restart(cluster, index, last)
        cluster.run("admin", "check")
        restart(cluster, 0, last)
        assert "'a/' are retained" in cluster.run("admin", "retain")


def test_a_controller_that_was_rolled_back_is_not_skipped(tmp_path_factory):
    with running(code_of("0.8", tmp_path_factory)), LiveCluster(groups=1, replicas=1, shards=1) as cluster:
        cluster.run("put", "a/1", "before")
        for index in (0, 1):
            restart(cluster, index, ROOT)
        restart(cluster, 2, code_of("0.7.1", tmp_path_factory))
        witness = cluster.cluster().replicas("controller", 0)[0]
        record = Path(witness.data) / oldest_member.FILE
        until(lambda: record.exists() and int(record.read_bytes()) < POLICY_LEVEL)
        absent = kill_last_controller(cluster)
        for index in (0, 1):
            restart(cluster, index, ROOT)
        refused = attempt(cluster, "admin", "retain", "a/", "--for", "1h", PYTHONPATH=str(ROOT))
        assert refused.returncode == 1 and f"{absent.address} does not reply" in refused.stderr, refused.stderr
        restart(cluster, 2, code_of("0.7.1", tmp_path_factory))


def test_a_new_cluster_has_the_newest_level_and_an_older_replica_of_a_new_group_stops(tmp_path_factory):
    with LiveCluster(groups=1, replicas=1, shards=1) as cluster:
        cluster.run("put", "a/1", "before")
        until(lambda: recorded_levels(cluster) == {LEVEL})

        plan = cluster.cluster()
        plan.plan(3, 2, 3, free_port_base(6))
        *present, absent = plan.replicas("group", 2)
        for process in present:
            plan.start(process)
        until(
            lambda: all(attempt(cluster, "health", each.address, "--alive").returncode == 0 for each in present)
        )
        cluster.run("admin", "join", "2", ",".join(plan.addresses("group", 2)))
        cluster.run("admin", "move", "1", "2", "--wait")

        assert_stops(cluster, absent, code_of("0.7.1", tmp_path_factory))
        cluster.cluster().start(absent)
        until(lambda: attempt(cluster, "health", absent.address).returncode == 0)
        cluster.run("admin", "check")
        assert cluster.json("get", "a/1")["value"] == "before"
