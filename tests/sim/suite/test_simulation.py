"""Runs the simulations with a few seeds each. `make sim-soak` runs more seeds.

What a seed exercises changes whenever the scenarios do. So a bug that a seed has found gets a regression test
of its own.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import replace

import pytest

from shardkv.raft.protocol import replication
from tests.helpers.cases import cases
from tests.sim import loop, raft_walk
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.soaks import raft_soak, soak

pytestmark = pytest.mark.timeout(300)


@pytest.fixture(autouse=True)
def _silence() -> Iterator[None]:
    with loop.logging_disabled():
        yield


@pytest.mark.smoke
def test_whole_clusters_with_every_fault() -> None:
    """`test_repeatability.py` runs all steps of one seed, and `make sim-soak` those of many more."""
    loop.run(soak.scenario(0, soak.STEPS // 3), limit=soak.LIMIT_SECONDS)


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases([6, 13, 20], fast=1))
@in_virtual_time
async def test_every_seventh_seed_holds_entries_back_from_spare_followers(seed, monkeypatch) -> None:
    holds_entries, settings_of = replication.holds_entries, soak.settings_of
    holds = 0

    def count_holds(*arguments):
        nonlocal holds
        is_held = holds_entries(*arguments)
        holds += is_held
        return is_held

    monkeypatch.setattr(replication, "holds_entries", count_holds)
    # A seed may draw groups of one replica, which have no followers.
    monkeypatch.setattr(soak, "settings_of", lambda rng: replace(settings_of(rng), replicas=3))
    scenario = asyncio.create_task(soak.scenario(seed))
    while holds <= 100 and not scenario.done():
        await asyncio.sleep(0.1)
    if scenario.done():
        scenario.result()
    assert holds > 100


@pytest.mark.costly
@pytest.mark.parametrize("first", cases(range(0, 50, 5), fast=1))
def test_groups_without_shards_survive_all_faults(first: int) -> None:
    for seed in range(first, first + 5):
        raft_soak.run_seed(seed)


@pytest.mark.costly
@pytest.mark.parametrize("first", cases(range(0, 100, 5), fast=1))
def test_random_walks_over_bare_cores(first: int) -> None:
    for seed in range(first, first + 5):
        raft_walk.run_seed(seed)
