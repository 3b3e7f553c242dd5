"""The simulation of disasters finds each fault that an earlier release had after a recovery or a loss."""

import pytest

from tests.mutants import recoveries
from tests.mutants.planting import find
from tests.sim.soaks import disaster_soak

SEEDS = range(0, 600, 6)  # These seeds aim at a migration, and have no archiver.
# Each row ends with the seed that is tried first.
MUTANTS = [
    (recoveries.a_recovered_group_checks_nothing, "both serve", 24),
    (recoveries.a_recovery_trusts_its_last_chunk, "both serve", 18),
    (recoveries.a_copy_continues_after_a_recovery, "lack the token", 576),
    (recoveries.a_target_waits_for_a_deleted_shard, "the advice does not help", 72),
    (recoveries.a_loss_ignores_silent_departed_groups, "both serve", 294),
]


@pytest.mark.soak
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("mutant", "violation", "first_seed"), MUTANTS)
def test_the_fault_is_found(mutant, violation, first_seed) -> None:
    expected = pytest.RaisesExc(AssertionError, match=violation)
    find(mutant, disaster_soak.run_seed, (first_seed, *SEEDS), expected, skipping=(AssertionError,))
