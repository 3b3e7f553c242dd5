"""One seed of `backup_soak.py` for each of its sets of faults, and two without the cluster time."""

import pytest

from tests.sim.soaks import backup_soak


@pytest.mark.costly
@pytest.mark.parametrize("seed", [0, 1, 2, 3, 4, 5, 7, 9])
def test_restores_match_the_model(seed: int) -> None:
    counts = backup_soak.run_seed(seed)
    assert counts["restore of a backup"] and counts["restore of a given time"]
    assert counts["restore of a burst"]
    assert counts["compacted log"] or not backup_soak.has_fast_aging(seed)
