"""No reply, event, row of the history or undo shows whether the proxy has combined independent commands."""

import asyncio
from collections import defaultdict
from itertools import batched, count
from random import Random

import pytest

from shardkv import UndoConflict
from shardkv.raft.protocol.space import Space
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.wire.kv.features import LEVEL, MIN_LEVEL
from shardkv.wire.kv.transactions import PREPARES
from tests.addons.resp.concurrency import alongside, spread
from tests.addons.resp.simulated import (
    intercept_commits,
    kind_of,
    multi,
    now,
    record_commits,
    start_proxy,
    watched,
    with_dead_group,
)
from tests.helpers.cases import cases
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
@pytest.mark.parametrize(("level", "retained"), [(LEVEL, "0/"), (MIN_LEVEL, "0/b")])
def test_a_pipeline_has_the_same_replies_events_and_history_as_its_commands_one_by_one(
    level, retained, mix, letters, seed
):
    rng = Random(seed)
    requests = [MIXES[mix](rng, list(letters)) for _ in range(60)]
    observations = []

    async def observe(world, batches):
        client, since = (await start(world, retained.encode())).connect(), await quiet_moment(world)

        async def send():
            return [reply for batch in batches for reply in await client.pipeline(batch)]

        replies, events = await watched(world, send())
        history = defaultdict(list)
        async for change in world.clerk().history(retained, since=since):
            history[change.key].append((change.previous, change.value))
        ttls = [round(await client("TTL", key), -2) for key in letters]
        observations.append((replies, events, history, ttls))

    for batches in requests, [[command for request in requests for command in request]]:
        with older_release(level):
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

    async def increment():
        began = now()
        await client.pipeline([["INCR", "b"], ["INCR", "z"]] * 600)
        assert 1200 / (now() - began) > 10_000

    _, events = await watched(world, increment())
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


@pytest.mark.parametrize("later", [["INCR", "b"], ["MSET", "b", 2, "c", 2]], ids=lambda command: command[0])
@in_two_groups
async def test_a_period_that_begins_between_the_votes_has_the_later_writes_of_each_key(world, *, later):
    proxy, clerk = await start(world), world.clerk()
    operation_router = proxy.clerk._core.operation_router
    route = operation_router.route

    def delay_second_vote(operation, *arguments):
        is_late = operation.kind in PREPARES and operation.key == b"0/z"
        asyncio.get_running_loop().call_later(0.4 if is_late else 0, route, operation, *arguments)

    operation_router.route = delay_second_vote
    before, commits = await quiet_moment(world), record_commits(proxy)
    await proxy.connect().pipeline([["GET", "a"], ["MSET", "b", 1, "z", 1], later, *[["GET", "b"]] * 8])
    await asyncio.sleep(1)
    assert len(commits) == 1
    since = max([change.time async for change in clerk.history("0/", since=before)]).timestamp() - 0.01
    changes = [change async for change in clerk.history("0/", since=since)]
    assert [change.value for change in changes if change.key == b"0/b"] == [b"1", b"2"]
    await clerk.undo("0/", since=since)
    assert await proxy.connect()("MGET", *"bcz") == [None] * 3


# ---- Groups that a pipeline only reads


@pytest.mark.parametrize("read", [["GET", "z"], ["MGET", "b", "z"], ["TTL", "z"]], ids=" ".join)
@in_two_groups
async def test_a_pipeline_that_writes_one_group_and_reads_a_full_one_keeps_its_rate(world, *, read):
    client = (await start(world, retained=None)).connect()
    await client("SET", "z", 1)
    world.set_space(await world.leader(2), Space.FULL)
    await asyncio.sleep(5)
    began, replies = now(), await client.pipeline([["INCR", "b"], read] * 500)
    assert replies[::2] == list(range(1, 501)) and set(map(kind_of, replies)) == {"OK"}
    assert len(replies) / (now() - began) > 5_000


@in_two_groups
async def test_a_group_that_dies_while_a_pipeline_reads_it_leaves_no_key_locked(world):
    proxy, victim = await start(world, retained=None), await world.leader(2)
    send = proxy.clerk._send

    def kill_and_commit(make, timeout):
        proxy.clerk._send = send
        world.kill(victim)
        return send(make, timeout)

    intercept_commits(proxy, kill_and_commit)
    _, *replies = await proxy.connect().pipeline([["GET", "a"], *[["INCR", "b"], ["GET", "z"]] * 4])
    assert replies[::2] == [1, 2, 3, 4] and set(map(kind_of, replies[1::2])) == {"-UNAVAILABLE"}
    assert await world.clerk().get("0/b", timeout=1) == b"4"


@in_two_groups
async def test_a_read_of_another_group_takes_effect_at_its_place_among_the_writes(world):
    """Each side writes its own key, and then reads the other. So at least one must see the other's write."""
    client, clerk = (await start(world, retained=None)).connect(), world.clerk()
    numbers, seen_by_clerk, seen_by_pipeline = count(1), {}, {}

    async def write_z_and_read_b():
        await clerk.put("0/z", str(z := next(numbers)))
        seen_by_clerk[z] = int(await clerk.get("0/b") or 0)

    async def write_b_and_read_z():
        began = now()
        for _ in range(20):
            replies = await client.pipeline([["INCR", "b"], ["GET", "z"]] * 20)
            seen_by_pipeline.update((b, int(z or 0)) for b, z in batched(replies, 2, strict=True))
        assert now() - began < 1  # The writer of `z` causes no conflicts.

    await alongside([write_z_and_read_b], write_b_and_read_z())
    for b, seen_z in seen_by_pipeline.items():
        assert seen_by_clerk.get(seen_z + 1, b) >= b


@in_two_groups
async def test_pipelines_that_each_read_the_group_that_the_other_writes_do_not_stall(world):
    proxies, began = [await start(world, retained=None), await start_proxy(world)], now()
    pipelines = [[["INCR", written], ["GET", read]] * 1000 for written, read in ("bz", "zb")]
    first, second = await asyncio.gather(
        *map(lambda proxy, each: proxy.connect().pipeline(each), proxies, pipelines)
    )
    assert first[::2] == second[::2] == list(range(1, 1001)) and now() - began < 2


# ---- Groups that are down or full


@pytest.mark.parametrize("fault", ["down", "low"])
@in_two_groups
async def test_each_set_of_a_pipeline_has_its_own_result_and_no_later_commit_spans_the_failed_group(
    world, *, fault
):
    proxy, victim = await start(world, retained=None), await world.leader(2)
    if fault == "down":
        await world.crash(victim)
    else:
        world.set_space(victim, Space.LOW)
    await asyncio.sleep(5)
    kinds = ["OK", "OK", "-UNAVAILABLE" if fault == "down" else "-OOM"] * 4
    for _ in range(2):
        commits = record_commits(proxy)
        replies = await proxy.connect().pipeline([["SET", key, 1] for key in "bcz" * 4])
        assert list(map(kind_of, replies)) == kinds
    assert commits and all(len(proxy.clerk.groups_of(body.keys)) == 1 for body in commits)


@in_two_groups
async def test_a_write_to_a_healthy_key_does_not_wait_for_a_transaction_that_needs_a_dead_group(world):
    proxy = await with_dead_group(world)
    await proxy.connect()("GET", "z")
    both = asyncio.ensure_future(proxy.connect()("MSET", "a", 1, "z", 1))
    await asyncio.sleep(0.001)
    began = now()
    assert await proxy.connect()("SET", "a", 2) == "+OK" and now() - began < 0.1
    assert "group 2 does not answer" in await both
