"""A replica whose keys are on a slow disk overlaps its reads, and goes on serving others meanwhile."""

import asyncio
from collections import Counter
from math import inf

import pytest

from shardkv.storage.prefetch import TRIAL_KEYS
from shardkv.wire.kv.frames import SLICE_PAIRS
from tests.helpers.cases import cases
from tests.sim.loop import world_time
from tests.sim.world import World, in_world
from tests.state.one_machine import value_at

KEYS = [b"k%04d" % number for number in range(1500)]
READ_SECONDS = 0.001  # Reading all keys in turn takes longer than an election timeout.


async def store_cold(world, keys=KEYS, ttl=None):
    """Store the keys, and then make every disk slow. Returns a clerk."""
    clerk = world.clerk()
    async with clerk.batch() as batch:
        for key in keys:
            batch.put(key, b"1", ttl=ttl)
    await world.converge(10.0)
    for process in world.of(1):
        process.reads.seconds = READ_SECONDS
    return clerk


def blocked_reads(world):
    return max(process.reads.counts["reads that blocked a replica"] for process in world.of(1))


async def each(call, keys=KEYS):
    return await asyncio.gather(*map(call, keys))


async def gets(world, clerk):
    assert await each(clerk.get) == [b"1"] * len(KEYS)


async def single_gets(world, clerk):
    async def get_in_turn(first):
        own = world.clerk()
        assert [await own.get(key) for key in KEYS[first::50]] == [b"1"] * 30

    await each(get_in_turn, range(50))


async def multi_get(world, clerk):
    assert await clerk.multi_get(KEYS) == dict.fromkeys(KEYS, b"1")


async def ttls(world, clerk):
    assert min(await each(clerk.ttl)) > 900


async def cas(world, clerk):
    assert all(await each(lambda key: clerk.cas(key, "1", "2")))


async def incr(world, clerk):
    assert await each(clerk.incr) == [2] * len(KEYS)


async def appends_and_deletes(world, clerk):
    await asyncio.gather(each(lambda key: clerk.append(key, "x"), KEYS[::2]), each(clerk.delete, KEYS[1::2]))
    assert await clerk.multi_get(KEYS[:2]) == {KEYS[0]: b"1x", KEYS[1]: None}


async def puts_over_ttls(world, clerk):
    await each(lambda key: clerk.put(key, "2"))
    assert await clerk.ttl(KEYS[0]) == inf


async def renewals(world, clerk):
    assert all(await each(lambda key: clerk.expire(key, 5000)))


async def transactions(world, clerk):
    async def add_all(tx, first):
        for key in KEYS[first : first + 100]:
            tx.add(key, 1)

    await each(lambda first: clerk.transact(add_all, first), range(0, len(KEYS), 100))
    assert await clerk.get(KEYS[-1]) == b"2"


LOADS = [
    gets,
    cas,
    single_gets,
    multi_get,
    ttls,
    incr,
    appends_and_deletes,
    puts_over_ttls,
    renewals,
    transactions,
]


@pytest.mark.costly
@pytest.mark.parametrize("load", cases(LOADS, fast=3))
@in_world(groups=(1,), controllers=1, shards=1)
async def test_cold_keys_stop_neither_the_leader_nor_its_followers(world: World, *, load):
    clerk = await store_cold(world, ttl=1000 if load in (ttls, puts_over_ttls, renewals) else None)
    elections, began = world.invariants.elections, world_time()
    await load(world, clerk)
    assert world_time() - began < len(KEYS) * READ_SECONDS / 2
    await world.converge(10.0)
    # Each key before the first sample takes two reads. The sample, its trial and a sweep take four.
    assert 0 < blocked_reads(world) <= 2 * TRIAL_KEYS + 4
    assert world.invariants.elections == elections
    world.compare_replicas()


