"""`undo` and `history` find a recent mistake whichever single clock is wrong."""

import asyncio
from datetime import timedelta

import pytest

from tests.client.undo.undoing import one_group, outcomes, retaining, stored
from tests.sim.faults.clocks import FAULTS, HOUR_MS, set_clocks_right, wrong_callers_clock, wrong_clock

MINUTE = timedelta(minutes=1)


async def before_the_mistake(world):
    await set_clocks_right(world)
    clerk = await retaining(world, a="good", b="good")
    await asyncio.sleep(90)
    return clerk


@pytest.mark.parametrize("fault", FAULTS)
@one_group
async def test_a_wrong_clock_at_the_leader_hides_no_write(world, *, fault):
    clerk = await before_the_mistake(world)
    async with wrong_clock(await world.leader(1), fault):
        await asyncio.sleep(2)
        await clerk.put("a", "bad")
    assert outcomes(await clerk.undo("", since=MINUTE)) == {"restored": "a"}


@pytest.mark.parametrize("error_ms", [HOUR_MS, -HOUR_MS])
@one_group
async def test_a_timedelta_counts_on_the_clusters_clock(world, *, error_ms):
    clerk = await before_the_mistake(world)
    await clerk.put("a", "bad")
    await asyncio.sleep(30)
    await clerk.put("b", "better")
    with wrong_callers_clock(error_ms):
        assert [each.value async for each in clerk.history("", since=MINUTE)] == [b"bad", b"better"]
        await clerk.undo("", since=MINUTE, until=MINUTE / 4)
    assert await stored(clerk) == {"a": "good", "b": "better"}
