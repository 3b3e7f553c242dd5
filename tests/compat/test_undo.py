"""Level 7 and `undo` with the real 0.8: its servers, its rows, a rollback to it, and its clerks."""

import sys

import pytest

from bench.live import LiveCluster
from shardkv import ChangesLost
from tests.compat.feature_levels import upgrade, wait_for_levels
from tests.compat.releases import code_of, run_with
from tests.helpers.timing import next_millisecond

pytestmark = pytest.mark.processes

OLD_READER = """
import sys
from shardkv import ShardClerk
with ShardClerk(sys.argv[1].split(",")) as clerk:
    past = [each.previous for each in clerk.history("a", since=float(sys.argv[2]))]
    with clerk.watch("a", after=sys.argv[3], previous=True, reset=False) as events:
        assert past == [events.next(30).previous for _ in past] == [b"good", b"bad"] * 2, past
"""


def test_undo_before_and_after_an_upgrade_from_0_8(tmp_path_factory, monkeypatch):
    old = code_of("0.8", tmp_path_factory)
    monkeypatch.setenv("PYTHONPATH", str(old))
    with LiveCluster(groups=1, controllers=1, replicas=1, shards=1) as cluster, cluster.clerk() as clerk:
        cluster.run("admin", "retain", "a")
        clerk.put("a", "good")
        with clerk.watch("a", synced=True) as events:
            _, _, synced = (events.next(30) for _ in range(3))
        monkeypatch.delenv("PYTHONPATH")
        upgrade(cluster, {(1, 0)})
        first = next_millisecond()
        clerk.put("a", "bad")
        wait_for_levels(cluster, {"1": {6}})

        monkeypatch.setenv("PYTHONPATH", str(old))
        upgrade(cluster, {(1, 0)})  # This is a rollback.
        with pytest.raises(ChangesLost, match="below feature level 7"):
            clerk.undo("a", since=first)
        assert clerk.undo("a", since=first, assume_no_ttl=True).counts["restored"] == 1

        monkeypatch.delenv("PYTHONPATH")
        upgrade(cluster, {(1, 0)})
        clerk.expire("a", 1000)
        cluster.run("admin", "raise-level")
        second = next_millisecond()
        clerk.put("a", "bad")
        clerk.undo("a", since=second)
        assert clerk.get("a") == b"good" and 0 < clerk.ttl("a") < 1002
        arguments = [",".join(cluster.controllers), str(first), synced.token]
        read = run_with(old, [sys.executable, "-P", "-c", OLD_READER, *arguments])
        assert read.returncode == 0, read.stderr
