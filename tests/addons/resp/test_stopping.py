"""A planned stop replies first, so that no client resends a command that was applied."""

import asyncio

import pytest

from shardkv_addons.resp.proxy import RedisProxy
from shardkv_addons.resp.stopping import MAX_HELD_BYTES, MAX_HOLD_SECONDS, QUIET_SECONDS, STOPPING, ReplyHold
from shardkv_ops.process.child import STOP_SECONDS
from tests.addons.resp.raw_client import encode_commands
from tests.addons.resp.simulated import kind_of, multi, now, slow_down
from tests.sim.environment.network import SimDialer
from tests.sim.shared.front_ends import Host, Socket
from tests.sim.shared.redis_door import read_reply
from tests.sim.world import in_world

in_one_group = in_world(groups=[1], shards=1, controllers=1, replicas=1)
INCR, ADD = ["INCR", "a"], ["INCRBYFLOAT", "a", 1]


class StoppableProxy(RedisProxy):
    def __init__(self, world):
        self._network = world.network
        super().__init__(world.controllers, 60.0)
        self.clerk = self.acquire_clerk(None)

    def _create_dialer(self, login):
        return SimDialer(self._network, "proxy:1")

    async def connect(self):
        socket = Socket(Host("proxy:1"), self._create_connection)
        socket.send(encode_commands([["SET", "ready", 1]]))
        assert await read_reply(socket.reader) == "+OK"
        return socket

    async def timed_close(self):
        began = now()
        await self.close()
        return now() - began


async def replies_until_closed(socket):
    replies = []
    try:
        while True:
            replies.append(await read_reply(socket.reader))
    except asyncio.IncompleteReadError:
        return replies


async def counter(world):
    await asyncio.sleep(5)
    return int(await world.clerk().get("redis/0/a") or 0)


@pytest.mark.parametrize("commands", [[INCR], [ADD], multi(INCR, ["GET", "a"]), [INCR, ["GET", "b"]]])
@in_one_group
async def test_clients_that_wait_for_each_reply_get_those_of_all_applied_requests(world, *, commands):
    proxy, answered = StoppableProxy(world), []

    async def repeat(socket):
        with pytest.raises(asyncio.IncompleteReadError):
            while True:
                socket.send(encode_commands(commands))
                answered.append([await read_reply(socket.reader) for _ in commands])

    clients = [asyncio.create_task(repeat(await proxy.connect())) for _ in range(4)]
    while len(answered) < 20:
        await asyncio.sleep(0.001)
    assert await proxy.timed_close() < 2 * QUIET_SECONDS
    await asyncio.gather(*clients)
    assert {kind_of(replies[-1]) for replies in answered} == {"OK"}
    assert await counter(world) == len(answered)


@in_one_group
async def test_a_pipeline_that_is_still_arriving_is_finished(world):
    proxy = StoppableProxy(world)
    socket = await proxy.connect()
    stopping = asyncio.create_task(proxy.close())
    for _ in range(10):
        socket.send(encode_commands([INCR] * 3))
        await asyncio.sleep(0.2)
    assert await replies_until_closed(socket) == list(range(1, 31))
    await stopping


@in_one_group
async def test_an_idle_connection_does_not_delay_the_stop(world):
    proxy = StoppableProxy(world)
    socket = await proxy.connect()
    await asyncio.sleep(1)
    assert await proxy.timed_close() < 0.1 and await replies_until_closed(socket) == []


@in_one_group
async def test_a_client_that_is_never_quiet_gets_prompt_replies_to_all_applied_commands(world):
    proxy = StoppableProxy(world)
    socket, sent_at, delays = await proxy.connect(), [], []

    async def receive():
        with pytest.raises(asyncio.IncompleteReadError):
            while await read_reply(socket.reader) == len(delays) + 1:
                delays.append(now() - sent_at[len(delays)])

    receiving, stopping = asyncio.create_task(receive()), asyncio.create_task(proxy.timed_close())
    while not stopping.done():
        sent_at.append(now())
        socket.send(encode_commands([INCR]))
        await asyncio.sleep(0.05)
    await receiving
    assert stopping.result() < STOP_SECONDS - 1 and max(delays) < 1
    assert await counter(world) == len(delays)


@in_one_group
async def test_the_rest_of_a_pipeline_that_outlasts_the_stop_gets_errors(world):
    proxy = StoppableProxy(world)
    socket = await proxy.connect()
    slow_down(proxy, 0.5)
    socket.send(encode_commands([INCR, ["DBSIZE"]] * 20))
    assert await proxy.timed_close() < STOP_SECONDS - 1
    replies = await replies_until_closed(socket)
    assert len(replies) == 40 and replies[-1] == f"-{STOPPING}"
    assert 0 < await counter(world) == sum(isinstance(reply, int) for reply in replies[::2])


@pytest.mark.parametrize("commands", [[INCR], [ADD], [INCR, INCR]], ids=["operation", "task", "batch"])
@in_one_group
async def test_a_command_that_outlasts_the_stop_gets_an_error_instead_of_no_reply(world, *, commands):
    proxy = StoppableProxy(world)
    socket = await proxy.connect()
    slow_down(proxy, 30)
    socket.send(encode_commands([*commands, ["DBSIZE"]]))
    await asyncio.sleep(0.1)
    assert await proxy.timed_close() < STOP_SECONDS - 1
    kinds = list(map(kind_of, await replies_until_closed(socket)))
    assert kinds == [*["-UNKNOWN"] * len(commands), "-UNAVAILABLE"]


def test_replies_are_held_back_only_up_to_an_age_and_a_size():
    hold, small = ReplyHold(0.0), [b"1", b"2", b"3"]
    assert hold.count_releasable(small, MAX_HOLD_SECONDS / 2) == 0
    assert hold.count_releasable(small, MAX_HOLD_SECONDS) == 2
    assert hold.count_releasable(small, 1.5 * MAX_HOLD_SECONDS) == 0, "the age counts from the last release"
    assert hold.count_releasable([bytes(MAX_HELD_BYTES - 1), b"1"], 1.5 * MAX_HOLD_SECONDS) == 1
