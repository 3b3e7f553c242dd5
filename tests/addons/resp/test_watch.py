"""When EXEC commits after a WATCH, in a simulated cluster. `test_differential.py` compares that with Redis."""

import asyncio
from itertools import cycle
from unittest import mock

import pytest

from shardkv.client.errors import PermissionDenied
from shardkv.client.low_level import transaction as low_level
from shardkv.state.touches import TouchRing
from shardkv_addons.resp import connection, parser, session
from shardkv_addons.resp.clerk import ProxyClerk
from tests.addons.resp import watch_cases
from tests.addons.resp.concurrency import spread
from tests.addons.resp.raw_client import encode_commands
from tests.addons.resp.simulated import SimulatedProxy
from tests.sim.world import in_world

ABORTED = "*-1"
SMALL = {"shards": 1, "controllers": 1, "replicas": 1}


async def two_clients(world):
    await spread(world)
    await world.wait_for_levels()
    return SimulatedProxy(world).connect(), SimulatedProxy(world).connect()


async def execute(client, *commands):
    return (await client.pipeline([["MULTI"], *map(str.split, commands), ["EXEC"]]))[-1]


async def commits(client, other, script, queued):
    for is_other, commands in watch_cases.steps_of(script, queued):
        replies = await (other if is_other else client).pipeline(commands)
    assert isinstance(replies[-1], list) or replies[-1] == ABORTED, replies
    return replies[-1] != ABORTED


# ---- Changes of watched keys


@pytest.mark.costly
@in_world(**SMALL)
async def test_exec_fails_after_a_change_that_the_connection_has_seen(world):
    client, other = await two_clients(world)
    for script, queued in zip(watch_cases.ABORTING, cycle(watch_cases.TRANSACTIONS)):
        assert not await commits(client, other, script, queued), script


@mock.patch.object(TouchRing, "restart", mock.Mock())
@in_world(**SMALL)
async def test_watch_names_the_remedy_at_a_group_that_records_no_touches(world):
    client = SimulatedProxy(world).connect()
    assert "upgrade all servers first" in await client("WATCH", "a")


@pytest.mark.costly
@pytest.mark.parametrize("queued", watch_cases.TRANSACTIONS)
@in_world(**SMALL)
async def test_exec_fails_after_any_write_and_only_after_a_write(world, *, queued):
    client, other = await two_clients(world)
    for script in watch_cases.ABORTING_WITH_VERSIONS + watch_cases.ABORTING_WITH_TOUCHES:
        assert not await commits(client, other, script, queued), script
    for number, script in enumerate(watch_cases.COMMITTING):
        assert await commits(client, other, script, queued.format(number)), script


@in_world(**SMALL)
async def test_the_commit_itself_validates_the_versions(world):
    client, other = await two_clients(world)
    await client.pipeline([["SET", "a", 1], ["WATCH", "a"]])
    commit = low_level.LowLevelTransaction._commit

    async def write_before_commit(tx):
        await other("SET", "a", 1)
        await commit(tx)

    with mock.patch.object(low_level.LowLevelTransaction, "_commit", write_before_commit):
        assert await execute(client, "GET b", "SET z 1") == ABORTED


@in_world(**SMALL)
async def test_the_commit_itself_validates_the_touches(world):
    client, other = await two_clients(world)
    await client("WATCH", "a")
    commit = low_level.LowLevelTransaction._commit

    async def touch_before_commit(tx):
        await other("SET", "a", 1)
        await other("DEL", "a")
        await commit(tx)

    with mock.patch.object(low_level.LowLevelTransaction, "_commit", touch_before_commit):
        assert await execute(client, "GET b", "SET z 1") == ABORTED


