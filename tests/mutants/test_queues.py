"""Each planted violation of a rule in `tests/sim/queueing.py` is found by the check of that rule."""

from __future__ import annotations

import pytest

from tests.mutants import queues
from tests.sim import queue_soak

pytestmark = pytest.mark.more_cases

MUTANTS = [
    (queues.a_claim_ignores_other_claims, "has the valid claims"),
    (queues.a_claim_counts_as_valid_beyond_its_ttl, "has the valid claims"),
    (queues.finishing_ignores_the_stamp, "had been superseded|finished more than once"),
    (queues.finishing_expects_the_value_of_the_stamp, "had been superseded"),
    (queues.finishing_leaves_the_job, "finished more than once"),
    (queues.a_retry_drops_the_job, "was lost"),
]


@pytest.mark.parametrize(("mutant", "violation"), MUTANTS, ids=lambda value: getattr(value, "__name__", ""))
def test_the_violation_is_found(mutant, violation, monkeypatch: pytest.MonkeyPatch) -> None:
    mutant(monkeypatch)
    with pytest.raises(AssertionError, match=violation):
        list(map(queue_soak.run_seed, range(8)))


def test_without_a_mutant_the_first_seed_passes() -> None:
    assert queue_soak.run_seed(0)["jobs finished once"] > 0
