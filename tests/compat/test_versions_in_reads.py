"""Entries in transactions and snapshots, writing mirrors and queues, between this version and the real 0.8."""

import sys

import pytest

from bench.live import LiveCluster
from shardkv import Entry, TransactionConflict
from tests.compat.feature_levels import upgrade
from tests.compat.releases import code_of, run_with

pytestmark = pytest.mark.processes

OLD_CLERK = """
import sys
from shardkv import ShardClerk
from shardkv.client._sync.snapshots import export_entries

with ShardClerk(sys.argv[1:]) as clerk, clerk.lock("lock") as lock:
    assert clerk.holder("lock").fence == lock.fence
    with clerk.transaction() as tx:
        entry = tx.get_entry("a")
        assert entry.value == b"2" and entry.ttl and entry.version is None
        tx.put("b", "1")
    with clerk.snapshot(prefix="a") as snapshot:
        assert [(key, entry.value) for key, entry in export_entries(snapshot)] == [(b"a", b"2")]
"""


def read_versions(clerk) -> list[int | None]:
    """Return the versions of "a" in a transaction and in a snapshot."""
    with clerk.snapshot() as snapshot, clerk.transaction() as tx:
        entries = [tx.get_entry("a"), snapshot.get_entry("a")]
        assert tx.get_entry("absent") is snapshot.get_entry("absent") is None
        tx.put("b", "1")
    assert all(isinstance(entry, Entry) and entry.value == b"2" and entry.ttl for entry in entries)
    with pytest.raises(TransactionConflict), clerk.transaction() as tx:
        tx.get_entry("a")
        clerk.expire("a", 1000)
        tx.put("b", "the deadline has changed")
    return [entry.version for entry in entries]


def test_versions_in_reads_before_and_after_an_upgrade_from_0_8(tmp_path_factory, monkeypatch):
    old = code_of("0.8", tmp_path_factory)
    monkeypatch.setenv("PYTHONPATH", str(old))
    with LiveCluster(groups=1, controllers=1, replicas=1, shards=1) as cluster, cluster.clerk() as clerk:
        with clerk.batch() as batch:
            batch.put_if("a", "1", 0)
        with clerk.mirror("a") as mirror, clerk.lock("lock") as lock:
            assert mirror.get_entry("a").version == batch.results[0]
            assert mirror.delete_if("a", batch.results[0]) and "a" not in mirror
            version = mirror.put_if("a", "2", 0, ttl=1000)
            assert clerk.atomic().require(lock).put("b", "1").commit()
        assert read_versions(clerk) == [None, None]
        queue = clerk.queue("q", ttl=600)
        queue.put("job")
        queue.retry(*queue.take())
        (job,) = queue.take()

        monkeypatch.delenv("PYTHONPATH")
        upgrade(cluster, {(1, 0)})
        cluster.run("admin", "raise-level")
        queue.finish(job)  # A claim outlasts the upgrade.
        assert read_versions(clerk) == [version, version]
        done = run_with(old, [sys.executable, "-P", "-c", OLD_CLERK, *cluster.controllers])
        assert done.returncode == 0, done.stderr
