"""Which commands share a round trip, and what a failure does to the commands that wait behind it."""

import asyncio
from math import ceil
from unittest import mock

import pytest

from shardkv.client.errors import OutcomeUnknown, Overloaded
from shardkv_addons.resp import key_queues
from shardkv_addons.resp.connection import BEHIND_UNKNOWN, MAX_BYTES_BEFORE_LOGIN
from tests.addons.resp.concurrency import spread
from tests.addons.resp.raw_client import encode_commands
from tests.addons.resp.simulated import (
    kind_of,
    multi,
    now,
    record_commits,
    slow_down,
    start_proxy,
    with_dead_group,
)
from tests.sim.world import in_world

in_one_group = in_world(groups=[1], shards=1, controllers=1, replicas=1)
in_two_groups = in_world(shards=1, controllers=1, replicas=1)
ADD = ["INCRBYFLOAT", "a", 1]


async def sleep_until(time):
    """Unlike a delay, an absolute time has no rounding error."""
    loop, woken = asyncio.get_running_loop(), asyncio.Event()
    loop.call_at(time, woken.set)
    await woken.wait()


# ---- Shared round trips


@in_one_group
async def test_a_transaction_reads_all_of_its_keys_in_one_round_trip(world):
    proxy = await start_proxy(world)
    slow_down(proxy, 0.1)
    began = now()
    replies = await proxy.connect().pipeline(multi(*(["GETSET", key, 1] for key in "abcde")))
    assert replies[-1] == [b"0", None, None, None, None]
    assert now() - began == pytest.approx(0.2, abs=0.05)  # The second round trip is the commit.


@in_one_group
async def test_a_command_with_too_many_keys_for_a_shared_transaction_runs_alone(world):
    proxy = await start_proxy(world)
    commits = record_commits(proxy)
    for other_keys, is_shared in ("bc", True), ("bcd", False):
        commits.clear()
        wide = multi(ADD, *(["GETSET", key, 1] for key in other_keys))
        with mock.patch.object(key_queues, "MAX_KEYS", 3):
            replies = await asyncio.gather(*(proxy.connect().pipeline(each) for each in ([ADD], wide, [ADD])))
        assert [kind_of(each[-1]) for each in replies] == ["OK"] * 3
        assert (len(commits) == 2) is is_shared
    assert await proxy.connect()("GET", "a") == b"6"


# ---- Behind a failure


@in_two_groups
async def test_an_unknown_outcome_rejects_the_rest_of_its_run_once(world):
    await spread(world)
    proxy = await start_proxy(world)
    client = proxy.connect()
    await client("PING")
    # Increments at different groups form one run, but are sent one at a time.
    increments = [["INCR", "a"], ["INCR", "z"], ["INCR", "a"]]
    with mock.patch.object(proxy.clerk, "do", side_effect=OutcomeUnknown("the reply was lost")):
        unknown, *others = await client.pipeline([*increments, ["GET", "a"]])
    assert "the reply was lost" in unknown and others == [f"-{BEHIND_UNKNOWN}"] * 3
    assert await client.pipeline(increments) == [1, 1, 2]


@in_two_groups
async def test_writes_behind_a_timeout_are_batched_unless_they_need_its_group(world):
    proxy = await with_dead_group(world)
    client = proxy.connect()
    await client("PING")
    with mock.patch.object(proxy.clerk, "commit_blind", wraps=proxy.clerk.commit_blind) as commit:
        replies = await client.pipeline([["GET", "z"], *(["SET", key, 1] for key in "abczde")])
    assert list(map(kind_of, replies)) == ["-UNAVAILABLE", "OK", "OK", "OK", "-UNAVAILABLE", "OK", "OK"]
    assert [len(call.args[0]) for call in commit.call_args_list] == [3, 2]


@in_two_groups
async def test_a_timeout_counts_from_the_arrival_behind_any_kind_of_work(world):
    proxy = await with_dead_group(world)
    operation, task, batch = [["GET", "z"]], [["MGET", "a", "z"]], [["GET", "z"]] * 2

    async def seconds_behind(commands):
        client = proxy.connect()
        await client("PING")
        client.connection.data_received(encode_commands(commands))
        await asyncio.sleep(2)
        arrived_at = now()
        client.connection.data_received(encode_commands([["MGET", "a", "z"]]))
        assert set(map(kind_of, await client.read(len(commands) + 1))) == {"-UNAVAILABLE"}
        return now() - arrived_at

    seconds = await asyncio.gather(*map(seconds_behind, (operation, task, batch)))
    assert seconds == pytest.approx([proxy.clerk.timeout] * 3, abs=0.15)


@in_one_group
async def test_a_refusal_counts_as_a_timeout_from_half_of_the_allowed_time(world):
    proxy = await start_proxy(world)
    client = proxy.connect()
    await client("PING")
    slow_down(proxy, 1.5)
    # The two commands behind the refusal need 3 s, which they lack if their 4 s count from their arrival.
    for seconds, last_kind in (1.99, "OK"), (2, "-UNAVAILABLE"), (2.01, "-UNAVAILABLE"):
        await sleep_until(ceil(now()) + 2)  # From a whole second, the 2 s are exact.

        async def refuse(*arguments, seconds=seconds):
            await asyncio.sleep(seconds)
            raise Overloaded("the group is busy", 1.0)

        with mock.patch.object(proxy.clerk, "atomically", refuse):
            replies = await client.pipeline([ADD, ["SET", "a", 1], ["GET", "a"]])
        assert list(map(kind_of, replies)) == ["-UNAVAILABLE", "OK", last_kind]


@in_one_group
async def test_data_may_arrive_after_a_pause_and_before_the_client_is_admitted(world):
    client = (await start_proxy(world)).connect()
    value = bytes(2 * MAX_BYTES_BEFORE_LOGIN)
    data = encode_commands([["SET", "a", value], ["GET", "a"]])
    client.connection.data_received(data[: len(value)])
    assert not client.is_reading
    client.connection.data_received(data[len(value) :])
    assert await client.read(2) == ["+OK", value] and client.is_reading
