"""A shard moves to a group without enough disk space, on real file systems: it is served all the time."""

import os
import subprocess
import time

import pytest

from bench.live import LiveCluster
from shardkv.client import ShardClerk
from tests.helpers.waiting import until

pytestmark = [
    pytest.mark.processes,
    pytest.mark.timeout(180),
    pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small file system takes root"),
]
VALUE = os.urandom(100_000)
# This makes 150 MB, of which at least about 80 are in tables, where they are counted.
KEYS = [f"key-{n:04}" for n in range(1500)]


class OneSmallGroup(LiveCluster):
    """Two groups of one replica each. The second has a file system of 96 MB of its own."""

    def __init__(self) -> None:
        super().__init__(groups=2, replicas=1, controllers=1, shards=1)
        self.disk = self.directory / "group-2-0"
        self.disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=96m", "small", str(self.disk)], check=True)

    def remove(self) -> None:
        subprocess.run(["umount", "-l", str(self.disk)], check=True)
        super().remove()

    def state(self, gid: int) -> str:
        replica = next(iter(self.json("admin", "status")["groups"][str(gid)].values()))
        return str((replica or {"shards": {}})["shards"].get("1", {}).get("state", "ABSENT"))


def test_a_shard_that_does_not_fit_is_served_and_migrates_when_there_is_space(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("SHARDKV_GROUP_RESERVE_MB", "40")
    with OneSmallGroup() as cluster, cluster.clerk() as clerk:
        if cluster.json("admin", "query")["shards"][0]["gid"] != 1:
            cluster.run("admin", "move", "1", "1", "--wait")
        fill(clerk)
        cluster.run("admin", "move", "1", "2")
        until(
            lambda: any("have no space" in line for line in cluster.json("admin", "status")["problems"]),
            seconds=40,
        )
        for n in range(100):
            clerk.put(f"during-{n}", "x")
            assert clerk.get(KEYS[n]) == VALUE
            time.sleep(0.02)
        assert (cluster.state(1), cluster.state(2)) == ("LENDING", "PULLING")
        cluster.run("admin", "move", "1", "1", "--wait")  # This reverts the move.
        assert cluster.state(1) == "SERVING"
        # Group 2 learns of that from group 1, and deletes its partial copy.
        until(lambda: cluster.state(2) == "ABSENT", seconds=40)
        assert clerk.get("during-99") == b"x"
        subprocess.run(["mount", "-o", "remount,size=1g", str(cluster.disk)], check=True)
        cluster.run("admin", "move", "1", "2", "--wait")  # Now the shard fits.
        assert clerk.get(KEYS[0]) == VALUE == clerk.get(KEYS[-1])
        assert clerk.get("during-99") == b"x"


def fill(clerk: ShardClerk) -> None:
    for begin in range(0, len(KEYS), 50):
        with clerk.batch() as batch:
            for key in KEYS[begin : begin + 50]:
                batch.put(key, VALUE)
