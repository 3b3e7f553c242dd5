"""During a rolling upgrade from 0.4, snapshots fail with a clear error. Afterwards they work."""

from __future__ import annotations

import sys

import pytest

from bench.live import LiveCluster, in_background
from shardkv import ShardKVError
from tests.compat.feature_levels import upgrade, wait_for_levels
from tests.compat.releases import code_of, run_with

pytestmark = pytest.mark.processes

OLD_TRANSFERS = """
import sys
from shardkv import ShardClerk
with ShardClerk(sys.argv[1:], 30) as clerk:
    while clerk.get("stop") is None:
        assert clerk.atomic().add(b"\\1", -1).add(b"\\xf0", 1).commit()
        clerk.put(b"\\2", "0")
"""


@pytest.mark.timeout(120)
def test_snapshots_during_and_after_a_rolling_upgrade(tmp_path_factory, monkeypatch):
    old = code_of("0.4", tmp_path_factory)
    monkeypatch.setenv("PYTHONPATH", str(old))
    with LiveCluster(shards=2, controllers=1, replicas=2) as cluster, cluster.clerk() as clerk:
        monkeypatch.delenv("PYTHONPATH")
        assert clerk.atomic().put(b"\1", "0").put(b"\xf0", "0").commit()
        wait_for_levels(cluster, {"1": {3}, "2": {3}})
        upgrade(cluster, {(1, 0), (1, 1), (2, 0)})
        for leader in ("2", "1"):  # The leader of group 2 is first the old replica, and then the new one.
            cluster.run("admin", "transfer-leader", "2", leader)
            with pytest.raises(ShardKVError, match="upgrade all servers first"):
                clerk.snapshot(timeout=1.0)
        upgrade(cluster, {(2, 1)})

        def transfer_with_old_clerk():
            done = run_with(old, [sys.executable, "-P", "-c", OLD_TRANSFERS, *cluster.controllers])
            assert done.returncode == 0, done.stderr

        wait, seen = in_background(transfer_with_old_clerk), set()
        try:
            while len(seen) < 5:
                with clerk.snapshot() as snapshot:
                    assert sum(int(value) for _, value in snapshot.scan()) == 0
                    seen.add(snapshot.get(b"\1"))
        finally:
            clerk.put("stop", "0")
            wait()
        cluster.run("admin", "check")
