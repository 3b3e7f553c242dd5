"""What other clients observe of a connection's commands, in a simulated cluster whose shards move."""

import asyncio
import itertools
import sys
from functools import partial
from types import SimpleNamespace

import pytest

from shardkv.client.core.commit import tickets
from shardkv_addons.resp import clerk, connection, pipeline
from shardkv_addons.resp.commands import expiration
from tests.addons.resp.concurrency import alongside, spread
from tests.addons.resp.raw_client import encode_commands
from tests.addons.resp.simulated import SimulatedProxy
from tests.helpers.cases import cases
from tests.sim.world import in_world

pytestmark = pytest.mark.costly


KEYS = ["a", "z", "h", "b", "y", "i"]  # They alternate between three shards.


@pytest.mark.parametrize(("write", "read"), cases([("SET", "GET"), ("INCR", "EXISTS")], fast=1))
def test_pipelines_take_effect_in_order(write, read):
    """A writer advances the keys in order. So a reader that goes backwards never finds a key that lags
    behind.
    """

    @in_world(shards=1, seed=len(write + read))
    async def scenario(world):
        await spread(world)
        writer, rounds, seen = SimulatedProxy(world).connect(), [0], set()

        def named(number):
            return KEYS if read == "GET" else [f"{key}{number}" for key in KEYS]

        async def advance():
            rounds[0] += 1
            commands = [[write, key, rounds[0]][: 3 if write == "SET" else 2] for key in named(rounds[0])]
            assert all(reply in ("+OK", 1, rounds[0]) for reply in await writer.pipeline(commands))

        def reader():
            client = SimulatedProxy(world).connect()

            async def check():
                replies = await client.pipeline([[read, key] for key in reversed(named(rounds[0]))])
                numbers = [int(reply or 0) for reply in replies]
                assert numbers == sorted(numbers)
                seen.add((rounds[0], *numbers))

            return check

        async def faults():
            for shard, gid in ((2, 2), (3, 1), (2, 1), (3, 2)):
                await asyncio.sleep(0.5)
                await world.move(shard, gid)
            await world.restart(await world.leader(1))
            await asyncio.sleep(1)

        await alongside([advance, reader(), reader()], faults())
        assert len(seen) > 20

    scenario()


@pytest.mark.parametrize(
    ("commands", "replies"),
    [
        ("SET a 2; DEL z", ["+OK", 1]),
        ("SET a 2; SET z 2", ["+OK", "+OK"]),
        ("INCR a; INCR z", [2, 2]),
        ("GET a; SET z 2", [b"1", "+OK"]),
        ("DEL z a", [2]),
        ("SET a 2; GET z", ["+OK", b"3"]),
        ("GET a; GET z", [b"1", b"3"]),
        ("TTL a; GET z", [-1, b"3"]),
    ],
)
@in_world(shards=1, controllers=1, replicas=1)
async def test_nothing_overtakes_a_command_whose_group_is_down(world, *, commands, replies):
    await spread(world)
    client, other = SimulatedProxy(world).connect(), world.clerk()
    await client.pipeline([["SET", "a", 1], ["SET", "z", 1]])
    await asyncio.sleep(1)
    await world.crash(await world.leader(1))
    sent = asyncio.ensure_future(client.pipeline([command.split() for command in commands.split(";")]))
    await asyncio.sleep(3)
    assert await other.get("0/z", consistency="stale") == b"1"
    if commands.endswith("GET z"):
        await other.put("0/z", "3")
    await world.start_all()
    assert await sent == replies


@pytest.mark.parametrize(
    ("commands", "replies"),
    [
        ("INCR a; DEL z", "-UNKNOWN -UNAVAILABLE"),
        ("INCR a; INCR a; DEL z; GET z; PING", "-UNKNOWN -UNKNOWN -UNAVAILABLE -UNAVAILABLE +PONG"),
        ("MULTI; INCR a; EXEC; MULTI; DEL z; EXEC", "+OK +QUEUED -UNKNOWN +OK -UNAVAILABLE -EXECABORT"),
    ],
)
@in_world(shards=1, controllers=1)
async def test_nothing_in_a_pipeline_overtakes_a_write_whose_outcome_is_unknown(world, *, commands, replies):
    await spread(world)
    proxy = SimulatedProxy(world)
    client = proxy.connect()
    assert await client.pipeline([["INCR", "a"], ["INCR", "z"]]) == [1, 1]
    await asyncio.sleep(1)
    leader = await world.leader(1)
    for follower in [each for each in world.processes.values() if each.gid == 1 and each is not leader]:
        await world.crash(follower)
    proxy.clerk.timeout = 0.2  # The leader accepts the write, but cannot commit it.
    found = await client.pipeline([command.split() for command in commands.split(";")])
    assert [str(reply).split()[0] for reply in found] == replies.split()
    assert await client("GET", "z") == b"1"