@in_world(**SMALL)
async def test_a_transaction_without_a_write_notices_a_touch_too(world):
    client, other = await two_clients(world)
    for commands in ([], ["PING"], ["GET a"], ["DEL a", "GET a"], ["SET a 1 XX"]):
        await client("WATCH", "a")
        assert await execute(client, *commands) != ABORTED
        await client("WATCH", "a")
        await other.pipeline([["SET", "a", 1], ["DEL", "a"]])
        assert await execute(client, *commands) == ABORTED, commands


@in_world(**SMALL)
async def test_versions_do_not_lower_the_limit_of_a_transaction(world):
    client, other = await two_clients(world)
    await client("MSET", "a", 1, "b", 1)
    with mock.patch.object(low_level, "MAX_OPERATIONS", 3):
        await client("WATCH", "a", "b")
        assert await execute(client, "GET a", "SET z 1") == [b"1", "+OK"]
        await client("WATCH", "a", "b")
        await other("SET", "a", 1)
        assert await execute(client, "GET a", "SET z 2") == ABORTED
        await client("WATCH", "c", "d")
        assert await execute(client, "GET c", "SET z 3") == [None, "+OK"]
        await client("WATCH", "c", "d")
        await other.pipeline([["SET", "c", 1], ["DEL", "c"]])
        assert await execute(client, "GET c", "SET z 4") == ABORTED


@pytest.mark.costly
@in_world(**SMALL)
async def test_a_watch_outlasts_a_split_a_merge_and_a_move(world):
    client, other = await two_clients(world)
    changed = client.proxy.connect()
    await client("MSET", "a", 1, "c", 1)
    for change, absent in (
        (lambda: world.split(1, b"0/c"), ["b", "cc"]),
        (lambda: world.merge(1), ["b", "cc"]),
        (lambda: world.move(1, 2), []),
    ):
        await changed("WATCH", "c")
        await other("SET", "c", 1)
        await client("WATCH", "a", "c", *absent)
        await change()
        await world.settle()
        assert await execute(changed, "SET d 1") == ABORTED
        assert await execute(client, "SET d 1") == ["+OK"]


@pytest.mark.costly
@in_world(**SMALL)
async def test_watch_notices_a_key_that_has_expired_or_was_deleted_in_another_group(world):
    client, other = await two_clients(world)
    await client("WATCH", "a")
    await other("SET", "a", 1, "PX", 50)
    await asyncio.sleep(1)
    assert await execute(client, "SET c 1") == ABORTED
    await client("WATCH", "a")
    for gid in (2, 1):
        await other.pipeline([["SET", "a", 1], ["DEL", "a"]] if gid == 1 else [["PING"]])
        await world.move(1, gid)
        await world.settle()
    assert await execute(client, "SET c 1") == ABORTED


@pytest.mark.costly
@in_world(**SMALL)
async def test_a_move_fails_the_watch_of_a_key_that_is_absent_or_has_a_ttl(world):
    """The manual states this difference from Redis."""
    client, other = await two_clients(world)
    await client.pipeline([["SET", "a", 1, "EX", 1000], ["WATCH", "a"]])
    await other("WATCH", "b")
    await world.move(1, 2)
    await world.settle()
    assert [await execute(each, "SET c 1") for each in (client, other)] == [ABORTED, ABORTED]


@in_world(**SMALL)
async def test_gets_of_watched_keys_count_as_hits_and_misses(world):
    client, _ = await two_clients(world)
    await client.pipeline([["SET", "a", 1], ["WATCH", "a", "b"], ["GET", "a"], ["GET", "b"]])
    await client("GET", "a")
    assert (client.proxy.statistics.hits, client.proxy.statistics.misses) == (2, 1)


@pytest.mark.parametrize("reads_again", [False, True])
@in_world(**SMALL)
async def test_a_repetition_returns_its_replies_although_the_original_has_changed_a_watched_key(
    world, *, reads_again
):
    original, repetition, different = (SimulatedProxy(world).connect() for _ in range(3))
    for client in (original, repetition, different):
        await client("WATCH", "a")
    assert await execute(original, "ECHO once:1", "INCR a") == [b"once:1", 1]
    if reads_again:
        await repetition("GET", "a")
    assert await execute(repetition, "ECHO once:1", "INCR a") == [b"once:1", 1]
    assert await execute(different, "ECHO once:2", "INCR a") == ABORTED
    assert await original("GET", "a") == b"1"


