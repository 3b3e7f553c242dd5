"""Measures the work queue: `python -m bench.queues [cost|backlog|idle]…`.

cost      The servers' CPU time per job, beside that of a lone caller's put, in alternating rounds.
backlog   The rate of one worker with batches of 16, after each tenth of a backlog of a million jobs.
idle      The time from `put` until an idle worker has the job, and the servers' CPU time, by number of workers.

Each uses one group of three durable replicas, and payloads of 100 bytes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from statistics import median

from bench.command import chosen_scenarios
from bench.cpu import cpu_seconds
from bench.live import LiveCluster
from shardkv.client import AsyncQueue, Queue, ShardClerk
from shardkv.client.queues.options import MAX_TAKE

PAYLOAD = bytes(100)
BATCH = 16
ROUNDS = 5
FILL_BATCH = 10_000


def new_cluster() -> LiveCluster:
    return LiveCluster(groups=1, shards=1, controllers=1)


def server_cpu_seconds(cluster: LiveCluster) -> float:
    replicas = [process for process in cluster.cluster().processes if process.role == "group"]
    return sum(cpu_seconds(process.pid) for process in replicas if process.pid is not None)


def fill(clerk: ShardClerk, queue: Queue[bytes], jobs: int, batch_size: int) -> None:
    for first in range(0, jobs, batch_size):
        with clerk.batch() as batch:
            for _ in range(min(batch_size, jobs - first)):
                queue.put(PAYLOAD, within=batch)


def drain(queue: Queue[bytes], jobs: int, batch_size: int) -> None:
    while jobs:
        taken = queue.take(min(batch_size, jobs))
        queue.finish(*taken)
        jobs -= len(taken)


def cost(jobs: int = 1600) -> None:
    with new_cluster() as cluster, cluster.clerk() as clerk:
        queue = clerk.queue("jobs")

        def plain_puts() -> None:
            for number in range(jobs):
                clerk.put(f"key/{number}", PAYLOAD)

        def single_jobs() -> None:
            for _ in range(jobs):
                queue.put(PAYLOAD)

        # The steps of a round run in this order, so that each drains what the one before has put.
        steps: dict[str, Callable[[], None]] = {
            "a plain put": plain_puts,
            f"putting a job, in batches of {BATCH}": lambda: fill(clerk, queue, jobs, BATCH),
            f"taking and finishing it, in batches of {BATCH}": lambda: drain(queue, jobs, BATCH),
            "putting a single job": single_jobs,
            "taking and finishing it alone": lambda: drain(queue, jobs, 1),
        }
        seconds: dict[str, list[float]] = {name: [] for name in steps}
        for _ in range(ROUNDS):
            for name, step in steps.items():
                before = server_cpu_seconds(cluster)
                step()
                seconds[name].append((server_cpu_seconds(cluster) - before) / jobs)
    for name, own in seconds.items():
        ratios = [each / put for each, put in zip(own, seconds["a plain put"], strict=True)]
        print(f"{name}: {median(own) * 1e6:,.0f} µs of the servers' CPU, or {median(ratios):.2f} plain puts")


def backlog(jobs: int = 1_000_000, sample: int = 3200) -> None:
    with new_cluster() as cluster, cluster.clerk() as clerk:
        queue = clerk.queue("jobs")
        fill(clerk, queue, jobs, FILL_BATCH)
        for left in range(jobs, 0, -jobs // 10):
            _print_rate(cluster, queue, left, sample)
            # The largest batches shorten the run. They leave as many tombstones as small ones do.
            is_last = left == jobs // 10
            drain(queue, jobs // 10 - sample * (1 + is_last), MAX_TAKE)
        _print_rate(cluster, queue, sample, sample)


def _print_rate(cluster: LiveCluster, queue: Queue[bytes], left: int, sample: int) -> None:
    began, cpu_before = time.monotonic(), server_cpu_seconds(cluster)
    drain(queue, sample, BATCH)
    rate = sample / (time.monotonic() - began)
    cpu = (server_cpu_seconds(cluster) - cpu_before) / sample
    print(
        f"{left:,} jobs left: {rate:,.0f} jobs/s, {cpu * 1e6:,.0f} µs of the servers' CPU per job", flush=True
    )


def idle(jobs: int = 200) -> None:
    with new_cluster() as cluster:
        for workers in (1, 4, 16):
            asyncio.run(_measure_idle_workers(cluster, workers, jobs))


async def _measure_idle_workers(cluster: LiveCluster, workers: int, jobs: int) -> None:
    taken_at: asyncio.Queue[float] = asyncio.Queue()

    async def work(queue: AsyncQueue[bytes]) -> None:
        while True:
            taken = await queue.take()
            now = time.monotonic()
            await queue.finish(*taken)
            taken_at.put_nowait(now)

    producer, *clerks = [cluster.async_clerk() for _ in range(workers + 1)]
    tasks = [asyncio.create_task(work(clerk.queue("jobs"))) for clerk in clerks]
    latencies, cpu_before = [], server_cpu_seconds(cluster)
    for _ in range(jobs):
        await asyncio.sleep(0.02)  # The workers become idle again.
        began = time.monotonic()
        await producer.queue("jobs").put(PAYLOAD)
        latencies.append(await taken_at.get() - began)
    cpu = (server_cpu_seconds(cluster) - cpu_before) / jobs
    figures = f"median {median(latencies) * 1e3:.1f} ms, {cpu * 1e3:.1f} ms of the servers' CPU per job"
    print(f"idle workers: {workers}, {figures}")
    for task in tasks:
        task.cancel()


SCENARIOS: dict[str, Callable[[], None]] = {"cost": cost, "backlog": backlog, "idle": idle}

if __name__ == "__main__":
    for name in chosen_scenarios(__doc__, SCENARIOS):
        SCENARIOS[name]()
