"""Measures the work queue: `python -m bench.queues [cost|backlog|growth|idle]…`.

cost      The servers' CPU time per job, beside that of a lone caller's put, in alternating rounds.
backlog   The rate of one worker with batches of 16, after each tenth of a backlog of a million jobs.
growth    The CPU time per job in a sample, memory and disk, while 10,000 and while a million jobs wait.
idle      The time from `put` until an idle worker has the job, and the CPU time, by number of worker processes.

Each uses payloads of 100 bytes, and one group of three durable replicas, or of one for `growth`.
"""

import multiprocessing
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from statistics import median

from bench.command import chosen_scenarios
from bench.cpu import cpu_seconds
from bench.live import LiveCluster
from bench.scale import rss_megabytes
from shardkv.client import Queue, ShardClerk
from shardkv.client.queues.options import MAX_TAKE

PAYLOAD = bytes(100)
BATCH = 16
ROUNDS = 5
FILL_BATCH = 2000
WAIT_SECONDS = 300


def new_cluster(replicas: int = 3) -> LiveCluster:
    return LiveCluster(groups=1, shards=1, controllers=1, replicas=replicas)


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


def growth(sizes: Sequence[int] = (10_000, 1_000_000), sample: int = 1600) -> None:
    with new_cluster(replicas=1) as cluster, cluster.clerk() as clerk:
        queue, server = clerk.queue("jobs"), cluster.leader()
        singles = sample // 4
        # Each step comes with its number of jobs. Together, they leave the queue's length as it was.
        steps: dict[str, tuple[Callable[[], object], int]] = {
            "putting a single job": (lambda: fill(clerk, queue, singles, 1), singles),
            "taking and finishing one": (lambda: drain(queue, singles, 1), singles),
            f"putting in batches of {BATCH}": (lambda: fill(clerk, queue, sample, BATCH), sample),
            f"taking and finishing in batches of {BATCH}": (lambda: drain(queue, sample, BATCH), sample),
        }
        for before, size in pairwise([0, *sizes]):
            fill(clerk, queue, size - before, FILL_BATCH)
            memory, disk = rss_megabytes(server), _disk_megabytes(Path(server.data))
            print(f"{size:,} jobs wait: {memory:,.0f} MiB of memory, {disk:,.0f} MiB on disk")
            for name, (step, jobs) in (steps | {"counting": (queue.stats, size)}).items():
                server_before, own_before = cpu_seconds(server.pid), time.process_time()
                step()
                at_server = (cpu_seconds(server.pid) - server_before) / jobs * 1e6
                own = (time.process_time() - own_before) / jobs * 1e6
                print(f"  {name}: {at_server:,.1f} µs of CPU per job at the server, {own:,.1f} at the client")


def _disk_megabytes(directory: Path) -> float:
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # A compaction has just removed it.
            total += path.stat().st_size
    return total / (1 << 20)


def idle(jobs: int = 200, pause_seconds: float = 0.05) -> None:
    with new_cluster() as cluster:
        for workers in (1, 4, 50):
            with _idle_workers(cluster, workers) as (pids, taken_at), cluster.clerk() as clerk:
                queue = clerk.queue("jobs")
                latencies = []
                servers_before, workers_before = server_cpu_seconds(cluster), sum(map(cpu_seconds, pids))
                for _ in range(jobs):
                    time.sleep(pause_seconds)  # The workers become idle again.
                    began = time.monotonic()
                    queue.put(PAYLOAD)
                    latencies.append(taken_at.get(timeout=WAIT_SECONDS) - began)
                at_servers = (server_cpu_seconds(cluster) - servers_before) / jobs
                at_workers = (sum(map(cpu_seconds, pids)) - workers_before) / jobs
            cpu = f"{at_servers * 1e3:.1f} ms at the servers, {at_workers * 1e3:.1f} ms at the workers"
            print(f"idle workers: {workers}, median {median(latencies) * 1e3:.1f} ms, CPU per job {cpu}")


@contextmanager
def _idle_workers(cluster: LiveCluster, count: int) -> Iterator[tuple[list[int], multiprocessing.Queue[float]]]:
    """Start a process for each worker. Yield their ids, and the times at which they take jobs."""
    context = multiprocessing.get_context("fork")
    taken_at: multiprocessing.Queue[float] = context.Queue()
    ready = context.Barrier(count + 1)

    def work() -> None:
        clerk = cluster.clerk()
        # A process's first job costs more, because it opens connections and a session.
        warm_up = clerk.queue(f"warm-up-{os.getpid()}")
        warm_up.put(PAYLOAD)
        drain(warm_up, 1, 1)
        queue = clerk.queue("jobs")
        ready.wait()
        while True:
            taken = queue.take()
            now = time.monotonic()
            queue.finish(*taken)
            taken_at.put(now)

    with ExitStack() as stack:
        processes = [context.Process(target=work) for _ in range(count)]
        for process in processes:
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        ready.wait(WAIT_SECONDS)
        yield [process.pid for process in processes if process.pid is not None], taken_at


SCENARIOS: dict[str, Callable[[], None]] = {"cost": cost, "backlog": backlog, "growth": growth, "idle": idle}

if __name__ == "__main__":
    for name in chosen_scenarios(__doc__, SCENARIOS):
        SCENARIOS[name]()
