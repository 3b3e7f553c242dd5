"""The idle workers of a queue take turns to watch it, in a simulated cluster."""

import asyncio
from unittest import mock

import pytest

from shardkv.client import BadRequest, ClerkClosed
from shardkv.client.coordination.lock_queue import Place
from shardkv.client.queues.options import SEARCH
from shardkv.client.queues.poller_election import PollerElection
from tests.sim.cluster.hosts import group_handler
from tests.sim.loop import world_time
from tests.sim.world import World, in_world

LONG_TTL = 600  # No periodic scan hides a missed turn.
AT_ONCE = 0.2  # The seconds for a few round trips.
in_small_world = in_world(groups=(1,), controllers=1, replicas=1)


async def take(queue):
    return await queue.take()


async def wait_and_take(queue):
    """Celery's consumers work like this."""
    while not (jobs := await queue.take(wait=0)):
        await queue.wait(15)
    return jobs


class Crew:
    """Workers with a clerk each, numbered in the order in which they have become idle."""

    def __init__(self, world, get_jobs=take, ttl=LONG_TTL, job_seconds=0):
        self._world, self._get_jobs, self._ttl, self._job_seconds = world, get_jobs, ttl, job_seconds
        self.producer = world.clerk().queue("q")
        self.clerks, self.queues, self.tasks = [], [], []
        self.takers = asyncio.Queue()

    async def add(self, count):
        for _ in range(count):
            self.clerks.append(self._world.clerk())
            self.queues.append(self.clerks[-1].queue("q", ttl=self._ttl))
            self.tasks.append(asyncio.create_task(self._work(len(self.tasks))))
            await asyncio.sleep(AT_ONCE)
        return self

    async def _work(self, number):
        try:
            while True:
                jobs = await self._get_jobs(self.queues[number])
                self.takers.put_nowait(number)
                await asyncio.sleep(self._job_seconds)
                await self.queues[number].finish(*jobs)
        except ClerkClosed:
            return

    async def taker_of_a_job(self, within=AT_ONCE):
        await self.producer.put("job")
        taker = await asyncio.wait_for(self.takers.get(), within)
        await asyncio.sleep(AT_ONCE)
        return taker


def count_requests(world):
    return mock.patch.object(world.network, "call", side_effect=world.network.call)


def methods(requests):
    return [call.args[2] for call in requests.call_args_list if call.args[2].startswith("kv.")]


@pytest.mark.costly
@pytest.mark.parametrize(("get_jobs", "delay"), [(take, 4), (wait_and_take, 0)])
@in_small_world
async def test_a_job_costs_fifty_idle_workers_at_most_three_times_the_requests_of_one(
    world: World, *, get_jobs, delay
) -> None:
    async def requests_per_job(world, crew, jobs=30):
        with count_requests(world) as requests:
            for _ in range(jobs):
                await crew.producer.put("job", delay=delay)
                await asyncio.sleep(AT_ONCE)
            for _ in range(jobs):
                await crew.takers.get()
        return len(methods(requests)) / jobs

    crew = Crew(world, get_jobs, ttl=15)
    alone = await requests_per_job(world, await crew.add(1))
    together = await requests_per_job(world, await crew.add(49))
    assert together <= 3 * alone


@pytest.mark.costly
@pytest.mark.parametrize("get_jobs", [take, wait_and_take])
@in_small_world
async def test_jobs_go_round_the_idle_workers_which_keep_their_places(world: World, *, get_jobs) -> None:
    crew = await Crew(world, get_jobs, ttl=3).add(3)
    await asyncio.sleep(5)
    assert [await crew.taker_of_a_job() for _ in range(6)] == [0, 1, 2, 0, 1, 2]


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=3)
async def test_workers_watch_at_the_leader_which_knows_of_a_job_first(world: World) -> None:
    crew = await Crew(world).add(3)
    for _ in range(3):
        await crew.taker_of_a_job()
    with count_requests(world) as requests:
        for _ in range(6):
            await crew.taker_of_a_job()
    calls = [call.args for call in requests.call_args_list]
    watched = {address for _, address, method, *_ in calls if method == "kv.watch"}
    assert watched == {address for _, address, method, *_ in calls if method == "kv.queue"}
    assert len(watched) == 1


@in_small_world
async def test_a_burst_reaches_all_workers_and_busy_ones_stop_watching(world: World) -> None:
    crew = await Crew(world, job_seconds=100).add(8)
    await asyncio.gather(*[crew.producer.put("job") for _ in range(6)])
    assert [await asyncio.wait_for(crew.takers.get(), AT_ONCE) for _ in range(6)] == list(range(6))
    assert [await crew.taker_of_a_job() for _ in range(2)] == [6, 7]
    world.network.sent.clear()
    with count_requests(world) as requests:
        await crew.producer.put("job")
        await asyncio.sleep(1)
    watch_replies = methods(requests).count("kv.watch") + world.network.sent["partial replies"]
    assert watch_replies == 1  # The first worker has never seen a rival.


