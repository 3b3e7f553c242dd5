"""A gRPC batch and a Redis pipeline keep the order of writes to one key, whichever of them a lock delays."""

import asyncio
from itertools import product

import pytest

from shardkv import shardkv_pb2 as pb
from tests.addons.resp.concurrency import spread
from tests.addons.resp.simulated import SimulatedProxy
from tests.gateway.grpc_world import Context, service_at
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

BATCH_WRITES = [
    ("put", {"value": b"2"}),
    ("put", {"value": b"3", "ttl_ms": 1_000_000}),
    ("append", {"value": b"4"}),
    ("incr", {"by": 5}),
    ("cas", {"expected": b"1", "value": b"6"}),
    ("delete", {}),
    ("expire", {"ttl_ms": 2_000_000}),
    ("expire", {}),
]
REDIS_WRITES = [
    *("SET {} 2", "SET {} 3 EX 1000", "APPEND {} 4", "INCRBY {} 5", "SETNX {} 6", "DEL {}"),
    *("EXPIRE {} 2000", "PERSIST {}"),
]


async def run_batches(world, prefix):
    service = service_at(world, world.of(1)[0].server)

    async def run(key, pair):
        request = pb.BatchRequest(operations=[{name: {"key": key, **fields}} for name, fields in pair])
        return await service.Batch(request, Context(60))

    pairs = enumerate(product(BATCH_WRITES, repeat=2))
    return await asyncio.gather(*(run(f"0/{prefix}{at:02}".encode(), pair) for at, pair in pairs))


async def run_pipelines(world, prefix):
    proxy = SimulatedProxy(world)

    async def run(key, pair):
        return await proxy.connect().pipeline([command.format(key).split() for command in pair])

    pairs = enumerate(product(REDIS_WRITES, repeat=2))
    return await asyncio.gather(*(run(f"{prefix}{at:02}", pair) for at, pair in pairs))


async def leave_locked(world, keys, lock):
    """Prepare a transaction over two groups that changes none of the keys. Only the groups will resolve it."""
    dying = world.clerk()
    dying._core._coordinator._resolve = lambda *_: None
    async with dying.transaction() as tx:
        tx.put("0/z", "1")
        if lock == "shared":
            await tx.get_many(keys)
        elif lock == "deadline":
            await tx.get_entries(keys)
        elif lock == "range":
            await tx.scan(prefix="0/a")
        else:
            for key in keys:
                tx.add(key, 0)


@pytest.mark.parametrize("lock", ["shared", "deadline", "range", "exclusive"])
@pytest.mark.parametrize("run", [run_batches, run_pipelines])
@in_world(shards=1, controllers=1, replicas=1)
async def test_each_pair_of_writes_has_the_same_effect_as_without_a_lock(world, *, run, lock):
    await spread(world)
    await world.wait_for_levels()
    clerk, outcomes = world.clerk(), []
    for prefix, is_locked in (("a", True), ("b", False)):
        keys = [f"0/{prefix}{at:02}" for at in range(len(BATCH_WRITES) ** 2)]
        await asyncio.gather(*(clerk.put(key, "1", ttl=3000) for key in keys))
        if is_locked:
            await leave_locked(world, keys, lock)
            assert world.of(1)[0].server.machine.participants.lock_table(1)
        replies = await run(world, prefix)
        entries = [await clerk.get_entry(key) for key in keys]
        states = [entry and (entry.value, entry.ttl and round(entry.ttl, -3)) for entry in entries]
        outcomes.append((replies, states))
    assert outcomes[0] == outcomes[1]
