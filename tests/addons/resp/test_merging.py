"""Below the level of separate writes, commands share a commit only if nobody can tell. Delete in 0.20."""

import asyncio
from unittest import mock

import pytest

from shardkv import PermissionDenied
from shardkv.client._async.transactions import LEVEL_RETRY_SECONDS
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.wire.kv.features import LEVEL, Feature
from shardkv.wire.kv.transactions import fingerprint_of_entry
from shardkv_addons.resp import speculation
from tests.addons.resp.concurrency import spread
from tests.addons.resp.simulated import kind_of, multi, now, record_commits, start_proxy, watched
from tests.sim import loop
from tests.sim.nodes.machine import older_release
from tests.sim.processes import CONTROLLER
from tests.sim.world import in_world

in_two_groups = in_world(shards=1, controllers=1, replicas=1)
below_the_level = older_release(Feature.SEPARATE_WRITES.level - 1)
KEYS = [f"{letter}{number}" for number in range(500) for letter in "bz"]


async def start(world):
    await spread(world)
    proxy = await start_proxy(world)
    await proxy.connect()("MGET", "a", "z")
    return proxy


def numbers(first, last):
    return [b"%d" % number for number in range(first, last + 1)]


@pytest.mark.parametrize(
    "commands",
    [
        pytest.param([["SET", key, 1] for key in KEYS], id="sets"),
        pytest.param([["INCR", "b"]] * 1000, id="one counter"),
        pytest.param([each for key in KEYS for each in (["INCR", key], ["EXPIRE", key, 99, "NX"])], id="mixed"),
    ],
)
@below_the_level
@in_two_groups
async def test_a_pipeline_keeps_its_rate_and_delivers_each_write(world, *, commands):
    client = (await start(world)).connect()

    async def send():
        began = now()
        assert set(map(kind_of, await client.pipeline(commands))) == {"OK"}
        assert len(commands) / (now() - began) > 10_000

    _, events = await watched(world, send())
    assert sum(map(len, events.values())) == 1000


@pytest.mark.parametrize("other", [None, "c", "z"])
@pytest.mark.parametrize("proxy_count", [1, 2])
@below_the_level
@in_two_groups
async def test_a_watch_delivers_each_write_of_connections_that_wait_for_one_key(world, *, proxy_count, other):
    proxies = [await start(world), await start_proxy(world)][:proxy_count]
    own_writes = [["SET", other, 1]] if other else []

    async def swap(number):
        client = proxies[number % proxy_count].connect()
        return (await client.pipeline(multi(["GETSET", "a", number], *own_writes)))[-1][0]

    async def crowd():
        began, previous = now(), await asyncio.gather(*map(swap, range(1, 301)))
        assert other == "z" or 300 / (now() - began) > 2_000
        return previous

    previous, events = await watched(world, crowd())
    values = events[b"0/a"]
    assert sorted(values, key=int) == numbers(1, 300)
    assert [previous[int(value) - 1] for value in values] == [b"0", *values[:-1]]


@below_the_level
@in_two_groups
async def test_waiting_commands_that_read_a_ttl_set_it_once_and_keep_their_rate(world):
    proxy = await start(world)
    commands = multi(["INCR", "b"], ["EXPIRE", "b", 99, "NX"])
    began, replies = now(), await asyncio.gather(*(proxy.connect().pipeline(commands) for _ in range(300)))
    assert sorted(reply[-1] for reply in replies) == [[1, 1], *([count, 0] for count in range(2, 301))]
    assert 300 / (now() - began) > 2_000


