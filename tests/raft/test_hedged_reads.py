"""Thrifty read rounds: a round goes to the fastest quorum, and to the other followers as soon as that is
late.
"""

import asyncio

import pytest

from shardkv.raft.node import NodeOptions
from tests.helpers.cases import cases
from tests.raft.distant_group import RTT, in_group
from tests.sim.loop import world_time
from tests.sim.processes import Process
from tests.sim.world import World


async def read_latencies(leader: Process, count: int) -> list[float]:
    async def read() -> float:
        began = world_time()
        await leader.raft.read_barrier()
        return world_time() - began

    return [await asyncio.create_task(read(), context=leader.host.context) for _ in range(count)]


@pytest.mark.costly
@pytest.mark.parametrize("replicas", cases([3, 5], fast=1))
def test_a_round_goes_only_to_the_nearest_quorum(replicas: int) -> None:
    @in_group(replicas)
    async def scenario(world: World) -> None:
        leader = await world.leader(1)
        followers = [process for process in world.of(1) if process is not leader]
        for distant in (followers[: replicas // 2], followers[replicas // 2 :]):
            world.network.slow = {(leader.address, process.address): 0.001 for process in distant}
            await asyncio.sleep(0.2)  # After the next heartbeat, the leader finds the nearest ones again.
            before = world.network.sent["messages"]
            assert max(await read_latencies(leader, 200)) <= RTT
            assert world.network.sent["messages"] - before < 1.1 * 200 * 2 * (replicas // 2)

    scenario()


@pytest.mark.costly
@pytest.mark.parametrize("fault", ["killed", "paused", "cut off"])
def test_a_failed_follower_delays_one_read_by_milliseconds(fault: str) -> None:
    @in_group()
    async def scenario(world: World) -> None:
        leader = await world.leader(1)
        await read_latencies(leader, 5)
        (asked,) = (each for each in world.of(1) if [each.replica] == leader.raft.core.role.reads.fastest)
        if fault == "killed":
            world.kill(asked)
        elif fault == "paused":
            asked.host.pause()
        else:
            world.network.isolate(asked.address, [leader.address])
        first, *later = await read_latencies(leader, 50)
        assert RTT < first <= 2 * NodeOptions().read_hedge_seconds + RTT and max(later) <= RTT

    scenario()
