"""Runs the simulations with a few seeds each. `make sim-soak` runs more seeds.

What a seed exercises changes whenever the scenarios do. So a bug that a seed has found gets a regression test
of its own.
"""

from collections.abc import Iterator

import pytest

from shardkv.raft.protocol import replication
from tests.helpers.cases import cases
from tests.sim import loop, raft_walk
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
def test_some_seeds_hold_entries_back_from_spare_followers(monkeypatch) -> None:
    holds_entries, results = replication.holds_entries, []

    def record(*arguments):
        results.append(holds_entries(*arguments))
        return results[-1]

    monkeypatch.setattr(replication, "holds_entries", record)
    loop.run(soak.scenario(13, steps=4), limit=soak.LIMIT_SECONDS)
    assert sum(results) > 100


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
