"""A write that has replied UNKNOWN never takes effect after a later write of its connection to those keys."""

import asyncio

import pytest

from shardkv_addons.resp.commands import scripts
from shardkv_addons.resp.session import LOGIN_AFTER_UNKNOWN
from tests.addons.resp.concurrency import spread
from tests.addons.resp.raw_client import encode_commands
from tests.addons.resp.simulated import SimulatedProxy, kind_of, multi, start_proxy
from tests.helpers.cases import cases
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

SMALL = {"shards": 1, "controllers": 1, "replicas": 1}
# Each of these creates the key `b`.
EARLIER = {
    "SET": [["SET", "b", 1]],
    "MSET": [["MSET", "b", 1, "z", 1]],
    "GETSET": [["GETSET", "b", 1]],
    "mixed batch": [["GET", "a"], ["INCR", "b"]] * 4,
}
# Each of these leaves it absent. Most write nothing if they do not find it.
LATER = {
    "GETDEL": [["GETDEL", "b"]],
    "script": [["EVALSHA", "delete matching", 1, "b*"]],
    "DEL": [["DEL", "b"]],
    "DEL across groups": [["DEL", "b", "y"]],
    "FLUSHDB": [["FLUSHDB"]],
    "MULTI": multi(["GET", "b"], ["DEL", "b"]),
    "mixed batch": [["GET", "a"], ["GETDEL", "b"]] * 4,
}


async def leave_unknown(world, client, commands):
    """Run the commands while no write reaches a group. Returns a function that delivers those writes."""
    held = []

    def hold(message):
        is_write = not message.is_reply and message.method == "kv.write"
        held.extend([message] * is_write)
        return is_write

    def deliver():
        world.network.hold_back = None
        for message in held:
            message.deliver()

    world.network.hold_back = hold
    assert kind_of((await client.pipeline(commands))[-1]) == "-UNKNOWN"
    return deliver


async def connect(world):
    await spread(world)
    client = (await start_proxy(world)).connect()
    await client("MSET", "h", 1, "y", 1)
    await asyncio.sleep(0.1)
    return client


@pytest.mark.parametrize("later", cases(list(LATER), fast=2))
@pytest.mark.parametrize("earlier", EARLIER)
def test_a_later_command_waits_for_the_write(earlier, later, monkeypatch):
    monkeypatch.setattr(scripts, "_loaded", {b"delete matching": scripts._delete_matching})

    @in_world(**SMALL)
    async def scenario(world):
        client = await connect(world)
        deliver = await leave_unknown(world, client, EARLIER[earlier])
        asyncio.get_running_loop().call_later(1, deliver)
        assert kind_of((await client.pipeline(LATER[later]))[-1]) == "OK"
        await asyncio.sleep(10)
        assert await client("GET", "b") is None

    scenario()


@in_world(**SMALL)
async def test_the_connection_cannot_go_on_with_another_clerk(world):
    client = await connect(world)
    deliver = await leave_unknown(world, client, EARLIER["SET"])
    assert await client.pipeline([["RESET"], ["GET", "a"]]) == ["+RESET", b"0"]
    other = SimulatedProxy(world).clerk

    async def log_in(name, token):
        return other

    client.proxy.log_in = log_in
    client.connection.data_received(encode_commands([["AUTH", "other", "token"], ["SET", "b", 2]]))
    assert await client.read(1) == [f"-{LOGIN_AFTER_UNKNOWN}"]
    deliver()
    await asyncio.sleep(1)
    assert await world.clerk().get("0/b") == b"1"


@in_world(**SMALL)
async def test_a_command_that_waits_for_such_a_write_fails_no_other_in_its_queue(world):
    await spread(world)
    proxy = await start_proxy(world)
    await proxy.connect()("MSET", "b", 1, "z", 1)
    await asyncio.sleep(0.1)

    def hold(message):
        return not message.is_reply and message.method == "kv.write" and b"0/b" in message.request

    world.network.hold_back = hold
    assert kind_of(await proxy.connect()("SET", "b", 2)) == "-UNKNOWN"
    add = ["INCRBYFLOAT", "a", 1]
    for blocked in ["GET", "b"], ["SET", "b", 3]:
        requests = [[add], [add], multi(add, blocked), [add]]
        replies = await asyncio.gather(*(proxy.connect().pipeline(each) for each in requests))
        assert [kind_of(each[-1]) for each in replies] == ["OK", "OK", "-UNAVAILABLE", "OK"]
    world.network.hold_back = None
