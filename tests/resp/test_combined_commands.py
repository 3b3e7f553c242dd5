"""No event, row of the history or undo shows whether the proxy has combined independent commands."""

import asyncio
from collections import defaultdict
from random import Random

import pytest

from shardkv import Change, Synced, UndoConflict
from shardkv.resp.clerk import LEVEL_RETRY_SECONDS
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.wire.kv.features import LEVEL, Feature
from tests.helpers.cases import cases
from tests.resp.concurrency import spread
from tests.resp.simulated import kind_of, multi, now, record_commits, start_proxy
from tests.sim import loop
from tests.sim.nodes.machine import older_release
from tests.sim.world import in_world

in_two_groups = in_world(shards=1, controllers=1, replicas=1)


async def start(world, retained=b"0/"):
    await spread(world)
    proxy = await start_proxy(world)
    if retained:
        rule = pb.Retention(prefixes=[retained], minutes=60, max_bytes=1 << 30)
        await world.controller.admin(pb.AdminRequest(retain=rule), 60)
        await asyncio.sleep(5)
    await proxy.connect()("MGET", "a", "z")
    return proxy


async def quiet_moment(world):
    await asyncio.sleep(3)
    moment = world.start_ms / 1000 + loop.world_time()
    await asyncio.sleep(3)
    return moment


async def watched(world, scenario):
    """The scenario's result, and the values that a watch has delivered for each key meanwhile."""
    clerk, values = world.clerk(), defaultdict(list)
    async with clerk.watch("0/", synced=True, reset=False) as events:
        while not isinstance(await events.next(timeout=30), Synced):
            pass
        result = await scenario
        await asyncio.sleep(1)
        await asyncio.gather(clerk.put("0/!", "end"), clerk.put("0/~", "end"))
        while not (values[b"0/!"] and values[b"0/~"]):
            if isinstance(event := await events.next(timeout=30), Change):
                values[event.key].append(event.value)
    return result, {key: each for key, each in values.items() if each != [b"end"]}


def draw_write(rng, keys):
    key, value = rng.choice(keys), rng.randrange(3)
    return rng.choice(
        [
            ["SET", key, value],
            ["SET", key, value, "EX", rng.choice([1000, 2000])],
            ["INCR", key],
            ["DEL", key],
            ["EXPIRE", key, rng.choice([3000, 4000])],
        ]
    )


def draw_request(rng, keys):
    key, other = rng.sample(keys, 2)
    if rng.random() < 0.5:
        return [draw_write(rng, keys)]
    return rng.choice(
        [
            [["GET", key]],
            [["GETSET", key, 7]],
            [["SET", key, 8, "KEEPTTL"]],
            [["SETNX", key, 9]],
            [["PERSIST", key]],
            [["APPEND", key, ""]],
            [["MSET", key, 5, other, 6]],
            [["RENAME", key, other]],
            multi(["GETSET", key, 1], ["INCR", key], ["SET", other, 2]),
        ]
    )


MIXES = {
    "sets": lambda rng, keys: [["SET", rng.choice(keys), rng.randrange(3)]],
    "blind writes": lambda rng, keys: [draw_write(rng, keys)],
    "all kinds": draw_request,
}


@pytest.mark.parametrize("seed", cases(range(5), fast=1))
@pytest.mark.parametrize("letters", ["bch", "bhz"])
@pytest.mark.parametrize("mix", MIXES)
def test_a_pipeline_has_the_same_replies_events_and_history_as_its_commands_one_by_one(mix, letters, seed):
    rng = Random(seed)
    requests = [MIXES[mix](rng, list(letters)) for _ in range(60)]
    observations = []

    async def observe(world, batches):
        client, since = (await start(world)).connect(), await quiet_moment(world)

        async def send():
            return [reply for batch in batches for reply in await client.pipeline(batch)]

        replies, events = await watched(world, send())
        history = defaultdict(list)
        async for change in world.clerk().history("0/", since=since):
            history[change.key].append((change.previous, change.value))
        ttls = [round(await client("TTL", key), -2) for key in letters]
        observations.append((replies, events, history, ttls))

    for batches in requests, [[command for request in requests for command in request]]:
        in_two_groups(lambda world, batches=batches: observe(world, batches))()
    assert observations[0] == observations[1]


@in_two_groups
async def test_a_watch_delivers_each_write_of_connections_that_wait_for_one_key(world):
    proxy = await start(world, retained=None)
    commits = record_commits(proxy)

    async def crowd():
        await asyncio.gather(*(proxy.connect()("GETSET", "a", number) for number in range(300)))

    _, events = await watched(world, crowd())
    assert events == {b"0/a": [b"%d" % number for number in range(300)]} and len(commits) == 3


@in_two_groups
async def test_a_long_pipeline_on_two_keys_shares_commits_and_delivers_each_write(world):
    client = (await start(world, retained=None)).connect()

    async def count():
        began = now()
        await client.pipeline([["INCR", "b"], ["INCR", "z"]] * 600)
        assert 1200 / (now() - began) > 10_000

    _, events = await watched(world, count())
    assert events[b"0/b"] == events[b"0/z"] == [b"%d" % number for number in range(1, 601)]


@pytest.mark.parametrize("outside", ["b", "z"])
@pytest.mark.parametrize("kind", ["sets", "mixed", "transaction"])
def test_undo_takes_only_a_transaction_for_a_transaction(kind, outside):
    keys = [f"c{number}" for number in range(4)]

    @in_two_groups
    async def scenario(world):
        proxy, clerk = await start(world, retained=b"0/c"), world.clerk()
        await proxy.connect().pipeline([["SET", key, "right"] for key in keys])
        since, commits = await quiet_moment(world), record_commits(proxy)
        commands = [each for key in keys for each in (["SET", key, "wrong"], ["SET", outside, 1])]
        if kind != "sets":
            commands = [["GET", keys[0]], ["INCR", outside], ["GET", "a"], *commands, ["EXPIRE", keys[0], 1000]]
        if kind == "transaction":
            commands += multi(["SET", keys[1], "wrong"], ["INCR", outside])
        assert set(map(kind_of, await proxy.connect().pipeline(commands))) == {"OK"} and len(commits) == 1
        await asyncio.sleep(1)
        if kind == "transaction":
            with pytest.raises(UndoConflict):
                await clerk.undo("0/c", since=since)
        else:
            await clerk.undo("0/c", since=since)
            assert await proxy.connect().pipeline([["MGET", *keys], ["TTL", keys[0]]]) == [[b"right"] * 4, -1]

    scenario()


def test_groups_of_the_previous_level_take_pipelines_at_full_speed_until_they_rise():
    async def scenario(world):
        with older_release(Feature.SEPARATE_WRITES.level - 1):
            await world.join(1, 2)
            await world.settle()
            client = (await start(world, retained=None)).connect()
            for keys in "bc", "bz":
                began = now()
                replies = await client.pipeline([["INCR", key] for key in keys] * 500)
                assert len(replies) / (now() - began) > 10_000
            assert await client("MGET", *"bcz") == [b"1000", b"500", b"500"]
        for gid in 1, 2:
            await world._dialer.call((await world.leader(gid)).address, "kv.raise_level", b"%d" % LEVEL, 5.0)
        await asyncio.sleep(LEVEL_RETRY_SECONDS)
        _, events = await watched(world, client.pipeline([["SET", "b", 1], ["SET", "b", 2]]))
        assert events == {b"0/b": [b"1", b"2"]}

    in_world(groups=(), shards=1, controllers=1, replicas=1)(scenario)()
