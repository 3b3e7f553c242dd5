"""Each planted violation of a rule in `tests/sim/workloads/queues.py` is found by the check of that rule."""

from unittest import mock

import pytest

from tests.mutants import locks, queues
from tests.mutants.planting import find
from tests.sim.faults import slow_acquisitions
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
    (queues.a_lone_worker_picks_jobs_at_random, 0, "was overtaken"),
    (queues.jobs_with_equal_due_times_have_no_order, 6, "was overtaken"),
]


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("mutant", "seed", "violation"), MUTANTS, ids=[each[0].__name__ for each in MUTANTS])
def test_the_violation_is_found(mutant, seed, violation) -> None:
    find(mutant, queue_soak.run_seed, range(seed, seed + 12), pytest.RaisesExc(AssertionError, match=violation))


@pytest.mark.timeout(300)
def test_the_violation_is_found_that_needs_a_slow_claim() -> None:
    def run_with_slow_claims(seed: int) -> None:
        with mock.patch.object(slow_acquisitions, "RATE", 1.0):  # Even then, only some seeds show the bug.
            queue_soak.run_seed(seed)

    violation = pytest.RaisesExc(AssertionError, match="was connected .* but lost job")
    find(locks.a_slow_acquisition_does_not_wake_the_scheduler, run_with_slow_claims, range(4, 44), violation)


def test_without_a_mutant_the_first_seed_passes() -> None:
    assert queue_soak.run_seed(0)["jobs finished once"] > 0
