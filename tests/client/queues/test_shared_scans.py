"""Concurrent calls of a queue's worker share one scan, and divide its jobs."""

import asyncio
from contextlib import suppress
from unittest.mock import Mock

import pytest

from shardkv.client import Busy, ClerkClosed, DeadlineExceeded
from shardkv.client.queues.shared_scans import SharedScans
from shardkv.wire.util.tasks import cancel_and_wait
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time
from tests.sim.world import in_world


class Scanner:
    """Each scan takes a second, and finds the first of five jobs, or raises `error`."""

    def __init__(self, error=None):
        self.requests, self._error = [], error
        self._scans = SharedScans(self._scan)

    async def _scan(self, count, timeout):
        self.requests.append((count, timeout))
        await asyncio.sleep(1)
        if self._error is not None:
            raise self._error
        return list("abcde"[:count])

    def start(self, count, timeout=10):
        return asyncio.create_task(self._scans.pick(count, timeout))


@in_virtual_time
async def test_calls_get_their_shares_in_the_order_of_their_arrival():
    scanner = Scanner()
    shares = await asyncio.gather(*map(scanner.start, [1, 2, 3, 1]))
    assert shares == [["a"], ["b", "c"], ["d", "e"], []]
    assert scanner.requests == [(7, 10)]


@in_virtual_time
async def test_calls_with_different_timeouts_share_no_scan():
    scanner = Scanner()
    await asyncio.gather(scanner.start(1), scanner.start(2, timeout=5))
    assert scanner.requests == [(1, 10), (2, 5)]


@pytest.mark.parametrize(("timeout", "later_scans"), [(10, [(5, 9.25)]), (1, [(2, 0.9), (3, 0.9)])])
@in_virtual_time
async def test_calls_gather_during_a_scan_for_a_tenth_of_their_timeout_at_most(timeout, later_scans):
    scanner, calls = Scanner(), []
    for count in (1, 2, 3):
        calls.append(scanner.start(count, timeout))
        await asyncio.sleep(0.25)
    await asyncio.gather(*calls)
    assert scanner.requests[1:] == list(map(pytest.approx, later_scans))


@in_virtual_time
async def test_each_call_gets_its_own_copy_of_the_scans_error():
    scanner = Scanner(Busy("too many scans", 2.0))
    errors = await asyncio.gather(*map(scanner.start, [1, 1, 1]), return_exceptions=True)
    assert [(type(error), str(error), error.retry_after) for error in errors] == [
        (Busy, "too many scans", 2.0)
    ] * 3
    assert len(set(map(id, errors))) == 3 and len(scanner.requests) == 1


@pytest.mark.parametrize("seconds", [0, 0.5], ids=["before the scan", "during the scan"])
@pytest.mark.parametrize("cancelled", [0, 1, 2], ids=["leader", "first follower", "last follower"])
@in_virtual_time
async def test_a_cancelled_call_does_not_fail_the_others(seconds, cancelled):
    scanner = Scanner()
    calls = [scanner.start(1) for _ in range(3)]
    await asyncio.sleep(seconds)
    calls.pop(cancelled).cancel()
    assert await asyncio.gather(*calls) == [["a"], ["b"]]
    assert scanner.requests[-1] == (3 if seconds and cancelled else 2, 10 if cancelled else 10 - seconds)


