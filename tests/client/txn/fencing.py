"""What the tests of read fences share."""

import asyncio

from shardkv.client.txn.read_fences import RETRY_PRIORITIES, ReadFence, ReadSet
from shardkv.wire.calls import Code, reject
from shardkv.wire.kv.frames import SETTLE, unpack_sections
from shardkv.wire.kv.read_fences import METHOD, Action
from tests.gateway.grpc_world import HERE, THERE
from tests.sim.world import in_world

with_two_groups = in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
with_replicas = in_world(groups=(1, 2), controllers=1, shards=2)
BOTH = ReadSet([HERE, THERE])


def now():
    return asyncio.get_running_loop().time()


async def ready_clerk(world, timeout=10):
    """A clerk that knows the shard map, the leaders and their clocks."""
    clerk = world.clerk(timeout)
    await asyncio.gather(clerk.delete(HERE + b"-"), clerk.delete(THERE + b"-"))
    return clerk


async def open_fence(clerk, read_set=BOTH, priorities=RETRY_PRIORITIES, seconds=0.0):
    fence = ReadFence(clerk._core.read_fences, priorities)
    fence.attempt_seconds = seconds
    assert await fence.open(read_set, now() + 10, action=Action.READ)
    return fence


async def timed(call):
    began_at = now()
    await call
    return now() - began_at


def calls_of(world, clerk):
    """A list that gets the method of each further call of this clerk."""
    call, methods = world.network.call, []

    async def record(source, address, method, payload, timeout):
        if source == world.host_of(clerk).name and method.startswith("kv."):
            methods.append(method)
        return await call(source, address, method, payload, timeout)

    world.network.call = record
    return methods


def without_read_fences(world):
    """From now on, the groups reply as those of 0.18 do."""
    call = world.network.call

    async def call_older_server(source, address, method, payload, timeout):
        if method == METHOD:
            return reject(Code.BAD_REQUEST, f"a group has no call {method!r}")
        return await call(source, address, method, payload, timeout)

    world.network.call = call_older_server


def deny_writes(world, clerk, before_denial=lambda: asyncio.sleep(0)):
    """From now on, this clerk may only read."""
    call = world.network.call

    async def call_as_reader(source, address, method, payload, timeout):
        if method != "kv.write" or source != world.host_of(clerk).name:
            return await call(source, address, method, payload, timeout)
        await before_denial()
        return reject(Code.DENIED, "this user may only read")

    world.network.call = call_as_reader


def lose_decisions(world, clerk):
    """From now on, the clerk's transactions stay prepared until the groups resolve them."""
    call = world.network.call

    async def call_unless_decision(source, address, method, payload, timeout):
        is_write = method == "kv.write" and source == world.host_of(clerk).name
        if is_write and any(SETTLE in section.kinds for section in unpack_sections(payload)):
            await asyncio.sleep(timeout)
        return await call(source, address, method, payload, timeout)

    world.network.call = call_unless_decision
