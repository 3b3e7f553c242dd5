"""A queue's waiting call is woken when another call's scan gives it a reason, and sleeps on otherwise."""

import asyncio

import pytest

from shardkv.client.queues.store import Store
from tests.sim.world import in_world

SCAN_SECONDS = 0.2
TTL = 600.0  # No periodic scan falls into a test.
in_small_world = in_world(groups=(1,), controllers=1, replicas=1, shards=1)


@pytest.fixture(autouse=True)
def slow_scans(monkeypatch):
    read_keys = Store.read_keys

    async def read_slowly(*arguments, **options):
        page = await read_keys(*arguments, **options)
        await asyncio.sleep(SCAN_SECONDS)
        return page

    monkeypatch.setattr(Store, "read_keys", read_slowly)


@in_small_world
async def test_a_call_that_begins_to_wait_during_the_first_scan_notices_a_later_job(world):
    queue = world.clerk().queue("work", ttl=TTL)
    await queue.stats()  # This loads the shard map, so that the scan begins at once.
    scanning = asyncio.create_task(queue.take(wait=0))
    await asyncio.sleep(SCAN_SECONDS / 2)
    waiting = asyncio.create_task(queue.wait(10))
    assert await scanning == []
    await asyncio.sleep(1)
    assert not waiting.done()
    await world.clerk().queue("work").put(b"")
    async with asyncio.timeout(0.1):
        assert await waiting


@pytest.mark.parametrize("cancelled", ["leader", "follower", None])
@in_small_world
async def test_a_call_that_is_cancelled_during_a_shared_scan_wakes_a_waiting_call(world, *, cancelled):
    queue = world.clerk().queue("work", ttl=TTL)
    # The watch reports the jobs before the scan begins, so it cannot be what wakes the waiting call.
    assert await queue.take(wait=1) == []
    await asyncio.gather(queue.put(b"1"), queue.put(b"2"))
    await asyncio.sleep(0.1)
    calls = {role: asyncio.create_task(queue.take(wait=0)) for role in ("leader", "follower")}
    await asyncio.sleep(SCAN_SECONDS / 4)
    waiting = asyncio.create_task(queue.wait(10))
    await asyncio.sleep(SCAN_SECONDS / 4)
    if cancelled:
        calls.pop(cancelled).cancel()
    await asyncio.sleep(SCAN_SECONDS / 4)
    assert waiting.done() is (cancelled is not None)
    waiting.cancel()
    batches = [*await asyncio.gather(*calls.values()), await queue.take(wait=0)]
    assert sorted(job.payload for batch in batches for job in batch) == [b"1", b"2"]
