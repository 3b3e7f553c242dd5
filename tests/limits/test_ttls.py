"""The row "TTL", with the longest key and the largest value."""

import asyncio

import pytest

from shardkv.client.core.limits import DEFAULT_LIMITS
from tests.helpers.runners import run_with
from tests.limits.cluster import check_equal, simulate
from tests.limits.front_ends import path_of
from tests.limits.largest_calls import Data
from tests.limits.rows import above, below

pytestmark = pytest.mark.costly

TEN_YEARS_MS = 10 * 365 * 24 * 3600 * 1000
KEY, _, FAR_KEY, OLD, NEW = DATA = Data.of(DEFAULT_LIMITS.key_bytes, DEFAULT_LIMITS.value_bytes)
REDIS_KEY, _, REDIS_FAR_KEY, _, _ = DATA.for_redis()


def txn_writes(**write):
    return [{"key": FAR_KEY, "add": 1}, {"key": KEY, **write}]


# Each of these gives KEY a TTL.
CLERK_WRITES = {
    "put": lambda clerk, ttl: clerk.put(KEY, NEW, ttl=ttl),
    "cas": lambda clerk, ttl: clerk.cas(KEY, OLD, NEW, ttl=ttl),
    "expire": lambda clerk, ttl: clerk.expire(KEY, ttl),
    "atomic_put": lambda clerk, ttl: clerk.atomic().add(FAR_KEY).put(KEY, NEW, ttl=ttl).commit(),
    "atomic_expire": lambda clerk, ttl: clerk.atomic().add(FAR_KEY).expire(KEY, ttl).commit(),
}
SERVICE_WRITES = {
    "put": lambda call, ms: call("Put", key=KEY, value=NEW, ttl_ms=ms),
    "cas": lambda call, ms: call("Cas", key=KEY, expected=OLD, value=NEW, ttl_ms=ms),
    "expire": lambda call, ms: call("Expire", key=KEY, ttl_ms=ms),
    "txn_put": lambda call, ms: call("Txn", write=txn_writes(put=NEW, ttl_ms=ms)),
    "txn_expire": lambda call, ms: call("Txn", write=txn_writes(expire=True, ttl_ms=ms)),
}
REDIS_WRITES = {
    "set": lambda redis, ms: redis("SET", REDIS_KEY, NEW, "PX", ms),
    "expire": lambda redis, ms: redis("PEXPIRE", REDIS_KEY, ms),
    "multi": lambda redis, ms: redis.transaction(["INCR", REDIS_FAR_KEY], ["PEXPIRE", REDIS_KEY, ms]),
}


async def write(cluster, name, ttl_ms):
    front_end, _, call = name.partition("_")
    match front_end:
        case "clerk":
            await CLERK_WRITES[call](cluster.clerk, ttl_ms / 1000)
        case "grpc":
            await SERVICE_WRITES[call](cluster.grpc, ttl_ms)
        case "connect":
            await SERVICE_WRITES[call](cluster.http.connect_call, ttl_ms)
        case "redis":
            await REDIS_WRITES[call](cluster.redis, ttl_ms)
        case "http":
            await cluster.http("PUT", f"{path_of(KEY)}?ttl_ms={ttl_ms}", NEW)


CLERK = [f"clerk_{name}" for name in CLERK_WRITES]
SERVICE = [f"{front_end}_{name}" for front_end in ("grpc", "connect") for name in SERVICE_WRITES]
REDIS = [f"redis_{name}" for name in REDIS_WRITES]


async def store_old_value(cluster):
    await cluster.spread([KEY, FAR_KEY])
    await cluster.clerk.put(KEY, OLD)


@below("TTL")
@pytest.mark.parametrize("name", [*CLERK, *SERVICE, *REDIS, "http_put"])
@run_with(simulate, groups=3)
async def test_ttls_of_ten_years_and_of_one_millisecond_survive_a_move(cluster, *, name):
    await store_old_value(cluster)
    async with cluster.watching():
        async with cluster.moving(KEY):
            await write(cluster, name, TEN_YEARS_MS)
        assert TEN_YEARS_MS - 10_000 < 1000 * await cluster.clerk.ttl(KEY) <= TEN_YEARS_MS
        await cluster.clerk.put(KEY, OLD, keep_ttl=True)
        assert TEN_YEARS_MS - 10_000 < await cluster.redis("PTTL", REDIS_KEY) <= TEN_YEARS_MS
        async with cluster.moving(KEY):
            await write(cluster, name, 1)
        await asyncio.sleep(1)
        check_equal(await cluster.clerk.get(KEY), None)


@above("TTL")
@run_with(simulate)
async def test_a_longer_ttl_and_a_shorter_one_are_refused(cluster):
    await store_old_value(cluster)
    for name in CLERK:
        for ttl_ms in (0.999, TEN_YEARS_MS + 1):
            async with cluster.refusing(ValueError, "from 1 ms to 10 years"):
                await write(cluster, name, ttl_ms)
    for name in (*SERVICE, "http_put"):
        async with cluster.refusing("invalid"):
            await write(cluster, name, TEN_YEARS_MS + 1)
    async with cluster.refusing("invalid"):
        await write(cluster, "http_put", 0)
    async with cluster.refusing("ERR", "invalid expire time"):
        await write(cluster, "redis_set", 0)


@above("TTL")
@pytest.mark.parametrize("name", REDIS)
@run_with(simulate)
async def test_a_longer_ttl_of_a_redis_client_never_ends(cluster, *, name):
    await store_old_value(cluster)
    await cluster.clerk.expire(KEY, 60)
    await write(cluster, name, TEN_YEARS_MS + 1)
    assert await cluster.redis("PTTL", REDIS_KEY) == -1
