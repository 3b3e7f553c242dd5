"""A work queue can shrink while its group's disks are LOW, but cannot grow."""

import asyncio
import gc
from contextlib import suppress

import pytest

from shardkv.client import OutOfSpace
from shardkv.raft.protocol.space import Space
from tests.helpers.cases import cases
from tests.helpers.waiting import eventually
from tests.sim.world import World, in_world

TTL = 2.0
in_small_world = in_world(groups=(1,), controllers=1, replicas=1, shards=1)
in_two_groups = in_world(groups=(1, 2), controllers=1, replicas=1, shards=2)


async def set_space(world, space):
    replicas = [process for process in world.processes.values() if process.gid]
    for process in replicas:
        world.set_space(process, space)
    await eventually(lambda: all(each.raft.has_space == (space is Space.ENOUGH) for each in replicas))


async def spread_over_both_groups(world, boundary):
    config = await world.config()
    await world.split(config.lookup(boundary).id, boundary, force=True)
    upper = (await world.config()).lookup(boundary)
    await world.move(upper.id, 3 - upper.gid)
    await world.settle()


# The second job's keys lie in one group, or the boundary between the groups precedes this key of it.
@pytest.mark.parametrize("boundary", cases([b"/c", None, b"", b"/n"], fast=1))
@in_two_groups
async def test_workers_keep_and_end_their_jobs_and_purge_deletes_the_rest(
    world: World, *, boundary: bytes | None
) -> None:
    clerk = world.clerk()
    queue, other = clerk.queue("q", ttl=TTL), world.clerk().queue("q", ttl=TTL)
    for number in range(5):
        await queue.put(b"%d" % number, expires=1000 if number % 2 else None)
    if boundary is not None:
        keys = [key async for key in clerk.scan(keys_only=True)]
        await spread_over_both_groups(world, keys[1] + boundary)
    jobs = await queue.take(4)
    await set_space(world, Space.LOW)

    await asyncio.sleep(2 * TTL)
    assert all(job.held for job in jobs) and (await queue.stats()).running == 4
    await queue.finish(jobs[0], atomic=clerk.atomic().delete("0"))
    await queue.release(jobs[1])
    await queue.finish(jobs[2])
    await queue.close()
    with pytest.raises(OutOfSpace):
        await other.take(wait=0)
    assert (await other.stats()).waiting == 3
    assert await other.purge() == 3 and await clerk.count(prefix="q/") == 0


@in_small_world
async def test_a_call_that_stores_a_value_is_rejected_and_changes_nothing(world: World) -> None:
    clerk = world.clerk()
    queue = clerk.queue("q", max_attempts=1)
    for payload in "buried", "finished", "held":
        await queue.put(payload)
    buried, finished, held = await queue.take(3)
    await queue.retry(buried)
    await queue.finish(finished)
    (buried,) = [job async for job in queue.buried()]
    await set_space(world, Space.LOW)
    before = [pair async for pair in clerk.scan()]

    for call in (
        queue.put(""),
        queue.retry(held),
        clerk.queue("q").retry(held),
        queue.put_back(buried),
        queue.reinstate(finished),
        queue.finish(held, atomic=clerk.atomic().put("result", "")),
    ):
        with pytest.raises(OutOfSpace):
            await call
    assert [pair async for pair in clerk.scan()] == before and held.held
    await queue.finish(held)
    assert await queue.discard(buried) == 1


@in_small_world
async def test_a_worker_that_waits_for_space_runs_no_job_and_uses_up_no_attempt(world: World) -> None:
    clerk = world.clerk()
    queue = clerk.queue("q", ttl=TTL, max_attempts=2)
    for number in range(3):
        await queue.put(b"%d" % number)
    runs = []

    async def work() -> None:
        for job in await queue.take(3, wait=0):
            runs.append(job.payload)
            await queue.finish(job, atomic=clerk.atomic().add("done"))

    await set_space(world, Space.LOW)
    for _ in range(5):
        with suppress(OutOfSpace):
            await work()
        gc.collect()  # The program has dropped any jobs that it took, so their claims expire.
        await asyncio.sleep(3 * TTL)
    await set_space(world, Space.ENOUGH)
    await work()
    assert runs == [b"0", b"1", b"2"] and await clerk.get("done") == b"3"


@in_two_groups
async def test_a_transaction_across_groups_can_delete_but_not_store(world: World) -> None:
    clerk = world.clerk()
    config = await world.config()
    assert config.lookup(b"1").gid != config.lookup(b"z").gid
    for key in "1", "2", "z":
        await clerk.put(key, "old")
    await set_space(world, Space.LOW)
    with pytest.raises(OutOfSpace):
        await clerk.atomic().delete("1").put("z", "new").commit()
    assert await clerk.atomic().expect("z", "old").expire("2", 100).commit()
    assert await clerk.ttl("2") > 90 and await clerk.pop("2") == b"old"
    assert await clerk.atomic().expect("1", "old").delete("1").delete("z").commit()
    assert await clerk.count() == 0
