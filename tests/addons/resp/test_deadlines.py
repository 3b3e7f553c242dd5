"""How long a command may take, alone and behind others, and what a closed connection still runs."""

import asyncio

import pytest

from shardkv.client.errors import Overloaded
from shardkv.wire.kv.frames import Status
from shardkv_addons.resp import clerk, connection
from shardkv_addons.resp.commands import keyspace
from tests.addons.resp.concurrency import spread
from tests.addons.resp.raw_client import encode_commands
from tests.addons.resp.simulated import (
    intercept_commits,
    kind_of,
    multi,
    now,
    slow_down,
    start_proxy,
    with_dead_group,
)
from tests.helpers.cases import cases
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

SMALL = {"shards": 1, "controllers": 1, "replicas": 1}
ADD = ["INCRBYFLOAT", "a", 1]


# ---- One command


@pytest.mark.parametrize("is_first_command", [False, True])
@in_world(groups=[1], **SMALL)
async def test_all_round_trips_and_attempts_of_a_command_share_one_timeout(world, *, is_first_command):
    proxy = await start_proxy(world)
    client = proxy.connect()

    async def lose(make, timeout):
        await asyncio.sleep(min(0.3, timeout))
        return Status.CAS_FAILED, b"0/a"

    intercept_commits(proxy, lose)
    if not is_first_command:
        await client("PING")
    began = now()
    assert kind_of(await client(*ADD)) == "-UNAVAILABLE"
    assert 3.9 < now() - began < 4.15


@pytest.mark.parametrize("name", ["MGET", "EXISTS", "DEL"])
def test_a_command_that_works_in_pieces_has_a_timeout_for_each(name, monkeypatch):
    monkeypatch.setattr(clerk, "MAX_READS_IN_FLIGHT", 2)
    monkeypatch.setattr(clerk, "MAX_KEYS", 2)

    @in_world(groups=[1], **SMALL)
    async def scenario(world):
        proxy = await start_proxy(world)
        slow_down(proxy, 1.5)
        began = now()
        assert kind_of(await proxy.connect()(name, *"abcdef")) == "OK"
        assert now() - began > 4

    scenario()


# ---- A shared connection

AT_DEAD_GROUP = {
    "GET": [["GET", "z"]],
    "MGET": [["MGET", "a", "z"]],
    "MULTI": multi(["GET", "a"], ["GETSET", "z", 1]),
    "GETSET": [["GETSET", "z", 1]],
    "batch": [["GET", "a"], ["GET", "z"], ["TTL", "h"], ["TTL", "z"]],
    "KEYS": [["KEYS", "z*"]],
}


@pytest.mark.parametrize("name", cases(list(AT_DEAD_GROUP), fast=3))
@in_world(**SMALL)
async def test_timeouts_do_not_add_up_on_a_shared_connection(world, *, name):
    client = (await with_dead_group(world)).connect()
    healthy = [["GET", "a"], ["INCR", "h"], ADD]
    sent, results = [], []

    async def receive():
        while True:
            for reply in await client.read(1):
                sent_at, is_healthy = sent[len(results)]
                results.append((now() - sent_at, kind_of(reply) if is_healthy else "OK"))

    receiving = asyncio.create_task(receive())
    for _ in range(60):
        for commands in AT_DEAD_GROUP[name], healthy:
            sent += [(now(), commands is healthy)] * len(commands)
            client.connection.data_received(encode_commands(commands))
        await asyncio.sleep(0.25)
    await asyncio.sleep(9)
    receiving.cancel()
    assert len(results) == len(sent) and {kind for _, kind in results} == {"OK"}
    # A range has a whole timeout for each page, once it has begun.
    assert max(seconds for seconds, _ in results) < (8.2 if name == "KEYS" else 5.2)


@in_world(**SMALL)
async def test_a_pipeline_waits_only_once_for_a_dead_group(world):
    client = (await with_dead_group(world)).connect()
    await client("PING")
    began = now()
    replies = await client.pipeline([["TTL", "z"], ["TTL", "a"]] * 200 + [["SET", "a", 1], ["SET", "z", 1]])
    assert list(map(kind_of, replies)) == ["-UNAVAILABLE", "OK"] * 200 + ["OK", "-UNAVAILABLE"]
    assert now() - began < 5.5


@in_world(**SMALL)
async def test_each_further_dead_group_adds_a_quarter_of_the_timeout(world):
    client = (await with_dead_group(world)).connect()
    await world.crash(await world.leader(1))
    began = now()
    replies = await client.pipeline([["GETSET", "z", 1], ["GETSET", "a", 1]] * 5)
    assert set(map(kind_of, replies)) == {"-UNAVAILABLE"}
    assert now() - began == pytest.approx(5, abs=0.15)


@in_world(**SMALL)
async def test_a_command_behind_a_timeout_keeps_the_rest_of_its_own(world):
    client = (await with_dead_group(world)).connect()
    await client("PING")
    client.connection.data_received(encode_commands([["GET", "z"]]))
    await asyncio.sleep(3.9)
    client.connection.data_received(encode_commands([["GET", "z"]]))
    await asyncio.sleep(1.5)
    await world.start_all()
    assert list(map(kind_of, await client.read(2))) == ["-UNAVAILABLE", "OK"]
    assert await client("GET", "z") == b"1" and not client.connection._backlog.timeouts


