"""DEL counts each key exactly once, however large its values are and however often they change."""

import asyncio
from functools import partial

import pytest

from shardkv.resp import clerk
from shardkv.resp.read_budget import ReadBudget
from tests.resp.concurrency import spread
from tests.resp.simulated import intercept_commits, kind_of, multi, start_proxy
from tests.sim.world import in_world

in_two_groups = in_world(shards=1, controllers=1, replicas=1)
KEYS = [f"{letter}{number}" for number in range(5) for letter in "bz"]


async def start_with_keys(world):
    await spread(world)
    proxies = [await start_proxy(world), await start_proxy(world)]
    await proxies[0].connect().pipeline([["SET", key, bytes(100)] for key in KEYS])
    return proxies


@pytest.fixture
def small_budget(monkeypatch):
    monkeypatch.setattr(clerk, "ReadBudget", partial(ReadBudget, 500))
    monkeypatch.setattr(clerk.ReadBudget, "current", ReadBudget.current, raising=False)


@pytest.mark.usefixtures("small_budget")
@in_two_groups
async def test_two_clients_that_delete_large_values_count_each_once(world):
    proxies = await start_with_keys(world)
    counts = await asyncio.gather(*(proxy.connect()("DEL", *KEYS, "none", KEYS[0]) for proxy in proxies))
    assert sum(counts) == len(KEYS) and await proxies[0].connect()("DBSIZE") == 1


@pytest.mark.usefixtures("small_budget")
@in_two_groups
async def test_a_transaction_that_deletes_too_large_values_does_nothing(world):
    client = (await start_with_keys(world))[0].connect()
    assert kind_of((await client.pipeline(multi(["DEL", *KEYS])))[-1]) == "-EXECABORT"
    assert await client("DBSIZE") == len(KEYS) + 1


@in_two_groups
async def test_many_conflicts_do_not_make_the_count_approximate(world):
    proxy, _ = await start_with_keys(world)
    other, send, taken = world.clerk(), proxy.clerk._send, []

    async def delete_one_first(make, timeout):
        if len(taken) < 7:
            taken.append(await other.delete(f"0/{KEYS[len(taken)]}"))
        return await send(make, timeout)

    intercept_commits(proxy, delete_one_first)
    assert await proxy.connect()("DEL", *KEYS) + sum(taken) == len(KEYS)


def test_a_transaction_is_split_only_if_it_has_nothing_but_deletes_of_one_key_each(monkeypatch):
    monkeypatch.setattr("shardkv.resp.clerk.MAX_KEYS", 4)
    monkeypatch.setattr("shardkv.resp.clerk.MAX_PART_KEYS", 4)
    monkeypatch.setattr("shardkv.resp.transaction.MAX_OPERATIONS", 8)

    @in_world(groups=[1], shards=1, controllers=1, replicas=1)
    async def scenario(world):
        client, keys = (await start_proxy(world)).connect(), [f"b{number}" for number in range(6)]
        await client.pipeline([["SET", key, 1] for key in keys])
        assert kind_of((await client.pipeline(multi(["DEL", *keys])))[-1]) == "-ERR"
        assert (await client.pipeline(multi(*(["DEL", key] for key in keys))))[-1] == [1] * len(keys)

    scenario()
