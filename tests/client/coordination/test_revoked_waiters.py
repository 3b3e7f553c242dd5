"""Callers that wait for ever, while a revocation of their certificate reaches one server after the other."""

import asyncio
from random import Random

import pytest

from shardkv import DeadlineExceeded, PermissionDenied
from shardkv.wire.rpc.fairness import CONNECTION
from tests.sim.loop import world_time
from tests.sim.world import in_world

# The clerks' timeout is 60 s. A caller that spends it in one call is far too late.
PROMPT_SECONDS = 6
ONE_GROUP = {"groups": (1,), "controllers": 1, "shards": 1}


async def wait_for_a_lock(holder, clerk):
    await holder.lock("s").acquire()
    return asyncio.create_task(clerk.lock("s").acquire())


async def wait_for_a_semaphore(holder, clerk):
    for _ in range(8):
        await holder.semaphore("s", 8).acquire()
    return asyncio.create_task(clerk.semaphore("s", 8).acquire())


async def wait_for_an_event(holder, clerk):
    async def follow():
        async for _ in clerk.watch(prefix="s"):
            pass

    return asyncio.create_task(follow())


async def spread_the_slots_over_two_groups(world):
    await world.split((await world.config()).lookup(b"s/0").id, b"s/4", force=True)
    await world.settle()
    upper = (await world.config()).lookup(b"s/7")
    await world.move(upper.id, 3 - upper.gid)
    await world.settle()


def revoke(world, clerk, processes):
    for process in processes:
        world.network.revoke(world.host_of(clerk).name, process.address)


def renew(world):
    world.network.revoked_links.clear()


async def assert_denied_promptly(waiter):
    began = world_time()
    with pytest.raises(PermissionDenied, match="reject this client's certificate"):
        await waiter
    assert world_time() - began < PROMPT_SECONDS


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("begin", [wait_for_a_lock, wait_for_a_semaphore, wait_for_an_event])
def test_a_wait_ends_promptly_in_whatever_order_the_servers_learn_of_a_revocation(begin, seed):
    @in_world(seed=seed, controllers=1, shards=1)
    async def scenario(world):
        await spread_the_slots_over_two_groups(world)
        rng, clerk = Random(seed), world.clerk()
        waiter = await begin(world.clerk(), clerk)
        await asyncio.sleep(2)
        servers = [*world.of(0), *world.of(1), *world.of(2)]
        for process in rng.sample(servers, len(servers)):
            revoke(world, clerk, [process])
            await asyncio.sleep(rng.uniform(0, 0.4))
        if seed % 2:
            world.kill(rng.choice(world.of(1)))
        await assert_denied_promptly(waiter)

    scenario()


async def revoke_during_an_acquisition(world, clerk):
    """Return a waiter whose write of the lock's key has been applied, and will get no reply."""
    holder, name = world.clerk(), world.host_of(clerk).name

    def on_arrival(what, source, target, payload):
        if (what, source) == ("kv.write", name):
            asyncio.get_running_loop().call_soon(revoke, world, clerk, world.of(1))

    async with holder.lock("s"):
        waiter = asyncio.create_task(clerk.lock("s", ttl=60).acquire())
        await asyncio.sleep(1)
        await clerk.put("other", "")  # A write without a recent reading of the group's clock is sent twice.
        world.network.on_arrival = on_arrival
    await asyncio.sleep(0.1)
    world.network.on_arrival = lambda *message: None
    assert await holder.holder("s") is not None and not waiter.done()
    return waiter


@pytest.mark.costly
@in_world(**ONE_GROUP)
async def test_a_waiter_that_is_revoked_during_its_turn_is_denied_promptly(world):
    await assert_denied_promptly(await revoke_during_an_acquisition(world, world.clerk()))


@pytest.mark.costly
@in_world(**ONE_GROUP)
async def test_a_renewal_during_a_turn_does_not_leave_the_lock_with_nobody(world):
    waiter = await revoke_during_an_acquisition(world, world.clerk())
    await asyncio.sleep(1.7)  # The waiter has stopped waiting for its write, but is not denied yet.
    renew(world)
    began = world_time()
    assert await waiter
    assert world_time() - began < PROMPT_SECONDS


@pytest.mark.costly
@in_world(controllers=1, shards=1)
async def test_a_waiter_whose_write_waits_behind_an_abandoned_one_is_denied_promptly(world):
    await spread_the_slots_over_two_groups(world)
    holder, clerk = world.clerk(), world.clerk()
    slots = [holder.semaphore("s", 8, ttl=60) for _ in range(8)]
    for slot in slots:
        await slot.acquire()
    waiter = asyncio.create_task(clerk.semaphore("s", 8).acquire())
    await asyncio.sleep(2)
    # The last slot is not in the queue's group. Its leader drops the waiter's write, and then rejects it.
    leader = await world.leader((await world.config()).lookup(b"s/7").gid)
    server, name = world.network._processes[leader.address], world.host_of(clerk).name
    handle = server.handler

    async def revoke_at_the_write(method, payload):
        if method == "kv.write" and CONNECTION.get() == name:
            revoke(world, clerk, [leader])
            return b""
        return await handle(method, payload)

    server.handler = revoke_at_the_write
    fence = (await holder.holder("s/7")).fence
    await next(slot for slot in slots if slot.fence == fence).release()
    await asyncio.sleep(6)
    assert world.network.revoked_links
    revoke(world, clerk, [*world.of(0), *world.of(1), *world.of(2)])
    await assert_denied_promptly(waiter)


@pytest.mark.costly
@in_world(**ONE_GROUP)
async def test_a_waiter_outlasts_an_outage_in_which_one_replica_rejects_it(world):
    holder, clerk = world.clerk(), world.clerk(timeout=5)
    rejecting, *others = world.of(1)
    async with holder.lock("s", ttl=60):
        waiter = asyncio.create_task(clerk.lock("s").acquire())
        await asyncio.sleep(1)
        revoke(world, clerk, [rejecting])
        for process in others:
            process.host.pause()
        await asyncio.sleep(30)
        for process in others:
            process.host.resume()
        renew(world)
    assert await waiter


@pytest.mark.costly
@in_world(**ONE_GROUP)
async def test_calls_that_do_not_wait_for_others_keep_their_whole_timeout(world):
    clerk = world.clerk(timeout=5)
    await clerk.put("other", "")
    revoke(world, clerk, world.of(1))
    for call in (lambda: clerk.holder("s"), lambda: clerk.register("r", "").acquire()):
        began = world_time()
        with pytest.raises(DeadlineExceeded):
            await call()
        assert world_time() - began > 4.9


@pytest.mark.costly
@in_world(**ONE_GROUP)
async def test_a_waiting_queue_worker_resumes_after_a_renewal(world):
    clerk = world.clerk(timeout=5)
    worker = asyncio.create_task(clerk.queue("jobs").take())
    await asyncio.sleep(1)
    revoke(world, clerk, world.of(1))
    await world.clerk().queue("jobs").put("job")
    await asyncio.sleep(30)
    assert not worker.done()
    renew(world)
    assert [job.payload for job in await worker] == [b"job"]