@pytest.mark.parametrize("is_mixed", [False, True])
@pytest.mark.parametrize("has_controller", [True, False])
@below_the_level
@in_two_groups
async def test_undo_takes_no_pipeline_for_a_transaction_even_under_a_new_rule(
    world, *, has_controller, is_mixed
):
    client, clerk, keys = (await start(world)).connect(), world.clerk(), ["c1", "c2", "c3", "c4"]
    await client.pipeline([["SET", key, "right"] for key in keys])
    rule = pb.Retention(prefixes=[b"0/c"], minutes=60, max_bytes=1 << 30)
    await world.controller.admin(pb.AdminRequest(retain=rule), 60)
    await asyncio.sleep(2)
    since, controller = world.start_ms / 1000 + loop.world_time(), await world.leader(CONTROLLER)
    if not has_controller:
        await world.crash(controller)
    await asyncio.sleep(2)
    reads = [["GET", "a"]] if is_mixed else []
    await client.pipeline(
        [each for key in keys for each in (*reads, ["SET", key, "wrong"], ["SET", "b" + key, 1])]
    )
    if not has_controller:
        await world.start(controller)
    await asyncio.sleep(1)
    await clerk.undo("0/c", since=since)
    assert await client("MGET", *keys) == [b"right"] * 4


def test_commands_share_any_commit_again_once_the_level_has_risen():
    @in_world(groups=(), shards=1, controllers=1, replicas=1)
    async def scenario(world):
        with older_release(Feature.SEPARATE_WRITES.level - 1):
            await world.join(1, 2)
            await world.settle()
            proxy = await start(world)
            await proxy.connect().pipeline([["INCR", "b"], ["INCR", "z"]] * 10)
        for gid in 1, 2:
            await world._dialer.call((await world.leader(gid)).address, "kv.raise_level", b"%d" % LEVEL, 5.0)
        await asyncio.sleep(LEVEL_RETRY_SECONDS)
        commits = record_commits(proxy)
        _, events = await watched(world, proxy.connect().pipeline([["INCR", "b"], ["INCR", "z"]] * 10))
        assert events == {b"0/b": numbers(11, 20), b"0/z": numbers(11, 20)} and len(commits) == 1

    scenario()


@pytest.mark.parametrize("is_old", [False, True])
@in_two_groups
async def test_only_a_denial_of_the_format_counts_as_a_sign_of_an_old_group(world, *, is_old):
    proxy = await start(world)
    send = proxy.clerk._send_or_withdraw

    async def deny(make, timeout):
        if make.args[0].has_marks if is_old else b"0/b" in make.args[0].keys:
            raise PermissionDenied("no")
        return await send(make, timeout)

    with mock.patch.object(proxy.clerk, "_send_or_withdraw", deny):
        assert await proxy.connect().pipeline([["PING"], ["SET", "b", 1], ["SET", "z", 1]]) == [
            "+PONG",
            "+OK",
            "+OK",
        ]
    assert proxy.clerk.merging.is_needed == is_old


@below_the_level
@in_two_groups
async def test_speculation_hashes_a_large_value_only_for_the_commands_that_it_has_room_for(world):
    proxy, size, count = await start(world), 500_000, 60
    await proxy.connect().pipeline([["SET", "b", 1], ["SET", "z", 1]])
    await proxy.connect()("SET", "a", b"x" * size)
    with mock.patch.object(speculation, "fingerprint_of_entry", wraps=fingerprint_of_entry) as hashing:
        replies = await asyncio.gather(*(proxy.connect()("SETRANGE", "a", at, "y") for at in range(count)))
    assert replies == [size] * count and 0 < hashing.call_count <= count


@below_the_level
@in_world(groups=[1], shards=1, controllers=1)
async def test_waiting_commands_share_commits_if_they_only_renew_the_ttl_of_their_common_key(world):
    proxy = await start_proxy(world)
    world.network.distance = lambda source, target: 0.005
    requests = [
        multi(["GETEX", "a", "EX", 100], *(["SET", f"b{number}-{key}", 1] for key in range(20)))
        for number in range(500)
    ]
    replies = await asyncio.gather(*(proxy.connect().pipeline(request) for request in requests))
    assert [reply[-1] for reply in replies] == [[b"0", *["+OK"] * 20]] * 500
