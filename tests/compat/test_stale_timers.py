"""Level 8 with the real 0.9: a mixed group stays consistent, and the rise frees the timers that 0.9 left."""

import zlib
from itertools import count

import pytest

from bench.live import LiveCluster, attempt
from shardkv.state.timers import MAX_KEYS_WITHOUT_SWEEP
from tests.compat.feature_levels import upgrade
from tests.compat.releases import code_of
from tests.helpers.waiting import until

pytestmark = pytest.mark.processes

KEYS = 3 * MAX_KEYS_WITHOUT_SWEEP


def test_timers_that_a_mixed_group_has_left_are_freed_when_its_level_rises(
    tmp_path, tmp_path_factory, monkeypatch
):
    stores = (tmp_path / str(n) for n in count())

    def names_in_a_backup():
        store = next(stores)
        cluster.run("backup", "create", str(store))
        return sum(zlib.decompress(chunk.read_bytes()).count(b"login/") for chunk in store.glob("chunks/*/*"))

    monkeypatch.setenv("PYTHONPATH", str(code_of("0.9", tmp_path_factory)))
    with LiveCluster(shards=1, replicas=2, controllers=1) as cluster, cluster.clerk() as clerk:
        monkeypatch.delenv("PYTHONPATH")
        with clerk.batch() as batch:
            batch.put("stays", "1", ttl=3600)
            for n in range(KEYS):
                batch.put(f"login/{n}", "1", ttl=3600)
        upgrade(cluster, {(1, 0), (2, 0)})
        (shard,) = cluster.json("admin", "query")["shards"]
        cluster.run("admin", "move", str(shard["id"]), str(3 - shard["gid"]), "--wait")
        cluster.run("admin", "check")
        assert attempt(cluster, "admin", "raise-level").returncode == 1

        clerk.delete_prefix("login/")
        assert names_in_a_backup() >= KEYS
        upgrade(cluster, {(1, 1), (2, 1)})
        cluster.run("admin", "raise-level")
        until(lambda: names_in_a_backup() < 10)  # The recorded replies of the deletion may name a few keys.
        assert clerk.ttl("stays") > 3000
