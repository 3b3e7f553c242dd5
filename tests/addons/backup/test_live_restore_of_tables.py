"""A restore that is large enough for tables, with real processes."""

from pathlib import Path
from random import Random

import pytest

from bench.live import LiveCluster
from tests.helpers.live_files import table_bytes

pytestmark = pytest.mark.processes


def test_restored_tables_survive_a_crash_of_all_replicas(tmp_path):
    rng = Random(1)
    pairs = {b"%03d" % n: rng.randbytes(50_000) for n in range(200)}
    with LiveCluster(groups=1, shards=1, controllers=1, replicas=1) as old, old.clerk() as clerk:
        for key, value in pairs.items():
            clerk.put(key, value, ttl=3600 if key == b"007" else None)
        old.run("backup", "create", f"file://{tmp_path}")
    with LiveCluster(groups=1, shards=1, controllers=1) as new:
        assert new.json("restore", f"file://{tmp_path}")["keys"] == len(pairs)
        cluster = new.cluster()
        replicas = [process for process in cluster.processes if process.role == "group"]
        leader = new.leader(1)
        # Pages of this size would still be in the memtable.
        assert table_bytes(Path(leader.data)) > 10_000_000
        for process in replicas:
            cluster.kill(process)
        for process in replicas:
            cluster.start(process)
        with new.clerk() as clerk:
            assert dict(clerk.scan()) == pairs
            assert 3000 < clerk.ttl(b"007") < 3700
        new.run("admin", "check")