@in_small_world
async def test_a_worker_that_stands_by_scans_once_per_ttl(world: World) -> None:
    await Crew(world, ttl=5).add(2)
    with count_requests(world) as requests:
        await asyncio.sleep(5)
    assert methods(requests).count("kv.read") == SEARCH.rewinds_per_ttl + 1


@in_small_world
async def test_only_one_worker_wakes_for_a_delayed_job(world: World) -> None:
    crew = Crew(world)
    await crew.producer.put("job", delay=3)
    await crew.add(5)
    with count_requests(world) as requests:
        assert await asyncio.wait_for(crew.takers.get(), 2 + AT_ONCE) == 0
    assert len({call.args[0] for call in requests.call_args_list if call.args[2] == "kv.read"}) == 1


@pytest.mark.costly
@pytest.mark.parametrize(
    ("fate", "others", "delay"),
    [
        ("clerk closed", 3, 0),
        ("queue closed", 3, 0),
        ("busy elsewhere", 3, SEARCH.absence_seconds),
        ("killed", 1, 1),
        ("paused", 1, 1),
        ("paused", 8, 4),
    ],
)
@in_small_world
async def test_the_last_worker_takes_over_and_is_not_delayed_afterwards(
    world: World, *, fate, others, delay
) -> None:
    crew = await Crew(world).add(others + 1)
    for number, clerk in enumerate(crew.clerks[:others]):
        match fate:
            case "clerk closed":
                await clerk.close()
                await asyncio.wait_for(crew.tasks[number], AT_ONCE)
            case "queue closed":
                await crew.queues[number].close()
            case "busy elsewhere":
                crew.tasks[number].cancel()
            case "killed":
                await world.kill_clerk(clerk)
            case "paused":
                world.network.isolate(world.host_of(clerk).name, list(world.processes))
    assert await crew.taker_of_a_job(within=delay + AT_ONCE) == others
    assert await crew.taker_of_a_job() == others
    world.network.heal()


@in_small_world
async def test_a_lone_worker_never_waits_for_the_line_even_if_it_once_had_rivals(world: World) -> None:
    async def never_reply(*arguments):
        await asyncio.Event().wait()

    crew = await Crew(world).add(2)
    await crew.queues[0].close()
    await crew.taker_of_a_job()
    with mock.patch.object(Place, "request", never_reply):
        assert [await crew.taker_of_a_job() for _ in range(3)] == [1, 1, 1]


@pytest.mark.costly
@in_world(controllers=1, replicas=1)
async def test_no_job_waits_while_a_moved_line_is_rebuilt(world: World) -> None:
    crew = await Crew(world).add(1)
    shard = (await world.config()).lookup(b"q/")
    with mock.patch.object(PollerElection, "_set_standing_by", autospec=True) as standing_by:
        await world.move(shard.id, 3 - shard.gid)
        await world.settle()
        await asyncio.sleep(3)
    assert {call.args[1] for call in standing_by.call_args_list} == {False}
    assert await crew.taker_of_a_job() == 0


@in_small_world
async def test_workers_watch_if_the_line_fails(world: World) -> None:
    crew = await Crew(world, job_seconds=100).add(2)
    with mock.patch.object(Place, "request", side_effect=BadRequest("no")):
        await asyncio.sleep(4)
        assert {await crew.taker_of_a_job() for _ in range(2)} == {0, 1}


def test_workers_watch_if_the_servers_have_no_lines() -> None:
    @in_small_world
    async def scenario(world: World) -> None:
        crew = await Crew(world, job_seconds=100).add(2)
        assert {await crew.taker_of_a_job() for _ in range(2)} == {0, 1}

    with group_handler("kv.queue", None):
        scenario()


@in_small_world
async def test_a_worker_that_takes_no_turns_delays_nobody(world: World) -> None:
    """Those of 0.9 take none."""
    crew = Crew(world, job_seconds=100)
    with mock.patch.object(PollerElection, "join"):
        await crew.add(1)
    await crew.add(2)
    assert {await crew.taker_of_a_job() for _ in range(3)} == {0, 1, 2}


@in_small_world
async def test_a_workers_other_callers_stay_in_line(world: World) -> None:
    crew = await Crew(world, job_seconds=100).add(2)
    second_caller = asyncio.create_task(crew.queues[1].take())
    for _ in range(3):
        await crew.producer.put("job")
        await asyncio.sleep(2 * AT_ONCE)
    assert second_caller.done() and crew.takers.qsize() == 2


@in_small_world
async def test_a_worker_that_must_postpone_a_job_passes_its_turn(world: World) -> None:
    failing, first, second = (world.clerk().queue("q", ttl=LONG_TTL, max_attempts=2) for _ in range(3))
    await asyncio.gather(failing.put("one"), failing.put("two"))
    one, two = await failing.take(2)
    await failing.retry(one)
    held = await first.take()
    waiting = []
    for queue in (first, second):
        waiting.append(asyncio.create_task(queue.take()))
        await asyncio.sleep(AT_ONCE)
    await failing.retry(two)
    began = world_time()
    assert await waiting[1] and world_time() - began < 2 * AT_ONCE and held[0].held
    waiting[0].cancel()
