"""A worker that is slower than its rivals still gets a prompt result, in a simulated cluster."""

import asyncio

import pytest

from tests.sim.loop import world_time
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

RTT = 0.1
in_small_world = in_world(groups=(1,), controllers=1, replicas=1, shards=1)


async def distant_queue(world):
    clerk = world.clerk()
    queue, name = clerk.queue("q"), world.host_of(clerk).name
    await queue.size()
    world.network.distance = lambda source, target: RTT / 2 if name in (source, target) else 0.0
    return queue


async def take_beside_rivals(world, backlog, rivals, count):
    """Return the distant worker's jobs and its seconds. The rivals replace each job that they finish."""

    async def work(queue):
        while not taking.done():
            jobs = await queue.take(count, wait=0)
            await asyncio.gather(*(queue.put(b"") for _ in jobs))
            await asyncio.gather(*map(queue.finish, jobs))

    async def take():
        began = world_time()
        return await distant.take(wait=0), world_time() - began

    queues = [world.clerk().queue("q") for _ in range(rivals)]
    await asyncio.gather(*(queues[0].put(b"") for _ in range(backlog)))
    distant = await distant_queue(world)
    taking = asyncio.create_task(take())
    await asyncio.gather(*map(work, queues))
    return taking.result()


@in_small_world
async def test_it_gets_one_of_many_free_jobs_although_rivals_take_the_oldest_first(world):
    jobs, seconds = await take_beside_rivals(world, backlog=1500, rivals=2, count=8)
    assert len(jobs) == 1 and seconds < 30 * RTT


@in_small_world
async def test_a_lone_one_keeps_the_order_although_the_oldest_jobs_keep_expiring(world):
    producer, distant = world.clerk().queue("q"), await distant_queue(world)
    await producer.put(b"held")
    await distant.take()
    for number in range(30):
        await producer.put(bytes([number]), expires=1 + number * RTT / 2 if number < 20 else None)
    await asyncio.sleep(0.8)
    numbers = []
    while jobs := await distant.take(wait=0):
        numbers.append(jobs[0].payload[0])
    assert numbers == sorted(numbers) and numbers[-10:] == list(range(20, 30))
