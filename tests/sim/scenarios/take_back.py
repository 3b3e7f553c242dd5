"""Simulates migrations among three groups that are disrupted midway by full disks, partitions, and further
moves.

This is a separate scenario, because in the soak few migrations meet these faults at the critical point.
"""

import asyncio
from random import Random

from shardkv.raft.protocol.space import Space
from shardkv.shardctrler.client import AdminRefused
from tests.sim import loop
from tests.sim.environment.network import NetworkFaults
from tests.sim.processes import Settings
from tests.sim.workloads.mixed import Workload
from tests.sim.world import World

GROUPS = (1, 2, 3)
ROUNDS = 10
SETTLE_SECONDS = 60.0
LIMIT_SECONDS = 2000.0


async def scenario(seed: int) -> int:
    """Run one seed, and return the number of checked operations. Raises AssertionError, or TimeoutError if
    stuck.
    """
    rng = Random(seed * 104_729 + 5)
    network_faults = NetworkFaults(loss=rng.choice([0, 0.05]), long_delay=rng.choice([0, 0.2]))
    world = World(seed, Settings(shards=4, replicas=rng.choice([1, 3]), network_faults=network_faults))
    await world.start_all()
    await world.join(*GROUPS)
    await world.settle(SETTLE_SECONDS)
    work = Workload(seed)
    for _ in range(2):
        work.start(world.clerk(), 3)
    for _ in range(ROUNDS):
        await _disturbed_move(world, rng)
        world.check_failures()
    world.network.heal()
    world.network.faults = NetworkFaults()
    for gid in GROUPS:
        _set_space(world, gid, Space.ENOUGH)
    await world.start_all()
    await world.settle(SETTLE_SECONDS)
    async with asyncio.timeout(SETTLE_SECONDS):
        await work.stop()
        await work.read_all(world.clerk())
    await world.converge(SETTLE_SECONDS)
    world.compare_replicas()
    world.check_leftovers()
    checked = work.verify()
    await world.close()
    return checked


async def _disturbed_move(world: World, rng: Random) -> None:
    shard = rng.choice(sorted((await world.config()).by_id))
    target = rng.choice(GROUPS)
    await _move(world, shard, target)
    await asyncio.sleep(rng.uniform(0, rng.choice([0.01, 0.03])))
    if rng.random() < 0.7:
        _partition(world, both=rng.random() < 0.5, target=target)
    if rng.random() < 0.5:
        _set_space(world, target, Space.LOW)
        await asyncio.sleep(rng.uniform(0.3, 1.0))
    # Move the shard back, or on to the third group and back through this one.
    for _ in range(rng.choice([0, 1, 1, 3])):
        await _move(world, shard, rng.choice(GROUPS))
    if rng.random() < 0.3:
        await world.restart(rng.choice(world.of(rng.choice(GROUPS))))
    await asyncio.sleep(rng.choice([0.0, 0.5, 5.0]))
    world.network.heal()
    await asyncio.sleep(rng.uniform(0, 1.5))
    _set_space(world, target, Space.ENOUGH)
    await asyncio.sleep(rng.uniform(0, 1.0))


async def _move(world: World, shard: int, gid: int) -> None:
    try:
        await world.move(shard, gid)
    except AdminRefused:
        pass  # The shard is already there.


def _partition(world: World, both: bool, target: int) -> None:
    """Partition the target from the other processes, either in both directions or only for its own messages."""
    others = [process for gid in GROUPS if gid != target for process in world.of(gid)]
    pairs = {(a.address, b.address) for a in world.of(target) for b in others}
    world.network.blocked_links |= pairs | ({(b, a) for a, b in pairs} if both else set())


def _set_space(world: World, gid: int, space: Space) -> None:
    for process in world.of(gid):
        if process.space is not space:
            world.set_space(process, space)


def run_seed(seed: int) -> int:
    with loop.logging_disabled():
        return loop.run(scenario(seed), limit=LIMIT_SECONDS)
