"""A transaction with an identity stays atomic if the process that repeats it has other parts."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from shardkv.client.errors import OutOfSpace
from shardkv.client.txn.idempotent import transact
from shardkv.raft.protocol.space import Space
from shardkv.wire.kv.frames import PUT
from shardkv.wire.kv.transactions import Body
from tests.cluster.grpc_world import HERE, SESSION, THERE
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_a_process_whose_first_part_is_rejected_does_not_complete_the_parts_of_another(world: World):
    keys = [HERE, HERE + b"+", THERE]
    body = Body(writes=tuple((PUT, key, b"1") for key in keys))
    shard = (await world.config()).lookup(HERE)
    await world.split(shard.id, keys[1])
    await world.settle(60)

    # The first process has three parts, and prepares only the first one.
    stalled = world.clerk()
    await stalled.get(HERE)
    has_voted = asyncio.Event()
    stalled._core._coordinator._prepare = lambda *_: has_voted.set()
    first_call = asyncio.create_task(transact(stalled, body, SESSION, 1, 0, 60))
    await has_voted.wait()

    # The second one has two parts, and the group has no space for its first.
    await world.merge(shard.id, force=True)
    world.set_space(world.of(shard.gid)[0], Space.LOW)
    clerk = world.clerk()
    with suppress(OutOfSpace):
        while True:
            await clerk.put(HERE + b"other", b"")
    assert world.undecided(), "the group has aborted the part too early"
    with suppress(OutOfSpace):
        await transact(clerk, body, SESSION, 1, 0, 60)

    first_call.cancel()
    await world.decide_all(60)
    assert await clerk.multi_get(keys) == dict.fromkeys(keys)
