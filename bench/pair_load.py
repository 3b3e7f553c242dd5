"""The load process of `pairs.py`, which runs it with the code of either revision. It reports the cost of each
block.

CPU is counted from a block's first operation to its last, so it includes neither connecting nor removing keys.
Only the clerk's most basic calls are used, which every revision has.

    in   a line of JSON: workload, callers, operations
    out  a line of JSON: operations per second, median latency in ms, server and clerk CPU in µs per operation
"""

import argparse
import asyncio
import json
import random
import statistics
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import uvloop

from shardkv.client import AsyncShardClerk

KEYS = 100_000
VALUE_BYTES = 256
POOL = random.Random(1).randbytes(1 << 20)


def key(number: int) -> bytes:
    """A key whose prefix is spread over the printable characters, like the initial shard boundaries."""
    first, second = divmod(number * 7919 % (95 * 95), 95)
    return b"%c%c/pairs/%012d" % (0x20 + first, 0x20 + second, number)


def cpu_ns(processes: list[int]) -> int:
    """The CPU time of all threads of the processes so far, including kernel time."""
    threads = [thread for pid in processes for thread in Path(f"/proc/{pid}/task").iterdir()]
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads)


async def drive(clerk: AsyncShardClerk, workload: str, callers: int, numbers: Iterator[int]) -> list[float]:
    """Run closed-loop callers until `numbers` is exhausted. Returns the latencies."""
    latencies: list[float] = []
    clock, draw = time.perf_counter, random.random

    async def call() -> None:
        for _ in numbers:
            name, began = key(int(draw() * KEYS)), clock()
            if workload == "put":
                start = int(draw() * (len(POOL) - VALUE_BYTES))
                await clerk.put(name, POOL[start : start + VALUE_BYTES])
            else:
                await clerk.get(name)
            latencies.append(clock() - began)

    await asyncio.gather(*(call() for _ in range(callers)))
    return latencies


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "cluster", type=json.loads, help="JSON: [[address of a controller, …], [process id of a server, …]]"
    )
    controllers, processes = parser.parse_args().cluster
    async with AsyncShardClerk(controllers, timeout=30) as clerk:
        for line in sys.stdin:  # Blocking is intended: nothing else should run between blocks.
            workload, callers, operations = json.loads(line)
            # Warm up, so that the group is not quiescent.
            await drive(clerk, workload, callers, iter(range(callers)))
            servers, own, began = cpu_ns(processes), time.process_time_ns(), time.perf_counter()
            latencies = await drive(clerk, workload, callers, iter(range(operations)))
            seconds = time.perf_counter() - began
            spent = cpu_ns(processes) - servers, time.process_time_ns() - own
            figures = [operations / seconds, statistics.median(latencies) * 1e3]
            print(json.dumps(figures + [each / operations / 1e3 for each in spent]), flush=True)


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(main())
