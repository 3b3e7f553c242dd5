"""The process with the idle watchers. It prints a line once all are watching, and ends when its input does.

Each watcher has its own clerk, and so its own long poll, as separate programs do.
"""

import asyncio
import gc
import os
import sys

import uvloop

from bench.command import Command, positive
from shardkv.client import AsyncShardClerk

# A long poll lasts 10 s, so the polls of 1,000 watchers that begin at this rate are spread evenly.
STARTS_PER_SECOND = 100


async def watch(controllers: list[str], count: int) -> None:
    now = asyncio.get_running_loop().time
    began, mirrors = now(), []
    for number in range(count):
        await asyncio.sleep(max(0.0, began + number / STARTS_PER_SECOND - now()))
        mirrors.append(asyncio.ensure_future(AsyncShardClerk(controllers, timeout=30).mirror("quiet/")))
    await asyncio.gather(*mirrors)
    gc.freeze()
    print("watching", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    os._exit(0)


def main() -> None:
    parser = Command(__doc__)
    parser.add_argument("controllers", type=lambda addresses: addresses.split(","))
    parser.add_argument("count", type=positive)
    options = parser.parse_args()
    uvloop.run(watch(options.controllers, options.count))


if __name__ == "__main__":
    main()
