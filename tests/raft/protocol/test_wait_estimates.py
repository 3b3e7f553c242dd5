"""The estimates of waits and RTTs: when a sample begins, when it ends, and for how long it counts."""

import pytest

from shardkv.raft.protocol.bulk import HEALTHY_BYTES_PER_SECOND, BulkTraffic
from shardkv.raft.protocol.ready import DriverHealth
from shardkv.raft.protocol.replica_waits import ReplicaWaits
from shardkv.raft.protocol.waits import HOLD_SECONDS, STANDING_INTERVALS, RoundTrips, StandingWait, Wait
from tests.raft.protocol.roles import acknowledge_all, leader


def test_a_standing_wait_is_the_shortest_sample_once_every_interval_has_one():
    wait = StandingWait()
    for now in range(STANDING_INTERVALS):
        assert wait.seconds == 0
        wait.add(5, now)
        wait.add(3, now + 0.25)
        wait.add(4, now + 0.5)
    assert wait.seconds == 3


def test_samples_one_interval_apart_make_a_standing_wait_until_they_expire():
    wait = Wait(StandingWait())
    trips = RoundTrips()
    for now in range(1, STANDING_INTERVALS + 1):
        wait.begin(now - 0.5)
        wait.end(now)
        trips.on_heartbeat(seq=now, now=now - 0.5)
        trips.on_reply(now)
    assert trips.standing.seconds == trips.min_seconds == 0.5
    assert wait.standing(STANDING_INTERVALS + HOLD_SECONDS - 0.25) == 0.5
    assert wait.standing(STANDING_INTERVALS + HOLD_SECONDS) == 0


def test_a_sample_ends_when_the_counter_reaches_the_goal_with_which_it_began():
    wait = Wait()
    wait.follow(reached=0, goal=2, now=1)
    wait.follow(reached=1, goal=5, now=2)
    assert wait.age(3) == 2
    wait.follow(reached=2, goal=5, now=4)
    assert (wait.age(5), wait.high(5)) == (1, 3)
    for now in (5, 6):
        wait.follow(reached=5, goal=5, now=now)
        assert (wait.age(6), wait.low(6), wait.high(6)) == (0, 1, 3)


def test_a_link_is_saturated_while_receipts_are_less_than_an_interval_apart():
    trips = RoundTrips()
    for now in (1.0, 1.5, 2.0):
        trips.on_receipt(now)
    assert trips.saturated_seconds(2.5) == 1.5
    assert trips.saturated_seconds(3.0) == 0
    trips.on_receipt(3.0)
    assert trips.saturated_seconds(3.5) == 0.5


def test_a_busy_period_ends_as_soon_as_its_bytes_have_crossed():
    bulk = BulkTraffic()
    for now in (0, 1):
        bulk.on_sent(HEALTHY_BYTES_PER_SECOND)
        bulk.advance(now, max_seconds=15)
        assert bulk.busy_seconds(now + 0.5) == 1
        assert bulk.busy_seconds(now + 1) == 0


def test_the_apply_wait_ends_when_the_blocked_entries_are_applied():
    core = leader()
    waits = ReplicaWaits(core)
    core.report_health(DriverHealth(apply_is_blocked=True))
    waits.measure(applied=0, now=1)
    core.report_health(DriverHealth(apply_is_blocked=False))
    waits.measure(applied=1, now=3)
    assert (waits.applied, waits.apply.age(4), waits.apply.high(4)) == (1, 0, 2)


@pytest.mark.parametrize(("is_deposed", "seconds"), [(False, 2), (True, 0)])
def test_a_read_round_is_timed_until_it_is_confirmed_unless_the_leadership_ends(is_deposed, seconds):
    core = leader()
    waits = ReplicaWaits(core)
    core.read(1, now=1)
    core.work()
    waits.measure(applied=1, now=1)
    assert waits.reads.age(2) == 1
    acknowledge_all(core)
    if is_deposed:
        core.step_down()
    waits.measure(applied=1, now=3)
    assert waits.reads.high(4) == seconds
