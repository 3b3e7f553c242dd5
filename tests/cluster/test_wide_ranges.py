"""Tests calls whose range spans many shards: they are exact, and need far fewer round trips than shards."""

import asyncio
from collections import Counter
from itertools import count
from unittest import mock

import pytest

from shardkv.client import Change, DeadlineExceeded, PartlyDeleted, Reset, Synced
from shardkv.server.reads import pages
from shardkv.wire.util.time_slice import LONG_SLICE_MS
from tests.sim.loop import world_time
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

SHARDS = 240
wide = in_world(controllers=1, replicas=1, shards=SHARDS)
narrow = in_world(controllers=1, replicas=1, shards=40)


async def fill(world, positions, keys_per_shard=1):
    """Return a clerk, and the keys that it has put into the shards at these positions."""
    clerk, shards = world.clerk(), (await world.config()).in_order
    keys = [shards[at].start + b"\0" * n for at in positions for n in range(keys_per_shard)]
    await asyncio.gather(*(clerk.put(key, b"v") for key in keys))
    return clerk, keys


async def interleave(world):
    for at, shard in enumerate((await world.config()).in_order):
        if shard.gid != 1 + at % 2:
            await world.move(shard.id, 1 + at % 2)
    await world.settle()


async def counting_calls(world, work):
    calls = Counter()
    world.network.on_arrival = lambda method, *_: calls.update([method.startswith("kv.")])
    return await work, calls[True]


async def listed(items):
    return [item async for item in items]


async def listing(clerk, **options):
    events = []
    with clerk.watch("", synced=True, **options) as watch:
        while not isinstance(event := await watch.next(), Synced):
            events.append(event)
    return events


def keys_in(events):
    return [event.key for event in events if isinstance(event, Change)]


@wide
async def test_a_count_and_a_watch_read_many_shards_in_each_call(world):
    clerk, keys = await fill(world, range(1, SHARDS))
    total, calls = await counting_calls(world, clerk.count())
    assert total == len(keys) and calls <= 10
    assert await clerk.count(keys[3] + b"\0", keys[200]) == 196
    events, calls = await counting_calls(world, listing(clerk))
    assert sorted(keys_in(events)) == keys and calls <= 12


@wide
async def test_scans_and_deletions_skip_empty_shards(world):
    clerk, keys = await fill(world, [4, 100, SHARDS - 1])
    await clerk.put(keys[1], b"v", ttl=1000)
    for items, expected in (
        (clerk.scan(keys_only=True), keys),
        (clerk.scan(keys_only=True, reverse=True), keys[::-1]),
        (clerk.list_keys(delimiter="no such delimiter"), keys),
        ((key async for key, _ in clerk.scan(end=keys[2])), keys[:2]),
        ((key async for key, _ in clerk.scan_entries()), keys),
        ((key async for key, _ in clerk.ttls()), [keys[1]]),
    ):
        found, calls = await counting_calls(world, listed(items))
        assert found == expected and calls < SHARDS / 6
    deleted, calls = await counting_calls(world, clerk.delete_range(None, None))
    assert deleted == 3 and calls < SHARDS / 6


@narrow
async def test_a_scan_sees_a_write_to_a_shard_that_it_has_probed_but_not_reached(world):
    clerk, keys = await fill(world, [8])
    scan = clerk.scan(keys_only=True)
    assert [await anext(scan)] == keys
    _, later = await fill(world, [10])
    assert await listed(scan) == later


@narrow
async def test_a_dead_group_delays_only_the_calls_that_reach_its_keys(world):
    clerk, keys = await fill(world, [8, 15])
    dead = (await world.config()).in_order[20]
    await world.crash(*world.of(dead.gid))
    began = world_time()
    assert await listed(clerk.scan(limit=2, keys_only=True)) == keys and world_time() - began < 1
    with pytest.raises(DeadlineExceeded):
        await clerk.count(timeout=4)
    with pytest.raises(PartlyDeleted) as raised:
        await clerk.delete_range(None, None, timeout=4)
    assert (raised.value.deleted, raised.value.rest) == (2, dead.start) and world_time() - began < 9


@narrow
async def test_the_results_are_exact_with_an_outdated_map_while_shards_move(world):
    _, keys = await fill(world, [9, 10, 11, 25, 26, 39], keys_per_shard=5)
    counter, scanner, watcher = clerks = [world.clerk() for _ in range(3)]
    for clerk in clerks:
        await clerk.get(keys[0])
    shards = (await world.config()).in_order
    await counter.delete(keys.pop(0))
    await world.split(shards[9].id, keys[0])  # The shard that the clerks know now begins with an empty one.
    await world.merge(shards[24].id)
    for shard in (shards[5], shards[11], shards[26]):
        await world.move(shard.id, 3 - shard.gid)
    with mock.patch.multiple(pages, SCAN_PAGE_PAIRS=2, COUNT_PAGE_KEYS=2):
        total, scanned, events = await asyncio.gather(
            counter.count(), listed(scanner.scan(keys_only=True)), listing(watcher)
        )
    assert (total, scanned, sorted(keys_in(events))) == (len(keys), keys, keys)


@in_world(groups=(1,), controllers=1, replicas=1, shards=10)
async def test_a_group_is_listed_in_key_order_and_each_token_resumes_the_listing(world):
    clerk, keys = await fill(world, [1, 2, 7], keys_per_shard=3)
    with mock.patch.object(pages, "SCAN_PAGE_PAIRS", 2):
        events = await listing(clerk)
        assert keys_in(events) == keys
        resets = [event for event in events if isinstance(event, Reset)]
        assert [b"\0", *(each.end for each in resets)] == [*(each.start for each in resets), b""]
        for at, event in enumerate(events, 1):
            assert {*keys_in(events[:at]), *keys_in(await listing(clerk, after=event.token))} == set(keys)


@narrow
async def test_a_snapshot_reads_many_ranges_in_each_call_unless_that_takes_long(world):
    await interleave(world)
    clerk, keys = await fill(world, [30, 31], keys_per_shard=2)
    async with clerk.snapshot() as snapshot:
        await clerk.delete(keys[0])
        assert await counting_calls(world, snapshot.count()) == (4, 4)
        assert await snapshot.count(keys[1], keys[3]) == 2
        for items, expected in (
            (snapshot.scan(keys_only=True), keys),
            (snapshot.scan(keys_only=True, reverse=True), keys[::-1]),
            (snapshot.scan(keys_only=True, limit=1), keys[:1]),
            (snapshot.list_keys(delimiter="no such delimiter"), keys),
            ((key async for key, _ in snapshot._scan_entries()), keys),
        ):
            found, calls = await counting_calls(world, listed(items))
            assert found == expected and calls <= 20

        # A slow replica reads one page of a snapshot in each call, as the servers of 0.9 always do.
        for process in (*world.of(1), *world.of(2)):
            replica = process.group.replica
            replica.wall_ms = process.group.machine.now_ms = count(replica.wall_ms(), LONG_SLICE_MS).__next__
        total, calls = await counting_calls(world, snapshot.count())
        assert total == 4 and calls >= 40
        assert await listed(snapshot.scan(keys_only=True)) == keys
        events, calls = await counting_calls(world, listing(clerk))
        assert sorted(keys_in(events)) == keys[1:] and calls >= 40
