"""A simulated cluster for the tests of a clerk's lanes."""

import asyncio

from shardkv.client.core.operations import BULK_LANE
from tests.sim.loop import run
from tests.sim.world import Settings, World

PROMISED_SECONDS = 0.5
LARGE = bytes(20_000)
LEADER, CLERK = "g1-1:1", "clerk-0:1"


def now() -> float:
    return asyncio.get_running_loop().time()


def simulate(scenario) -> None:
    """Group 1 has the shards below "a" and from "a" on. Group 2 has the shard from "m" on."""

    async def main():
        settings = Settings(controllers=1, replicas=1, shards=1, compact_bytes=1 << 40, segment_bytes=1 << 20)
        world = World(0, settings)
        world.invariants.watch = lambda *_: None
        await world.start_all()
        await world.join(1, 2)
        await world.settle()
        await world.wait_for_levels()
        for key in b"a", b"m":
            await world.split((await world.config()).lookup(key).id, key)
            await world.settle()
        await world.move((await world.config()).lookup(b"m").id, 2)
        await world.settle()
        clerk = world.clerk(10)
        await clerk.put("0/small", "v")
        await scenario(world, clerk)
        world.check_failures()

    run(main())


async def load(clerk, prefix: str, keys: int, value=b"v", ttl=None) -> None:
    async with clerk.batch() as batch:
        for number in range(keys):
            batch.put(f"{prefix}/{number:04}", value, ttl=ttl)


def bulk_operations(clerk) -> int:
    return sum(
        each.flow.completed
        for (_, lane), each in clerk._core.operation_router.batchers.items()
        if lane & BULK_LANE
    )