def test_commands_that_have_waited_in_the_socket_do_not_get_a_new_timeout(monkeypatch):
    monkeypatch.setattr(connection, "READ_AHEAD_BYTES", 10)

    @in_world(**SMALL)
    async def scenario(world):
        client = (await with_dead_group(world)).connect()
        await client("PING")
        client.limit_memory(connection.SPARE_BYTES)
        began = now()
        for _ in range(20):
            while not client.is_reading:
                await asyncio.sleep(0.001)
            client.connection.data_received(encode_commands([["GET", "z"], ["INCR", "a"]]))
        assert (await client.read(40))[-1] == 20 and now() - began < 5

    scenario()


@in_world(groups=[1], **SMALL)
async def test_a_long_healthy_pipeline_finishes_however_long_it_takes(world):
    proxy = await start_proxy(world)
    slow_down(proxy, 1.5)
    began = now()
    replies = await proxy.connect().pipeline([["INCR", "a"], ["GET", "a"], ADD] * 5)
    assert replies[-1] == b"10" and now() - began > 25


@in_world(groups=[1], **SMALL)
async def test_a_quick_refusal_does_not_shorten_the_timeouts_behind_it(world):
    proxy = await start_proxy(world)
    slow_down(proxy, 1.5)

    async def refuse(make, timeout):
        raise Overloaded("the group is busy", 1.0)

    intercept_commits(proxy, refuse)
    replies = await proxy.connect().pipeline([ADD, *[["INCR", "a"], ["GET", "a"]] * 3])
    assert list(map(kind_of, replies)) == ["-UNAVAILABLE", *["OK"] * 6]


# ---- Closed connections


@pytest.mark.parametrize(
    ("end", "closes_after", "value"),
    [
        ("EOF", 0, b"3"),
        ("EOF", 0.3, b"3"),
        ("TLS without close_notify", 0.3, b"3"),
        ("reset", 0.2, b"3"),
        ("reset", 0.3, b"0"),
        ("unread replies", 0, b"0"),
        ("eviction", 0, b"0"),
        ("abort", 0, b"0"),
    ],
)
@in_world(groups=[1], **SMALL)
async def test_commands_run_without_a_transport_after_a_clean_close(world, *, end, closes_after, value):
    proxy = await start_proxy(world)
    client, connected = proxy.connect(), proxy.statistics.connected_clients
    slow_down(proxy, 0.5)
    client.connection.data_received(encode_commands([["GET", "a"], ADD, *multi(ADD), ["INCR", "a"]]))
    await asyncio.sleep(closes_after)
    match end:
        case "EOF":  # The first reply to the closed socket then causes a reset.
            client.connection.eof_received()
        case "unread replies":
            client.connection.pause_writing()
        case "eviction":
            client.inbound.close_reason = "evicted"
        case "abort":
            client.abort = lambda: None
            client.connection.abort()
    client.connection.connection_lost(ConnectionResetError() if end in ("EOF", "reset") else None)
    await asyncio.sleep(5)
    assert proxy.statistics.connected_clients == connected - 1
    assert await proxy.connect()("GET", "a") == value


def test_a_pause_in_reading_does_not_make_a_half_close_look_like_giving_up(monkeypatch):
    monkeypatch.setattr(connection, "READ_AHEAD_BYTES", 10)

    @in_world(groups=[1], **SMALL)
    async def scenario(world):
        proxy = await start_proxy(world)
        client, send, conflicts = proxy.connect(), proxy.clerk._send, [(Status.CAS_FAILED, b"0/a")]
        await client("PING")
        client.limit_memory(connection.SPARE_BYTES)
        slow_down(proxy, 0.3)

        async def conflict_once(make, timeout):
            return conflicts.pop() if conflicts else await send(make, timeout)

        intercept_commits(proxy, conflict_once)
        for commands in [["GET", "a"]], [["INCR", "a"]], [ADD]:
            client.connection.data_received(encode_commands(commands))
        assert not client.is_reading
        while not client.is_reading:
            await asyncio.sleep(0.001)
        client.connection.eof_received()
        assert await client.read(3) == [b"0", 1, b"2"]

    scenario()


# ---- SCAN


async def scan_all(client, before_each_page=lambda: None):
    cursor, names = 0, []
    while cursor != b"0":
        before_each_page()
        cursor, page = await client("SCAN", cursor, "MATCH", "z*")
        names += page
    return names


@pytest.mark.parametrize("dies_before_page", [0, 1])
def test_a_scan_does_not_need_the_group_of_its_cursors(dies_before_page, monkeypatch):
    monkeypatch.setattr(keyspace, "SCAN_PAGE_KEYS", 2)

    @in_world(**SMALL)
    async def scenario(world):
        await spread(world)
        client, names = (await start_proxy(world)).connect(), [b"z%d" % number for number in range(9)]
        await client.pipeline([["SET", name, 1] for name in names])
        pages, began = iter(range(9)), now()
        assert names == await scan_all(
            client, lambda: next(pages) == dies_before_page and world.kill(*world.of(1))
        )
        assert now() - began < 2.5  # Only one write has been tried.

    scenario()


def test_another_proxy_continues_a_scan(monkeypatch):
    monkeypatch.setattr(keyspace, "SCAN_PAGE_KEYS", 2)

    def forget_cursors():
        monkeypatch.setattr(keyspace, "_local_cursors", keyspace.LocalCursors())
        monkeypatch.setattr(keyspace, "_stored_cursors", keyspace.LocalCursors())

    @in_world(groups=[1], **SMALL)
    async def scenario(world):
        client, names = (await start_proxy(world)).connect(), [b"z%d" % number for number in range(5)]
        await client.pipeline([["SET", name, 1] for name in names])
        assert await scan_all(client, forget_cursors) == names

    scenario()
