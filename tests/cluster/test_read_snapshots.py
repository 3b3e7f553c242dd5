"""Read snapshots on real processes with RocksDB: the blocking API, `dump`, `MGET`, monitoring and
permissions.
"""

import json
import os
import threading
from contextlib import contextmanager
from unittest import mock
from urllib.request import urlopen

import pytest
import redis

from bench.live import LiveCluster, free_port_base, in_background
from shardkv import Login, PermissionDenied, ShardClerk, SnapshotExpired
from shardkv.client.txn.buffer import ReadValidation
from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.storage.rocks import RocksEngine
from tests.helpers.runners import on_a_real_loop

ACCOUNTS = [b"account/%04d" % number for number in range(3000)]


@pytest.fixture(scope="module")
def cluster():
    """Two groups. The accounts and the Redis keys each lie in both, and the accounts add up to 0."""
    port = free_port_base(4)
    with LiveCluster(shards=1, replicas=1, controllers=1, redis_port=port, metrics_port=port + 1) as live:
        live.redis_port = port
        first = live.json("admin", "query")["shards"][0]
        live.run("admin", "split", str(first["id"]), "redis/0/m")
        live.run("admin", "split", str(first["id"]), "account/1500", "--wait")
        live.run(
            "admin",
            "move",
            str(live.json("admin", "query")["shards"][1]["id"]),
            str(3 - first["gid"]),
            "--wait",
        )
        with live.clerk() as clerk, clerk.batch() as batch:
            for key in ACCOUNTS:
                batch.put(key, "0")
        yield live


@contextmanager
def repeating(work):
    is_over = threading.Event()

    def repeat():
        while not is_over.wait(0.002):
            work()

    wait = in_background(repeat)
    try:
        yield
    finally:
        is_over.set()
        wait()


def transfers(clerk):
    return repeating(lambda: clerk.atomic().add(ACCOUNTS[0], -1).add(ACCOUNTS[-1], 1).commit())


@pytest.mark.processes
def test_snapshots_and_dumps_add_up_during_transfers(cluster):
    with cluster.clerk() as clerk, transfers(clerk):
        with clerk.snapshot(prefix="account/") as snapshot:
            pairs = list(snapshot.scan())
            assert [key for key, _ in pairs] == ACCOUNTS and sum(int(value) for _, value in pairs) == 0
            assert list(snapshot.scan(end=ACCOUNTS[2000], reverse=True)) == pairs[1999::-1]
            assert snapshot.multi_get([*ACCOUNTS, b"account/x"]) == {**dict(pairs), b"account/x": None}
            assert snapshot.count() == len(ACCOUNTS)
        lines = cluster.run("dump", "--prefix", "account/").splitlines()
    assert len(lines) == len(ACCOUNTS) and sum(int(json.loads(line)["value"]) for line in lines) == 0


@pytest.mark.processes
def test_open_snapshots_appear_in_the_status_and_the_metrics(cluster):
    group = next(process for process in cluster.cluster().processes if process.role == "group")

    def metrics():
        with urlopen(f"http://{group.metrics}/metrics", timeout=10) as page:
            return page.read().decode()

    with cluster.clerk() as clerk, clerk.snapshot():
        assert "group 1: 1 open snapshot, the oldest for" in cluster.run("status")
        assert "shardkv_read_snapshots 1.0" in metrics()
    assert (
        "shardkv_read_snapshots 0.0" in metrics() and "shardkv_write_barrier_seconds_count 0.0" not in metrics()
    )


@pytest.mark.processes
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_reads_the_snapshot_and_does_not_close_it(cluster):
    with cluster.clerk() as clerk, clerk.snapshot() as snapshot:
        if not (child := os.fork()):
            status = 1
            try:
                with snapshot:
                    status = snapshot.get(ACCOUNTS[1]) != b"0"
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0 and snapshot.get(ACCOUNTS[1]) == b"0"
    with pytest.raises(SnapshotExpired):
        snapshot.get(ACCOUNTS[1])


@pytest.mark.processes
def test_mget_never_sees_half_of_an_mset(cluster):
    numbers = iter(range(1 << 30))
    client = redis.Redis("127.0.0.1", cluster.redis_port)
    with client, repeating(lambda: client.mset(dict.fromkeys("az", next(numbers)))):
        replies = [client.mget("a", "z", "absent", "a") for _ in range(15)]
    assert all(a == z == again and absent is None for a, z, absent, again in replies), replies


@pytest.mark.processes
def test_a_user_needs_only_the_right_to_read_and_needs_it_for_each_read(cluster):
    prefixes = ("--prefix", "account/0", "--prefix", "account/2")
    token = cluster.run("admin", "user", "add", "reader", "--role", "read-only", *prefixes).strip()
    cluster.run("admin", "user", "add", "root", "--role", "admin")
    cluster.run("admin", "access", "enable")
    try:
        with ShardClerk(cluster.controllers, 30, login=Login("reader", token)) as clerk:
            for bounds in ({"prefix": "account/"}, {"start": "account/2"}):
                with pytest.raises(PermissionDenied, match="--prefix"):
                    clerk.snapshot(**bounds)
            with pytest.raises(PermissionDenied, match="key 'account/1000'"):
                clerk.read_atomic([ACCOUNTS[1], ACCOUNTS[1000]])
            # On a busy cluster, validation by reads is inconclusive, and this user may not commit instead.
            with mock.patch.object(ReadValidation, "next_request", return_value=None):
                keys = [ACCOUNTS[1], ACCOUNTS[2001]]
                assert clerk.read_atomic(keys) == dict.fromkeys(keys, b"0")
                with clerk.transaction() as tx:
                    assert tx.get(keys[0]) == b"0" and len(tx.scan(prefix="account/200")) == 10
            with clerk.snapshot() as snapshot:
                assert list(snapshot.scan(keys_only=True)) == ACCOUNTS[:1000] + ACCOUNTS[2000:]
                with pytest.raises(PermissionDenied):
                    snapshot.get(ACCOUNTS[1000])
                cluster.run("admin", "user", "set", "reader", "--role", "read-only", *prefixes[2:])
                assert snapshot.count(prefix="account/2") == 1000
                with pytest.raises(PermissionDenied):
                    snapshot.get(ACCOUNTS[1])
    finally:
        cluster.run("admin", "access", "disable")


@on_a_real_loop
async def test_rocksdb_reports_the_space_that_a_view_holds(tmp_path):
    engine, views = RocksEngine(tmp_path), []
    for index in (1, 2):
        engine.write([], {b"d%d" % n: os.urandom(1000) for n in range(1000)}, SnapshotMeta(index, 1))
        await engine.flush()
        views = views or [engine.view()]
    engine._compact([(b"d", b"e")])
    assert engine.pinned_bytes() > 900_000
    views[0].close()
    assert engine.pinned_bytes() < 100_000
    engine.close()
