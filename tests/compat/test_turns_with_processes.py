"""Turns over real connections: beside the slow clerks of earlier releases, and for a user with key prefixes."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial

import pytest

from shardkv import Login, ShardClerk
from shardkv.testing import ThrowawayCluster
from tests.compat.releases import code_of, run_with

pytestmark = pytest.mark.processes

# Each slow caller's function fits into a turn, and exceeds the quantum. They all stop at a negative count.
SLOW_PROGRAM = """
import asyncio, sys
from shardkv import AsyncShardClerk

async def count_up(tx):
    if (count := int(await tx.get("slow", b"0"))) >= 0:
        await asyncio.sleep(0.26)
        tx["slow"] = str(count + 1)
    return count

async def call(clerk):
    while await clerk.transact(count_up) >= 0:
        pass

async def main():
    async with AsyncShardClerk(sys.argv[1:], timeout=30.0) as clerk:
        await asyncio.gather(*(call(clerk) for _ in range(8)))

asyncio.run(main())
"""


@pytest.mark.parametrize("release", ["0.6", "0.7.1"])
def test_the_slow_callers_of_a_released_clerk_share_one_turn(release, shardkv_cluster, tmp_path_factory):
    command, counts = [sys.executable, "-P", "-c", SLOW_PROGRAM, *shardkv_cluster.controllers], []

    def stop(tx):
        counts.append(int(tx["slow"]))
        if len(counts) == 1:  # It loses once, so that it has to queue.
            counts[0] = clerk.incr("slow")
        tx["slow"] = "-1"

    with shardkv_cluster.clerk() as clerk, ThreadPoolExecutor(1) as threads:
        slow = threads.submit(run_with, code_of(release, tmp_path_factory), command)
        while int(clerk.get("slow") or 0) < 2:
            assert not wait([slow], timeout=0.05).done, slow.result().stderr
        clerk.transact(stop)
        assert slow.result().returncode == 0, slow.result().stderr
    assert counts[-1] - counts[0] <= 4
    shardkv_cluster.clear()


def test_a_user_with_many_prefixes_gets_a_turn_for_a_wide_transaction():
    prefixes = [f"tenant/{number:02}/" for number in range(64)]
    keys = [f"{prefix}{number}" for prefix in prefixes for number in range(5)]
    with ThrowawayCluster() as cluster, ThreadPoolExecutor(4) as threads:
        cluster.run("admin", "user", "add", "root", "--role", "admin")
        limits = [f"--prefix={prefix}" for prefix in prefixes]
        login = Login(
            "app", cluster.run("admin", "user", "add", "app", "--role", "read-write", *limits).strip()
        )
        cluster.run("admin", "access", "enable")
        connect = partial(ShardClerk, cluster.controllers, login=login)
        with connect() as clerk, connect() as other:
            other.get(keys[0])

            @clerk.transactional()
            def audit(tx, victims):
                tx.multi_get(keys)
                write = threads.submit(other.put, victims.pop(), "changed")
                tx[keys[0]] = "audited"
                return not wait([write], timeout=0.2).done

            assert audit(keys[100:]), "its guard has held back the write"
