"""DEL counts each key exactly once, however large its values are and however often they change."""

import asyncio
from functools import partial
from unittest import mock

import pytest

from shardkv.raft.protocol.space import Space
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import MalformedFrame
from shardkv.wire.kv.transactions import MAX_PART_DELETES, unpack
from shardkv_addons.resp import clerk
from shardkv_addons.resp.read_budget import ReadBudget
from tests.addons.resp.concurrency import spread
from tests.addons.resp.simulated import intercept_commits, kind_of, multi, start_proxy, watched, with_dead_group
from tests.sim.nodes.machine import older_release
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
async def test_a_transaction_deletes_values_that_are_too_large_for_the_proxy_to_read(world):
    client = (await start_with_keys(world))[0].connect()
    assert (await client.pipeline(multi(["DEL", *KEYS])))[-1] == [len(KEYS)]
    assert await client("DBSIZE") == 1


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


# ---- Transactions that only delete

MANY = [f"b{number:03}" for number in range(300)]


@pytest.fixture
def few_deletes(monkeypatch):
    """More than `MAX_PART_KEYS` deletes are committed without a read, and 0.18 would need pieces for them."""
    monkeypatch.setattr("shardkv_addons.resp.clerk.MAX_KEYS", 256)
    monkeypatch.setattr("shardkv.client.low_level.clerk.MAX_DELETES", 310)
    monkeypatch.setattr("shardkv.client.low_level.transaction.MAX_OPERATIONS", 512)


async def delete_each(client, keys):
    return (await client.pipeline(multi(*(["DEL", key] for key in keys))))[-1]


@pytest.mark.usefixtures("few_deletes")
@pytest.mark.parametrize("last", ["c", "z"])
@in_two_groups
async def test_a_large_transaction_counts_each_deleted_key_once_and_has_no_event_for_an_absent_one(
    world, *, last
):
    client = (await start_with_keys(world))[0].connect()
    await client.pipeline([["SET", key, 1, "EX", 1000] for key in [*MANY[::2], last]])
    replies, events = await watched(world, delete_each(client, [*MANY, last, last]))
    assert replies == [1, 0] * 150 + [1, 0]
    assert events == {f"0/{key}".encode(): [None] for key in [*MANY[::2], last]}


@pytest.mark.usefixtures("few_deletes")
@in_two_groups
async def test_a_large_transaction_deletes_nothing_beyond_its_limit_or_while_a_group_is_down(world):
    client = (await with_dead_group(world)).connect()
    assert kind_of(await delete_each(client, ["a", *MANY, "z"])) == "-UNAVAILABLE"
    assert "narrower pattern" in await delete_each(client, ["a", *MANY, *range(10)])
    assert await client("GET", "a") == b"0"


@pytest.mark.usefixtures("few_deletes")
@in_two_groups
async def test_a_vote_without_its_counts_never_leads_to_wrong_ones(world):
    client = (await start_with_keys(world))[0].connect()
    with mock.patch("shardkv.state.txn.participant.pack_absent_keys", side_effect=[b"", b"\0" * 8]):
        assert kind_of(await delete_each(client, ["b0", *MANY, "z0"])) == "-UNKNOWN"


@in_two_groups
async def test_a_transaction_that_can_read_its_keys_does_not_depend_on_the_counts_of_votes(world):
    client = (await start_with_keys(world))[0].connect()
    with mock.patch("shardkv.state.txn.participant.pack_absent_keys", return_value=b""):
        assert await delete_each(client, ["b0", *range(MAX_PART_DELETES), "z0"]) == [
            1,
            *[0] * MAX_PART_DELETES,
            1,
        ]


@pytest.mark.usefixtures("few_deletes")
@pytest.mark.parametrize("takes_deletes", [True, False])
def test_a_large_transaction_deletes_all_or_nothing_if_a_group_lacks_space(takes_deletes, monkeypatch):
    if not takes_deletes:  # A group whose followers are full replies so.
        monkeypatch.setattr("shardkv.server.writes.admission.is_accepted_on_low_space", lambda *_: False)

    @in_two_groups
    async def scenario(world):
        client = (await start_with_keys(world))[0].connect()
        world.set_space(await world.leader(2), Space.LOW)
        await asyncio.sleep(5)
        reply = await delete_each(client, ["b0", *MANY, "z0"])
        if takes_deletes:
            assert reply == [1, *[0] * 300, 1]
        else:
            assert "OOM" in reply and await client("EXISTS", "b0") == 1

    scenario()


def unpack_as_before(packed):
    body = unpack(packed)
    if body.has_counted_deletes or body.labels:
        raise MalformedFrame("a write of an unknown kind")
    return body


@pytest.mark.usefixtures("few_deletes")
@pytest.mark.parametrize("is_low", [False, True])
def test_groups_of_the_previous_release_refuse_a_transaction_of_deletes_that_would_need_pieces(
    is_low, monkeypatch
):
    monkeypatch.setattr("shardkv.server.writes.low_space.unpack", unpack_as_before)

    @in_world(groups=(), shards=1, controllers=1, replicas=1)
    async def scenario(world):
        with older_release(Feature.COUNTED_DELETES.level - 1):
            await world.join(1, 2)
            await world.settle()
            client = (await start_with_keys(world))[0].connect()
            await client.pipeline([["SET", key, 1] for key in MANY])
            for gid in (1, 2) if is_low else ():
                world.set_space(await world.leader(gid), Space.LOW)
            await asyncio.sleep(5)
            reply = await delete_each(client, ["b0", *MANY, "z0"])
            assert kind_of(reply) == "-ERR" and "shardkv admin raise-level" in reply
            assert await client("EXISTS", "b0", *MANY, "z0") == 302
            assert await delete_each(client, ["b0", *MANY[:200], "z0"]) == [1] * 202

    scenario()


# ---- Range deletions


@pytest.mark.parametrize("has_existed", [False, True])
@in_two_groups
async def test_a_large_range_deletion_fails_the_watch_of_an_absent_key_only_if_it_has_deleted_that(
    world, *, has_existed
):
    proxy, other = await start_proxy(world), world.clerk()
    client = proxy.connect()
    await client.pipeline([["SET", f"b{number}", "v"] for number in range(1500)])
    assert await client("WATCH", "b5x") == "+OK"
    if has_existed:
        await other.put("0/b5x", "v")
    assert await other.delete_prefix("0/b") == 1500 + has_existed
    assert (await client.pipeline(multi(["SET", "b5x", 1])))[-1] == ("*-1" if has_existed else ["+OK"])
