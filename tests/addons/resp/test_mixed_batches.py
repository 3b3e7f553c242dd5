"""Pipelined commands of different kinds share transactions, and still behave as if each ran alone."""

import asyncio
from itertools import count
from unittest import mock

import pytest

from shardkv.client.errors import OutcomeUnknown, OutOfSpace
from shardkv_addons.resp import mixed_batch
from shardkv_addons.resp.connection import BEHIND_UNKNOWN
from tests.addons.resp.concurrency import alongside, spread
from tests.addons.resp.simulated import (
    count_bytes_read,
    intercept_commits,
    kind_of,
    multi,
    now,
    record_commits,
    start_proxy,
    with_dead_group,
)
from tests.helpers.cases import cases
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

in_two_groups = in_world(shards=1, controllers=1, replicas=1)
# Each mix has its commands for one key, and their replies in the key's first round.
MIXES = {
    "rate limit": lambda key: ([["INCR", key], ["EXPIRE", key, 3600, "NX"]], [1, 1]),
    "writes": lambda key: (
        [["INCR", key], ["APPEND", key, "0"], ["DEL", key, "none"], ["ECHO", 1]],
        [1, 2, 1, b"1"],
    ),
    "reads": lambda key: ([["TTL", key], ["MGET", key, "a"], ["PING"]], [-2, [None, b"0"], "+PONG"]),
    "cache": lambda key: ([["GET", key], ["SET", key, 1, "EX", 9], ["TTL", key]], [None, "+OK", 9]),
    "taken lock": lambda key: ([["SETNX", key, 1], ["SETNX", key, 2], ["ECHO", 1]], [1, 0, b"1"]),
    "transactions": lambda key: (multi(["INCR", key], ["GET", key]), ["+OK", "+QUEUED", "+QUEUED", [1, b"1"]]),
}


async def connect(world):
    await spread(world)
    proxy = await start_proxy(world)
    client = proxy.connect()
    await client("MGET", "a", "z")
    return proxy, client


@pytest.mark.parametrize("letters", cases(["bz", "b"], fast=1))
@pytest.mark.parametrize("mix", MIXES)
@in_two_groups
async def test_one_connection_gets_10000_mixed_commands_a_second(world, *, mix, letters):
    _, client = await connect(world)
    parts = [MIXES[mix](f"{letters[number % len(letters)]}{number}") for number in range(600)]
    commands, began = [command for part, _ in parts for command in part], now()
    assert await client.pipeline(commands) == [reply for _, replies in parts for reply in replies]
    assert len(commands) / (now() - began) > 10_000


@in_two_groups
async def test_an_error_undoes_only_its_own_command_or_transaction(world):
    proxy, client = await connect(world)
    commits = record_commits(proxy)
    failing = [["INCR", "b"], ["RENAME", "none", "a"], *multi(["INCR", "a"], ["INCR", "b"])]
    replies = await client.pipeline([["SET", "b", "text"], *[*failing, ["INCR", "a"]] * 3])
    kinds = ["-ERR", "-ERR", "OK", "OK", "OK", "-EXECABORT", "OK"]
    assert list(map(kind_of, replies[1:])) == kinds * 3 and replies[7::7] == [1, 2, 3] and len(commits) == 1


@pytest.mark.parametrize("is_changed", [False, True])
@in_two_groups
async def test_a_watch_protects_the_first_transaction_of_a_long_pipeline_and_no_other(world, *, is_changed):
    proxy, client = await connect(world)
    await client("WATCH", "h")
    if is_changed:
        await proxy.connect()("SET", "h", 1)
    replies = await client.pipeline([*[["GET", "a"], ["INCR", "b"]] * 5, *multi(["INCR", "a"]) * 10])
    counts = [[number] for number in range(1, 11)]
    assert replies[12::3] == (["*-1", *counts[:-1]] if is_changed else counts)


@in_two_groups
async def test_a_rejected_batch_fails_only_the_command_that_is_rejected_alone(world):
    proxy, client = await connect(world)
    send = proxy.clerk._send

    async def enforce_quota(make, timeout):
        if any(key == b"0/full" for _, key, _ in make.args[0].writes):
            raise OutOfSpace("the quota is used up")
        return await send(make, timeout)

    intercept_commits(proxy, enforce_quota)
    pairs = [["INCR", "a"], ["GET", "a"]] * 5
    replies = await client.pipeline([*pairs, ["MSET", "full", 1], *pairs])
    assert list(map(kind_of, replies)) == [*["OK"] * 10, "-OOM", *["OK"] * 10] and replies[-1] == b"10"


