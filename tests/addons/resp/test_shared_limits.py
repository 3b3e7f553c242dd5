"""What a shared transaction reads and replies is bounded, and a blocked command does not fail the others."""

import asyncio

import pytest

from shardkv_addons.resp import connection, transaction
from shardkv_addons.resp.deadlines import SHORT_WAIT_SHARE
from shardkv_addons.resp.read_budget import ReadBudget
from tests.addons.resp.concurrency import spread
from tests.addons.resp.raw_client import encode_commands
from tests.addons.resp.simulated import count_bytes_read, kind_of, multi, now, record_commits, start_proxy
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

in_one_group = in_world(groups=[1], shards=1, controllers=1, replicas=1)
ADD = ["INCRBYFLOAT", "a", 1]


async def at_once(proxy, requests):
    replies = await asyncio.gather(*(proxy.connect().pipeline(commands) for commands in requests))
    return [each[-1] for each in replies]


# ---- Sizes


@pytest.mark.parametrize("command", [["APPEND", "x"], ["GET"]], ids=["written", "replied"])
def test_each_large_value_is_read_about_once(command, monkeypatch):
    monkeypatch.setattr(transaction, "MAX_WRITTEN_BYTES", 4500)
    monkeypatch.setattr(transaction, "MAX_SHARED_REPLY_BYTES", 4500)

    @in_one_group
    async def scenario(world):
        proxy, keys = await start_proxy(world), [f"doc{number}" for number in range(100)]
        await proxy.connect().pipeline([["SET", key, bytes(1000)] for key in keys])
        sizes, commits = count_bytes_read(proxy), record_commits(proxy)
        replies = await at_once(proxy, [multi([command[0], key, *command[1:]], ADD) for key in keys])
        assert sorted(int(count) for _, count in replies) == list(range(1, 101))
        assert sum(sizes) < 120 * 1000 and len(commits) == 1 + 20

    scenario()


@in_one_group
async def test_commands_that_read_the_same_large_values_share_those_reads(world):
    proxy, pages = await start_proxy(world), [f"page{number}" for number in range(17)]
    await proxy.connect().pipeline([["SET", key, bytes(1 << 20)] for key in pages])
    commits, lengths = record_commits(proxy), [["STRLEN", key] for key in pages]
    replies = await at_once(proxy, [multi(*lengths, ADD, ["INCR", f"own{number}"]) for number in range(30)])
    assert set(map(kind_of, replies)) == {"OK"} and len(commits) <= 3


@pytest.mark.parametrize(("held_by_others", "expected"), [(0, range(1, 4)), (40 << 20, range(7, 10))])
def test_commands_share_the_reads_of_many_large_values_if_there_is_room(held_by_others, expected, monkeypatch):
    monkeypatch.setattr(ReadBudget, "total_bytes", held_by_others)

    @in_one_group
    async def scenario(world):
        proxy, pages = await start_proxy(world), [f"page{number}" for number in range(24)]
        await proxy.connect().pipeline([["SET", key, bytes(1 << 20)] for key in pages])
        commits = record_commits(proxy)
        replies = await at_once(proxy, [multi(["STRLEN", key], ADD) for key in pages * 5])
        assert set(map(kind_of, replies)) == {"OK"} and len(commits) in expected

    scenario()


