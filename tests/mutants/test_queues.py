"""Each planted violation of a rule in `tests/sim/workloads/queues.py` is found by the check of that rule."""

import pytest

from tests.mutants import locks, queues
from tests.sim.soaks import queue_soak

pytestmark = pytest.mark.costly

# Each mutant has the first seed to try, and the message of the check that must find it.
MUTANTS = [
    (queues.a_claim_ignores_other_claims, 7, "has the valid claims"),
    (queues.a_claim_counts_as_valid_beyond_its_ttl, 7, "has the valid claims"),
    (queues.finishing_ignores_the_stamp, 4, "had been superseded|finished more than once"),
    (queues.finishing_expects_the_value_of_the_stamp, 7, "had been superseded"),
    (queues.finishing_leaves_the_job, 2, "finished more than once"),
    (queues.a_retry_drops_the_job, 3, "was lost"),
    (queues.a_claim_is_renewed_only_once, 1, "was connected .* but lost job"),
    (locks.a_slow_acquisition_does_not_wake_the_scheduler, 4, "was connected .* but lost job"),
    (queues.a_lone_worker_picks_jobs_at_random, 0, "was overtaken"),
    (queues.jobs_with_equal_due_times_have_no_order, 6, "was overtaken"),
]


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("mutant", "seed", "violation"), MUTANTS, ids=[each[0].__name__ for each in MUTANTS])
def test_the_violation_is_found(mutant, seed, violation, monkeypatch: pytest.MonkeyPatch) -> None:
    mutant(monkeypatch)
    with pytest.raises(AssertionError, match=violation):
        list(map(queue_soak.run_seed, range(seed, seed + 12)))


def test_without_a_mutant_the_first_seed_passes() -> None:
    assert queue_soak.run_seed(0)["jobs finished once"] > 0
