"""Watches whose polls stay open (partial replies), and whose watchers visit the leader."""

import asyncio
from collections import defaultdict
from dataclasses import replace
from random import Random
from unittest import mock

import pytest

from shardkv.client import Change, Synced
from shardkv.client.watches import manager
from shardkv.client.watches.leader_visit import BULK_CHANGES
from shardkv.server import watching
from shardkv.wire.kv.watches import unpack_poll
from tests.sim.world import in_world

in_one_group = in_world(groups=(1,), controllers=1, shards=2)
WARM_UP = 8  # So many changes begin the partial replies and the visit.


def partial_replies(world):
    return world.network.sent["partial replies"]


def polled(world):
    """The replicas at which polls wait."""
    return [process for process in world.of(1) if process.group.watches.polls]


async def followers(world):
    leader = await world.leader(1)
    return [process for process in world.of(1) if process is not leader]


async def watch_at(world, process, prefix="a"):
    """A clerk, and its watch that has begun at this replica."""
    clerk = world.clerk()
    await clerk.get("a")
    clerk._core._watches._first_replica = lambda *_: process.address
    events = clerk.watch(prefix, synced=True)
    while not isinstance(await events.next(), Synced):
        pass
    return clerk, events


async def put_singly(clerk, count, *watches):
    for number in range(count):
        await asyncio.sleep(0.02)
        await clerk.put("a", str(number))
        for events in watches:
            assert (await events.next(5)).value == b"%d" % number
    await asyncio.sleep(0.02)


@in_one_group
async def test_single_changes_need_few_polls_and_come_from_the_leader(world):
    home, _ = await followers(world)
    clerk, events = await watch_at(world, home)
    await asyncio.sleep(1)
    assert polled(world) == [home], "an idle watcher stays"
    await put_singly(clerk, 100, events)
    assert partial_replies(world) > 80 and polled(world) == [await world.leader(1)]


@in_one_group
async def test_a_watcher_of_bulk_changes_leaves_the_leader_for_good(world):
    home, _ = await followers(world)
    clerk, events = await watch_at(world, home)
    await put_singly(clerk, WARM_UP, events)
    assert polled(world) == [await world.leader(1)]
    for _ in range(manager.OPTIONS.max_partial_replies + 1):
        await asyncio.gather(*[clerk.put(f"a{number}", "") for number in range(BULK_CHANGES + 1)])
        for _ in range(BULK_CHANGES + 1):
            await events.next(5)
    await put_singly(clerk, 40, events)
    assert polled(world) == [home]


@in_one_group
async def test_a_leader_with_many_watchers_accepts_no_visit(world):
    leader, (home, _) = await world.leader(1), await followers(world)
    _, resident = await watch_at(world, leader, "b")
    clerk, events = await watch_at(world, home)
    with mock.patch.object(watching, "FEW_POLLS", 1):
        await put_singly(clerk, WARM_UP, events)
    assert home.group.watches.waiting == leader.group.watches.waiting == 1
    resident.close()


@in_one_group
async def test_a_visitor_whose_poll_is_replaced_still_leaves_a_crowded_leader(world):
    """Otherwise all mirrors would end up at the leader, because each probe replaces a poll."""
    leader, (home, _) = await world.leader(1), await followers(world)
    clerk, events = await watch_at(world, home)
    await put_singly(clerk, WARM_UP, events)
    assert polled(world) == [leader]
    with mock.patch.object(watching, "FEW_POLLS", 0):
        clerk._core._watches.interrupt_wait(1)
        await put_singly(clerk, WARM_UP, events)
    assert polled(world) == [home]


@in_one_group
async def test_a_visit_follows_the_leadership(world):
    leader, (home, other) = await world.leader(1), await followers(world)
    clerk, events = await watch_at(world, home)
    await put_singly(clerk, WARM_UP, events)
    leader.raft.node.transfer_leadership(other.replica)
    await put_singly(clerk, 80, events)  # One open poll ends at the former leader, and another at home.
    assert await world.leader(1) is other and polled(world) == [other]


@pytest.mark.parametrize("guess", ["home", "other follower", "none", "unreachable"])
def test_a_clerk_that_only_watches_finds_the_leader_after_a_wrong_guess(guess):
    @in_one_group
    async def scenario(world):
        home, other = await followers(world)
        clerk, events = await watch_at(world, home)
        address = {"home": home.address, "none": ""}.get(guess, other.address)
        clerk._core._router.leader(1, Random(0)).address = address
        if guess == "unreachable":
            link = world.host_of(clerk).name, address
            world.network.may_connect = lambda *ends: ends != link
        await put_singly(world.clerk(), 40, events)
        assert polled(world) == [await world.leader(1)]

    scenario()


