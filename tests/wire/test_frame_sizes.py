"""Tests that a clerk's frames, and the replies that it requests, stay small enough for the servers."""

import asyncio
from random import Random

from shardkv.client import AsyncShardClerk
from shardkv.client.core.transport.operation_router import BATCHER_OPTIONS
from shardkv.wire.kv import frames
from tests.client.one_clerk import against_one_group
from tests.client.one_group import OneGroup
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import run

SIZE = 100_000


def test_large_writes_are_spread_over_frames():
    async def scenario():
        group = OneGroup()
        async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
            await asyncio.gather(*(clerk.put(f"{n}", bytes(SIZE)) for n in range(50)))
        assert max(map(len, group.frames)) < BATCHER_OPTIONS.max_frame_bytes + 2 * SIZE
        assert len(group.frames) <= 6, "the writes use no more frames than necessary"

    run(scenario())  # Use virtual time, because frames shrink when a real machine replies slowly.


@against_one_group
async def test_a_clerk_that_reads_large_values_requests_few_at_a_time(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    """What does not fit into a reply is requested again, and the servers limit replies to about 4 MiB."""
    keys = [f"{n}" for n in range(100)]
    await asyncio.gather(*(clerk.put(key, bytes(SIZE)) for key in keys))
    await asyncio.gather(*map(clerk.get, keys))
    group.frames.clear()
    await asyncio.gather(*map(clerk.get, keys))
    asked = [frames.count_operations(frame) for frame in group.frames]
    assert sum(asked) == 100 and max(asked) <= BATCHER_OPTIONS.max_reply_bytes // SIZE


@in_virtual_time
async def test_the_remainder_of_a_long_reply_is_requested_at_once() -> None:
    """The servers serve a part of each frame, so there is no reason to back off between frames."""
    group, loop = OneGroup(), asyncio.get_running_loop()
    async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
        keys = [f"{n}" for n in range(200)]
        await asyncio.gather(*(clerk.put(key, bytes(SIZE)) for key in keys))
        group.frames.clear()
        began = loop.time()
        await asyncio.gather(*map(clerk.get, keys))
        assert len(group.frames) >= 4 and loop.time() == began


@against_one_group
async def test_a_frame_waits_for_its_reply_as_long_as_its_callers(
    group: OneGroup, clerk: AsyncShardClerk
) -> None:
    """Over a slow connection, the clerk would otherwise send the same values again and again."""
    waits: list[float] = []
    call = group.call

    async def noted(address: str, method: str, payload: bytes, timeout: float) -> bytes:
        waits.append(timeout)
        return await call(address, method, payload, timeout)

    await clerk.put("k", "first")
    group.call = noted  # type: ignore[method-assign]
    await clerk.put("k", bytes(SIZE), timeout=30)
    await clerk.get("k", timeout=0.5)
    assert waits[0] > 29 and waits[1] == BATCHER_OPTIONS.min_attempt_seconds
