"""The rows about work queues and semaphores."""

import asyncio

import pytest

from shardkv import ValueTooLarge
from shardkv.client.core.limits import DEFAULT_LIMITS, HIGHEST_LIMITS
from shardkv.client.queues.keys import QueueKeys
from shardkv.wire.kv.frames import Limits
from shardkv.wire.kv.lock_queue import lock_keys
from tests.helpers.runners import run_with
from tests.limits.cluster import MIB, check_equal, listed, simulate
from tests.limits.rows import above, below

pytestmark = pytest.mark.costly

SLOTS = 1000
# The servers' limits, and the largest payload under them.
PAYLOADS = {
    "default": (DEFAULT_LIMITS, MIB),
    "raised": (Limits(value_bytes=7 * MIB, frame_bytes=28 * MIB), 7 * MIB),
    "highest": (HIGHEST_LIMITS, 7 * MIB),
}
with_each_payload = pytest.mark.parametrize(("limits", "payload_bytes"), PAYLOADS.values(), ids=PAYLOADS)


def longest_queue_name(limits):
    return b"q" * (limits.key_bytes - len(QueueKeys(b"").longest_key))


@below("Job's payload")
@with_each_payload
def test_the_largest_job_passes_through_every_state(limits, payload_bytes):
    name, payload = longest_queue_name(limits), b"\xfa" * payload_bytes
    jobs = QueueKeys(name).jobs.start

    async def scenario(cluster):
        clerk = cluster.clerk
        # The buried jobs are in another group, unless the name is longer than any boundary.
        await cluster.spread([b"a", jobs])
        await clerk.limits()
        queue = clerk.queue(name, max_attempts=2)

        async def take():
            (job,) = await queue.take(wait=10)
            check_equal(job.payload, payload)
            return job

        async with cluster.watching(), cluster.moving(jobs):
            await queue.put(payload, expires=3600)
            await queue.release(await take())
            await queue.retry(await take())
            await queue.retry(await take())
            assert await queue.put_back(*await listed(queue.buried())) == 1
            await queue.finish(job := await take(), atomic=clerk.atomic().put(b"a", payload))
            await queue.reinstate(job)
            await queue.finish(await take())
        assert await listed(clerk.list_keys()) == [b"a"]

    simulate(scenario, limits, groups=3, replicas=1)


@below("Job's payload")
@with_each_payload
def test_a_worker_buries_the_largest_jobs_of_a_dead_worker(limits, payload_bytes):
    """Together, these jobs exceed the size of a transaction with the default limits."""
    name, payload, count = longest_queue_name(limits), bytes(payload_bytes), 20 * MIB // payload_bytes + 1

    async def scenario(cluster):
        dying, clerk = cluster.world.clerk(), cluster.clerk
        await cluster.spread([b"a", QueueKeys(name).jobs.start])
        await asyncio.gather(dying.limits(), clerk.limits())
        of_dying, queue = (each.queue(name, ttl=2, max_attempts=1) for each in (dying, clerk))
        for _ in range(count):
            await queue.put(payload)
        taken = []
        while len(taken) < count:
            taken += await of_dying.take(count, wait=10)
        await cluster.world.kill_clerk(dying)
        assert await queue.take(count, wait=10) == []
        check_equal([job.payload for job in await listed(queue.buried())], [payload] * count)

    simulate(scenario, limits, replicas=1)


@above("Job's payload")
@with_each_payload
def test_a_larger_job_is_refused(limits, payload_bytes):
    payload = bytes(payload_bytes + 1)

    async def scenario(cluster):
        clerk = cluster.clerk
        queue = clerk.queue("q")
        async with cluster.refusing(ValueTooLarge):
            await queue.put(payload)
        async with cluster.refusing(ValueTooLarge), clerk.transaction() as transaction:
            transaction.put("order", "new")
            await queue.put(payload, within=transaction)

    simulate(scenario, limits)


@below("Semaphore")
@pytest.mark.parametrize("shards", [1, 10])
def test_all_1000_slots_of_a_semaphore_with_the_longest_name_are_held_through_a_move(shards):
    name = b"s" * (DEFAULT_LIMITS.key_bytes - len("/999"))
    keys = sorted(lock_keys(name, SLOTS))

    async def scenario(cluster):
        await cluster.spread(keys[:: SLOTS // shards])
        holders = [cluster.clerk.semaphore(name, SLOTS) for _ in range(SLOTS)]
        latecomer = cluster.world.clerk().semaphore(name, SLOTS)
        async with cluster.watching():
            async with cluster.moving(keys[0]):
                await asyncio.gather(*(holder.acquire(timeout=60) for holder in holders))
            assert not await latecomer.acquire(blocking=False)
            waiting = asyncio.create_task(latecomer.acquire(timeout=60))
            async with cluster.moving(keys[-1]):
                await asyncio.sleep(20)  # Without renewals, all slots would expire in this time.
            assert all(holder.held for holder in holders) and not waiting.done()
            await holders[-1].release()
            assert await waiting
        assert await cluster.clerk.count(prefix=name) == SLOTS

    simulate(scenario, replicas=1)


@above("Semaphore")
@run_with(simulate)
async def test_a_semaphore_with_more_slots_is_refused(cluster):
    async with cluster.refusing(ValueError, "1 to 1000 slots"):
        await cluster.clerk.semaphore("s", SLOTS + 1).acquire()