@in_world(shards=1)
async def test_a_write_is_visible_before_the_lock_behind_it_is_released(world):
    await spread(world)

    async def work(client):
        for _ in range(10):
            while await client("SET", "z", 1, "NX") is None:
                pass
            count = int(await client("GET", "a") or 0)
            assert await client.pipeline([["SET", "a", count + 1], ["DEL", "z"]]) == ["+OK", 1]

    clients = [SimulatedProxy(world).connect() for _ in range(3)]
    await asyncio.gather(*map(work, clients))
    assert await clients[0]("GET", "a") == b"30"


@pytest.mark.parametrize("seconds", cases([1, 4], fast=1))
@in_world(shards=1)
async def test_del_is_atomic_across_groups(world, *, seconds: int) -> None:
    await spread(world)
    writer, reader, seen = SimulatedProxy(world).connect(), SimulatedProxy(world).connect(), set()
    values = itertools.count()

    async def write():
        value = next(values)
        assert await writer.pipeline([["MSET", "a", value, "z", value], ["DEL", "a", "z", "a"]]) == [
            "+OK",
            2,
        ]

    async def read():
        before, other, after = await reader.pipeline([["GET", "a"], ["GET", "z"], ["GET", "a"]])
        if before is not None and before == after:
            assert other == before
        before, other, after = await reader.pipeline([["GET", "z"], ["GET", "a"], ["GET", "z"]])
        if before is not None and before == after:
            assert other == before
        seen.add(before)

    async def until_enough_seen():
        """It is a matter of chance how often a read falls between the two writes."""
        await asyncio.sleep(seconds)
        async with asyncio.timeout(seconds):
            while len(seen) <= 5:
                await asyncio.sleep(0.05)

    await alongside([write, read], until_enough_seen())
    assert None in seen and len(seen) > 5


@in_world(shards=1)
async def test_del_is_not_starved_by_the_writers_of_another_proxy(world):
    await spread(world)
    other, client = SimulatedProxy(world), SimulatedProxy(world).connect()

    async def delete():
        for _ in range(5):
            await client.pipeline([["SET", "a", 1], ["INCR", "z"]])
            assert await client("DEL", "a", "z", "a") == 2
            assert await client("GET", "a") is None

    await alongside([partial(other.connect(), "INCR", "z") for _ in range(6)], delete())


@in_world(groups=[1], shards=1)
async def test_getset_is_not_starved_by_the_writers_of_its_proxy(world):
    proxy, added = SimulatedProxy(world), []
    client = proxy.connect()

    async def add(each):
        added.append(await each("INCR", "a"))

    async def drain():
        taken.extend([await client("GETSET", "a", 0) for _ in range(20)])

    taken = []
    await alongside([partial(add, proxy.connect()) for _ in range(8)], drain())
    assert sum(int(each or 0) for each in [*taken, await client("GET", "a")]) == len(added)


def test_a_transaction_is_not_starved_by_its_proxy_if_the_servers_give_no_reservations(monkeypatch):
    monkeypatch.setattr(tickets, "METHOD", "kv.unknown")  # The servers reject it, like those before 0.6.

    @in_world(groups=[1], shards=1)
    async def scenario(world):
        proxy = SimulatedProxy(world)
        client = proxy.connect()

        async def drain():
            for _ in range(3):
                replies = await client.pipeline([["MULTI"], ["GETSET", "a", 0], ["GETSET", "z", 0], ["EXEC"]])
                assert isinstance(replies[-1], list), replies

        await alongside([partial(proxy.connect(), "INCR", key) for key in "az" * 4], drain())

    scenario()


@pytest.mark.parametrize(
    "command",
    cases([["SET", "a", "x", "XX", "KEEPTTL"], ["SETRANGE", "a", 0, 7], ["INCRBYFLOAT", "a", 0.5]], fast=1),
)
@in_world(groups=[1], shards=1)
async def test_rewriting_a_value_does_not_move_its_deadline(world, *, command):
    client, clock = SimulatedProxy(world).connect(), asyncio.get_running_loop().time
    await client("SET", "a", 1, "PX", 1500)
    began = clock()
    while await client("PTTL", "a") >= 0:
        assert clock() - began < 1.7
        await client(*command)
    assert clock() - began > 1.4


@in_world(groups=[1], shards=1)
async def test_a_long_pipeline_is_read_while_the_proxy_has_memory_to_spare_and_is_batched(world):
    proxy = SimulatedProxy(world)
    client, chunk = proxy.connect(), encode_commands([["INCR", "k" * 500]] * 200)
    await client("GET", "a")
    chunks, spare_bytes = 0, 3 * connection.READ_AHEAD_BYTES
    client.limit_memory(connection.SPARE_BYTES + spare_bytes)
    while client.is_reading:
        client.connection.data_received(chunk)
        chunks += 1
    assert spare_bytes - 2 * len(chunk) < chunks * len(chunk) < spare_bytes + 2 * len(chunk)
    assert await client.read(200 * chunks) == list(range(1, 200 * chunks + 1))
    assert client.is_reading
    assert sum(proxy.clerk.answered_by_group().values()) < 2 * chunks


