"""The workers of a crowded queue take turns to claim jobs, in a simulated cluster."""

import asyncio
from collections import Counter
from math import inf

import pytest

from shardkv.client import BadRequest, ClerkClosed, DeadlineExceeded
from shardkv.client.coordination.lock_queue import Place
from shardkv.client.queues import claim_line, worker
from shardkv.client.queues.options import MAX_TAKE, SEARCH
from shardkv.client.queues.store import Store, StoreTransaction
from tests.sim.loop import world_time
from tests.sim.world import in_world

AT_ONCE = 0.2  # The seconds for a few round trips.
SLOW = SEARCH.slow_attempt_seconds + 0.01
in_small_world = in_world(groups=(1,), controllers=1, replicas=1, shards=1)


@pytest.mark.costly
def test_a_job_costs_a_crowd_few_scanned_keys_and_conflicts_and_all_workers_get_jobs(monkeypatch):
    """The crowd and the widest scan have a tenth of the size of 3,000 callers and `MAX_TAKE`."""
    costs, finished = Counter(), Counter()
    read_keys, commit = Store.read_keys, StoreTransaction.commit

    async def count_keys(*arguments):
        page = await read_keys(*arguments)
        costs["keys"] += len(page.keys)
        return page

    async def count_conflicts(*arguments, **options):
        has_committed = await commit(*arguments, **options)
        costs["conflicts"] += not has_committed
        return has_committed

    monkeypatch.setattr(Store, "read_keys", count_keys)
    monkeypatch.setattr(StoreTransaction, "commit", count_conflicts)
    for module in (worker, claim_line):
        monkeypatch.setattr(module, "MAX_TAKE", MAX_TAKE // 10)

    async def work(queue):
        while True:
            await queue.put(b"")
            await queue.finish(*await queue.take())
            finished[queue] += 1

    @in_small_world
    async def scenario(world):
        queues = [world.clerk().queue("work") for _ in range(30)]
        await asyncio.gather(*(queue.size() for queue in queues))
        asyncio.get_running_loop().charge_callbacks(0.0004)
        callers = [asyncio.create_task(work(queue)) for queue in queues * 10]
        await asyncio.sleep(10)
        costs.clear()
        finished.clear()
        await asyncio.sleep(10)
        asyncio.get_running_loop().charge_callbacks(0.0)
        assert all(caller.cancel() for caller in callers)
        assert costs["keys"] <= 25 * finished.total()  # Without turns, a job costs over 200.
        assert costs["conflicts"] <= 0.1 * finished.total()
        assert min(finished[queue] for queue in queues) >= max(finished.values()) / 2 > 0
        await asyncio.wait(callers)

    scenario()


def worker_of(queue):
    return queue._workers.worker_for(queue._clerk._queue_store())


def line_of(queue):
    return worker_of(queue)._line


async def crowded_queue(world, losses=1):
    """Return a worker that takes turns."""
    queue = world.clerk().queue("q")
    async with line_of(queue).turn(MAX_TAKE, inf):
        for _ in range(losses):
            line_of(queue).record_loss(SLOW, spread=2)
    return queue


async def hold_turn(world):
    """Return a place that has the turn until it leaves."""
    line = line_of(world.clerk().queue("q"))
    place = Place(line._client, line._key, 0, line._key)
    await place.wait(1)

    async def confirm_turn():
        while place in line._client.places and not line._client.is_closed:
            await place.wait(1)
            await asyncio.sleep(SEARCH.confirm_poller_seconds)

    place.confirming = asyncio.create_task(confirm_turn())
    await asyncio.sleep(AT_ONCE)
    return place


async def seconds_to_take(queue, **options):
    await queue.put(b"")
    began = world_time()
    await queue.finish(*await queue.take(**options))
    assert await queue.size() == 0
    return world_time() - began


@pytest.mark.parametrize(
    ("seconds", "count", "takes_turns"),
    [(SLOW, 101, True), (SLOW, 100, False), (SEARCH.slow_attempt_seconds, 101, False)],
)
@in_small_world
async def test_only_a_slow_loss_beyond_the_widest_scan_makes_a_worker_take_turns(
    world, *, seconds, count, takes_turns
):
    queue = world.clerk().queue("q")
    line = line_of(queue)
    async with line.turn(1, inf), line.turn(count - 1, inf):
        line.record_loss(seconds, spread=MAX_TAKE / 100)
    await hold_turn(world)
    assert (await seconds_to_take(queue, wait=1, timeout=1) > AT_ONCE) == takes_turns


@pytest.mark.parametrize(
    ("wait", "losses", "expected"),
    [(0, 1, 0), (0.2, 1, 0.2), (0, 2, 0.5), (2, 2, 2), (None, 1, SEARCH.crowded_seconds)],
)
@in_small_world
async def test_a_call_whose_turn_does_not_come_takes_a_job_without_it(world, *, wait, losses, expected):
    await hold_turn(world)
    queue = await crowded_queue(world, losses)
    assert expected <= await seconds_to_take(queue, wait=wait, timeout=1) < expected + AT_ONCE
    assert not line_of(queue)._client.places


@pytest.mark.parametrize(
    ("wait", "losses", "job_count", "seconds"), [(0, 1, 1, 0.5), (0, inf, 0, 0.5), (2, inf, 0, 2)]
)
@in_small_world
async def test_a_call_whose_turn_does_not_come_competes_for_the_jobs_of_its_wait(
    world, *, wait, losses, job_count, seconds
):
    """An empty result after one conflict would end a loop that drains the queue."""
    await hold_turn(world)
    queue, rival = await crowded_queue(world, losses=2), world.clerk().queue("q")
    loser = worker_of(queue)
    read, lost_jobs = loser._read, []

    async def read_and_lose(batch, timeout):
        candidates = await read(batch, timeout)
        if len(lost_jobs) < losses:
            lost_jobs.extend(await rival.take())
            await rival.put(b"")
        return candidates

    loser._read = read_and_lose
    await rival.put(b"")
    began = world_time()
    assert len(await queue.take(wait=wait, timeout=1)) == job_count
    assert seconds <= world_time() - began < seconds + AT_ONCE


@pytest.mark.parametrize("timeout", [0.3, 2, 10])
@in_small_world
async def test_the_wait_for_a_turn_counts_towards_the_timeout_if_the_group_is_silent(world, *, timeout):
    queue = await crowded_queue(world, losses=2)
    await queue.size()
    world.of(1)[0].host.pause()
    began = world_time()
    with pytest.raises(DeadlineExceeded):
        await queue.take(wait=0, timeout=timeout)
    assert 0.9 * timeout <= world_time() - began <= timeout + 0.11
    world.of(1)[0].host.resume()


@pytest.mark.parametrize(("waited", "left"), [(0, 10), (0.01, 9.5), (0.5, 9.5), (0.51, 9), (5, 5), (7, 5)])
def test_calls_that_have_waited_about_equally_long_can_share_a_scan(waited, left):
    assert claim_line.timeout_after_turn(10, waited) == left


@in_small_world
async def test_a_holder_that_stalls_delays_the_next_worker_by_a_second(world):
    queue = await crowded_queue(world)
    holder = await hold_turn(world)
    holder.confirming.cancel()
    assert AT_ONCE < await seconds_to_take(queue) < 1 + AT_ONCE


@in_small_world
async def test_a_worker_stops_taking_turns_after_a_while(world):
    queue = await crowded_queue(world)
    await asyncio.sleep(SEARCH.crowded_seconds)
    await hold_turn(world)
    assert await seconds_to_take(queue) < AT_ONCE


@pytest.mark.parametrize(
    ("delay", "round_trip", "takes_turns"),
    [(SEARCH.settle_seconds, 0.05, True), (SEARCH.settle_seconds, 0.07, False), (2, 0.07, True)],
)
@in_small_world
async def test_a_worker_stops_taking_turns_if_the_four_round_trips_of_a_late_turn_are_slow(
    world, *, delay, round_trip, takes_turns
):
    queue = await crowded_queue(world)
    await asyncio.sleep(delay)
    await queue.put(b"")
    world.network.distance = lambda source, target: round_trip / 2
    await queue.finish(*await queue.take())
    world.network.distance = lambda source, target: 0.0
    await hold_turn(world)
    assert (await seconds_to_take(queue, wait=1, timeout=1) > AT_ONCE) == takes_turns


@in_small_world
async def test_workers_get_the_oldest_jobs_in_the_order_of_the_line_although_calls_are_cancelled(world):
    holder, calls = await hold_turn(world), []
    first, second, third = [await crowded_queue(world) for _ in range(3)]
    for number, queue in enumerate([first, first, second, third]):
        await first.put(str(number))
        calls.append(asyncio.create_task(queue.take()))
        await asyncio.sleep(AT_ONCE)
    calls[0].cancel()
    calls[2].cancel()
    await asyncio.sleep(AT_ONCE)
    assert not calls[1].done()
    holder.leave()
    async with asyncio.timeout(AT_ONCE):
        assert [job.payload for job in await calls[1] + await calls[3]] == [b"0", b"1"]


@in_small_world
async def test_a_worker_that_finds_no_job_passes_its_turn_on(world):
    idle, busy = await crowded_queue(world), await crowded_queue(world)
    assert await asyncio.gather(idle.take(wait=0), idle.take(wait=0)) == [[], []]
    assert await seconds_to_take(busy) < AT_ONCE


@pytest.mark.parametrize("closes_clerk", [False, True])
@in_small_world
async def test_closing_ends_the_wait_for_a_turn(world, *, closes_clerk):
    await hold_turn(world)
    queue = await crowded_queue(world)
    call = asyncio.create_task(queue.take())
    await asyncio.sleep(AT_ONCE)
    await (queue._clerk if closes_clerk else queue).close()
    with pytest.raises(ClerkClosed):
        await asyncio.wait_for(call, AT_ONCE)


def test_a_worker_takes_jobs_if_the_line_fails(monkeypatch):
    async def fail(place, timeout):
        raise BadRequest("no line")

    @in_small_world
    async def scenario(world):
        assert await seconds_to_take(await crowded_queue(world)) < AT_ONCE

    monkeypatch.setattr(Place, "wait", fail)
    scenario()
