"""The cost of an idle group does not depend on the number of groups."""

import asyncio
from statistics import median

import pytest

from tests.sim import loop
from tests.sim.processes import Settings
from tests.sim.world import World

pytestmark = pytest.mark.costly


def idle_traffic(groups: int, seconds: int) -> list[float]:
    """The messages per second for each group of three, including the controllers' share."""

    async def main() -> list[float]:
        world = World(1, Settings(shards=groups))
        # Disable the invariant checks, which visit every replica at every step.
        world.invariants.on_ready = lambda gid, replica: None  # type: ignore[method-assign]
        count = 0

        def note(*_: object) -> None:
            nonlocal count
            count += 1

        await world.start_all()
        await world.join(*range(1, groups + 1))
        await world.settle()
        await asyncio.sleep(1)
        world.network.on_arrival = note
        counts = []
        for _ in range(seconds):
            before = count
            await asyncio.sleep(1)
            counts.append((count - before) / groups)
        await world.close()
        return counts

    return loop.run(main(), 10_000)


def test_the_traffic_of_an_idle_group_does_not_grow_with_the_groups() -> None:
    few, many = (median(idle_traffic(groups, 3)) for groups in (2, 12))
    assert 0 < many <= few  # Each group's share of the controllers' traffic is smaller.
