"""TTLs under one second work at every step of a rolling upgrade from 0.3, and stop no old replica."""

from __future__ import annotations

import time

import pytest

from bench.live import LiveCluster
from shardkv.wire.kv.features import AUTOMATIC_LEVEL
from tests.compat.feature_levels import upgrade, wait_for_levels
from tests.compat.releases import code_of

pytestmark = pytest.mark.processes

KEYS = [b"\1a", b"\1b", b"\xf0a", b"\xf0b"]  # Two in each group.


def put_short_ttls(cluster: LiveCluster) -> None:
    """Start short TTLs in every way, and wait until the keys have expired."""
    with cluster.clerk(timeout=30) as clerk:
        with clerk.batch() as batch:
            batch.put("ordered", "first", ttl=0.1)
            batch.put("ordered", "second")
            batch.put(KEYS[0], "1", ttl=0.001)
            batch.put(KEYS[2], "1")
            batch.expire(KEYS[2], 0.1)
        assert clerk.atomic().put(KEYS[1], "1", ttl=0.1).add(KEYS[3], ttl=0.1).execute() == [0, 1]
        deadline = time.monotonic() + 30
        while any(clerk.multi_get(KEYS).values()):
            assert time.monotonic() < deadline
            time.sleep(0.05)
        assert clerk.get("ordered") == b"second"


def test_short_ttls_during_a_rolling_upgrade(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(code_of("0.3", tmp_path_factory)))
    with LiveCluster(shards=2, controllers=1) as cluster:
        put_short_ttls(cluster)  # The clerk rounds up.

        monkeypatch.delenv("PYTHONPATH")
        with cluster.clerk(timeout=30) as clerk:
            clerk.put(b"\1long", "1", ttl=1000)
            clerk.put(b"\xf0long", "1", ttl=1000)
        upgrade(cluster, {(1, 0), (1, 1), (1, 2), (2, 0)})
        wait_for_levels(cluster, {"1": {AUTOMATIC_LEVEL}, "2": {2}})
        cluster.run("admin", "transfer-leader", "2", "1")
        put_short_ttls(cluster)  # The leader of group 2 rounds up.

        shard = next(each for each in cluster.json("admin", "query")["shards"] if each["gid"] == 1)
        cluster.run("admin", "move", str(shard["id"]), "2", "--wait")
        cluster.run("admin", "check")  # Old and new replicas hold the same state.
        with cluster.clerk(timeout=30) as clerk:
            assert all(800 < (clerk.ttl(key) or 0) < 1003 for key in (b"\1long", b"\xf0long"))
