"""Tests that a new controller leader learns of earlier outages from the groups' own reports."""

import asyncio

import pytest

from shardkv.shardctrler.balance.modes import ON
from shardkv.shardctrler.balance.options import OPTIONS
from tests.helpers.cases import cases
from tests.sim.processes import CONTROLLER
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("seed", cases(range(3), fast=1))
def test_a_new_controller_leader_detects_a_group_that_has_just_returned(seed: int) -> None:
    """The leader did not observe the outage, but must not give a shard to a group that has only just returned.

    With some seeds, the new leader has restarted before, and its time has stood still since the last entry of
    the log.
    """
    in_world(groups=(1, 2, 3), replicas=1, controllers=3, auto=ON, seed=seed)(_silence_and_new_leaders)()


async def _silence_and_new_leaders(world: World) -> None:
    async def left_out() -> bool:
        leader = await world.leader(CONTROLLER)
        auto = leader.controller.status().as_json()["auto"]
        assert "waiting for group" not in auto["waits"]
        return any("group 3 has only just begun to report again" in note for note in auto["notes"])

    async def change_leader() -> None:
        leader = await world.leader(CONTROLLER)
        await world.crash(leader)
        await asyncio.sleep(15.0)
        assert await world.leader(CONTROLLER) is not leader
        await world.start(leader)

    await asyncio.sleep(10.0)
    await change_leader()
    assert not await left_out(), "a group that has just joined was never unreachable"
    (process,) = world.of(3)
    await asyncio.sleep(OPTIONS.unreachable_after_ms / 1000)
    world.kill(process)
    await asyncio.sleep(OPTIONS.unreachable_after_ms / 1000 + 10)
    await world.start(process)
    await asyncio.sleep(30.0)
    assert await left_out()
    await change_leader()
    assert await left_out()
    await asyncio.sleep(OPTIONS.rejoin_after_ms / 1000 - 50)
    assert await left_out()
    await asyncio.sleep(10.0)
    assert not await left_out()
    await change_leader()
    assert not await left_out(), "the groups report that they have been reporting steadily"
