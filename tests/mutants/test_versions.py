"""Each planted violation of a rule in `tests/sim/workloads/versions.py` is found by the check of that rule."""

import pytest

from tests.helpers.cases import cases
from tests.mutants import versions
from tests.mutants.planting import find
from tests.sim.soaks import version_soak
from tests.sim.workloads.versions import ConditionIgnored, NotExactlyOnce, VersionFell

# These seeds have no old groups, so they reach the later steps of the scenario soonest.
SEEDS = (6, 3, 0, *range(9, 60, 3))
MUTANTS = [
    (versions.a_conditional_write_ignores_its_version, ConditionIgnored),
    (versions.a_recovery_keeps_the_old_versions, VersionFell),
    (versions.a_token_resumes_before_its_change, NotExactlyOnce),
    (versions.a_migration_leaves_the_counter_behind, VersionFell),
    (versions.a_restore_keeps_the_old_versions, VersionFell),
    (versions.a_transaction_ignores_its_version, ConditionIgnored),
    (versions.a_page_of_the_change_log_lacks_its_first_row, NotExactlyOnce),
    (versions.the_change_log_is_never_read, NotExactlyOnce),
]


@pytest.mark.costly
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("mutant", "violation"), cases(MUTANTS, fast=1))
def test_the_violation_is_found(mutant, violation) -> None:
    find(mutant, version_soak.run_seed, SEEDS, pytest.RaisesExc(violation), skipping=(AssertionError,))
