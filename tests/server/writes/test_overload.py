"""A crowd on one key waits longer, but completes at least half as much work as a few callers do.

Each callback costs virtual time here, several times as much as on a real machine. So some hundred callers load
the simulated CPU as thousands load a real one.
"""

import asyncio
from collections import Counter
from contextlib import suppress

import pytest

from shardkv.client import DeadlineExceeded, OutcomeUnknown
from shardkv.client._async.transactions import UNLIMITED_ATTEMPTS
from shardkv.client.queues.store import JobScan
from shardkv.wire.kv import read_fences, wait_queue
from tests.gateway.grpc_world import HERE, THERE
from tests.helpers.cases import cases
from tests.sim.environment.network import NetworkFaults
from tests.sim.loop import world_time
from tests.sim.world import in_world

CALLBACK_SECONDS = 0.0002
CALLERS = 600
TIMEOUT = 6.0  # The line of all callers is longer than this.
in_one_group = in_world(groups=(1,), controllers=1, replicas=1, shards=1)


class Load:
    """Callers that repeat `call(clerk)` until the end of the block. An error of a call fails the test."""

    def __init__(self, world, call, clerks=1, callers=CALLERS):
        self.clerks = [world.clerk(timeout=TIMEOUT) for _ in range(clerks)]
        self.completed = 0
        self.calls = Counter()  # The messages that have arrived, by method.
        self._world, self._call, self._callers = world, call, callers

    async def __aenter__(self):
        await asyncio.gather(*(clerk.get("hot") for clerk in self.clerks))
        asyncio.get_running_loop().charge_callbacks(CALLBACK_SECONDS)
        self._world.network.on_arrival = lambda method, *rest: self.calls.update([method])
        self._tasks = [
            self._world.host_of(clerk).context.run(asyncio.create_task, self._repeat(clerk))
            for clerk in self.clerks * (self._callers // len(self.clerks))
        ]
        return self

    async def __aexit__(self, *exception):
        asyncio.get_running_loop().charge_callbacks(0.0)
        errors = [task.exception() for task in self._tasks if not task.cancel()]
        await asyncio.wait(self._tasks)
        assert not errors

    async def _repeat(self, clerk):
        while True:
            await self._call(clerk)
            self.completed += 1

    async def lowest_rate(self, seconds):
        """Return the fewest calls that complete in any of the next seconds."""
        return min([await self.rate(1) for _ in range(seconds)])

    async def rate(self, seconds):
        before, began = self.completed, world_time()
        await asyncio.sleep(seconds)
        return (self.completed - before) / (world_time() - began)


async def peak_rate(world, call):
    rates = []
    for callers in (1, 10):
        async with Load(world, call, callers=callers) as load:
            rates.append(await load.lowest_rate(1))
    return max(rates)


async def count_up(tx, *other_keys):
    for key in (*other_keys, "hot"):
        await tx.incr(key)


async def increment(clerk):
    await clerk.transact(count_up)


async def increment_two_keys(clerk):
    """The key that the transaction reads first is its own."""
    await clerk.transact(count_up, f"own {world_time()}")


async def hold_lock(clerk):
    async with clerk.lock("lock"):
        pass


@pytest.mark.costly
@pytest.mark.parametrize(
    ("call", "clerks"),
    cases([(increment, 10), (increment, 1), (increment_two_keys, 1), (hold_lock, 10), (hold_lock, 1)], fast=1),
)
@in_one_group
async def test_a_crowd_completes_half_of_the_peak_with_few_messages(world, *, call, clerks):
    peak = await peak_rate(world, call)
    async with Load(world, call, clerks) as load:
        await asyncio.sleep(3)  # All first attempts run at once.
        assert await load.lowest_rate(10) >= peak / 2
        assert load.calls["kv.write"] <= (2.1 if call is hold_lock else 1.1) * load.completed
        assert load.calls[wait_queue.METHOD] + load.calls["kv.queue"] <= 5 * load.completed


@pytest.mark.costly
@pytest.mark.parametrize("clerks", cases([1, 10], fast=1))
def test_the_jobs_that_a_queue_scans_for_each_job_taken_do_not_grow_with_the_callers(monkeypatch, clerks):
    """A scan is one callback however long it is, so this counts its work instead of timing it."""
    scanned, next_job = Counter(), JobScan.next

    async def count_job(scan):
        scanned["jobs"] += 1
        return await next_job(scan)

    monkeypatch.setattr(JobScan, "next", count_job)

    @in_one_group
    async def scenario(world):
        queues = [world.clerk().queue("work") for _ in range(clerks)]

        async def work(queue):
            await queue.put(b"")
            (job,) = await queue.take(wait=None)
            await queue.finish(job)

        await asyncio.gather(*map(work, queues * (CALLERS // clerks)))
        assert await queues[0].size() == 0
        assert scanned["jobs"] <= 5 * clerks * CALLERS

    scenario()


@pytest.mark.costly
@in_one_group
async def test_a_crowd_of_clerks_with_one_caller_each_completes_half_of_the_peak(world):
    peak = await peak_rate(world, increment)
    async with Load(world, increment, clerks=200, callers=200) as load:
        await asyncio.sleep(4)
        assert await load.lowest_rate(5) >= peak / 2


async def pause_clerk(world, load):
    world.host_of(load.clerks[0]).block(2.0)  # Its grant runs out.
    await asyncio.sleep(2.0)


async def kill_clerk(world, load):
    world.host_of(load.clerks[0]).pause()


async def restart_leader(world, load):
    await world.restart(await world.leader(1))
    await world.leader(1)


async def move_shard(world, load):
    shard = (await world.config()).lookup(b"hot")
    await world.move(shard.id, 3 - shard.gid)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("fault", "clerks"),
    cases(
        [(pause_clerk, 1), (kill_clerk, 10), (restart_leader, 1), (restart_leader, 10), (move_shard, 10)],
        fast=1,
    ),
)
@in_one_group
async def test_a_crowd_recovers_from_a_fault_and_no_caller_fails(world, *, fault, clerks):
    if fault is move_shard:
        await world.join(2)
        await world.settle()
    peak = await peak_rate(world, increment)
    async with Load(world, increment, clerks) as load:
        await asyncio.sleep(4)
        await fault(world, load)
        await asyncio.sleep(3)
        rate = await load.lowest_rate(5)
        world.host_of(load.clerks[0]).resume()
        assert rate >= peak / 2


@pytest.mark.costly
@in_one_group
async def test_a_crowd_queues_again_after_an_outage_has_made_all_of_it_try_at_once(world):
    async def increment_or_fail(clerk):
        with suppress(DeadlineExceeded, OutcomeUnknown):
            await increment(clerk)

    peak, leader = await peak_rate(world, increment), await world.leader(1)
    async with Load(world, increment_or_fail, callers=3 * CALLERS) as load:
        await asyncio.sleep(5)
        await world.crash(leader)
        await asyncio.sleep(0.6 * TIMEOUT)
        await world.start(leader)
        # The attempts without a grant have one timeout for their read, and another for their commit.
        await asyncio.sleep(2 * TIMEOUT)
        # They then queue together, so their timers fire together too. This is the period of those timers.
        assert await load.rate(TIMEOUT / 2) >= peak / 2


@pytest.mark.costly
@pytest.mark.parametrize("clerks", cases([1, 10], fast=1))
def test_a_crowd_with_total_deadlines_completes_half_of_the_peak_although_many_time_out(clerks):
    completed = Counter()

    async def increment_or_time_out(clerk):
        """This retries as `pop` does, but always writes."""
        with suppress(DeadlineExceeded):
            await clerk._retry(count_up, UNLIMITED_ATTEMPTS, None, clerk._deadline(None))
            completed["calls"] += 1

    @in_one_group
    async def scenario(world):
        peak = await peak_rate(world, increment_or_time_out)
        async with Load(world, increment_or_time_out, clerks):
            await asyncio.sleep(3)
            completed.clear()
            await asyncio.sleep(10)
            assert completed["calls"] / 10 >= peak / 2

    scenario()


@in_world(groups=(1,), controllers=1, replicas=1, shards=1, network_faults=NetworkFaults(delay=(0.02, 0.021)))
async def test_readers_of_a_key_never_queue_and_need_no_read_fence_once_it_no_longer_changes(world):
    async def read(tx):
        await tx.get("hot")
        await tx.get("other")

    async with Load(world, lambda clerk: clerk.transact(read), callers=40) as load:
        await asyncio.sleep(1)
        await world.clerk().put("hot", "changed")
        await asyncio.sleep(3)
        assert load.calls.pop(read_fences.METHOD)
        assert await load.lowest_rate(1)
        assert not load.calls[wait_queue.METHOD] and not load.calls[read_fences.METHOD]


@in_world(controllers=1, replicas=1, shards=2, network_faults=NetworkFaults(delay=(0.015, 0.025)))
async def test_a_crowd_across_groups_queues_although_its_stale_commits_outlast_a_grant(world):
    clerk, callers, attempts = world.clerk(timeout=10), 60, Counter()
    await clerk.get(HERE)

    async def count_in_both(tx, caller):
        attempts[caller] += 1
        await tx.incr(HERE)
        await tx.incr(THERE + b"%d" % caller)

    async def repeat(caller):
        for _ in range(3):
            await clerk.transact(count_in_both, caller)

    await asyncio.gather(*map(repeat, range(callers)))
    assert attempts.total() / (3 * callers) < 4


# ---- A line that is longer than the timeout


async def increment_slowly(tx):
    await tx.incr("hot")
    await asyncio.sleep(0.1)


async def start_slow_crowd(clerk, callers):
    """Return the tasks of transactions that wait in line. Their key is hot in the clerk."""
    tasks = [asyncio.create_task(clerk.transact(increment_slowly)) for _ in range(callers)]
    await asyncio.sleep(0.5)
    return tasks


@in_one_group
async def test_a_transaction_waits_between_two_attempts_so_that_its_calls_end_on_time(world):
    clerk, read_seconds = world.clerk(timeout=1.0), []
    ahead = await start_slow_crowd(clerk, 40)

    async def timed_increment(tx):
        began = world_time()
        number = await tx.incr("hot")
        read_seconds.append(world_time() - began)
        return number

    assert await clerk.transactional(attempts=2)(timed_increment)() == len(ahead) + 1
    assert len(read_seconds) == 2 and max(read_seconds) < 0.6


@pytest.mark.parametrize("way", ["one attempt", "total deadline"])
@in_one_group
async def test_a_transaction_that_cannot_wait_on_overtakes_the_line(world, *, way):
    clerk = world.clerk(timeout=1.0)
    ahead = await start_slow_crowd(clerk, 40)
    began = world_time()
    if way == "one attempt":
        await clerk.transactional(attempts=1)(count_up)()
        assert 0.5 <= world_time() - began < 1.0
    else:
        assert await clerk.namespace("h").pop("ot") is not None
        assert world_time() - began < 0.5  # The line is ordered by deadlines, and the others have none.
    await asyncio.gather(*ahead)


@in_one_group
async def test_calls_with_a_total_deadline_use_all_of_it_and_the_rest_time_out_without_an_effect(world):
    clerk = world.clerk(timeout=4.0)
    await asyncio.gather(*(clerk.transact(increment_slowly) for _ in range(3)))  # This makes the key hot.
    began = world_time()
    calls = [clerk._retry(increment_slowly, UNLIMITED_ATTEMPTS, None, clerk._deadline(None)) for _ in range(80)]
    errors = list(filter(None, await asyncio.gather(*calls, return_exceptions=True)))
    assert world_time() - began < 4.2 and all(isinstance(error, DeadlineExceeded) for error in errors)
    assert int(await clerk.get("hot")) - 3 == 80 - len(errors) >= 35
    assert sum("too many others were waiting" in str(error) for error in errors) >= len(errors) - 1


@in_one_group
async def test_all_waiting_transactions_end_when_their_group_dies(world):
    tasks = await start_slow_crowd(world.clerk(timeout=1.0), 40)
    await world.crash(await world.leader(1))
    began = world_time()
    outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    assert world_time() - began < 2.0 and isinstance(outcomes[-1], DeadlineExceeded)
