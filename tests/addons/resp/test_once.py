"""A transaction with `ECHO once:ID` is applied once, and its id belongs to its commands."""

import pytest

from shardkv_addons.resp.commands.keyspace import INTERNAL_PREFIX
from shardkv_addons.resp.multi import DIGEST_SUFFIX, REUSED_ID
from tests.addons.resp.simulated import multi, start_proxy
from tests.sim.world import in_world

in_one_group = in_world(groups=[1], shards=1, controllers=1, replicas=1)
ONCE, KEY = ["ECHO", "once:17"], b"0/" + INTERNAL_PREFIX + b"once:17"
SET = ["SET", "paid", "yes", "NX"]
STORED_BY_0_17 = b"\x02*2\r\n$7\r\nonce:17\r\n+OK\r\n"


async def execute(client, *commands):
    return (await client.pipeline(multi(ONCE, *commands)))[-1]


@pytest.mark.parametrize("is_watching", [False, True])
@in_one_group
async def test_an_id_is_refused_for_other_commands(world, *, is_watching):
    proxy = await start_proxy(world)
    assert await execute(proxy.connect(), SET) == [b"once:17", "+OK"]
    others = [["SET", "sent", "yes", "NX"]], [["SET", "paid", "YES", "NX"]], [SET[:3]], [SET, SET], []
    for commands in *others, [["set", "paid", "yes", "nx"]]:
        client = proxy.connect()
        if is_watching:
            await client.pipeline([["WATCH", "a"], ["INCR", "a"]])
        reply = await execute(client, *commands)
        assert REUSED_ID.removeprefix("ERR ") in reply if commands in others else reply[1] == "+OK"
    assert await client("KEYS", "*") == [b"a", b"paid"] and await client("GET", "paid") == b"yes"


@in_one_group
async def test_the_stored_replies_have_the_format_of_0_17(world):
    client, clerk = (await start_proxy(world)).connect(), world.clerk()
    await execute(client, SET)
    assert await clerk.get(KEY) == STORED_BY_0_17
    assert [await clerk.ttl(key) for key in (KEY, KEY + DIGEST_SUFFIX)] == pytest.approx([600] * 2, abs=1)


@in_one_group
async def test_an_id_of_0_17_still_prevents_a_repetition(world):
    client = (await start_proxy(world)).connect()
    await world.clerk().put(KEY, STORED_BY_0_17, ttl=600)
    assert await execute(client, SET) == [b"once:17", "+OK"]
    assert await client("GET", "paid") is None
