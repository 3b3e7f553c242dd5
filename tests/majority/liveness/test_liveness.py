"""The chosen cells and a few seeds of the liveness mode. `make sim-soak` runs further seeds."""

import pytest

from tests.majority.liveness import cells, soak

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("cell", cells.BY_HAND + cells.ON_NODES, ids=lambda cell: cell.__name__)
def test_a_chosen_cell(cell):
    assert soak.run_seed(0, cell, has_nodes=cell in cells.ON_NODES)["probes"] > 0


@pytest.mark.parametrize("seed", range(8))
def test_a_seed(seed):
    assert soak.run_seed(seed)["faults"] > 0
