"""Runs a few seeds of the simulations of read snapshots and read fences. Their modules can run more."""

import pytest

from tests.helpers.cases import cases
from tests.sim import fenced_reads, snapshotting

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("seed", cases(range(6), fast=1))
def test_snapshots_are_strictly_serializable_amid_faults(seed: int) -> None:
    assert snapshotting.run_seed(seed)["snapshots read"] > 1


@pytest.mark.parametrize("seed", cases(range(6), fast=1))
def test_fenced_reads_are_strictly_serializable_amid_faults(seed: int) -> None:
    assert fenced_reads.run_seed(seed)["read fences confirmed"] > 1
