"""The admission of write barriers: their share of the time, and the turns of clerks."""

from itertools import accumulate
from random import Random

import pytest

from shardkv.server.snapshots.budget import BarrierBudget
from shardkv.server.snapshots.options import DEFAULT_OPTIONS

WINDOW_MS, MAX_BARRIER_MS = 10_000, 20


@pytest.mark.costly
@pytest.mark.parametrize("max_standing", [1, 20])
def test_barriers_take_at_most_five_percent_of_any_ten_seconds(max_standing):
    """Twenty greedy clerks begin after an idle time. In the worst case, their barriers never overlap."""
    rng, budget = Random(max_standing), BarrierBudget(DEFAULT_OPTIONS, -60.0)
    due_ms = {bytes([number]): 0 for number in range(20)}
    taken, standing, paused = dict.fromkeys(due_ms, 0), set(), []
    for now_ms in range(3 * WINDOW_MS):
        now = now_ms / 1000
        for id in [id for id, due in due_ms.items() if due <= now_ms]:
            if id in standing:
                standing.remove(id)
                budget.end(id, now)
                taken[id] += 1
            assert budget.enqueue(id, now)
            if wait := budget.wait_seconds(id, now):
                due_ms[id] = now_ms + 1000 * wait
            elif len(standing) < max_standing:
                standing.add(id)
                budget.begin(id, now, 0.2)
                due_ms[id] = now_ms + rng.randint(MAX_BARRIER_MS // 2, MAX_BARRIER_MS)
        paused.append(bool(standing))
    sums = [0, *accumulate(paused)]
    worst = max(after - before for before, after in zip(sums, sums[WINDOW_MS:], strict=False))
    assert 0.03 < worst / WINDOW_MS <= 0.05
    assert min(taken.values()) >= 2, taken
