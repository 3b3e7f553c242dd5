"""Tests `shardkv recover`: one replica continues alone, and the lost ones do not take over when their machines
boot.
"""

import asyncio

import pytest

from shardkv.raft.membership.reconfigure import reconfigure
from tests.helpers.cases import cases
from tests.sim.raft.group import RaftWorld, in_world

THREE = (1, 2, 3)


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(6), fast=2))
@pytest.mark.parametrize("boot", ["on empty disks", "on their old disks", "before the survivor"])
def test_lost_machines_that_boot_do_not_depose_the_survivor(seed: int, boot: str) -> None:
    @in_world(3, seed=seed)
    async def scenario(world: RaftWorld) -> None:
        values = [f"v{n}" for n in range(10)]
        for value in values:
            await world.propose(value)
        await world.until(lambda: len(world.core(1).membership.incarnations) == 3)
        await world.converge()
        await world.recover(1)
        if boot == "on their old disks":
            await world.start([2, 3])
        elif boot == "on empty disks":
            await world.wipe(2, 3)
        else:
            await world.crash([1])
            await world.wipe(2, 3)
            await world.leader((2, 3))  # The survivor cannot notify them yet.
            await world.start([1])
        await world.until(lambda: all(world.replicas[node].node.disks.reported_incarnation for node in (2, 3)))
        assert await world.propose("later", among=[1]) == 1
        await asyncio.sleep(5.0)
        assert world.leaders_now() == [1]
        assert world.values(1) == [*values, "later"]

        # They come back as their log lines advise: on empty disks, and added again.
        world.first = (1,)
        for node in (2, 3):
            await world.wipe(node)
            async with asyncio.timeout(60):
                voters = {n: f"n{n}" for n in THREE if n <= node}
                await reconfigure(world.replicas[1], voters, {}, {node: world.incarnations[node]})
        await world.crash([1])
        assert await world.propose("without the survivor", among=[2, 3]) in (2, 3)

    scenario()


@pytest.mark.parametrize("seed", range(4))
def test_readded_replicas_participate_although_a_lagging_one_still_lists_them_as_abandoned(
    seed: int,
) -> None:
    @in_world(3, seed=seed)
    async def scenario(world: RaftWorld) -> None:
        await world.propose("before")
        await world.until(lambda: len(world.core(1).membership.incarnations) == 3)
        await world.recover(1)
        world.first = (1,)
        members = {1: "n1"}
        await world.leader([1])
        for node in (4, 5, 2):
            if node == 2:
                await world.crash([5])  # Its log will lack what follows.
            await (world.wipe(node) if node in THREE else world.add(node))
            members[node] = f"n{node}"
            async with asyncio.timeout(60):
                await reconfigure(world.replicas[1], members, {}, {node: world.incarnations[node]})
        await world.crash([1])
        await world.start([5])
        await world.propose("three of four are there")
        await world.converge()

    scenario()
