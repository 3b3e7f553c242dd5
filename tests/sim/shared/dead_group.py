"""Checks that a group which pipelines only read can die at any moment without affecting their other keys."""

import asyncio
from collections.abc import Sequence

from tests.sim.shared.checker import WrongReply, describe
from tests.sim.shared.clerk_door import ClerkDoor
from tests.sim.shared.draws import KEYS
from tests.sim.shared.history import DONE
from tests.sim.shared.redis_door import RedisDoor
from tests.sim.world import World

DEATH_SECONDS = 0.1  # The group dies within this time, in which each connection sends a few pipelines.
DEAD_GROUPS = "deaths of a group that pipelines only read"


async def check_dead_group(world: World, doors: Sequence[RedisDoor], auditor: ClerkDoor) -> None:
    """redis.md: "A group that a pipeline only reads takes no part in its commit." The watches go on."""
    config, rng = await world.config(), auditor.rng
    gid = config.lookup(rng.choice(KEYS)).gid
    doomed = [key for key in KEYS if config.lookup(key).gid == gid]
    healthy = [key for key in KEYS if key not in doomed]
    if not healthy:
        return
    replicas = [process for process in world.of(gid) if process.host is not None]

    async def kill() -> None:
        await asyncio.sleep(rng.uniform(0, DEATH_SECONDS))
        for process in replicas:
            world.kill(process)

    async def send_pipelines(door: RedisDoor) -> None:
        while not death.done():
            await door.write_and_read(rng.sample(healthy, min(2, len(healthy))), doomed)

    death = asyncio.create_task(kill())
    await asyncio.gather(death, *map(send_pipelines, doors))
    await auditor.read_entries(healthy)
    if (audit := auditor.history.calls[-1]).outcome is not DONE:
        raise WrongReply(
            f"keys of a healthy group cannot be read while group {gid} is dead:\n{describe(audit)}"
        )
    auditor.history.counts[DEAD_GROUPS] += 1
    for process in replicas:
        await world.start(process)
