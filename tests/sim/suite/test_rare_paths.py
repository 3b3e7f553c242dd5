"""`lane_soak.py`, `strike_soak.py` and `grpc_callers.py` reach the rare paths for which they exist."""

from __future__ import annotations

import pytest

from tests.sim import grpc_callers, lane_soak, strike_soak
from tests.sim.faults.holds import HOLDS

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
    missing = {hold.name for hold in HOLDS}
    for seed in range(1, 11):
        missing -= {name.partition(" during ")[2] for name in strike_soak.run_seed(seed)}
        if not missing:
            break
    assert not missing


def test_parked_calls_end_in_time_and_mislead_no_caller() -> None:
    counts = grpc_callers.simulate(1, faults=2)
    assert counts[grpc_callers.PARKED] and counts[grpc_callers.APPLIED]
