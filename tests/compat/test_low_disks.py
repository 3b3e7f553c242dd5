"""A leader of 0.12 accepts the replies of our followers, which also say whether a LOW disk is FULL."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.live import LiveCluster
from tests.compat.releases import code_of
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes


def test_an_old_leader_commits_with_a_new_follower_whose_disk_is_low(tmp_path_factory, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(code_of("0.12", tmp_path_factory)))
    with LiveCluster(groups=1, shards=1, controllers=1) as cluster, cluster.clerk() as clerk:
        monkeypatch.delenv("PYTHONPATH")
        clerk.put("key", "value")
        plan = cluster.cluster()
        old, new, other = plan.replicas("group", 1)

        def status(process):
            return cluster.json("admin", "status")["groups"]["1"][process.address] or {}

        reserve_mb = 2 * status(new)["free_bytes"] >> 20
        cluster.run("admin", "transfer-leader", "1", "1")
        plan.stop([new])
        new.started_as = [*plan.command(new), "--reserve-mb", str(reserve_mb)]
        plan.start(new)
        until(lambda: status(new).get("space") == "LOW")

        plan.stop([other])
        clerk.delete("key", timeout=30)
        assert status(old)["role"] == "leader"
        assert "refused a message" not in Path(old.data, "log").read_text()
