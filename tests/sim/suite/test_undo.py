"""Runs a few seeds of `undo_soak.py`, and checks that they exercise what it claims to check."""

from collections import Counter

import pytest

from tests.sim.soaks import undo_soak


@pytest.mark.costly
def test_listings_and_undos_hold_under_faults():
    counts = sum(map(undo_soak.run_seed, range(4)), Counter())
    assert set(counts) >= {"listings that begin among transactions", "mistakes undone", "undos repeated"}
