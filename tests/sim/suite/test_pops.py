"""Of many concurrent pops, exactly one gets each value: under contention, and through faults and moves."""

import asyncio

import pytest

from shardkv.client.core.requests import DEFAULT_TIMEOUT
from shardkv.shardctrler.shard_map import Shard
from tests.helpers.cases import cases
from tests.sim.environment.network import NetworkFaults
from tests.sim.loop import world_time
from tests.sim.processes import Process
from tests.sim.world import World, in_world
from tests.state.one_machine import value_at

pytestmark = pytest.mark.costly

KEY = b"k"
CALLERS = 100


async def delete_without_a_reply(world: World, leader: Process) -> None:
    """Wait until the leader has deleted the key. Its replies to writes are lost meanwhile."""
    network, usual_hook = world.network, world.network.on_arrival

    def block_reply(method: str, source: str, target: str, payload: bytes) -> None:
        usual_hook(method, source, target, payload)
        if (method, target) == ("kv.write", leader.address):
            network.blocked_links.add((target, source))

    network.on_arrival = block_reply
    while value_at(leader.group.machine, KEY) is not None:
        await asyncio.sleep(0.001)
    network.on_arrival = usual_hook


async def disturb(world: World, fault: str, shard: Shard, leader: Process) -> None:
    """Cause one fault while the key is being popped."""
    if fault == "move":
        await world.move(shard.id, 3 - shard.gid)
        return
    if fault == "lost reply":
        await delete_without_a_reply(world, leader)
    else:
        await asyncio.sleep(world.rng.uniform(0, 0.01))
    await world.crash(leader)
    world.network.heal()
    await world.leader(shard.gid)
    await world.start(leader)


@pytest.mark.parametrize("seed", cases(range(1, 7), fast=1))
def test_exactly_one_pop_gets_the_value_through_faults(seed: int) -> None:
    @in_world(seed=seed, controllers=1, shards=1)
    async def scenario(world: World) -> None:
        clerks = [world.clerk(300) for _ in range(4)]
        world.network.faults = NetworkFaults(loss=0.03, repeat=0.03, long_delay=0.03)
        for number, fault in enumerate(["lost reply", "crash", "move"] * 2):
            value = b"%d" % number
            await clerks[0].put(KEY, value)
            (shard,) = (await world.config()).shards()
            leader = await world.leader(shard.gid)
            pops = [clerk.pop(KEY) for clerk in clerks * 5]
            _, *results = await asyncio.gather(disturb(world, fault, shard, leader), *pops)
            assert [result for result in results if result is not None] == [value], fault
            assert not await clerks[0].exists(KEY)
            await world.settle()

    scenario()


@pytest.mark.parametrize("clerk_count", [1, 10])
@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_hundred_callers_of_one_key_all_succeed(world: World, *, clerk_count: int) -> None:
    clerks = [world.clerk(DEFAULT_TIMEOUT) for _ in range(clerk_count)]
    callers = clerks * (CALLERS // clerk_count)
    await clerks[0].put(KEY, "old", ttl=60)
    await asyncio.gather(*(clerk.put(KEY, "new", keep_ttl=True) for clerk in callers))
    assert await clerks[0].ttl(KEY) < 60

    results = await asyncio.gather(*(clerk.pop(KEY) for clerk in callers))
    assert [result for result in results if result is not None] == [b"new"]

    async def count_and_collect(clerk) -> int:
        collected = 0
        for _ in range(3):
            await clerk.incr(KEY)
            collected += int(await clerk.pop(KEY, b"0"))
        return collected

    assert sum(await asyncio.gather(*map(count_and_collect, callers))) == 3 * CALLERS


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_the_writes_of_another_clerk_do_not_starve_a_pop(world: World) -> None:
    writer, collector = world.clerk(), world.clerk(1.0)
    is_running, increments = True, 0

    async def count() -> None:
        nonlocal increments
        while is_running:
            await writer.incr(KEY)
            increments += 1

    counting = asyncio.gather(*(count() for _ in range(CALLERS)))
    collected = sum([int(await collector.pop(KEY, b"0")) for _ in range(10)])
    is_running = False
    await counting
    assert collected > 0
    assert collected + int(await collector.pop(KEY, b"0")) == increments


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_no_pop_of_a_namespace_starves_in_a_line_that_takes_most_of_its_timeout(world: World) -> None:
    writer, namespace, timeout = world.clerk(), world.clerk().namespace("n/"), 2.0
    end, waits = world_time() + 2 * timeout, []

    async def collect() -> None:
        while (began := world_time()) < end:
            await namespace.pop(KEY, timeout=timeout)
            waits.append(world_time() - began)

    collecting = asyncio.gather(*(collect() for _ in range(60)))
    while not collecting.done():
        await writer.put(namespace.full_key(KEY), str(world_time()))
    await collecting
    assert max(waits) > timeout / 2
