"""Renewals of locks are never slowed, so a move ends only if its copy is faster than they are."""

import asyncio

import pytest

from tests.helpers.waiting import eventually
from tests.sim.scenarios.outrunning import SCALED, Move
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly

# The holders renew 200 locks per second, and the copy needs about 70 bytes for each renewal.
LOCKS, TTL_SECONDS = 200, 3
OBSERVED_SECONDS = 15


@pytest.mark.parametrize(("link_bytes_per_second", "is_outrun"), [(30_000, False), (7000, True)])
@in_world(groups=(1,), controllers=1, replicas=1, shards=1, migration=SCALED)
async def test_renewals_that_outrun_a_copy_delay_its_end_but_lose_no_lock(
    world: World, *, link_bytes_per_second, is_outrun
):
    await world.join(2)
    await world.settle()
    move = await Move.prepare(world, link_bytes_per_second)
    clerk = world.clerk()
    await clerk.delete_prefix("a/")  # The copy of this data would only delay the catch-up.
    locks = [clerk.lock(f"a/lock/{number}", ttl=TTL_SECONDS) for number in range(LOCKS)]
    for lock in locks:
        await lock.acquire()
    await move.begin()
    await asyncio.sleep(OBSERVED_SECONDS)
    assert move.has_ended() != is_outrun
    if is_outrun:
        await eventually(move.is_slowing, OBSERVED_SECONDS)  # It pauses whenever the copy gains a little.
    assert (move.is_slowing(), move.has_ended()) == (is_outrun, not is_outrun)
    assert all(lock.held for lock in locks)
    await asyncio.gather(*(lock.release() for lock in locks))
    await move.end(timeout=60)
