"""Slow syncs in a group with read leases, whose replicas run 0.8 and our version side by side."""

from __future__ import annotations

import os
import shutil
from itertools import count

import pytest

from bench.live import LiveCluster
from bench.slow_syncs import delayed_syncs
from tests.compat.feature_levels import upgrade
from tests.compat.releases import code_of

pytestmark = pytest.mark.processes


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("strace"), reason="slow syncs take root and strace")
def test_an_old_leader_accepts_delays_and_takes_over_from_a_slow_new_one(tmp_path_factory, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(code_of("0.8", tmp_path_factory)))
    with LiveCluster(groups=1, shards=1, controllers=1, read_lease=True) as cluster, cluster.clerk() as clerk:
        monkeypatch.delenv("PYTHONPATH")
        upgrade(cluster, {(1, 0)})
        new, *old = [process for process in cluster.cluster().processes if process.role == "group"]
        values = (b"%d" % number for number in count())

        def write_and_read():
            for _ in range(5):
                value = next(values)
                clerk.put("key", value, timeout=30)
                assert clerk.get("key", timeout=30) == value

        def old_followers():
            statuses = cluster.json("admin", "status")["groups"]["1"]
            return [each for each in old if (statuses[each.address] or {}).get("role") != "leader"]

        write_and_read()
        cluster.run("admin", "transfer-leader", "1", "1")
        with delayed_syncs([new.pid], 0.3):
            while len(followers := old_followers()) != 1:
                write_and_read()
            # Without the other follower, the old leader needs the new replica's replies, which carry a delay.
            cluster.cluster().stop(followers)
            write_and_read()