@pytest.mark.parametrize("load", cases([multi_get, ttls], fast=1))
@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_long_read_costs_no_election_if_its_prefetch_overflows_the_cache(world: World, *, load):
    clerk = await store_cold(world, ttl=1000 if load is ttls else None)
    for process in world.of(1):
        process.reads.cache_keys = SLICE_PAIRS // 4
    elections = world.invariants.elections
    await load(world, clerk)
    assert blocked_reads(world) < len(KEYS) / 4
    assert world.invariants.elections == elections


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_cold_keys_expire_without_stopping_a_replica(world: World) -> None:
    clerk = await store_cold(world, ttl=5)
    await asyncio.sleep(7)
    assert await clerk.count() == 0
    assert 0 < blocked_reads(world) <= 2 * TRIAL_KEYS


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_restarted_follower_prefetches_for_the_entries_that_it_has_missed(world: World) -> None:
    clerk, leader = await store_cold(world, KEYS[:600]), await world.leader(1)
    follower = next(process for process in world.of(1) if process is not leader)
    await follower.raft.machine.flush()
    await world.crash(follower)
    for first in range(0, 600, 10):
        await each(clerk.incr, KEYS[first : first + 10])
    await world.start(follower)
    await world.converge(10.0)
    assert follower.reads.counts["reads that blocked a replica"] <= TRIAL_KEYS
    assert follower.reads.counts["prefetched keys"] > 500
    world.compare_replicas()


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_frame_that_turns_cold_after_its_first_slice_is_prefetched_from_then_on(world: World) -> None:
    clerk, absent = await store_cold(world), [b"absent %d" % number for number in range(SLICE_PAIRS)]
    assert len(await clerk.multi_get(absent + KEYS)) == SLICE_PAIRS + len(KEYS)
    assert 0 < blocked_reads(world) <= 2 * TRIAL_KEYS


async def delay_prefetches(process, clerk, seconds):
    """Let the replica find out that its disk is slow, and make its prefetches late from then on."""
    process.reads.seconds = 0.05  # It then offloads its reads for ten seconds.
    for key in KEYS[10:14]:
        await clerk.incr(key)
        await asyncio.sleep(0.3)
    process.reads.lateness = lambda: seconds


@pytest.mark.costly
@pytest.mark.parametrize("keys", [KEYS[:1], KEYS[:2]], ids=["single get", "frame"])
@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_late_prefetch_does_not_read_a_shard_that_has_moved(world: World, *, keys):
    clerk, leader = await store_cold(world, KEYS[:20]), await world.leader(1)
    await delay_prefetches(leader, clerk, 0.0)
    release, cache = asyncio.Future(), leader.group.machine.engine._cache
    load, waits = cache.load, Counter()

    def load_late(items, max_bytes, is_urgent):
        waits["reads"] += not is_urgent
        return load(items, max_bytes, is_urgent) if is_urgent else asyncio.shield(release)

    cache.load = load_late
    reading = asyncio.create_task(clerk.multi_get(keys))
    await world.join(2)
    await world.move(next(iter((await world.config()).by_id)), 2)
    await world.settle()
    assert waits["reads"]
    release.set_result(None)
    assert await reading == dict.fromkeys(keys, b"1")


@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_get_that_waits_for_the_disk_holds_up_no_other_call(world: World) -> None:
    clerk, leader = await store_cold(world, KEYS[:20]), await world.leader(1)
    await delay_prefetches(leader, clerk, 0.5)
    other = world.clerk()
    await other.put("hot", "x")
    cold = asyncio.create_task(clerk.get(KEYS[0]))
    await asyncio.sleep(0.05)
    await other.put(KEYS[0], "new")
    assert await other.get("hot") == b"x" and not cold.done()
    assert await cold == b"new", "the value is read after the prefetch"


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, shards=1, compact_bytes=2000)
async def test_a_snapshot_overtakes_entries_that_wait_for_their_prefetch(world: World) -> None:
    clerk, leader = await store_cold(world, KEYS[:20]), await world.leader(1)
    follower = next(process for process in world.of(1) if process is not leader)
    await delay_prefetches(follower, clerk, 30.0)
    replaced, began = follower.group.machine.engine.prefetcher, world_time()
    await clerk.incr(KEYS[0])
    await asyncio.sleep(0.5)
    assert follower.raft.machine.applied.index < follower.raft.core.commit_index
    world.network.isolate(follower.address, world.processes)
    for _ in range(100):
        await clerk.put("filler", bytes(1000))
    world.network.heal()
    while follower.group.machine.engine.prefetcher is replaced:
        assert world_time() - began < 30.0
        await asyncio.sleep(0.1)
    await clerk.incr(KEYS[0])
    await world.converge(60.0)
    assert value_at(follower.group.machine, KEYS[0]) == b"3"
    world.compare_replicas()
