"""Runs the simulations with a few seeds each, and checks that a seed is repeatable. `make sim-soak` runs more
seeds.

What a seed exercises changes whenever the scenarios do. So a bug that a seed has found gets a regression test
of its own.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.check.sources import ROOT
from tests.helpers.cases import cases
from tests.sim import loop, raft_soak, raft_walk, soak

pytestmark = pytest.mark.timeout(300)


@pytest.fixture(autouse=True)
def _silence() -> Iterator[None]:
    with loop.logging_disabled():
        yield


@pytest.mark.smoke
def test_whole_clusters_with_every_fault() -> None:
    """The last test of this file runs all steps of this seed, and `make sim-soak` many more seeds."""
    loop.run(soak.scenario(0, soak.STEPS // 3), limit=soak.LIMIT_SECONDS)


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


@pytest.mark.processes
@pytest.mark.parametrize("seed", [0, 3])
def test_a_seed_repeats_itself_byte_for_byte_in_another_process(seed: int) -> None:
    """The processes have different hash seeds. If one message differs in content or time, so does the trace's
    hash.
    """
    here = loop.run(soak.scenario(seed), limit=soak.LIMIT_SECONDS)
    command = [sys.executable, "-m", "tests.sim.soak", "--seed", str(seed)]
    environment = os.environ | {"PYTHONHASHSEED": "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"}
    there = subprocess.check_output(command, cwd=ROOT, env=environment, text=True)
    assert here.trace_hash and there == f"{here}\n"
