"""The timers of a replica: the election timeout, CheckQuorum, the lease promise and disk stalls."""

from random import Random

import pytest

from shardkv.raft.protocol.ready import Options
from shardkv.raft.protocol.state import ElectionTimer, LeasePromise

TIMEOUT = 10
QUIESCENT_TIMEOUT = 15
OPTIONS = Options(election_ticks=TIMEOUT, heartbeat_ticks=2, quiescent_heartbeat_ticks=6)


class LowestDraw(Random):
    def randrange(self, start, stop):
        return start


@pytest.fixture
def timer():
    return ElectionTimer(OPTIONS, LowestDraw())


def ticks_until(timer, condition):
    """Tick until the property named `condition` is true, and return the number of ticks."""
    for ticks in range(200):
        if getattr(timer, condition):
            return ticks
        timer.tick(1)
    raise AssertionError(f"the timer never reached {condition}")


@pytest.mark.parametrize("condition", ["has_expired", "quorum_check_is_due"])
@pytest.mark.parametrize(("quiescent", "ticks"), [(False, TIMEOUT), (True, QUIESCENT_TIMEOUT)])
def test_a_timeout_ends_on_the_predicted_tick(timer, condition, quiescent, ticks):
    timer.set_quiescent(quiescent)
    assert timer.ticks_left == timer.ticks_until_quorum_check == ticks
    assert ticks_until(timer, condition) == ticks


def test_no_random_number_is_drawn_before_the_minimum_timeout():
    rng = Random(1)
    timer = ElectionTimer(OPTIONS, rng)
    timer.tick(TIMEOUT - 1)
    assert not timer.has_expired
    assert rng.getstate() == Random(1).getstate()


def test_a_timeout_has_long_expired_once_any_other_replica_has_had_its_own(timer):
    assert ticks_until(timer, "has_long_expired") == 3 * TIMEOUT


def test_contact_with_a_leader_lasts_for_the_minimum_timeout(timer):
    timer.on_leader_contact()
    timer.tick(TIMEOUT - 1)
    assert timer.has_leader_contact
    timer.tick(1)
    assert not timer.has_leader_contact


def test_losing_a_quiescent_leader_ends_the_contact_and_shortens_the_timeout(timer):
    timer.on_leader_contact()
    timer.set_quiescent(True)
    timer.on_leader_lost()
    assert not timer.has_leader_contact
    assert timer.ticks_left == ticks_until(timer, "has_expired") == 1


@pytest.mark.parametrize("find_leader", [ElectionTimer.on_leader_contact, ElectionTimer.on_election_won])
def test_all_backoff_ends_once_there_is_a_leader(timer, find_leader):
    timer.on_new_term()
    timer.on_new_term()
    timer.campaign_last()
    assert ticks_until(timer, "has_expired") == 6 * TIMEOUT
    find_leader(timer)
    timer.reset()
    assert ticks_until(timer, "has_expired") == TIMEOUT


def test_the_first_quorum_check_allows_as_much_time_as_the_election_had(timer):
    timer.on_new_term()
    timer.on_new_term()
    timer.tick(3)
    timer.on_election_won()
    assert ticks_until(timer, "quorum_check_is_due") == 2 * TIMEOUT
    timer.restart_quorum_interval()
    assert ticks_until(timer, "quorum_check_is_due") == TIMEOUT


@pytest.mark.parametrize(
    ("outcome", "ticks"),
    [(None, 2 * TIMEOUT), (ElectionTimer.on_leader_contact, TIMEOUT), (ElectionTimer.on_pre_vote_won, TIMEOUT)],
)
def test_an_earlier_pre_vote_prolongs_an_election_only_if_it_had_no_outcome(timer, outcome, ticks):
    timer.on_pre_vote()
    if outcome:
        outcome(timer)
    timer.on_pre_vote()
    timer.tick(2)
    timer.on_pre_vote_won()
    timer.on_new_term()
    timer.reset()
    assert ticks_until(timer, "has_expired") == ticks


def test_a_lease_promise_lasts_a_quarter_longer_than_the_lease_from_the_next_clock_reading():
    promise = LeasePromise()
    promise.renew(lease_seconds=0)
    assert not promise.holds
    promise.renew(lease_seconds=4)
    for now, holds in [(100, True), (104.9, True), (105, False)]:
        promise.update(now)
        assert promise.holds == holds
