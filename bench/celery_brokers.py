"""Compares Celery on shardkv and on Redis, in CPU per task, throughput and latency: `python -m
bench.celery_brokers`.

It needs `redis-server` and the extra `celery`. Both systems sync each write before they reply: shardkv on one
group of three replicas, and Redis on one server. The worker has Celery's default settings and four processes.
The systems take turns, and each figure is the median of the rounds.

CPU time is that of the producer, the worker and all servers. A round first queues its tasks, and then lets the
worker drain the queue.
"""

import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing import get_context
from pathlib import Path
from statistics import median

from bench.command import ROOT, Command, positive
from bench.cpu import cpu_seconds
from bench.live import LiveCluster
from bench.redis_proxy import redis_process

WORKER = [sys.executable, "-m", "celery", "-A", "bench.celery_tasks", "worker", "-c4", "--without-mingle"]
PROBES = 40  # The number of single tasks whose latency is measured.
IDLE_SECONDS = (0.05, 0.1)  # The random pause before a probe, which keeps it out of step with any timer.
WAIT_SECONDS = 300
POLL_SECONDS = 0.02

Figures = dict[str, float]


def start_times(journal: Path, count: int) -> list[float]:
    """Wait until `count` tasks have started, return their start times, and empty the journal."""
    deadline = time.monotonic() + WAIT_SECONDS
    while len(lines := journal.read_bytes().splitlines()) < count:
        if time.monotonic() > deadline:
            raise SystemExit(f"only {len(lines)} of {count} tasks have started in {WAIT_SECONDS} s")
        time.sleep(POLL_SECONDS)
    journal.write_text("")
    return [float(line) for line in lines]


def measure(variables: dict[str, str], pids: Sequence[int], tasks: int) -> Figures:
    """Run one round. This needs a process of its own, because the application reads its URL on import."""
    os.environ.update(variables)
    from bench.celery_tasks import JOURNAL, app, plain, with_result

    journal = Path(JOURNAL)
    with_result.delay().get(WAIT_SECONDS)
    start_times(journal, 1)
    (worker_stats,) = app.control.inspect(timeout=WAIT_SECONDS, limit=1).stats().values()
    pids = [*pids, *worker_stats["pool"]["processes"]]

    to_start, to_result = [], []
    for _ in range(PROBES):
        time.sleep(random.uniform(*IDLE_SECONDS))
        sent = time.time()
        with_result.delay().get(WAIT_SECONDS)
        to_result.append(time.time() - sent)
        to_start.append(start_times(journal, 1)[0] - sent)
    figures = {
        "idle `delay()` to start, ms": median(to_start) * 1000,
        "idle `delay().get()`, ms": median(to_result) * 1000,
    }

    for name, task in {"without results": plain, "with results and `acks_late`": with_result}.items():
        queue = task.name  # Redis may still be reading the previous queue, so each measurement has its own.
        others_before, own_before = sum(map(cpu_seconds, pids)), time.process_time()
        for _ in range(tasks):
            task.apply_async(queue=queue)
        own = time.process_time() - own_before
        app.control.add_consumer(queue)
        starts = start_times(journal, tasks)
        # The reply also gives the last acknowledgements time to be counted.
        app.control.cancel_consumer(queue, reply=True, limit=1, timeout=WAIT_SECONDS)
        others = sum(map(cpu_seconds, pids)) - others_before
        figures[f"CPU per task {name}, ms"] = (own + others) / tasks * 1000
        figures[f"tasks/s {name}"] = tasks / (max(starts) - min(starts))
    return figures


def run_round(url: str, server_pids: Sequence[int], tasks: int) -> Figures:
    with tempfile.NamedTemporaryFile() as journal:
        variables = {"BENCH_URL": url, "BENCH_JOURNAL": journal.name}
        with started_worker(variables) as pid, ProcessPoolExecutor(1, get_context("spawn")) as producer:
            return producer.submit(measure, variables, [pid, *server_pids], tasks).result()


@contextmanager
def started_worker(variables: dict[str, str]) -> Iterator[int]:
    # The variable only silences Celery's warning about running as root.
    environment = os.environ | variables | {"PYTHONWARNINGS": "ignore"}
    with subprocess.Popen(WORKER, env=environment, cwd=ROOT, stdout=subprocess.DEVNULL) as worker:
        try:
            yield worker.pid
        finally:
            worker.terminate()


def main() -> None:
    parser = Command(__doc__)
    parser.add_argument("--tasks", type=positive, default=2000, help="tasks in each measurement, at least 2")
    parser.add_argument("--rounds", type=positive, default=3)
    options = parser.parse()
    if options.tasks < 2:
        parser.error("--tasks must be at least 2")
    if shutil.which("redis-server") is None:
        parser.error("redis-server is not installed")
    ours, theirs = [], []
    with LiveCluster(groups=1, shards=1, controllers=1) as cluster, redis_process() as (port, redis_pid):
        pids = [process.pid for process in cluster.cluster().members]
        for _ in range(options.rounds):
            ours.append(run_round(f"shardkv://{cluster.controllers[0]}", pids, options.tasks))
            theirs.append(run_round(f"redis://127.0.0.1:{port}", [redis_pid], options.tasks))
    print("| | shardkv | Redis with `appendfsync always` | ratio |\n| --- | --- | --- | --- |")
    for name in ours[0]:
        shardkv, redis = (median(figures[name] for figures in rounds) for rounds in (ours, theirs))
        print(f"| {name} | {shardkv:,.1f} | {redis:,.1f} | {shardkv / redis:.2f} |")


if __name__ == "__main__":
    main()