def test_tiny_packets_count_with_the_memory_of_their_objects(monkeypatch):
    monkeypatch.setattr(connection, "READ_AHEAD_BYTES", 1000)

    @in_world(groups=[1], shards=1)
    async def scenario(world):
        client, packets, spare_bytes = SimulatedProxy(world).connect(), 0, 200_000
        await client("GET", "a")
        client.limit_memory(connection.SPARE_BYTES + spare_bytes)
        while client.is_reading:
            client.connection.data_received(encode_commands([["INCR", "a"]]))
            packets += 1
        assert packets * sum(map(sys.getsizeof, [b"", 0.0, (b"", 0.0)])) < spare_bytes
        assert await client.read(packets) == list(range(1, packets + 1))

    scenario()


@in_world(groups=[1], shards=1)
async def test_commands_count_as_buffered_until_they_are_done(world):
    """The proxy closes connections by this count when all of them together buffer too much."""
    client, size = SimulatedProxy(world).connect(), 500_000
    keys = [f"{number:01000}" for number in range(size // 1000)]
    await client("GET", "a")

    def send(*command):
        data = encode_commands([command])
        for at in range(0, len(data), 50_000):
            client.connection.data_received(data[at : at + 50_000])

    def held():
        return round(client.inbound.buffered_bytes / size)

    client.connection.pause_writing()
    send("SET", "a", bytes(size))
    assert held() == 1  # The command is parsed, and waits for the client to read.
    client.connection.resume_writing()
    assert (await client.read(1), held()) == (["+OK"], 0)
    send("SET", "a", bytes(size))
    assert held() == 1  # The command waits for the cluster.
    assert (await client.read(1), held()) == (["+OK"], 0)
    assert (await client("WATCH", *keys), held()) == ("+OK", 1)
    assert (await client.pipeline([["MULTI"], ["SET", "a", bytes(size)]]), held()) == (["+OK", "+QUEUED"], 2)
    send("EXEC")
    await asyncio.sleep(0)
    send("PING")
    assert held() == 2
    assert (await client.read(2), held()) == ([["+OK"], "+PONG"], 0)


def test_a_queued_timestamp_is_converted_at_exec(monkeypatch):
    monkeypatch.setattr(expiration, "now_ms", lambda: int(1000 * asyncio.get_running_loop().time()))

    @in_world(groups=[1], shards=1)
    async def scenario(world):
        client, deadline = SimulatedProxy(world).connect(), expiration.now_ms() + 60_000
        await client.pipeline([["SET", "b", 1], ["MULTI"], ["SET", "a", 1, "PXAT", deadline]])
        await client("PEXPIREAT", "b", deadline)
        await asyncio.sleep(5)
        assert await client("EXEC") == ["+OK", 1]
        for key in "ab":
            assert await client("PEXPIRETIME", key) == pytest.approx(deadline, abs=500)

    scenario()


@in_world(groups=[1], shards=1)
async def test_ttl_is_rounded_to_the_nearest_second(world):
    client = SimulatedProxy(world).connect()
    for ttl_ms, seconds in ((1900, 2), (1400, 1)):
        assert await client.pipeline([["SET", "a", 1, "PX", ttl_ms], ["TTL", "a"]]) == ["+OK", seconds]


def test_reads_of_one_frame_are_accepted_only_in_the_order_of_their_results():
    """A frame is sorted by shard, and the server may apply writes between two shards."""
    reads = [SimpleNamespace(result=(0, b""), frame=1, arrival=arrival) for arrival in (0, 2, 1)]
    assert pipeline.count_ordered(reads) == 2


def test_a_del_that_fails_after_its_first_piece_does_not_claim_that_nothing_was_done(monkeypatch):
    monkeypatch.setattr(clerk, "MAX_KEYS", 2)

    @in_world(shards=1, controllers=1, replicas=1)
    async def scenario(world):
        await spread(world)
        client = SimulatedProxy(world).connect()
        await client("MSET", "z", 1, "y", 1)
        await world.crash(await world.leader(1))
        await asyncio.sleep(3)
        assert "-UNKNOWN the write may have been done: the first 2 keys" in await client("DEL", "z", "y", "a")
        assert await client("EXISTS", "z", "y") == 0

    scenario()


@in_world(shards=1, controllers=1, replicas=1)
async def test_the_consecutive_writes_of_a_pipeline_have_their_own_results_if_one_group_is_down(world):
    await spread(world)
    client = SimulatedProxy(world).connect()
    await client.pipeline([["SET", "a", 1], ["SET", "z", 1]])
    await asyncio.sleep(1)
    await world.crash(await world.leader(1))
    assert await client.pipeline([["SET", "z", 2]]) == ["+OK"]
    replies = await client.pipeline([["SET", "z", 3], ["SET", "a", 3]])
    assert [reply.split()[0] for reply in replies] == ["+OK", "-UNAVAILABLE"]
    await world.start_all()
