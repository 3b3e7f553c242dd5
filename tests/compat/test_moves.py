"""Shards move to and from groups of earlier releases. No move rules out a rollback: only `admin move-rate` does
for the controllers, and `admin raise-level` for a group.
"""

from __future__ import annotations

import time
from math import inf
from pathlib import Path
from random import Random

import pytest

from bench.live import Appenders, LiveCluster, attempt
from shardkv.server.migration.options import DEFAULT_OPTIONS
from shardkv.wire.kv.features import LEVEL
from tests.compat.feature_levels import upgrade, wait_for_levels
from tests.compat.releases import code_of, run_with

pytestmark = pytest.mark.processes

PAIRS = {b"k%04d" % n: b"%04d" % n * 250 for n in range(2000)}


def test_shards_move_between_versions_and_obey_the_limit_of_upgraded_controllers(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = code_of("0.5", tmp_path_factory)
    monkeypatch.setenv("PYTHONPATH", str(old))
    with LiveCluster(shards=1, replicas=1, controllers=1) as cluster, cluster.clerk() as clerk:
        monkeypatch.delenv("PYTHONPATH")
        upgrade(cluster, {(2, 0)})
        with clerk.batch() as batch:
            for key, value in PAIRS.items():
                batch.put(key, value, ttl=1000 if key.endswith(b"7") else None)
        refused = attempt(cluster, "admin", "move-rate", "1")
        assert refused.returncode == 1 and "upgrade" in refused.stderr, refused.stderr

        appenders = Appenders(clerk, threads=1).start()
        for gid in ("2", "1"):
            cluster.run("admin", "move", "1", gid, "--wait")
            appenders.wait_for_progress()
        appenders.stop()

        upgrade(cluster, {(0, 0)})
        plan = cluster.cluster()
        controller, _, group = sorted(plan.processes, key=lambda process: process.gid)
        plan.stop([controller, group])
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", str(old))
            plan.start(controller)
            plan.start(group)
        assert cluster.json("admin", "move-rate") == {"bytes_per_second": 0}, "0.5 still opens the directory"
        wait_for_levels(cluster, {"1": {4}, "2": {4}})

        upgrade(cluster, {(0, 0), (2, 0)})
        cluster.run("admin", "move-rate", "0.5")
        assert cluster.json("admin", "move-rate") == {"bytes_per_second": 500_000}
        began = time.monotonic()
        cluster.run("admin", "move", "1", "2", "--wait")
        assert time.monotonic() - began > 3, "2 MB, less the first chunk"

        appenders.verify()
        assert dict(clerk.scan(prefix=b"k0")) | dict(clerk.scan(prefix=b"k1")) == PAIRS
        assert 800 < clerk.ttl(b"k0007") <= 1000 and clerk.ttl(b"k0008") == inf
        wait_for_levels(cluster, {"1": {4}, "2": {4}})
        cluster.run("admin", "raise-level", "2")
        plan = cluster.cluster()
        for process in plan.processes:
            plan.kill(process)
        for process in (controller, group):
            assert "start the newer version again" in run_with(old, plan.command(process)).stderr


def test_an_upgraded_group_can_be_rolled_back_until_an_operator_raises_its_level(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = code_of("0.6", tmp_path_factory)

    def check_group_2_is_refused(cause: str) -> None:
        refused = attempt(cluster, "admin", "raise-level", "2")
        assert refused.returncode == 1 and f"group 2 keeps its level: {cause}" in refused.stderr, refused
        assert "runs an older version: upgrade all servers first" in refused.stderr

    monkeypatch.setenv("PYTHONPATH", str(old))
    with LiveCluster(shards=1, replicas=2, controllers=1) as cluster, cluster.clerk() as clerk:
        monkeypatch.delenv("PYTHONPATH")
        wait_for_levels(cluster, {"1": {4}, "2": {4}})
        upgrade(cluster, {(0, 0), (1, 0), (1, 1), (2, 0), (2, 1)})
        with clerk.batch() as batch:
            for key, value in PAIRS.items():
                batch.put(key, value, ttl=1000 if key.endswith(b"7") else None)
        clerk.snapshot().close()
        cluster.run("admin", "move", "1", "2", "--wait")
        wait_for_levels(cluster, {"1": {4}, "2": {4}})

        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", str(old))
            upgrade(cluster, {(2, 0), (2, 1)})  # This rolls the target back.
        assert dict(clerk.scan()) == PAIRS
        check_group_2_is_refused("its leader")
        upgrade(cluster, {(2, 0)})
        cluster.run("admin", "transfer-leader", "2", "1")
        check_group_2_is_refused("the replica at")
        partly = attempt(cluster, "admin", "raise-level")
        assert partly.returncode == 1 and f"group 1 has risen from level 4 to {LEVEL}" in partly.stdout, partly
        wait_for_levels(cluster, {"1": {LEVEL}, "2": {4}})
        upgrade(cluster, {(2, 1)})

        assert cluster.json("admin", "raise-level")["groups"] == [
            {"gid": 1, "level": LEVEL, "changed": False},
            {"gid": 2, "level": LEVEL, "changed": True},
        ]
        wait_for_levels(cluster, {"1": {LEVEL}, "2": {LEVEL}})
        cluster.run("admin", "move", "1", "1", "--wait")
        assert dict(clerk.scan()) == PAIRS and 800 < clerk.ttl(b"k0007") <= 1000
        plan = cluster.cluster()
        target = [process for process in plan.processes if process.gid == 2]
        assert any(f"kv.raise_level {LEVEL}" in Path(each.data, "audit.log").read_text() for each in target)
        plan.kill(target[-1])
        assert "start the newer version again" in run_with(old, plan.command(target[-1])).stderr


def test_a_large_shard_moves_between_a_group_of_0_5_and_one_that_uses_tables(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    value = Random(1).randbytes(500_000)
    pairs = {b"k%03d" % n: value for n in range(DEFAULT_OPTIONS.min_bytes_for_tables // len(value) + 20)}
    monkeypatch.setenv("PYTHONPATH", str(code_of("0.5", tmp_path_factory)))
    with LiveCluster(shards=1, replicas=1, controllers=1) as cluster, cluster.clerk() as clerk:
        monkeypatch.delenv("PYTHONPATH")
        upgrade(cluster, {(2, 0)})
        cluster.run("admin", "raise-level", "2")
        wait_for_levels(cluster, {"1": {4}, "2": {LEVEL}})
        for key in pairs:
            clerk.put(key, value)
        for gid in ("2", "1"):
            cluster.run("admin", "move", "1", gid, "--wait")
            assert dict(clerk.scan()) == pairs
