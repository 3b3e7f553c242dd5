"""Rolling upgrades (`docs/internals/formats.md`): clients and servers of the last release work with ours."""

import sys
from pathlib import Path

import pytest

from bench.live import LiveCluster
from shardkv.wire.kv.features import LEVEL, MIN_LEVEL
from tests.check.sources import ROOT
from tests.compat.feature_levels import upgrade, wait_for_levels
from tests.compat.releases import LAST_RELEASE, code_of, run_with

pytestmark = pytest.mark.processes

# One clerk runs every kind of operation, with TTLs, locks and watches. The keys lie in all shards.
PROGRAM = """
import sys, threading
from shardkv import Change, ShardClerk

name = sys.argv[2]
with ShardClerk(sys.argv[1].split(","), timeout=30.0) as clerk:
    keys = [bytes([n]) + b"/" + name.encode() for n in range(0, 256, 16)]
    with clerk.batch() as batch:
        for key in keys:
            batch.put(key, b"1")
    assert clerk.multi_get(keys) == dict.fromkeys(keys, b"1")
    assert clerk.incr(keys[0], 4) == 5 and clerk.cas(keys[1], b"1", b"2") and not clerk.cas(keys[1], b"1", b"3")
    clerk.append(keys[2], b"2")
    clerk.delete(keys[3])
    assert clerk.delete_range(keys[4], keys[4] + b"x") == 1
    with clerk.transaction() as transaction:  # over all groups
        assert transaction.get(keys[5]) == b"1"
        transaction.put(keys[5], b"out")
        transaction.put(keys[15], b"in")
    found = {key: value for key, value in clerk.scan() if key.endswith(name.encode())}
    wanted = dict.fromkeys(keys, b"1")
    wanted |= {keys[0]: b"5", keys[1]: b"2", keys[2]: b"12", keys[5]: b"out", keys[15]: b"in"}
    assert found == {key: value for key, value in wanted.items() if key not in keys[3:5]}, found

    low, high = b"\\1ttl/" + name.encode(), b"\\xfettl/" + name.encode()
    clerk.put(low, b"1", ttl=1000)
    assert clerk.incr(low) == 2 and 900 < clerk.ttl(low) <= 1000
    fences = []
    for _ in range(2):
        with clerk.lock("job") as lock, clerk.transaction() as transaction:
            transaction.require(lock)
            transaction.put(low, transaction.get(low) + b"0", ttl=2000)
            transaction.put(high, b"2", ttl=3000)
            fences.append(lock.fence)
    assert fences[0] < fences[1], fences
    ttls = clerk.ttl(low), clerk.ttl(high)
    assert 1900 < ttls[0] <= 2000 and 2900 < ttls[1] <= 3000, ttls
    changes = clerk.watch(high)
    assert next(each for each in changes if isinstance(each, Change)).value == b"2"
    for number in range(12):  # Between a new clerk and new replicas, these come as partial replies.
        clerk.put(high, b"%d" % number)
        assert next(changes).value == b"%d" % number
    queue = clerk.queue(name)
    threading.Timer(0.2, queue.put, [b"job"]).start()
    queue.finish(*queue.take())
    queue.close()
    clerk.expire(high, 1)
    assert next(each for each in changes if isinstance(each, Change) and each.value is None).key == high
    changes.close()
    with clerk.batch() as batch:
        batch.incr(high)
        batch.expire(high, 500)
    assert clerk.get(high) == b"1" and 400 < clerk.ttl(high) <= 500
"""


def work(cluster: LiveCluster, name: str, code: Path) -> None:
    done = run_with(code, [sys.executable, "-P", "-c", PROGRAM, ",".join(cluster.controllers), name])
    assert done.returncode == 0, done.stderr


def test_old_clients_and_old_replicas_work_with_new_ones(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = code_of(LAST_RELEASE, tmp_path_factory)

    def work_with_both_clients(name: str) -> None:
        work(cluster, f"old {name}", old)
        work(cluster, f"new {name}", ROOT)

    monkeypatch.setenv("PYTHONPATH", str(old))
    with LiveCluster(shards=4) as cluster:
        work(cluster, "before", old)

        monkeypatch.delenv("PYTHONPATH")
        upgrade(cluster, {(gid, 0) for gid in range(3)})
        for leader in ("2", "1"):  # An old replica leads first, and then a new one.
            for gid in ("0", "1", "2"):
                cluster.run("admin", "transfer-leader", gid, leader)
            work_with_both_clients(f"leader {leader}")
        shard = cluster.json("admin", "query")["shards"][0]
        cluster.run("admin", "move", str(shard["id"]), str(3 - shard["gid"]), "--wait")
        cluster.run("admin", "check")  # All replicas hold the same state.

        upgrade(cluster, {(gid, index) for gid in range(3) for index in (1, 2)})
        work_with_both_clients("after")
        wait_for_levels(cluster, {"1": {MIN_LEVEL}, "2": {MIN_LEVEL}})
        cluster.run("admin", "raise-level")
        wait_for_levels(cluster, {"1": {LEVEL}, "2": {LEVEL}})
        work_with_both_clients("raised")
        cluster.run("admin", "check")
