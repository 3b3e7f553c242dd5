"""Makes transactions contend for hot keys in a small simulated cluster."""

import asyncio

from shardkv.wire.kv.frames import PUT
from shardkv.wire.kv.transactions import Body, pack
from shardkv.wire.kv.wait_queue import Action, Request
from tests.sim.loop import world_time
from tests.sim.world import in_world

WORKERS = 12
in_small_world = in_world(controllers=1, replicas=1, shards=2)


async def crowd(call, workers=WORKERS, commits=4 * WORKERS):
    """Repeat `call(worker)` in all workers. Returns the rate, and the most commits that overtook a call."""
    done, max_overtakes, began = 0, 0, world_time()

    async def work(worker):
        nonlocal done, max_overtakes
        while done < commits:
            before = done
            await call(worker)
            done, max_overtakes = done + 1, max(max_overtakes, done - before)

    await asyncio.gather(*map(work, range(workers)))
    return done / (world_time() - began), max_overtakes


def request(name, action=Action.JOIN, ticket=0, writes=(b"a",), reads=(), ranges=()):
    body = Body(tuple((key, None) for key in reads), ranges, tuple((PUT, key, b"") for key in writes))
    return Request(action, name.ljust(16), ticket, pack(body))
