"""The simulation of disasters finds each fault that version 0.11 had after a recovery or a loss."""

from __future__ import annotations

import pytest

from tests.mutants import recoveries
from tests.sim import disaster_soak

SEEDS = range(0, 300, 6)  # These seeds aim at a migration, and have no archiver.
MUTANTS = [
    (recoveries.a_recovered_group_checks_nothing, "both serve"),
    (recoveries.a_copy_continues_after_a_recovery, "lack the token"),
    (recoveries.a_target_waits_for_a_deleted_shard, "the advice does not help"),
    (recoveries.a_loss_ignores_silent_departed_groups, "both serve"),
]


@pytest.mark.soak
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("mutant", "violation"), MUTANTS)
def test_the_fault_is_found(mutant, violation, monkeypatch: pytest.MonkeyPatch) -> None:
    mutant(monkeypatch)
    other_violations = []
    for seed in SEEDS:
        try:
            disaster_soak.run_seed(seed)
        except AssertionError as error:
            if violation in str(error):
                print(f"seed {seed} finds it")
                return
            other_violations.append(error)
    pytest.fail(f"no seed reported {violation!r}; other checks found {other_violations}")
