"""A waiting `take` reads the job with its scan, and learns the stamp's version from its commit."""

import asyncio

import pytest

from shardkv.client.queues.keys import stamp_key
from shardkv.client.queues.store import LEVEL_RETRY_SECONDS, Store
from shardkv.wire.kv.features import Feature
from tests.addons.resp.concurrency import spread
from tests.client.txn.fencing import calls_of
from tests.sim.nodes.machine import older_release
from tests.sim.world import in_world

SMALL = {"shards": 1, "controllers": 1, "replicas": 1}
TTL = 600  # No periodic scan adds a request.


async def requests_of_a_waiting_take(world, clerk):
    """Also check that the job is what the reads of the general path find."""
    queue, producer = clerk.queue("q", ttl=TTL), world.clerk()
    taking = asyncio.create_task(queue.take())
    await asyncio.sleep(1)
    methods = calls_of(world, clerk)
    await producer.queue("q").put(b"payload", expires=100)
    (job,) = await taking
    requests = [method for method in methods if method in ("kv.read", "kv.write")]
    claim = job._claim
    assert job.payload == b"payload" and 99 < claim.job_ttl <= 100
    assert claim.version == (await producer.get_entry(stamp_key(claim.job))).version
    await queue.finish(job)
    await queue.close()
    return requests


@in_world(groups=(1,), **SMALL)
async def test_a_waiting_take_needs_one_read_and_one_write(world):
    await world.wait_for_levels()
    assert await requests_of_a_waiting_take(world, world.clerk()) == ["kv.read", "kv.write"]


@in_world(groups=(), **SMALL)
async def test_at_the_previous_level_it_reads_the_stamp_back_and_rarely_requests_a_report(world):
    with older_release(Feature.REPORTS.level - 1):
        await world.join(1)
        await world.settle()
        clerk = world.clerk()
        for writes in 2, 1:
            assert await requests_of_a_waiting_take(world, clerk) == [
                "kv.read",
                *["kv.write"] * writes,
                "kv.read",
            ]
        await asyncio.sleep(LEVEL_RETRY_SECONDS)
        assert (await requests_of_a_waiting_take(world, clerk)).count("kv.write") == 2


@pytest.mark.costly
@in_world(groups=(1, 2), **SMALL)
async def test_a_commit_over_two_groups_reports_no_versions(world):
    await spread(world)
    await world.wait_for_levels()
    clerk = world.clerk()
    await clerk.get("0/a")
    store = Store(clerk._core, await clerk.limits())
    for keys, is_reported in ([b"0/a", b"0/b"], True), ([b"0/a", b"0/z"], False):
        transaction = store.transaction()
        for key in keys:
            transaction.put(key, b"", ttl=TTL)
        assert await transaction.commit_for_versions(10)
        versions = {key: (await clerk.get_entry(key)).version for key in keys}
        assert transaction.versions == (versions if is_reported else {})


@in_world(groups=(1,), **SMALL)
async def test_a_late_reply_does_not_return_a_job_that_another_worker_has_taken(world):
    await world.wait_for_levels()
    slow, other = world.clerk(), world.clerk()
    call, name, taken = world.network.call, world.host_of(slow).name, []

    async def delay_first_commit(source, address, method, payload, timeout):
        reply = await call(source, address, method, payload, timeout)
        if source == name and method == "kv.write" and not taken:
            taken.extend(await asyncio.create_task(other.queue("q").take()))
        return reply

    taking = asyncio.create_task(slow.queue("q", ttl=2).take(wait=1))
    await asyncio.sleep(0.1)
    world.network.call = delay_first_commit
    await other.queue("q").put(b"job")
    assert await taking == [] and [job.attempt for job in taken] == [2]
