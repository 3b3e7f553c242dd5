"""The direct path is linearizable, exactly-once and ordered under faults, moves and signals."""

import asyncio
from collections import Counter
from random import Random

import pytest

from tests.helpers.cases import cases
from tests.sim.faults.schedule import Faults
from tests.sim.workloads.lone_clerks import start_lone_clerks
from tests.sim.workloads.mixed import Workload
from tests.sim.workloads.pipelines import Pipelines
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


def run_lone_clerks(seed: int) -> Counter[str]:
    """Run clerks with one caller each through some faults, and check their history. Returns their counts."""
    counts = Counter[str]()

    @in_world(seed=seed)
    async def scenario(world: World) -> None:
        rng, work, pipelines = Random(seed), Workload(seed), Pipelines(seed)
        faults, clerks = Faults(world, rng), start_lone_clerks(world, rng, work, pipelines, 6)
        for _ in range(8):
            await asyncio.sleep(rng.uniform(0.2, 1.0))
            await faults.step()
        await faults.stop()
        if not (await world.config()).groups:
            await world.join(1)
        await world.settle(600.0)
        await work.stop()
        await pipelines.stop()
        await work.read_all(world.clerk())
        await pipelines.read_all(world.clerk())
        work.verify()
        for clerk in clerks:
            counts.update(clerk.counts)

    scenario()
    return counts


@pytest.mark.parametrize("seed", cases(range(3), fast=1))
def test_lone_clerks_keep_their_promises(seed: int) -> None:
    counts = run_lone_clerks(seed)
    assert counts["results on the direct path"] and counts["signals on the direct path"]
    assert counts["takeovers from the direct path"]
