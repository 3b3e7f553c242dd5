"""WATCH loops and polling locks on one key keep their rate in a crowd, at no cost to other clients."""

import asyncio

import pytest

from shardkv_addons.resp.lock_polls import (
    MEMORY_SECONDS,
    MIN_CROWD,
    POLL_INTERVAL_SECONDS,
    SEND_INTERVAL_SECONDS,
    LockPolls,
)
from shardkv_addons.resp.watch_queues import GRANT_SECONDS, WatchGrants
from tests.addons.resp.raw_client import encode_commands
from tests.addons.resp.simulated import multi, now, start_proxy
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

ONE_REPLICA = {"groups": [1], "shards": 1, "controllers": 1, "replicas": 1}
PROMPT_SECONDS = GRANT_SECONDS / 2


def count_operations(proxy):
    return sum(proxy.clerk.answered_by_group().values())


async def seconds_of(call):
    began = now()
    await call
    return now() - began


async def increment(client):
    while True:
        _, number = await client.pipeline([["WATCH", "a"], ["GET", "a"]])
        if (await client.pipeline(multi(["SET", "a", int(number) + 1])))[-1] == ["+OK"]:
            return


async def after_conflict(proxy, written="a"):
    """A connection whose EXEC has failed because of the key `a`."""
    client = proxy.connect()
    await client("WATCH", "a")
    await proxy.connect()("INCR", "a")
    assert (await client.pipeline(multi(["SET", written, 1])))[-1] != ["+OK"]
    return client


@in_world(**ONE_REPLICA)
async def test_a_crowd_of_watch_loops_wastes_only_its_first_attempts(world):
    proxy = await start_proxy(world)
    before = count_operations(proxy)
    await asyncio.gather(*(increment(proxy.connect()) for _ in range(100)))
    assert count_operations(proxy) - before <= 100 * 2 * 3
    assert await proxy.connect()("GET", "a") == b"100" and not proxy.clerk.watch_queues


@in_world(**ONE_REPLICA)
async def test_watch_loops_whose_grants_come_too_late_lose_no_update_and_send_no_commit(world):
    proxy = await start_proxy(world)
    world.network.distance = lambda source, target: 0.005
    proxy.clerk.timeout = 0.5
    sent, send = [], proxy.clerk._send
    proxy.clerk._send = lambda *arguments: sent.append(1) or send(*arguments)
    await asyncio.gather(*(increment(proxy.connect()) for _ in range(40)))
    assert await proxy.connect()("GET", "a") == b"40" and len(sent) < 2 * 40


@in_world(**ONE_REPLICA)
async def test_a_watch_whose_grant_comes_too_late_commits_if_its_key_has_not_changed(world):
    proxy = await start_proxy(world)
    *idle, last = [await after_conflict(proxy) for _ in range(8)]
    proxy.clerk.timeout = 4 * GRANT_SECONDS
    await asyncio.gather(*(client("WATCH", "a") for client in [*idle, last]))
    assert (await last.pipeline(multi(["SET", "a", 0])))[-1] == ["+OK"]


@in_world(**ONE_REPLICA)
async def test_an_idle_watcher_delays_others_only_after_a_conflict_and_only_once(world):
    proxy = await start_proxy(world)
    idle, other = await after_conflict(proxy), await after_conflict(proxy)
    await proxy.connect()("WATCH", "a")
    assert await seconds_of(increment(other)) < PROMPT_SECONDS
    await idle("WATCH", "a")
    assert await seconds_of(increment(proxy.connect())) < PROMPT_SECONDS
    assert PROMPT_SECONDS < await seconds_of(increment(other)) < GRANT_SECONDS + PROMPT_SECONDS
    await idle.pipeline([["UNWATCH"], ["WATCH", "a"]])
    assert await seconds_of(increment(other)) < PROMPT_SECONDS


@in_world(**ONE_REPLICA)
async def test_a_grant_ends_with_unwatch_and_with_its_connection(world):
    proxy = await start_proxy(world)
    first, second, third, last = [await after_conflict(proxy) for _ in range(4)]
    await first("WATCH", "a")
    for client in second, third:
        client.connection.data_received(encode_commands([["WATCH", "a"]]))
    await first("UNWATCH")
    for client in third, second:
        client.inbound.close_reason = "evicted"
        client.connection.connection_lost(None)
    assert await seconds_of(increment(last)) < PROMPT_SECONDS and not proxy.clerk.watch_queues


@in_virtual_time
async def test_a_watch_that_is_repeated_after_a_failed_read_does_not_wait_for_its_own_grant():
    queues, grants = {}, WatchGrants()
    grants.on_exec([b"a"])
    await grants.take(queues, [b"a"], 1.0)
    assert await seconds_of(grants.take(queues, [b"a"], 1.0)) < PROMPT_SECONDS


