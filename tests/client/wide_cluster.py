"""Helpers for transactions over all shards of a simulated cluster."""

import asyncio

from shardkv.shardctrler.shardctrler_pb2 import AdminRequest
from tests.sim.world import World


async def key_in_each_shard(world: World) -> list[bytes]:
    return [(shard.start or b"!") + b"/counter" for shard in (await world.config()).in_order]


async def begin_slow_move(world: World, key: bytes, gid: int) -> None:
    """Begin to move the shard of `key`, which then takes over a minute."""
    shard = (await world.config()).lookup(key)
    assert shard.gid != gid
    async with world.clerk().batch() as batch:
        for number in range(700):
            batch.put(key + b"~%d" % number, world.rng.randbytes(10_000))
    await world.controller.admin(AdminRequest(set_move_rate={"bytes_per_second": 100_000}), 10.0)
    await world.move(shard.id, gid)
    await asyncio.sleep(1)
