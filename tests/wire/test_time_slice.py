"""A slice of work ends by elapsed time, whatever its steps cost."""

from collections.abc import Iterable
from itertools import chain, repeat

import pytest

from shardkv.wire.util.time_slice import MAX_STRIDE, SLICE_MS, TimeSlice


def run(costs_ms: Iterable[float]) -> tuple[int, int]:
    """Take steps of these costs until the slice ends. Returns the numbers of steps and of clock readings."""
    now, steps, readings = 1000.0, 0, 0

    def now_ms() -> int:
        nonlocal readings
        readings += 1
        return int(now)

    time_slice = TimeSlice(now_ms)
    for cost in costs_ms:
        if time_slice.is_up():
            assert time_slice.is_over and time_slice.is_up()
            break
        now, steps = now + cost, steps + 1
    return steps, readings


@pytest.mark.parametrize(("cost_ms", "steps"), [(1, SLICE_MS), (3, 2), (500, 1), (-60_000, 1)])
def test_slow_steps_end_a_slice_on_time_but_one_is_always_taken(cost_ms: int, steps: int) -> None:
    assert run(repeat(cost_ms))[0] == steps


def test_fast_steps_seldom_read_the_clock() -> None:
    steps, readings = run(repeat(1 / 1024))
    assert 0 <= steps - 1024 * SLICE_MS < MAX_STRIDE and readings < steps / 10


@pytest.mark.parametrize("fast", range(0, 60, 7))
def test_a_slice_notices_that_its_steps_have_become_slow(fast: int) -> None:
    assert run(chain(repeat(0, fast), repeat(1)))[0] - fast <= max(SLICE_MS, min(fast + 1, MAX_STRIDE))


def test_a_slice_that_has_ended_stays_over_if_the_clock_returns() -> None:
    time_slice = TimeSlice(iter([1000, 1000 + SLICE_MS, 1000]).__next__)
    assert time_slice.has_elapsed() and time_slice.has_elapsed()
