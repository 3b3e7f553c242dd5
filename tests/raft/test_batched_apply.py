"""A follower applies small entries in batches, unless a caller waits for them."""

import asyncio
from unittest import mock

import pytest

from shardkv.raft.node import NodeOptions
from shardkv.state import commands
from tests.raft.distant_group import RTT, in_group
from tests.sim.loop import world_time
from tests.sim.processes import Process
from tests.sim.world import World

INTERVAL = NodeOptions().apply_interval_seconds


async def commit(leader: Process) -> None:
    await asyncio.create_task(leader.raft.propose(commands.learn([])), context=leader.host.context)


async def replicas(world: World) -> tuple[Process, Process]:
    leader = await world.leader(1)
    return leader, next(process for process in world.of(1) if process is not leader)


@pytest.mark.costly
@in_group()
async def test_a_follower_applies_a_stream_of_small_entries_once_per_interval(world: World) -> None:
    leader, follower = await replicas(world)
    machine, began = follower.raft.machine, world_time()
    with mock.patch.object(machine, "apply", wraps=machine.apply) as apply:
        for _ in range(100):
            await commit(leader)
    assert 1 < apply.call_count <= (world_time() - began) / INTERVAL + 1 < 70
    known = follower.raft.core.commit_index
    await asyncio.sleep(INTERVAL)
    assert machine.applied.index >= known


@pytest.mark.costly
@in_group()
async def test_a_read_at_a_follower_does_not_wait_for_the_interval(world: World) -> None:
    leader, follower = await replicas(world)
    for _ in range(20):
        for _ in range(3):
            await commit(leader)
        while follower.raft.core.log.durable_index < leader.raft.core.commit_index:
            await asyncio.sleep(RTT)
        began = world_time()
        await asyncio.create_task(follower.raft.read_barrier(), context=follower.host.context)
        assert world_time() - began <= RTT
        assert follower.raft.machine.applied == leader.raft.machine.applied
