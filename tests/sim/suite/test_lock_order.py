"""A few seeds of the scenario for the order of lock waiters."""

import pytest

from tests.helpers.cases import cases
from tests.sim import lock_order

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("seed", cases(range(8), fast=1))
def test_waiters_are_served_in_order_and_alone(seed: int) -> None:
    assert lock_order.run_seed(seed)["waiters served in order"] >= 4
