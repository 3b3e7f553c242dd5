"""How a replica and a client estimate a group's time between two of its timestamps."""

import pytest

from shardkv.wire.estimated_clock import EstimatedClock
from tests.raft.manual_clocks import START_MS, Clocks


@pytest.mark.parametrize(("wall_ahead_ms", "correction_ms"), [(5000, 100), (30, 30), (-5000, -100)])
def test_the_time_is_slewed_towards_the_wall_clock_by_at_most_one_percent(wall_ahead_ms, correction_ms):
    clocks = Clocks()
    clocks.clock.stamp_ms(applied_ms=0)
    clocks.wall += wall_ahead_ms
    clocks.pass_time(10.0)
    assert clocks.clock.now_ms(START_MS) == START_MS + 10_000 + correction_ms


def test_a_leader_knows_the_time_before_its_first_timestamp_is_applied():
    clock = Clocks().clock
    clock.stamp_ms(applied_ms=0)
    assert clock.now_ms(applied_ms=0) == START_MS


def test_a_client_counts_from_the_first_reply_with_the_highest_time():
    clocks = Clocks()
    estimate = EstimatedClock(lambda: clocks.passed)
    clocks.pass_time(1.0)
    assert estimate.now_ms() == 0
    for reported_ms in (5000, 5000, 4000):
        estimate.observe(reported_ms)
        clocks.pass_time(1.0)
    assert estimate.now_ms() == 5000 + 3 * 900
