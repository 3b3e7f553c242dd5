"""Readers that share a read fence do not hold each other up."""

import asyncio

from shardkv.client.txn.shared_reads import STALL_SECONDS
from tests.client.txn.fencing import lose_decisions, now, open_fence, ready_clerk, timed, with_two_groups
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


@with_two_groups
async def test_a_reader_of_quiet_keys_does_not_wait_for_the_hold_that_another_needs(world):
    clerk, writer = await ready_clerk(world), await ready_clerk(world)

    async def write():
        while True:
            await writer.incr(HERE)

    writing = asyncio.create_task(write())
    fence = await open_fence(await ready_clerk(world), seconds=0.3)
    await asyncio.sleep(0.3)  # This hold uses up the group's budget for a second.
    await fence.close(now() + 1)
    await writer.incr(HERE)
    waits = []
    while not waits or waits[-1][0] < STALL_SECONDS:  # An optimistic attempt may fit between two writes.
        reads = [timed(clerk.read_atomic([key, THERE])) for key in (HERE, HERE + b"-quiet")]
        waits.append(await asyncio.gather(*reads))
        assert waits[-1][1] < 0.05 and len(waits) < 20
    writing.cancel()
