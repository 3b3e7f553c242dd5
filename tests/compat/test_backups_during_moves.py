"""Servers of the last release can be backed up during a move, and that release restores that backup."""

import pytest

from bench.live import LiveCluster, attempt
from tests.compat.releases import LAST_RELEASE, code_of

pytestmark = pytest.mark.processes

PAIRS = {b"k%02d" % n: b"%02d" % n * 100_000 for n in range(100)}


def test_the_last_release_restores_a_backup_from_the_middle_of_a_leave(tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(code_of(LAST_RELEASE, tmp_path_factory)))
    with LiveCluster(shards=1, replicas=1, controllers=1) as cluster, cluster.clerk() as clerk:
        for key, value in PAIRS.items():
            clerk.put(key, value)
        (shard,) = cluster.json("admin", "query")["shards"]
        cluster.run("admin", "move-rate", "0.1")
        cluster.run("admin", "leave", str(shard["gid"]))
        made = attempt(cluster, "backup", "create", str(tmp_path), PYTHONPATH="")
        assert made.returncode == 0 and "of 2 groups" in made.stdout, made.stderr

        clerk.delete(b"k07")
        put_back = attempt(cluster, "backup", "put-back", str(tmp_path), PYTHONPATH="")
        assert put_back.returncode == 0 and clerk.get(b"k07") == PAIRS[b"k07"], put_back.stderr
    with LiveCluster(groups=1, shards=1, replicas=1, controllers=1) as cluster, cluster.clerk() as clerk:
        restored = attempt(cluster, "restore", str(tmp_path))
        assert restored.returncode == 0 and dict(clerk.scan()) == PAIRS, restored.stderr
