"""Holds a simulated migration at a given step."""

import asyncio

from shardkv.client import AsyncShardClerk
from shardkv.state.ownership import State
from tests.cluster.sharded_data import KEYS, fill, rows, shards_of
from tests.helpers.waiting import eventually
from tests.sim.world import World


def state_at(world: World, gid: int, shard: int) -> set[State]:
    """Return the states of the shard's descriptor at the running replicas of a group."""
    up = [process for process in world.of(gid) if process.server is not None]
    return {rows(process)[shard].state for process in up if shard in rows(process)}


def partition(world: World, one: int, other: int) -> None:
    """Partition the two groups from each other. Each keeps running."""
    pairs = {(a.address, b.address) for a in world.of(one) for b in world.of(other)}
    world.network.blocked_links = pairs | {(b, a) for a, b in pairs}


async def _keep_writing(clerk: AsyncShardClerk, values: dict[bytes, bytes]) -> None:
    while True:
        await asyncio.gather(*(clerk.put(key, value) for key, value in values.items()))


async def freeze(world: World) -> tuple[int, list[bytes], dict[bytes, bytes]]:
    """Begin to migrate a shard from group 1 to group 2, and partition the groups when it is frozen."""
    values = await fill(world, 200)
    shard = (await shards_of(world, 1))[0]
    keys = [key for key in KEYS if (await world.config()).by_id[shard].contains(key)]
    assert len(keys) > 2
    noise = {keys[0] + b"-%d" % n: bytes(50) for n in range(8)}
    clerk = world.clerk()
    await asyncio.gather(*(clerk.put(key, value) for key, value in noise.items()))
    # These writes leave changes for the final chunk.
    writing = asyncio.ensure_future(_keep_writing(clerk, noise))
    await world.move(shard, 2)
    await eventually(lambda: State.FROZEN in state_at(world, 1, shard))
    writing.cancel()
    values |= noise
    partition(world, 1, 2)
    await asyncio.sleep(1.0)
    assert State.SERVING not in state_at(world, 2, shard), "the last answer did not arrive"
    return shard, keys, values