@in_two_groups
async def test_a_dead_group_fails_only_its_own_commands_and_locks_no_key(world):
    client = (await with_dead_group(world)).connect()
    await client("PING")
    for at_dead_group in ["GET", "z"], ["SET", "z", 2]:
        began, pairs = now(), [["INCR", "h"], ["GET", "a"]] * 10
        replies = await client.pipeline([*pairs, at_dead_group, *pairs])
        assert list(map(kind_of, replies)) == [*["OK"] * 20, "-UNAVAILABLE", *["OK"] * 20]
        assert now() - began < 4.9
    assert await client("GET", "h") == b"40"


@in_two_groups
async def test_an_ailing_group_leaves_the_commands_of_the_others_in_one_batch(world):
    proxy, client = await connect(world)
    proxy.clerk.ailing_groups = lambda: {2}
    commits = record_commits(proxy)
    await client.pipeline([["INCR", "h"], ["GET", "a"]] * 10)
    assert len(commits) == 1 and await client("GET", "h") == b"10"


@in_two_groups
async def test_a_batch_with_an_unknown_outcome_is_not_repeated(world):
    proxy, client = await connect(world)
    send = proxy.clerk._send

    async def lose_reply(make, timeout):
        await send(make, timeout)
        raise OutcomeUnknown("the reply was lost")

    intercept_commits(proxy, lose_reply)
    *replies, behind = await client.pipeline([*[["INCR", "a"], ["GET", "a"], ["PING"]] * 4, ["DBSIZE"]])
    assert list(map(kind_of, replies)) == ["-UNKNOWN", "-UNAVAILABLE", "OK"] * 4
    assert behind == f"-{BEHIND_UNKNOWN}" and await world.clerk().get("0/a") == b"4"


@pytest.mark.parametrize("pairs", [5, 200], ids=["short", "long"])
@in_two_groups
async def test_pipelines_of_several_proxies_count_exactly_on_a_hot_key_and_never_fail(world, *, pairs):
    await spread(world)
    proxies, counts = [await start_proxy(world) for _ in range(3)], []

    async def count_once():
        counts.append(await proxies[2].connect()("INCR", "a"))

    async def repeat(client):
        await client("PING")
        for _ in range(3):
            replies = await client.pipeline([["INCR", "a"], ["EXPIRE", "a", 3600, "NX"]] * pairs)
            assert replies[::2] == sorted(replies[::2]) and set(replies[1::2]) <= {0, 1}
            counts.extend(replies[::2])

    began = now()
    await alongside([count_once], asyncio.gather(*(repeat(each.connect()) for each in proxies[:2] * 2)))
    assert sorted(counts) == list(range(1, len(counts) + 1))
    assert pairs < mixed_batch.MIN_UNITS_FOR_GRANT or 4 * 3 * 2 * pairs / (now() - began) > 10_000


@in_two_groups
async def test_other_clients_observe_a_mixed_pipeline_in_order(world):
    _, writer = await connect(world)
    reader, rounds, seen = (await start_proxy(world)).connect(), count(1), set()
    keys = [f"{letter}{number}" for number in range(5) for letter in "bz"]

    async def advance():
        replies = await writer.pipeline([each for key in keys for each in (["INCR", key], ["GET", key])])
        assert set(replies[::2]) == {next(rounds)}

    async def check():
        replies = await reader.pipeline([each for key in keys[::-1] for each in (["GET", key], ["TTL", key])])
        numbers = [int(reply or 0) for reply in replies[::2]]
        assert numbers == sorted(numbers)
        seen.add(numbers[0])

    async def move():
        await asyncio.sleep(0.3)
        await world.move(1, 2)
        await asyncio.sleep(0.5)

    await alongside([advance, check], move())
    assert len(seen) > 5


@in_world(groups=[1], shards=1, controllers=1, replicas=1)
async def test_a_pipeline_reads_few_of_the_large_values_that_plain_commands_would_not_read(world):
    proxy, keys = await start_proxy(world), [f"b{number}" for number in range(60)]
    client = proxy.connect()
    await client.pipeline([["SET", key, bytes(200_000)] for key in keys])
    sizes = count_bytes_read(proxy)
    replies = await client.pipeline([each for key in keys for each in (["EXISTS", key], ["DEL", key])])
    assert replies == [1] * 120 and sum(sizes) < 30 * 200_000


@in_world(groups=[1], shards=1, controllers=1, replicas=1)
async def test_commands_that_are_too_wide_for_a_batch_are_not_planned_again_and_again(world):
    client = (await start_proxy(world)).connect()
    keys = mixed_batch.MAX_KEYS // (mixed_batch.MIN_UNITS - 1)
    commands = [["MGET", *(f"b{number}/{at}" for at in range(keys))] for number in range(30)]
    with mock.patch.object(mixed_batch, "work_of", wraps=mixed_batch.work_of) as work_of:
        assert await client.pipeline(commands) == [[None] * keys] * len(commands)
    assert work_of.call_count < 1.5 * len(commands)
