"""A clerk whose own process has stood still does not take its group for overloaded."""

import asyncio

import pytest

from shardkv.client.core.transport.flow_control import PAUSE_SECONDS, PauseDetector
from tests.sim.world import in_world


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_no_call_is_shed_after_a_pause_with_a_frame_in_flight(world):
    clerk = world.clerk()

    def pause_once(method, *rest):
        if method == "kv.read":
            world.network.on_arrival = lambda *arguments: None
            world.host_of(clerk).block(3.0)

    async def read():
        await clerk.put("key", "value")
        await clerk.get("key")
        return await asyncio.gather(clerk.get("key", timeout=2.0), clerk.get("key", timeout=10.0))

    world.network.on_arrival = pause_once
    assert await world.host_of(clerk).context.run(asyncio.create_task, read()) == [b"value"] * 2


@pytest.mark.parametrize("has_timer_fired", [False, True])
@pytest.mark.parametrize(("lateness", "is_pause"), [(PAUSE_SECONDS / 2, False), (2 * PAUSE_SECONDS, True)])
def test_only_a_very_late_timer_shows_a_pause(has_timer_fired, lateness, is_pause):
    pauses, now = PauseDetector(), 1.0 + lateness
    pauses.expect_timer(1.0, 0.0)
    if has_timer_fired:
        pauses.expect_timer(now + 1.0, now)
    assert pauses.has_paused(0.5, now) == is_pause
    assert not pauses.has_paused(now, now + 0.5)
