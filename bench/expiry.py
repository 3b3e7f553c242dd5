"""Measures keys that expire: `python -m bench.expiry [lateness|migrating|cpu|steady]…`.

lateness   How late keys with TTLs from 1 ms to 2 s expire in a group of three replicas.
migrating  The same while their shard migrates between two groups, again and again.
cpu        CPU time of all replicas and the clerk for a put with a TTL, alone and in batches.
steady     How late keys expire while batches of puts with TTLs saturate a group, and how long a renewal takes.

A clerk polls the keys that are about to expire. Lateness runs from the put's reply plus the TTL to the first
reply without the key. A key is early if it is gone before the put was sent plus the TTL.

`cpu` also runs with release 0.3: execute this file with that release's code in PYTHONPATH.
"""

import asyncio
import random
import sys
import time
from statistics import median

from bench.command import chosen_scenarios
from bench.live import LiveCluster
from bench.scale import cpu_seconds
from shardkv.client import AsyncShardClerk

TTLS = (0.001, 0.01, 0.1, 0.25, 1.0, 2.0)
PUTS_PER_SECOND = 100


def lateness(keys: int = 2000, migrates: bool = False) -> None:
    with LiveCluster(groups=1 + migrates, shards=1 + migrates, controllers=1) as cluster:
        asyncio.run(_measure_lateness(cluster, keys, migrates))


async def _measure_lateness(cluster: LiveCluster, keys: int, migrates: bool) -> None:
    earliest, latest, expired = dict[bytes, float](), dict[bytes, float](), dict[bytes, float]()
    rng, migrations, pending = random.Random(1), 0, set[bytes]()

    async def put(clerk: AsyncShardClerk, key: bytes, ttl: float) -> None:
        earliest[key] = time.monotonic() + ttl
        await clerk.put(key, b"1", ttl=ttl)
        latest[key] = time.monotonic() + ttl
        pending.add(key)

    async def migrate() -> None:
        nonlocal migrations
        shard = (await asyncio.to_thread(cluster.json, "admin", "query"))["shards"][0]
        while len(earliest) < keys:
            migrations += 1
            target = 1 + (shard["gid"] - 1 + migrations) % 2
            await asyncio.to_thread(cluster.run, "admin", "move", str(shard["id"]), str(target), "--wait")

    async def put_all(clerk: AsyncShardClerk) -> None:
        async with asyncio.TaskGroup() as tasks:
            if migrates:
                tasks.create_task(migrate())
            for number in range(keys):
                tasks.create_task(put(clerk, b"\1/%d" % number, rng.choice(TTLS)))
                await asyncio.sleep(rng.expovariate(PUTS_PER_SECOND))

    async with AsyncShardClerk(cluster.controllers, 30) as clerk:
        await clerk.put(b"\1", b"1")
        putting = asyncio.create_task(put_all(clerk))
        async with asyncio.timeout(2 * keys / PUTS_PER_SECOND + 60):
            while len(expired) < keys:
                await asyncio.sleep(0.002)
                soon = time.monotonic() + 0.02
                found = await clerk.multi_get([key for key in pending if earliest[key] <= soon])
                for key in [key for key, value in found.items() if value is None]:
                    expired[key] = time.monotonic()
                    pending.remove(key)
        await putting
    late_ms = sorted(1000 * (expired[key] - latest[key]) for key in expired)
    early = sum(expired[key] < earliest[key] for key in expired)
    print(
        f"{keys} keys, {migrations} migrations: {early} early; late by {late_ms[keys // 2]:.0f} ms (p50), "
        f"{late_ms[keys * 99 // 100]:.0f} ms (p99), {late_ms[-1]:.0f} ms (max)"
    )
    if early:
        sys.exit(1)


def cpu(seconds: float = 6.0) -> None:
    for ttl in (3600.0, 1.0):
        with LiveCluster(groups=1, shards=1, controllers=1) as cluster:
            for size in (1, 256):
                micros = asyncio.run(_measure_cpu(cluster, ttl, size, seconds))
                print(f"TTL {ttl:g} s, {size} puts at a time: {micros:.1f} µs of CPU per put", flush=True)


async def _measure_cpu(cluster: LiveCluster, ttl: float, size: int, seconds: float) -> float:
    """CPU microseconds per put. This includes the expiry of the keys, if their TTL is short."""
    pids = [process.pid for process in cluster.cluster().processes if process.role == "group"]
    async with AsyncShardClerk(cluster.controllers, 30) as clerk:
        await clerk.put("first", "x", ttl=ttl)
        before, count = time.process_time() + sum(map(cpu_seconds, pids)), 0
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            async with clerk.batch() as batch:
                for number in range(count, count + size):
                    batch.put(b"%d/%08x" % (size, number * 2654435761 % (1 << 32)), b"x" * 100, ttl=ttl)
            count += size
        while ttl < seconds and await clerk.count():
            await asyncio.sleep(1)
        return 1e6 * (time.process_time() + sum(map(cpu_seconds, pids)) - before) / count


def steady(seconds: float = 30.0, ttl: float = 1.0, replicas: int = 3) -> None:
    with LiveCluster(groups=1, shards=1, controllers=1, replicas=replicas) as cluster:
        asyncio.run(_measure_steady_load(cluster, seconds, ttl))


async def _measure_steady_load(cluster: LiveCluster, seconds: float, ttl: float) -> None:
    end = time.monotonic() + seconds
    puts = 0
    late: list[float] = []
    renewals: list[float] = []

    async def write() -> None:
        nonlocal puts
        while time.monotonic() < end:
            async with clerk.batch() as batch:
                for _ in range(256):
                    batch.put(random.randbytes(16), bytes(50), ttl=ttl)
            puts += 256

    async def probe() -> None:
        while time.monotonic() < end:
            await other.put("probe", "x", ttl=0.1)
            due_at = seen_at = asked_at = time.monotonic() + 0.1
            await asyncio.sleep(0.1)
            while await other.get("probe"):
                seen_at = asked_at
                await asyncio.sleep(0.02)
                asked_at = time.monotonic()
            late.append(seen_at - due_at)

    async def renew() -> None:
        while (sent_at := time.monotonic()) < end:
            await other.put("renewed", "x", ttl=10)
            renewals.append(time.monotonic() - sent_at)
            await asyncio.sleep(0.05)

    controllers = cluster.controllers
    async with AsyncShardClerk(controllers, 60) as clerk, AsyncShardClerk(controllers, 60) as other:
        await asyncio.gather(probe(), renew(), *(write() for _ in range(16)))
    print(
        f"{puts / seconds:,.0f} puts/s: keys are at most {max(late):.1f} s late; a renewal takes "
        f"{1000 * median(renewals):.0f} ms (p50), {1000 * max(renewals):.0f} ms (max)"
    )


if __name__ == "__main__":
    BENCHMARKS = {
        "lateness": lateness,
        "migrating": lambda: lateness(migrates=True),
        "cpu": cpu,
        "steady": steady,
    }
    for name in chosen_scenarios(__doc__, BENCHMARKS):
        BENCHMARKS[name]()
