"""A shard that is large enough for SST files moves between real processes, some of which are killed."""

import time
from math import inf
from pathlib import Path
from random import Random

import pytest

from bench.live import Appenders, LiveCluster, in_background
from shardkv_ops.local.processes import Process

pytestmark = pytest.mark.processes

KEYS = 3600


def value_of(number: int) -> bytes:
    return Random(number).randbytes(20_000)


def has_ingested(process: Process) -> bool:
    return any(Path(process.data).glob("*/tables"))


def test_a_large_shard_moves_as_tables_while_replicas_of_the_target_are_killed() -> None:
    with LiveCluster(shards=1, controllers=1) as cluster, cluster.clerk() as clerk:
        for first in range(0, KEYS, 200):
            with clerk.batch() as batch:
                for n in range(first, first + 200):
                    batch.put(b"key%04d" % n, value_of(n), ttl=None if n % 10 else 1000)
        plan = cluster.cluster()
        target = plan.replicas("group", 2)
        with clerk.lock("key2000 lock", ttl=600):
            appenders = Appenders(clerk, threads=1).start()
            wait_for_move = in_background(lambda: cluster.run("admin", "move", "1", "2", "--wait"))
            deadline = time.monotonic() + 30
            while not all(map(has_ingested, target)):
                assert time.monotonic() < deadline, "no table has arrived"
                time.sleep(0.01)
            for process in target:
                plan.kill(process)
            cluster.up()
            wait_for_move()
            appenders.wait_for_progress()
            appenders.stop()
            assert 0 < clerk.ttl("key2000 lock") <= 600
        appenders.verify()
        assert dict(clerk.scan(prefix=b"key")) == {b"key%04d" % n: value_of(n) for n in range(KEYS)}
        assert all(800 < clerk.ttl(b"key%04d" % n) <= 1000 for n in range(0, KEYS, 10))
        assert clerk.ttl(b"key2001") == inf
        cluster.run("admin", "check")