@in_virtual_time
async def test_a_watch_that_has_given_up_leaves_its_line():
    queues, holder, waiter = {}, WatchGrants(), WatchGrants()
    for grants in holder, waiter:
        grants.on_exec([b"a"])
        await grants.take(queues, [b"a"], GRANT_SECONDS / 2)
    assert holder.has_grant and not waiter.has_grant and not queues[b"a"].waiters


@in_world(**ONE_REPLICA)
async def test_clients_do_not_queue_for_a_key_that_they_only_watch(world):
    proxy = await start_proxy(world)
    clients = [await after_conflict(proxy, f"own{number}") for number in range(2)]
    assert await seconds_of(asyncio.gather(*(client("WATCH", "a") for client in clients))) < PROMPT_SECONDS


async def poll_three_times(proxy, token_of):
    """Let a crowd fail to set the key `a`, and return the seconds that this takes."""

    async def poll(client, number):
        for attempt in range(3):
            assert await client("SET", "a", token_of(number, attempt), "NX", "EX", 30) is None

    return await seconds_of(asyncio.gather(*(poll(proxy.connect(), number) for number in range(MIN_CROWD))))


@in_world(**ONE_REPLICA)
async def test_only_a_crowd_that_repeats_its_own_tokens_is_paced(world):
    proxy = await start_proxy(world)
    assert await poll_three_times(proxy, lambda number, attempt: "same") < PROMPT_SECONDS
    assert await poll_three_times(proxy, lambda number, attempt: f"{number}-{attempt}") < PROMPT_SECONDS
    assert await poll_three_times(proxy, lambda number, attempt: number) > MIN_CROWD * POLL_INTERVAL_SECONDS


@in_world(**ONE_REPLICA)
async def test_a_delayed_poll_delays_no_later_command_of_its_connection(world):
    proxy = await start_proxy(world)
    proxy.clerk.lock_polls.delay_of = lambda *arguments: 1.0
    proxy.clerk.lock_polls.on_failure(b"0/a", b"", now())
    client, began = proxy.connect(), now()
    client.connection.data_received(encode_commands([["SET", "a", 1, "NX"]]))
    await asyncio.sleep(PROMPT_SECONDS)
    client.connection.data_received(encode_commands([["SET", "a", 2, "NX"], ["GET", "a"]]))
    assert await client.read(3) == [None, None, b"0"] and now() - began < 2 * PROMPT_SECONDS


@in_world(**ONE_REPLICA)
async def test_a_crowd_sends_few_of_its_polls_and_soon_takes_a_free_lock(world):
    proxy, owners, polls = await start_proxy(world), [], []

    async def poll(client, token):
        while await client("SET", "a", token, "NX") is None:
            polls.append(token)
        owners.append(token)

    tasks = [asyncio.create_task(poll(proxy.connect(), number)) for number in range(2 * MIN_CROWD)]
    await asyncio.sleep(0.3)
    sent_before, polls_before = count_operations(proxy), len(polls)
    await asyncio.sleep(0.3)
    assert count_operations(proxy) - sent_before < (len(polls) - polls_before) / 2
    await proxy.connect()("DEL", "a")
    await asyncio.sleep(4 * SEND_INTERVAL_SECONDS)
    assert [await proxy.connect()("GET", "a")] == [b"%d" % owner for owner in owners]
    for task in tasks:
        task.cancel()


def test_a_poll_fails_unsent_only_after_a_failure_that_was_sent_during_its_wait():
    polls = LockPolls()
    assert not polls.has_failed(b"a", 0.0)
    polls.on_failure(b"a", b"token", 1.0)
    assert polls.has_failed(b"a", 0.5) and not polls.has_failed(b"a", 1.0)


def test_a_crowd_sends_one_poll_per_interval_until_it_is_forgotten():
    polls = LockPolls()
    polls.on_failure(b"a", b"token", 1.0)
    times = [1.0, 1.0 + SEND_INTERVAL_SECONDS / 2, 1.0 + SEND_INTERVAL_SECONDS]
    assert [polls.take_send(b"a", time) for time in times] == [True, False, True]
    polls.on_failure(b"b", b"token", 1.0 + MEMORY_SECONDS)
    assert not polls.take_send(b"a", 1.0 + MEMORY_SECONDS)


def test_the_polls_of_a_crowd_are_spread_over_the_longest_delay():
    polls, tokens = LockPolls(), [b"%d" % number for number in range(4000)]
    for token in tokens:
        polls.on_failure(b"a", token, 1.0)
    delays = [polls.delay_of(b"a", token, 1.0, 2.0) for token in tokens]
    assert delays == pytest.approx([number / 2000 for number in range(4000)])
    assert max(polls.delay_of(b"a", token, 1.0, 2.0) for token in tokens) == 2.0
    polls.on_success(b"a", b"0")
    assert not polls.delay_of(b"a", b"0", 1.0, 2.0)
    polls.on_failure(b"a", b"0", 1.0 + MEMORY_SECONDS)
    assert not polls.delay_of(b"a", b"1", 1.0 + MEMORY_SECONDS, 2.0)
