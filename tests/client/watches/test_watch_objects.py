"""Watches and mirrors as objects, in simulated clusters: timeouts, closing, `Synced`, age and views."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from random import Random
from unittest import mock

import pytest

from shardkv import Change, ClerkClosed, DeadlineExceeded, Reset, Stale, Synced, Unavailable
from shardkv.client.mirrors.feed import PairFeed
from shardkv.client.watches import manager as watches
from shardkv.client.watches.manager import Delivery
from shardkv.shardctrler.shard_map import inside
from tests.sim.world import World, in_world


@in_world(shards=1)
async def test_a_watch_starts_when_it_is_created(world: World) -> None:
    clerk = world.clerk()
    watch = clerk.watch("a/")
    await asyncio.sleep(2)
    await clerk.put("a/1", "brief")
    await clerk.delete("a/1")
    assert isinstance(await watch.next(), Reset)
    assert [(await watch.next(2)).value for _ in range(2)] == [b"brief", None]


@pytest.mark.costly
@in_world(shards=1)
async def test_timeouts_and_cancellations_lose_no_event(world: World) -> None:
    clerk, values = world.clerk(), list[bytes]()
    watch = clerk.watch("a/")
    await anext(watch)
    for timeout in (0, 0.3):
        with pytest.raises(DeadlineExceeded):
            await watch.next(timeout)

    async def write() -> None:
        for n in range(20):
            await clerk.put("a/1", str(n))

    writing = asyncio.create_task(write())
    while len(values) < 20:
        try:
            values.append((await asyncio.wait_for(anext(watch), 0.003)).value)
        except TimeoutError:
            continue
    await writing
    assert values == [b"%d" % n for n in range(20)]


@in_world(shards=1)
async def test_a_watch_ends_as_a_generator_does(world: World) -> None:
    clerk = world.clerk()
    async with aclosing(clerk.watch("a/")) as watch:
        assert isinstance(watch, AsyncGenerator) and isinstance(await watch.asend(None), Reset)
        waiting = asyncio.create_task(anext(watch, "ended"))
        await asyncio.sleep(1)
    assert await waiting == "ended"
    with pytest.raises(ClerkClosed):
        await watch.next()
    with pytest.raises(KeyError):
        await clerk.watch("a/").athrow(KeyError("thrown"))
    async for _ in clerk.watch("a/"):
        break
    await clerk.mirror("a/")
    await asyncio.sleep(1)
    assert not clerk._core._watches._watches, "dropped watches and mirrors stop polling"
    await clerk.close()
    watch = clerk.watch("a/")
    with pytest.raises(ClerkClosed):
        await anext(watch)


@pytest.mark.costly
@in_world(groups=(1, 2), shards=4)
async def test_synced_follows_the_whole_listing_and_only_if_it_is_requested(world: World) -> None:
    clerk, keys = world.clerk(), [bytes([n]) for n in range(1, 256, 32)]
    for key in keys:
        await clerk.put(key, "v")
    listed = []
    async for event in clerk.watch("", synced=True):
        if isinstance(event, Synced):
            break
        listed += [event.key] if isinstance(event, Change) else []
    assert sorted(listed) == keys
    resumed = clerk.watch("", after=event.token, synced=True)
    assert isinstance(await resumed.next(2), Synced)
    plain = clerk.watch("")
    with pytest.raises(DeadlineExceeded):
        while True:
            assert isinstance(await plain.next(2), Change | Reset)


@pytest.mark.costly
@in_world(groups=(1, 2), shards=2)
async def test_age_stays_low_on_quiet_keys_and_while_shards_move(world: World) -> None:
    mirror, default = await world.clerk().mirror("", max_age=3), await world.clerk().mirror("")
    shard = (await world.config()).lookup(b"a")
    moving = asyncio.create_task(world.move(shard.id, 3 - shard.gid))
    for _ in range(100):
        await asyncio.sleep(0.25)
        assert len(mirror) == 0 and default.age < 11
    await moving


@pytest.mark.costly
@in_world(shards=1)
async def test_a_replica_without_a_quorum_confirms_nothing(world: World) -> None:
    clerk = world.clerk()
    await clerk.put("a/1", "one")
    strict, lenient = await clerk.mirror("a/", max_age=3), await clerk.mirror("a/")
    watch = clerk.watch("b/", max_age=3)
    await watch.next()
    down = [process for process in world.processes.values() if process.gid == 1][1:]
    for process in down:
        await world.crash(process)
    with pytest.raises(Stale):
        await watch.next(10)
    await asyncio.sleep(20)
    for timeout in (None, 0.1):
        with pytest.raises(Stale):
            await watch.next(timeout)
    with pytest.raises(Stale, match="max_age is 3 s"):
        strict.get("a/1")
    assert lenient["a/1"] == b"one" and min(lenient.age, strict.age, watch.age) > 20
    for process in down:
        await world.restart(process)
    await clerk.put("a/1", "two")
    await clerk.put("b/1", "two")
    await asyncio.sleep(2)
    assert strict["a/1"] == (await watch.next()).value == b"two" and watch.age < 3


@pytest.mark.costly
@in_world(shards=1)
async def test_a_watch_survives_a_failed_start(world: World) -> None:
    await world.crash_all()
    watch = world.clerk(timeout=2).watch("a/")
    with pytest.raises((Unavailable, DeadlineExceeded)):
        await anext(watch)
    await world.start_all()
    await world.settle()
    assert isinstance(await anext(watch), Reset)


@pytest.mark.costly
def test_a_slow_consumer_pauses_its_watch_and_gets_no_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(vars(watches.OPTIONS), "max_buffered_bytes", 1000)

    @in_world(shards=1)
    async def scenario(world: World) -> None:
        clerk = world.clerk()
        watch = clerk.watch("a/", max_age=3)
        await watch.next()
        for n in range(20):
            await clerk.put("a/1", str(n))
            await asyncio.sleep(0.5)
        assert len(watch._feed.events) < 10 and watch.age > 3
        assert [(await watch.next()).value for _ in range(20)] == [b"%d" % n for n in range(20)]

    scenario()


@in_world(shards=1)
async def test_the_views_of_a_mirror_iterate_over_one_copy(world: World) -> None:
    clerk, pairs = world.clerk(), {b"a/1": b"1", b"a/2": b"2"}
    for key, value in pairs.items():
        await clerk.put(key, value)
    mirror = await clerk.mirror("a/")
    assert dict(mirror) == {**mirror} == pairs == mirror
    view, keys = mirror.items(), list(mirror.keys())
    iterators = iter(mirror), iter(mirror.values()), iter(view)
    await clerk.delete("a/2")
    await asyncio.sleep(1)
    assert [list(each) for each in iterators] == [list(pairs), list(pairs.values()), list(pairs.items())]
    assert list(view) == [(b"a/1", b"1")] and keys[1] not in mirror and b"2" not in mirror.values()


@in_world(shards=1)
async def test_only_prompt_sequential_lookups_use_the_copy_of_an_iteration(world: World) -> None:
    clerk, pairs = world.clerk(), {b"a/1": b"1", b"a/2": b"", b"a/3": b"3"}
    for key, value in pairs.items():
        await clerk.put(key, value)
    mirror = await clerk.mirror("a/")

    def list_and_lose_keys() -> list[bytes]:
        mirror._feed.pairs = {key: (value, None) for key, value in pairs.items()}
        keys = list(mirror.keys())
        mirror._feed.pairs = {}
        return keys

    assert {key: mirror[key] for key in list_and_lose_keys()} == pairs
    for other_read in (len, lambda m: "a/9" in m, lambda m: m.get("a/1"), lambda m: list(m.items())):
        keys = list_and_lose_keys()
        other_read(mirror)
        assert [mirror.get(key) for key in keys] == [None] * 3
    keys = list_and_lose_keys()
    await asyncio.sleep(1)
    assert mirror.get(keys[0]) is None


@in_world(shards=1)
async def test_a_bad_max_age_is_rejected_at_once(world: World) -> None:
    for wrong in (0, -1, float("nan"), "5", True):
        with pytest.raises((TypeError, ValueError), match="max_age"):
            world.clerk().watch("a/", max_age=wrong)


@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_watch_starts_again_with_a_reset_after_all_replicas_have_restarted(world: World) -> None:
    clerk = world.clerk()
    with clerk.watch("a/") as watch:
        await anext(watch)
        await clerk.put("a/1", "1")
        token = (await anext(watch)).token
    await clerk.put("a/2", "2")
    await world.converge(5.0)
    for process in world.of(1):
        await process.group.machine.flush()
        await world.crash(process)
    for process in world.of(1):
        await world.start(process)
    with clerk.watch("a/", after=token) as watch:
        assert isinstance(await watch.next(30), Reset)
        assert [(await watch.next(5)).key for _ in range(2)] == [b"a/1", b"a/2"]


def test_a_mirror_applies_resets_in_place_and_agrees_with_a_dict() -> None:
    """A copy for each page of a listing would make the load quadratic."""
    rng, feed, model = Random(1), PairFeed(mock.Mock(max_age=None), None), dict[bytes, bytes]()
    pairs, keys = feed.pairs, [bytes([number]) for number in range(1, 20)]
    for _ in range(300):
        start, end = rng.choice(keys), rng.choice([*keys, b""])
        values = {key: rng.choice([b"", b"v", b"w", None]) for key in rng.sample(keys, rng.randrange(8))}
        events = [Change(key, value, None, 0) for key, value in values.items()]
        if rng.random() < 0.3 and (not end or start < end):
            listed = [each for each in events if inside(each.key, start, end) and not each.is_deleted]
            values = {key: None for key in model if inside(key, start, end)}
            values |= {each.key: each.value for each in listed}
            events = feed._differences(Delivery(None, None, 0, [Reset(start, end, None, 0), *listed])).events
        model = {key: value for key, value in (model | values).items() if value is not None}
        feed._apply(events)
        assert feed.pairs is pairs and feed.count == len(model)
        assert {key: value for key, (value, _) in pairs.items()} == model
