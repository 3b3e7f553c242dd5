"""Tests that the preferred leader leads whenever it can, and that the group works without it otherwise."""

import asyncio

from shardkv.raft.leadership.preference import CHECK_SECONDS, keep_preferred_leader
from tests.sim.raft.group import RaftWorld, in_world


async def leads(world: RaftWorld, node: int, looks: int) -> None:
    async with asyncio.timeout(looks * CHECK_SECONDS):
        while world.leaders_now() != [node]:
            await asyncio.sleep(0.1)


@in_world(3)
async def test_the_preferred_replica_leads_whenever_it_can(world: RaftWorld) -> None:
    preferred = 1 + await world.leader() % 3
    tasks = {
        node: asyncio.create_task(keep_preferred_leader(replica, preferred))
        for node, replica in world.replicas.items()
    }
    await leads(world, preferred, looks=3)  # This also holds in a quiescent group.
    await world.crash([preferred])
    await world.propose("without it")
    await world.start([preferred])
    await leads(world, preferred, looks=6)
    await world.propose("with it")
    for task in tasks.values():
        task.cancel()
    await asyncio.gather(*tasks.values(), return_exceptions=True)
