"""Shards move between a group of the last release and one at the newest feature level."""

from math import inf
from random import Random

import pytest

from bench.live import Appenders, LiveCluster
from shardkv.server.migration.options import DEFAULT_OPTIONS
from shardkv.wire.kv.features import LEVEL, MIN_LEVEL
from tests.compat.feature_levels import upgrade, wait_for_levels
from tests.compat.releases import LAST_RELEASE, code_of

pytestmark = pytest.mark.processes


def test_a_shard_moves_in_both_directions_under_load(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The shard is large enough to arrive in tables."""
    value = Random(1).randbytes(500_000)
    pairs = {b"k%03d" % n: value for n in range(DEFAULT_OPTIONS.min_bytes_for_tables // len(value) + 20)}
    monkeypatch.setenv("PYTHONPATH", str(code_of(LAST_RELEASE, tmp_path_factory)))
    with LiveCluster(shards=1, replicas=1, controllers=1) as cluster, cluster.clerk() as clerk:
        monkeypatch.delenv("PYTHONPATH")
        upgrade(cluster, {(2, 0)})
        cluster.run("admin", "raise-level", "2")
        wait_for_levels(cluster, {"1": {MIN_LEVEL}, "2": {LEVEL}})
        for key in pairs:
            clerk.put(key, value, ttl=1000 if key.endswith(b"7") else None)
        appenders = Appenders(clerk, threads=1).start()
        for gid in ("2", "1"):
            cluster.run("admin", "move", "1", gid, "--wait")
            appenders.wait_for_progress()
        appenders.stop()
        appenders.verify()
        assert dict(clerk.scan(b"k0", b"k2")) == pairs
        assert 800 < clerk.ttl(b"k007") <= 1000 and clerk.ttl(b"k008") == inf
