"""Fills a simulated cluster with keys, and inspects its shards."""

import asyncio
from collections.abc import Mapping

from shardkv.shardctrler.shard_map import ShardId
from shardkv.state.ownership import ShardDescriptor
from shardkv.state.stored_descriptors import StoredDescriptors
from tests.sim.processes import Process
from tests.sim.world import World

KEYS = [bytes([0x21 + 3 * n]) + b"/k" for n in range(30)]


async def fill(world: World, size: int = 20) -> dict[bytes, bytes]:
    clerk = world.clerk()
    values = {key: key * (size // len(key)) for key in KEYS}
    await asyncio.gather(*(clerk.put(key, value) for key, value in values.items()))
    return values


async def all_there(world: World, values: dict[bytes, bytes]) -> None:
    clerk = world.clerk()
    assert await clerk.multi_get(values) == values
    assert [pair async for pair in clerk.scan()] == sorted(values.items())


async def shards_of(world: World, gid: int) -> list[int]:
    return [shard.id for shard in (await world.config()).shards() if shard.gid == gid]


def rows(process: Process) -> Mapping[ShardId, ShardDescriptor]:
    machine = process.group.machine
    return {shard: machine.ownership.find(shard) for shard in StoredDescriptors(machine.engine).shards()}
