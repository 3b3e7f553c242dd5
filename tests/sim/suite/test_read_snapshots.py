"""Runs a few seeds of the simulation of read snapshots. `python -m tests.sim.snapshotting` runs more."""

from __future__ import annotations

import pytest

from tests.helpers.cases import cases
from tests.sim import snapshotting

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("seed", cases(range(6), fast=1))
def test_snapshots_are_strictly_serializable_amid_faults(seed: int) -> None:
    assert snapshotting.run_seed(seed)["snapshots read"] > 1
