"""`Polls` owns the clock and the sleeps of a loop. The time is simulated."""

import asyncio

import pytest

from shardkv.wire.util.polling import Polls
from tests.sim import loop


def polled(timeout, interval, restart_at=None):
    """The time at which each poll began, and the interval that it got."""

    async def scenario():
        clock, seen = asyncio.get_running_loop().time, []
        began, polls = clock(), Polls(timeout, interval)
        async for delay in polls:
            seen.append((round(clock() - began), delay))
            if seen[-1][0] == restart_at:
                polls.restart_timeout()
        assert round(clock() - began) == seen[-1][0], "no sleep follows the last poll"
        return seen

    return loop.run(scenario(), 100)


@pytest.mark.parametrize(("timeout", "times"), [(0, [0]), (1, [0, 2]), (5, [0, 2, 4, 6])])
def test_the_last_poll_is_the_first_that_ends_after_the_timeout(timeout, times):
    assert polled(timeout, 2) == [(time, 2) for time in times]


def test_the_timeout_can_start_again():
    assert polled(3, 2, restart_at=4)[-1][0] == 8


def test_an_interval_with_bounds_doubles():
    assert polled(10, (1, 4)) == [(0, 1), (1, 2), (3, 4), (7, 4), (11, 4)]