@in_one_group
async def test_a_watcher_does_not_wait_for_a_leader_that_it_cannot_reach(world):
    leader, (home, _) = await world.leader(1), await followers(world)
    clerk, events = await watch_at(world, home)
    link = world.host_of(clerk).name, leader.address
    world.network.may_connect = lambda *ends: ends != link
    began = asyncio.get_running_loop().time()
    await put_singly(world.clerk(), WARM_UP, events)
    assert asyncio.get_running_loop().time() - began < 1


@in_one_group
async def test_without_partial_replies_there_is_no_visit(world):
    """A replica of the previous release ignores both fields."""
    home, _ = await followers(world)
    clerk, events = await watch_at(world, home)
    with mock.patch.object(watching, "unpack_poll", unpack_without_new_fields):
        await put_singly(clerk, WARM_UP, events)
    assert not partial_replies(world) and polled(world) == [home]


def unpack_without_new_fields(data):
    return unpack_poll(data)._replace(max_partial_replies=0, is_visit=False)


@in_one_group
async def test_a_closed_watch_gets_few_further_replies(world):
    clerk, events = await watch_at(world, await world.leader(1))
    await put_singly(clerk, 1, events)
    events.close()
    await put_singly(clerk, 2)
    assert not polled(world)


@in_one_group
async def test_a_full_buffer_pauses_an_open_poll(world):
    clerk, events = await watch_at(world, await world.leader(1))
    await put_singly(clerk, 2 * WARM_UP, events)
    limit = events._feed.buffer._size + 500
    with mock.patch.object(manager, "OPTIONS", replace(manager.OPTIONS, max_buffered_bytes=limit)):
        await put_singly(clerk, 10)
        assert events._feed.buffer._size < limit + 250
        assert [(await events.next(5)).value for _ in range(10)] == [b"%d" % number for number in range(10)]


@in_one_group
async def test_a_malformed_partial_reply_loses_no_change(world):
    clerk, events = await watch_at(world, await world.leader(1))
    await put_singly(clerk, WARM_UP, events)
    with mock.patch.object(manager, "unpack_updates", return_value=[]):
        await clerk.put("a", "hidden")
        await asyncio.sleep(0.02)
    await clerk.put("a", "next")
    assert [(await events.next(5)).value for _ in range(2)] == [b"hidden", b"next"]


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(2))
@in_world(groups=(1, 2), controllers=1, shards=4)
async def test_open_polls_bring_the_changes_of_plain_ones_and_mirrors_see_whole_transactions(world, *, seed):
    keys = "0/a", "m", "z"

    rng, writer, pushed, plain = Random(seed), world.clerk(), world.clerk(), world.clerk()
    await plain.get("a")
    poll = plain._core._watches._poll
    plain._core._watches._poll = lambda address, request: poll(address, request._replace(max_partial_replies=0))
    mirror, states = await world.clerk().mirror(""), set()
    seen = defaultdict(list), defaultdict(list)

    async def collect(clerk, values):
        """Each watch resumes from the last token of the one before."""
        token = None
        while True:
            async with clerk.watch("", after=token) as events:
                for _ in range(50):
                    event = await events.next()
                    token = event.token
                    if isinstance(event, Change):
                        values[event.key].append((event.value, event.version))

    def look():
        states.add(tuple(mirror.get(key) for key in keys))

    tasks = [asyncio.create_task(each) for each in map(collect, (pushed, plain), seen)]
    tasks.append(asyncio.create_task(mirror.wait(look, 1000)))
    await asyncio.sleep(1)
    world.network.faults.long_delay = 0.1
    for number in range(100):
        transaction = writer.atomic()
        for key in keys:
            transaction.put(key, str(number))
        await transaction.commit()
        await asyncio.sleep(rng.uniform(0, 0.03))
        if number == 40:
            shard = rng.choice(writer._core._router.config.in_order)
            tasks.append(asyncio.create_task(world.move(shard.id, 3 - shard.gid)))
        if number == 70:
            await world.restart(await world.leader(1))
    await asyncio.sleep(5)
    for task in tasks:
        task.cancel()
    assert seen[0] == seen[1] and [len(values) for values in seen[0].values()] == [100] * len(keys)
    assert all(len(set(state)) == 1 for state in states) and (b"99",) * len(keys) in states
    assert partial_replies(world) > 100
