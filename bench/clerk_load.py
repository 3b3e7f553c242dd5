"""Measures a clerk's CPU under load: `python bench/clerk_load.py CONTROLLERS KIND CALLERS OPERATIONS`.

KIND is `tasks` or `threads`. `bench/clerks.py` runs this file with the clerk of any revision, so it uses only
the API that all revisions have. Unlike `shardkv bench`, it draws no random numbers and keeps no histogram, so
that only the clerk is measured.
"""

import argparse
import asyncio
import json
import os
import threading
import time
from itertools import count

import uvloop

from shardkv import AsyncShardClerk, ShardClerk

KEYS = [b"%c%c/clerk/%08d" % (0x21 + n % 90, 0x21 + n // 90 % 90, n) for n in range(20_000)]
VALUE = os.urandom(256)


def with_threads(controllers: list[str], callers: int, operations: int) -> list[float]:
    """Run the puts on threads. Returns their total CPU seconds, followed by the latency of each."""
    with ShardClerk(controllers) as clerk:

        def run(operations: int) -> list[float]:
            latencies: list[float] = []
            numbers = count()

            def call() -> None:
                while (number := next(numbers)) < operations:
                    start = time.perf_counter()
                    clerk.put(KEYS[number * 7919 % len(KEYS)], VALUE)
                    latencies.append(time.perf_counter() - start)

            threads = [threading.Thread(target=call) for _ in range(callers)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
            return latencies

        run(max(callers, operations // 10))
        before = time.process_time()
        latencies = run(operations)
        return [time.process_time() - before, *latencies]


async def with_tasks(controllers: list[str], callers: int, operations: int) -> list[float]:
    """Like `with_threads`, but with asyncio tasks."""
    async with AsyncShardClerk(controllers) as clerk:

        async def run(operations: int) -> list[float]:
            latencies: list[float] = []
            numbers = iter(range(operations))

            async def call() -> None:
                for number in numbers:
                    start = time.perf_counter()
                    await clerk.put(KEYS[number * 7919 % len(KEYS)], VALUE)
                    latencies.append(time.perf_counter() - start)

            await asyncio.gather(*(call() for _ in range(callers)))
            return latencies

        await run(max(callers, operations // 10))
        before = time.process_time()
        latencies = await run(operations)
        return [time.process_time() - before, *latencies]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)  # Old revisions have no bench/command.py.
    parser.add_argument("controllers", type=lambda addresses: addresses.split(","))
    parser.add_argument("kind", choices=("tasks", "threads"))
    parser.add_argument("callers", type=int)
    parser.add_argument("operations", type=int)
    options = parser.parse_args()
    controllers, callers, operations = options.controllers, options.callers, options.operations
    if options.kind == "threads":
        cpu, *latencies = with_threads(controllers, callers, operations)
    else:
        cpu, *latencies = uvloop.run(with_tasks(controllers, callers, operations))
    latencies.sort()
    print(json.dumps({"clerk_cpu_us": cpu / operations * 1e6, "p50_ms": latencies[len(latencies) // 2] * 1e3}))


if __name__ == "__main__":
    main()
