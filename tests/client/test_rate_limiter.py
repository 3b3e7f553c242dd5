"""The usual rate limiter, `incr` and then `expire` on one key, in a simulated cluster."""

import asyncio

import pytest

from shardkv.wire.kv.features import LEVEL, MIN_LEVEL
from tests.sim.nodes.machine import older_release
from tests.sim.world import in_world


async def count_request(clerk):
    batch = clerk.batch()
    batch.incr("requests")
    batch.expire("requests", 60)
    await batch.execute()


async def last_index(world):
    return (await world.leader(1)).server.machine.applied.index


@in_world(groups=[1], shards=1, controllers=1)
async def test_the_callers_of_a_rate_limiter_share_their_commits(world):
    await world.wait_for_levels()
    clerk = world.clerk(5.0)
    first_index = await last_index(world)
    requests = []
    for _ in range(1000):  # They arrive about ten times as fast as the group commits.
        requests.append(asyncio.ensure_future(count_request(clerk)))
        await asyncio.sleep(0.0005)
    await asyncio.gather(*requests)
    assert await clerk.get("requests") == b"1000"
    assert await last_index(world) - first_index < 200


@pytest.mark.parametrize("level", [MIN_LEVEL, LEVEL])
def test_a_pair_needs_one_commit(level):
    @older_release(level)
    @in_world(groups=[1], shards=1, controllers=1)
    async def scenario(world):
        await world.wait_for_levels()
        clerk = world.clerk(5.0)
        await clerk.put("first", "")
        first_index = await last_index(world)
        await count_request(clerk)
        assert await last_index(world) - first_index == 1
        assert await clerk.get("requests") == b"1"
        assert 59 < await clerk.ttl("requests") <= 60

    scenario()
