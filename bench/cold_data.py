"""Measures a restarted group that has ten times as much data as its cache: `python -m bench.cold_data`.

Each load runs twice in a row: with the files in the page cache, and with 1 ms for each read of an SST file
(`slow_disk.py`, which needs a C compiler). Another caller puts one key 40 times a second meanwhile. The CPU
time is that of all three replicas, and includes those puts. For a scan of all keys, each key is one operation.
The exit status is 1 if there was an election.
"""

import multiprocessing
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from pathlib import Path

from bench.command import Command, positive, seconds
from bench.cpu import cpu_seconds
from bench.live import KEEP_KEYS, LiveCluster
from bench.slow_disk import SlowDisk
from shardkv.client import ShardClerk

DATA_PER_CACHE, VALUE_BYTES = 10, 1024
PUT_SLEEP_SECONDS = 0.025
WORKLOADS = {"YCSB B": "b", "YCSB C": "c", "uniform gets": "get", "YCSB E": "e"}
ROW = "{:14} {:6} {:>9} {:>10} {:>14} {:>9}"

# Runs a load, and returns the number of its operations and its seconds.
Load = Callable[[], tuple[int, float]]


def run_workload(live: LiveCluster, *arguments: str) -> tuple[int, float]:
    figures = live.json("bench", *KEEP_KEYS, "--value-size", str(VALUE_BYTES), *arguments)
    return figures["ops"], figures["seconds"]


def scan(controllers: Sequence[str], is_reverse: bool, duration: float) -> tuple[int, float]:
    """Scan all keys again and again for this long."""
    with ShardClerk(controllers) as clerk:
        keys, began = 0, time.monotonic()
        while True:
            for _ in clerk.scan(reverse=is_reverse):
                keys += 1
                if (elapsed := time.monotonic() - began) >= duration:
                    return keys, elapsed


def run_scan(pool: Executor, live: LiveCluster, is_reverse: bool, duration: float) -> tuple[int, float]:
    """Scan in another process, so that the puts do not wait for the interpreter's lock."""
    return pool.submit(scan, live.controllers, is_reverse, duration).result()


def term(live: LiveCluster) -> int:
    return int(max(replica["term"] for replica in live.json("status")["groups"]["1"].values() if replica))


def measure(live: LiveCluster, clerk: ShardClerk, load: Load) -> tuple[float, float, float]:
    """Returns the operations per second, the CPU seconds per operation, and the p99 of the other puts."""
    pids = [process.pid for process in live.cluster().replicas("group", 1)]
    before, waits = sum(map(cpu_seconds, pids)), list[float]()
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(load)
        while not running.done():
            began = time.monotonic()
            clerk.put("other", "x")
            waits.append(time.monotonic() - began)
            time.sleep(PUT_SLEEP_SECONDS)
    operations, elapsed = running.result()
    cpu = sum(map(cpu_seconds, pids)) - before
    return operations / elapsed, cpu / operations, sorted(waits)[len(waits) * 99 // 100]


def compare(live: LiveCluster, disk: SlowDisk, loads: dict[str, Load]) -> int:
    """Print a row for each load and disk. Returns the number of elections."""
    print(ROW.format("load", "disk", "ops/s", "CPU µs/op", "put p99 ms", "elections"))
    first = last = term(live)
    with live.clerk() as clerk:
        for name, load in loads.items():
            for kind, speed in ("memory", nullcontext()), ("slow", disk.slow()):
                with speed:
                    rate, cpu, p99 = measure(live, clerk, load)
                before, last = last, term(live)
                figures = f"{rate:,.0f}", f"{cpu * 1e6:,.1f}", f"{p99 * 1000:.0f}", last - before
                print(ROW.format(name, kind, *figures), flush=True)
    return last - first


def main() -> int:
    command = Command(__doc__)
    command.add_argument("--cache-mb", type=positive, default=16, help="the cache of each replica")
    command.add_argument("--clients", type=positive, default=64, help="the number of concurrent callers")
    command.add_argument("--seconds", type=seconds, default=6.0, help="the duration of each run")
    options = command.parse()
    if sys.platform != "linux" or shutil.which("cc") is None:
        command.error("the slow disk needs Linux, and the C compiler cc")
    keys = DATA_PER_CACHE * (options.cache_mb << 20) // VALUE_BYTES
    with tempfile.TemporaryDirectory() as directory:
        disk = SlowDisk(Path(directory))
        os.environ.update(disk.environment, SHARDKV_GROUP_CACHE_MB=str(options.cache_mb))
        with (
            LiveCluster(groups=1, controllers=1) as live,
            ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
        ):
            run_workload(live, "--keys", str(keys), "--clients", "1000", "--load", "--ops", "1")
            live.cluster().stop_all()
            live.up()
            print(f"{keys:,} values of {VALUE_BYTES:,} bytes, and a cache of {options.cache_mb} MiB")
            common = f"--no-load --keys {keys} --clients {options.clients} --seconds {options.seconds}".split()
            loads: dict[str, Load] = {
                name: partial(run_workload, live, *common, "--workload", workload)
                for name, workload in WORKLOADS.items()
            }
            for name, is_reverse in ("scan", False), ("reverse scan", True):
                loads[name] = partial(run_scan, pool, live, is_reverse, options.seconds)
            return int(compare(live, disk, loads) > 0)


if __name__ == "__main__":
    sys.exit(main())
