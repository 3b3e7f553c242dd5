"""Readers that share a read fence do not hold each other up."""

import asyncio

from tests.client.txn.fencing import lose_decisions, ready_clerk, timed, with_two_groups
from tests.gateway.grpc_world import HERE, THERE


@with_two_groups
async def test_a_key_that_a_dead_group_keeps_locked_delays_no_reader_of_other_keys(world):
    clerk, writer = await ready_clerk(world), await ready_clerk(world)
    lose_decisions(world, writer)
    assert await writer.atomic().put(HERE, "1").put(THERE, "1").commit()
    await world.crash(world.of(2)[0])
    blocked = asyncio.create_task(clerk.read_atomic([HERE, HERE + b"a"]))
    healthy = asyncio.create_task(timed(clerk.read_atomic([HERE + b"a", HERE + b"b"])))
    assert await healthy < 0.25 and not blocked.done()
    blocked.cancel()
