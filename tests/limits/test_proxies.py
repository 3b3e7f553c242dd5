"""The rows about the HTTP proxy and the Redis proxy."""

import asyncio

import pytest

from shardkv.client.core.limits import HIGHEST_LIMITS
from shardkv.wire.kv.frames import Limits
from tests.limits.cluster import KIB, MIB, check_equal, long_keys, simulate
from tests.limits.front_ends import HTTP_LINE_BYTES, REDIS_PREFIX
from tests.limits.rows import above, below

pytestmark = pytest.mark.costly

LONG_KEYS = Limits(key_bytes=HIGHEST_LIMITS.key_bytes)
WATCHED = 8192


@below("HTTP request line")
@above("HTTP request line")
def test_a_request_line_may_have_64_kib():
    # aiohttp's parser in C counts only the target, and its parser in Python the whole line.
    longest = "/v1/kv/".ljust(HTTP_LINE_BYTES - len("PUT  HTTP/1.0"), "k")
    too_long = "/v1/kv/".ljust(HTTP_LINE_BYTES + 1, "k")
    key, value = longest.removeprefix("/v1/kv/").encode(), bytes(MIB)

    async def scenario(cluster):
        async with cluster.watching(), cluster.moving(key):
            assert (await cluster.http("PUT", longest, value)).status == 204
            check_equal((await cluster.http("GET", longest)).body, value)
        check_equal(await cluster.clerk.get(key), value)
        async with cluster.refusing("invalid", "too long"):
            await cluster.http("PUT", too_long, b"new")

    simulate(scenario, LONG_KEYS)


@above("HTTP request line")
def test_the_token_of_a_watch_of_many_shards_resumes_only_in_a_body():
    keys = long_keys(8)

    async def scenario(cluster):
        await cluster.spread(keys)
        # A token from the initial listing would be followed by the resets of the remaining shards.
        watching = asyncio.create_task(cluster.http.watch_until("", lambda event: "value" in event))
        await asyncio.sleep(1)
        await cluster.clerk.put(keys[-1], b"first")
        *_, change = await watching
        async with cluster.refusing("invalid", "too long"):
            await cluster.http.watch_until(f"after={change['token']}", bool)
        await cluster.clerk.put(keys[-1], b"second")
        reply = await cluster.grpc("Watch", after=change["token"])
        assert (reply.change.key, reply.change.value) == (keys[-1], b"second")

    simulate(scenario)


@below("Keys that a Redis client watches")
@pytest.mark.parametrize(("key_bytes", "value_bytes"), [(1500, 256), (16, 7 * KIB)])
def test_a_transaction_depends_on_8192_watched_keys(key_bytes, value_bytes):
    """These sizes nearly reach the proxy's limits for a transaction, and for the data that a command reads."""
    keys = long_keys(WATCHED, key_bytes)
    names = [key.removeprefix(REDIS_PREFIX) for key in keys]

    async def scenario(cluster):
        redis, clerk = cluster.redis, cluster.clerk
        await cluster.spread(keys[:: WATCHED // 100])
        async with clerk.batch() as batch:
            for key in keys:
                batch.put(key, bytes(value_bytes))
        async with cluster.watching():
            async with cluster.moving(keys[0]):
                assert await redis("WATCH", *names) == "+OK"
                assert await redis.transaction(["INCR", "commits"]) == [1]
            async with cluster.moving(keys[0]):
                assert await redis("WATCH", *names) == "+OK"
                await clerk.put(keys[-1], b"changed")
                assert await redis.transaction(["INCR", "commits"]) == "*-1"
        assert await redis("GET", "commits") == b"1"

    simulate(scenario, groups=3, replicas=1)


@above("Keys that a Redis client watches")
def test_watched_keys_count_toward_the_size_of_their_transaction():
    names = [key.removeprefix(REDIS_PREFIX) for key in long_keys(WATCHED)]

    async def scenario(cluster):
        assert await cluster.redis("WATCH", *names) == "+OK"
        async with cluster.refusing("ERR", "16777216 bytes"):
            await cluster.redis.transaction(["INCR", "commits"])

    simulate(scenario, replicas=1)


@below("Keys that a Redis client watches")
@above("Keys that a Redis client watches")
def test_a_further_key_is_not_watched_but_a_repeated_one_does_not_count():
    names = list(range(WATCHED))

    async def scenario(cluster):
        redis = cluster.redis
        async with cluster.refusing("ERR", "at most 8192 keys"):
            await redis("WATCH", *names, "further")
        assert await redis("WATCH", *names, names[0]) == "+OK"
        assert await redis("WATCH", names[-1]) == "+OK"
        async with cluster.refusing("ERR", "at most 8192 keys"):
            await redis("WATCH", "further")
        await cluster.clerk.put(REDIS_PREFIX + b"0", b"changed")
        assert await redis.transaction(["INCR", "commits"]) == "*-1"

    simulate(scenario, replicas=1)
