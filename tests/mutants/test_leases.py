"""Each planted violation of a rule of `tests/sim/soaks/lease_soak.py` is found by the check of that rule."""

import pytest

from tests.mutants import locks
from tests.mutants.planting import find
from tests.sim.soaks import lease_soak

pytestmark = pytest.mark.costly

# Each mutant has the first seed to try, and the message of the check that must find it.
MUTANTS = [
    (locks.a_lock_is_not_renewed, 0, "was connected .* but lost the lock"),
    (locks.a_slow_acquisition_does_not_wake_the_scheduler, 4, "was connected .* but lost the"),
    (locks.a_release_gives_up_after_a_minute, 0, "is still held, although it was released"),
    (locks.a_registration_is_not_renewed, 0, "was connected .* but lost the registration"),
    (locks.a_lost_registration_is_not_restored, 0, "is not registered again"),
    (locks.a_registration_is_renewed_after_its_block, 0, "outlasts its registration"),
]


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("mutant", "seed", "violation"), MUTANTS, ids=[each[0].__name__ for each in MUTANTS])
def test_the_violation_is_found(mutant, seed, violation) -> None:
    find(mutant, lease_soak.run_seed, range(seed, seed + 12), pytest.RaisesExc(AssertionError, match=violation))


def test_without_a_mutant_the_first_seed_passes() -> None:
    assert lease_soak.run_seed(0)["seconds of connected holders"] > 0
