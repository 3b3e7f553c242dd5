"""Simulates locks and registrations under faults: `python -m tests.sim.soaks.lease_soak`.

The cluster has no other load, and fewer faults of `faults/schedule.py` than in `soak.py`, so most holders stay
connected and must keep what they hold. Some acquisitions are slow, and in some seeds the clerks' tasks are
cancelled. In the end, a partition or an outage of the cluster outlasts all timeouts of a clerk.
`workloads/locks.py` and `workloads/registrations.py` have the checks.
"""

import asyncio
from collections import Counter
from random import Random

from shardkv.wire.kv.frames import HOLD
from tests.sim import loop
from tests.sim.checks.connected_holders import ConnectedHolders
from tests.sim.environment.network import NetworkFaults
from tests.sim.faults.cancellations import repeated_cancellations
from tests.sim.faults.schedule import Faults
from tests.sim.faults.slow_acquisitions import slow_acquisitions
from tests.sim.processes import Settings
from tests.sim.seeds import run_command
from tests.sim.soaks.soak import LIMIT_SECONDS, SETTLE_SECONDS, join_if_empty
from tests.sim.workloads.locks import Holding
from tests.sim.workloads.registrations import TTL, Registering, wait_for_value
from tests.sim.workloads.timeouts import checking_timeouts
from tests.sim.world import World

STEPS = 15
OUTAGE_SECONDS = (70.0, 150.0)
LONG_TTL = 600.0  # A lease of this length outlasts the outage, so only its release can end it.


@checking_timeouts()
async def scenario(seed: int) -> Counter[str]:
    rng = Random(seed)
    settings = Settings(controllers=1, shards=2, preflight=True, twins=True, drift=rng.choice([0.0, 0.05]))
    world = World(seed, settings)
    try:
        return await _scenario(world, rng, seed)
    finally:
        world.check_failures()  # A failure inside a replica is the better explanation.


async def _scenario(world: World, rng: Random, seed: int) -> Counter[str]:
    await world.start_all()
    await world.join(1, 2)
    await world.settle()
    holders = ConnectedHolders(world)
    holding, registering = Holding(seed, holders), Registering(seed, holders)
    for _ in range(3):
        clerk = world.clerk(rng.choice([2.0, 20.0]))
        holding.start(clerk, world.host_of(clerk))
        registering.start(clerk, world.host_of(clerk))

    faults = Faults(world, rng, change_rate=0.2)
    world.network.faults = NetworkFaults(loss=rng.choice([0, 0, 0.02]), long_delay=rng.choice([0, 0.1]))
    with (
        slow_acquisitions(world, rng, faults.counts, TTL, lambda kind, _: kind == HOLD),
        repeated_cancellations(seed, faults.counts),
    ):
        for _ in range(STEPS):
            await asyncio.sleep(rng.uniform(0, 5.0))
            await faults.step()
            world.check_failures()
    await faults.stop()
    await join_if_empty(world, 1)
    await world.settle(SETTLE_SECONDS)

    await asyncio.gather(holding.stop(), registering.stop())
    auditor = world.clerk()
    counts = Counter({"held locks": await holding.verify(auditor), "lost locks": holding.lost})
    await registering.verify(auditor)
    await _outlast_an_outage(world, rng, is_partition=seed % 2 == 0)
    await world.close()
    return counts + faults.counts + holders.counts + registering.counts + world.twins.counts


async def _outlast_an_outage(world: World, rng: Random, is_partition: bool) -> None:
    """After a long outage, what a clerk has released during it is free, and its other registration returns."""
    clerk, auditor = world.clerk(2.0), world.clerk()
    async with clerk.register("kept", "here", ttl=TTL):
        async with clerk.lock("lock", ttl=LONG_TTL), clerk.register("left", "here", ttl=LONG_TTL):
            if is_partition:
                world.network.isolate(world.host_of(clerk).name, list(world.processes))
            else:
                await world.crash_all()
        await asyncio.sleep(rng.uniform(*OUTAGE_SECONDS))
        if is_partition:
            assert await auditor.get("kept") is None, (
                "the registration of an unreachable process has not expired"
            )
        world.network.heal()
        await world.start_all()
        await wait_for_value(auditor, b"kept", b"here", "is not registered again")
        for key in b"lock", b"left":
            await wait_for_value(auditor, key, None, "is still held, although it was released")


def run_seed(seed: int) -> Counter[str]:
    """Run one seed, and return the counts of what it did and checked. Raises AssertionError."""
    with loop.logging_disabled():
        return loop.run(scenario(seed), limit=LIMIT_SECONDS, seed=seed)


if __name__ == "__main__":
    run_command(run_seed, default_seeds=300)