# ---- A WATCH that fails

GUARDED = [["GET", "a"], ["MULTI"], ["SET", "a", "lost"], ["EXEC"]]


def kinds_of(replies):
    return [str(reply).split()[0] for reply in replies]


async def check_recovered(client):
    """Nothing was written, and the connection can go back into a pool."""
    assert await execute(client, "GET a", "SET b 1") == [None, "+OK"]


@pytest.mark.parametrize("reason", ["long key", "many keys", "large command", "denied"])
def test_the_pipeline_behind_a_failed_watch_fails(reason):
    keys = {"long key": [bytes(100_000)], "many keys": ["a", "b", "c"], "large command": [bytes(200_000), "a"]}

    @in_world(**SMALL)
    async def scenario(world):
        client = SimulatedProxy(world).connect()
        if reason == "denied":
            client.proxy.clerk.read_watched = mock.AsyncMock(side_effect=PermissionDenied("not this key"))
        replies = await client.pipeline([["watch", *keys.get(reason, ["a"])], *GUARDED])
        assert replies[0].startswith("-")
        assert kinds_of(replies[1:]) == ["-UNAVAILABLE", "+OK", "-UNAVAILABLE", "-EXECABORT"]
        await check_recovered(client)

    with mock.patch.object(session, "MAX_WATCHED", 2), mock.patch.object(parser, "MAX_COMMAND_BYTES", 150_000):
        scenario()


@pytest.mark.costly
@in_world(shards=1, controllers=1)
async def test_the_pipeline_behind_a_watch_that_has_timed_out_fails_without_further_delay(world):
    client, clock = SimulatedProxy(world).connect(), asyncio.get_running_loop().time
    client.proxy.clerk.timeout = 4.0
    for process in world.of(1):
        world.kill(process, power=False)
    began_at = clock()
    replies = await client.pipeline([["WATCH", "a"], *GUARDED])
    assert kinds_of(replies) == ["-UNAVAILABLE", "-UNAVAILABLE", "+OK", "-UNAVAILABLE", "-EXECABORT"]
    assert clock() - began_at < 4.0 + connection.FAILED_WATCH_SECONDS / 2
    await world.start_all()
    await world.leader(1)
    await check_recovered(client)


@pytest.mark.costly
@in_world(**SMALL)
async def test_a_failed_watch_stops_its_exec_wherever_the_pipeline_is_cut(world):
    client = SimulatedProxy(world).connect()
    watch, rest = encode_commands([["WATCH", "a"]]), encode_commands(GUARDED)
    between_commands = [0, len(encode_commands(GUARDED[:1]))]
    for cut in range(len(rest)):
        # After a long pause before the MULTI, and between two commands, a new pipeline seems to begin.
        pause = 0.25 if cut in between_commands else 5.0
        with mock.patch.object(ProxyClerk, "read_watched", side_effect=PermissionDenied("not this key")):
            client.connection.data_received(watch + rest[:cut])
            await asyncio.sleep(pause)
            client.connection.data_received(rest[cut:])
            replies = await client.read(1 + len(GUARDED))
        assert replies[-1].startswith("-EXECABORT"), cut
    await check_recovered(client)


@in_world(**SMALL)
async def test_other_errors_do_not_stop_the_pipeline(world):
    client = SimulatedProxy(world).connect()
    assert (await client("WATCH", bytes(100_000))).startswith("-ERR")
    await check_recovered(client)
    commands = [["WATCH"], ["SELECT", "x"], ["MULTI"], ["WATCH", "a"], ["SET", "a", 1], ["EXEC"]]
    assert (await client.pipeline(commands))[-1] == ["+OK"]