@pytest.mark.parametrize("delay", [0, 0.5, 3, 8.5, 9.5])
@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_a_cancelled_call_delays_no_other_beyond_its_timeout(world, *, delay):
    queue = world.clerk(timeout=10).queue("work")
    await queue.size()
    world.of(1)[0].host.pause()
    cancelled = asyncio.create_task(queue.take())
    asyncio.get_running_loop().call_later(9, cancelled.cancel)
    if delay:
        await asyncio.sleep(delay)
    began = world_time()
    with pytest.raises(DeadlineExceeded):
        await asyncio.create_task(queue.take())
    assert world_time() - began == pytest.approx(10, abs=0.2)
    world.of(1)[0].host.resume()


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_a_call_times_out_in_an_outage_although_other_calls_keep_being_cancelled(world):
    queue = world.clerk(timeout=10).queue("work")
    await queue.size()
    world.of(1)[0].host.pause()

    async def poll(delay):
        await asyncio.sleep(delay)
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(queue.take(), 1)

    pollers = [asyncio.create_task(poll(delay)) for delay in (0, 0.5)]
    await asyncio.sleep(3.3)
    with pytest.raises(DeadlineExceeded):
        await asyncio.wait_for(queue.take(wait=0), 12)
    await cancel_and_wait(*pollers)
    world.of(1)[0].host.resume()


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_calls_that_do_not_wait_all_get_a_job_while_there_are_enough(world):
    queue = world.clerk().queue("work")
    worker = queue._workers.worker_for(queue._clerk._queue_store())
    for _ in range(8):
        await asyncio.gather(*(queue.put(b"") for _ in range(4)))
        worker._spread = 2.0  # The scan finds four jobs, which do not fill a second batch of three.
        taken = await asyncio.gather(*(queue.take(wait=0) for _ in range(3)))
        assert list(map(len, taken)) == [1, 1, 1]
        await queue.purge()


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_the_job_of_a_cancelled_follower_goes_to_a_waiting_call(world):
    queue = world.clerk().queue("work")
    await asyncio.gather(queue.put(b"1"), queue.put(b"2"))
    leader, follower, waiter = (asyncio.create_task(queue.take(wait=None)) for _ in range(3))
    await asyncio.sleep(0.0001)
    follower.cancel()
    async with asyncio.timeout(0.1):
        taken = await leader + await waiter
    assert {job.payload for job in taken} == {b"1", b"2"}


# ---- Idle calls


async def start_idle_calls(queue, count, **options):
    calls = [asyncio.create_task(queue.take(**options)) for _ in range(count)]
    await asyncio.sleep(0.5)
    return calls


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_a_job_wakes_only_a_few_of_the_idle_calls(world):
    queue = world.clerk().queue("work")
    calls = await start_idle_calls(queue, 100)
    scans = queue._workers.worker_for(queue._clerk._queue_store())._scans
    scans.pick = Mock(wraps=scans.pick)
    await queue.put(b"")
    await asyncio.sleep(0.1)
    assert [call.done() for call in calls] == [True] + [False] * 99
    assert scans.pick.call_count <= 10
    await queue.close()
    await asyncio.gather(*calls, return_exceptions=True)


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_a_burst_reaches_all_idle_calls_even_if_the_first_ones_have_left(world):
    queue = world.clerk().queue("work")
    (timed_out,) = await start_idle_calls(queue, 1, wait=0.75)
    cancelled, *calls = await start_idle_calls(queue, 31)
    cancelled.cancel()
    await asyncio.gather(*(queue.put(b"") for _ in calls))
    async with asyncio.timeout(0.5):
        assert list(map(len, await asyncio.gather(*calls))) == [1] * 30
    assert await timed_out == []


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_a_call_behind_idle_ones_ends_on_time(world):
    queue = world.clerk().queue("work")
    (first,) = await start_idle_calls(queue, 1)
    began = world_time()
    assert not await queue.wait(0.2)
    assert world_time() - began == pytest.approx(0.2, abs=0.01)
    queue._workers.worker_for(queue._clerk._queue_store()).rewind()
    assert await queue.wait(0)
    first.cancel()


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_closing_the_queue_ends_all_idle_calls_although_a_scan_was_about_to_begin(world):
    queue = world.clerk().queue("work")
    calls = await start_idle_calls(queue, 20)
    calls.append(asyncio.create_task(queue.take()))
    await asyncio.sleep(0)
    await queue.close()
    async with asyncio.timeout(0.1):
        errors = await asyncio.gather(*calls, return_exceptions=True)
    assert set(map(type, errors)) == {ClerkClosed}
