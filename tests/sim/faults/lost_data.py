"""What an admin does after a group or the controllers have lost all their disks."""

import asyncio

from tests.sim.workloads.mixed import Workload
from tests.sim.world import World

REBUILD_SECONDS = 60.0


async def rebuild_map(world: World, lost: bool = False) -> list[str]:
    """Follow the advice of `status`: show the map, then write it. Returns the lines that were shown."""
    async with asyncio.timeout(REBUILD_SECONDS):
        while True:
            shown = await world.controller.rebuild((), lost, "", 10.0)
            if "plan" in shown:
                done = await world.controller.rebuild((), lost, shown["plan"], 10.0)
                if "done" in done:
                    return list(done["lines"])
            await asyncio.sleep(0.2)  # Not all groups have contacted the controllers yet, or one has no leader.


async def give_up(world: World, gid: int) -> list[str]:
    """Follow the advice of `status`: preview what is lost with the group, then drop it. Returns the previewed
    lines.
    """
    async with asyncio.timeout(REBUILD_SECONDS):
        while True:
            shown = await world.controller.rebuild((), True, "", 10.0, [gid])
            if "plan" in shown:
                done = await world.controller.rebuild((), True, shown["plan"], 10.0, [gid])
                if "done" in done:
                    return list(shown["lines"])
            await asyncio.sleep(0.2)  # A group is still catching up with the map, or has no leader.


def record_losses(work: Workload, shards, lines: list[str], lost_at: float) -> None:
    """Record in the history that the keys of the shards which `give_up` has named are deleted."""
    for line in lines:
        for key in filter(shards[int(line.split()[1])].contains, work.keys + work.counters):
            if "is LOST, and begins empty" in line:
                work._record("erase", key, None, None, lost_at)
            elif "LOST" in line:  # Some of the newest writes are lost, so the key cannot be checked.
                work.history = [each for each in work.history if each.key != key]
