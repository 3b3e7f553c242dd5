"""A chain of cross-group transactions on one key may be longer than Python's stack is deep."""

import asyncio
import sys

import pytest

from shardkv.client import ClerkClosed, OutcomeUnknown
from tests.gateway.grpc_world import HERE, THERE
from tests.sim.world import in_world

LENGTH = sys.getrecursionlimit() // 3  # Ending one transaction takes at least four nested calls.
in_two_groups = in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)


@in_two_groups
async def test_closing_a_clerk_with_many_cancelled_transactions_ends_its_other_calls(world):
    clerk = world.clerk()
    await clerk.multi_get([HERE, THERE])
    world.of(1)[0].host.pause()
    put = asyncio.create_task(clerk.put(HERE, "0"))
    *cancelled, last = (
        asyncio.create_task(clerk.atomic().add(HERE).add(THERE).commit()) for _ in range(LENGTH)
    )
    await asyncio.sleep(0.01)
    for call in cancelled:
        call.cancel()
    await clerk.close()
    with pytest.raises(ClerkClosed):
        await last
    with pytest.raises(OutcomeUnknown):
        await put
    world.of(1)[0].host.resume()


@in_two_groups
async def test_many_calls_of_execute_wait_behind_one_write(world):
    clerk = world.clerk()
    await clerk.multi_get([HERE, THERE])
    calls = [clerk.atomic().expect(THERE, "absent").add(HERE).execute() for _ in range(LENGTH)]
    assert await asyncio.gather(clerk.put(HERE, "0"), *calls) == [None] * (1 + LENGTH)
