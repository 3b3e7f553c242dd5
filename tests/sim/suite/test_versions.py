"""Runs a few seeds of `version_soak.py`, and checks that they exercise what it claims to check."""

from collections import Counter

import pytest

from tests.sim import loop
from tests.sim.soaks import soak, version_soak

pytestmark = pytest.mark.timeout(300)

CHECKS = {
    "versions compared with earlier ones",
    "conditional writes that succeeded",
    "conditional writes that failed",
    "changes delivered exactly once",
    "acknowledged writes found in watches",
    "resumed watches",
}
EVENTS = {
    "admin move",
    "admin split",
    "admin merge",
    "levels raised",
    "locks with versions",
    "pages read from change logs",
    "restarts of a whole group",
    "restored keys",
    "recoveries that lost entries",
    "watches that ended with ChangesLost",
}


@pytest.mark.costly
def test_the_rules_of_versions_hold_through_an_upgrade_and_a_disaster() -> None:
    assert CHECKS | {"levels raised"} <= set(+version_soak.run_seed(1))


@pytest.mark.costly
def test_the_soak_checks_versions_beside_its_other_workloads() -> None:
    with loop.logging_disabled():
        assert set(+loop.run(soak.scenario(2), limit=soak.LIMIT_SECONDS).counts) >= CHECKS


@pytest.mark.costly
def test_a_few_seeds_have_every_kind_of_event() -> None:
    assert set(sum(map(version_soak.run_seed, range(2, 10)), Counter())) >= CHECKS | EVENTS
