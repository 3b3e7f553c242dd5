"""`lane_soak.py`, `strike_soak.py` and `grpc_callers.py` reach the rare paths for which they exist."""

import asyncio
from random import Random

import pytest

from tests.sim import grpc_callers
from tests.sim.faults.races import ALL_HOLDS, RacingFaults
from tests.sim.soaks import lane_soak, strike_soak
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly

RARE_PATHS = {
    *lane_soak.COUNTED_LANES,
    "large batch with TTLs: done",
    "put that keeps the TTL: done",
    "transaction that keeps the TTL: done",
    "overtaking commits",
    "admitted beyond the limit",
    "rejected at the limit",
    "shards that returned during their sweep",
}


def test_a_few_seeds_reach_all_paths_of_the_lanes() -> None:
    """One seed usually does, but its course changes with the code."""
    missing = set(RARE_PATHS)
    for seed in range(1, 10, 2):
        missing -= set(lane_soak.run_seed(seed))
        if not missing:
            break
    assert not missing


def test_a_few_seeds_strike_during_every_held_state() -> None:
    """A hold recognizes its messages by their method and content, so a change of those could disable it."""
    missing = {hold.name for hold in ALL_HOLDS}
    for seed in range(1, 11):
        missing -= {name.partition(" during ")[2] for name in strike_soak.run_seed(seed)}
        if not missing:
            break
    assert not missing


@pytest.mark.parametrize("is_lost", [True, False])
@in_world(groups=(1,), controllers=1)
async def test_a_member_change_of_an_isolated_leader_is_lost_or_undone(world: World, *, is_lost: bool) -> None:
    faults = RacingFaults(world, Random(0), keys=[], kill_a_clerk=None)
    for _ in range(4):  # These changes include an addition and a removal.
        leader = await world.leader(1)
        before = leader.raft.membership
        strike = asyncio.create_task(faults._lose_a_member_change(leader))
        while leader.raft.membership == before:
            await asyncio.sleep(0.001)
        if not is_lost:
            world.network.heal()
        await strike
        await world.converge(30)
        for process in world.of(1):
            members = process.raft.membership
            assert members.voters == before.voters and not members.learners


def test_parked_calls_end_in_time_and_mislead_no_caller() -> None:
    counts = grpc_callers.simulate(1, faults=2)
    assert counts[grpc_callers.PARKED] and counts[grpc_callers.APPLIED]