@pytest.mark.parametrize("counters", [1, 20], ids=["shared", "alone"])
@in_one_group
async def test_a_transaction_whose_reply_does_not_fit_into_the_buffers_does_nothing(world, *, counters):
    proxy, size = await start_proxy(world), 100_000
    await proxy.connect()("SET", "page", bytes(size))
    clients = [proxy.connect() for _ in range(20)]
    clients[0].limit_memory(connection.SPARE_BYTES // 2 + 5 * size + size // 2)
    for number, client in enumerate(clients):
        client.get_write_buffer_size = lambda client=client: len(client._received)  # It does not read.
        commands = multi(["INCR", f"hits{number % counters}"], ["GET", "page"])
        client.connection.data_received(encode_commands(commands))
    await asyncio.sleep(1)
    replies = [(await client.read(4))[-1] for client in clients]
    assert sum(isinstance(reply, list) for reply in replies) == 5
    assert sum("nothing was done" in reply for reply in replies) == 15
    counts = await proxy.connect()("MGET", *(f"hits{number}" for number in range(counters)))
    assert sum(int(each or 0) for each in counts) == 5


# ---- Blocked commands


async def lock_for_reading(world, keys):
    """Let a transaction that has read these keys of group 1 wait for group 2, which has lost its majority."""
    clerk = world.clerk()
    await clerk.put("0/z", "1")
    await clerk.get("0/b")
    await asyncio.sleep(1)
    leader = await world.leader(2)
    for follower in [each for each in world.of(2) if each is not leader]:
        world.kill(follower)
    atomic = clerk.atomic().put("0/z", "2")
    for key in keys:
        atomic.expect_absent(f"0/{key}")
    with pytest.raises(TimeoutError):
        await atomic.commit(timeout=1)


@pytest.mark.parametrize("position", [0, 2], ids=["first", "queued"])
@pytest.mark.parametrize(
    "blocked",
    [
        multi(ADD, ["SET", "b", 1]),
        multi(["INCR", "a"], ["SET", "b", 1]),
        multi(ADD, *(["INCR", f"c{number}"] for number in range(126)), ["SET", "b", 1]),
    ],
    ids=["optimistic", "blind", "two-phase"],
)
@in_world(shards=1, controllers=1)
async def test_a_command_that_writes_a_key_which_is_locked_for_reading_fails_no_other(
    world, *, blocked, position
):
    await spread(world)
    proxy = await start_proxy(world)
    await lock_for_reading(world, ["b"])
    requests = [multi(ADD, ["INCR", f"d{number}"]) for number in range(20)]
    requests.insert(position, blocked)
    kinds = list(map(kind_of, await at_once(proxy, requests)))
    assert kinds.pop(position) == "-UNAVAILABLE" and kinds == ["OK"] * 20
    assert await proxy.connect()("GET", "a") == b"20"
    await world.start_all()


@in_world(shards=1, controllers=1)
async def test_a_stream_of_blocked_commands_fails_no_other_and_goes_on_when_the_group_returns(world):
    await spread(world)
    proxy, keys = await start_proxy(world), [f"b{number}" for number in range(30)]
    await lock_for_reading(world, keys)
    healthy, blocked = [], []
    for key in keys:
        blocked.append(asyncio.create_task(at_once(proxy, [multi(ADD, ["SET", key, 1])])))
        healthy.append(asyncio.create_task(proxy.connect()(*ADD)))
        await asyncio.sleep(0.2)
    began = now()
    assert set(map(kind_of, await asyncio.gather(*healthy))) == {"OK"} and now() - began < 1.5
    await world.start_all()
    kinds = [kind_of(reply) for (reply,) in await asyncio.gather(*blocked)]
    assert set(kinds) <= {"OK", "-UNAVAILABLE"}
    await asyncio.sleep(10)
    assert kind_of((await at_once(proxy, [multi(ADD, ["SET", keys[0], 1])]))[0]) == "OK"
    assert int(await proxy.connect()("GET", "a")) == len(healthy) + kinds.count("OK") + 1


@in_world(shards=1, controllers=1)
async def test_commits_across_groups_keep_their_order_in_a_long_line_that_advances(world):
    await spread(world)
    proxy, finished = await start_proxy(world), []
    await proxy.connect()("MSET", "a", "first", "z", "first")

    async def write(number):
        await asyncio.sleep(0.001 * number)
        assert kind_of(await proxy.connect()("MSET", "a", number, "z", number)) == "OK"
        finished.append(number)

    began = now()
    await asyncio.gather(*map(write, range(200)))
    assert now() - began > 1.5 * SHORT_WAIT_SHARE * 4, "the line must be long enough for a withdrawal"
    assert finished == list(range(200))


@in_world(shards=1, controllers=1)
async def test_a_locked_key_does_not_fail_the_earlier_commands_of_its_pipeline(world):
    await spread(world)
    client = (await start_proxy(world)).connect()
    await client("PING")
    await lock_for_reading(world, ["b"])
    for commands in [["INCR", "a"]] * 3, [["INCR", "a"], ["GET", "a"]] * 10:
        *replies, blocked = await client.pipeline([*commands, ["SET", "b", 1]])
        assert set(map(kind_of, replies)) == {"OK"} and kind_of(blocked) != "OK"
    await world.start_all()
