"""The rows "Key" and "Value", with the default limits and with the highest ones."""

import pytest

from shardkv import KeyTooLarge, TransactionTooLarge, ValueTooLarge
from shardkv.client.core.limits import DEFAULT_LIMITS, HIGHEST_LIMITS
from shardkv.state.ownership import State
from shardkv.wire.kv.frames import Limits
from shardkv.wire.kv.transactions import MAX_PARTICIPANT_BYTES
from tests.helpers.runners import run_with
from tests.limits.cluster import check_equal, simulate
from tests.limits.front_ends import REDIS_PREFIX, Refused, path_of
from tests.limits.largest_calls import CASES, Data, data_for
from tests.limits.rows import above, below

pytestmark = pytest.mark.costly

LIMITS = {"default": DEFAULT_LIMITS, "long_keys": Limits(key_bytes=65_535), "highest": HIGHEST_LIMITS}
# The limits, and the state of the key's moving shard when the call begins.
SHAPES = {name: (limits, State.LENDING) for name, limits in LIMITS.items()}
SHAPES["frozen"] = DEFAULT_LIMITS, State.FROZEN


@below("Key")
@below("Value")
@pytest.mark.parametrize("name", CASES)
@pytest.mark.parametrize(("limits", "state"), SHAPES.values(), ids=SHAPES)
def test_a_call_works_with_the_largest_sizes(limits, state, name):
    data = data_for(name, limits)

    async def scenario(cluster):
        writer = cluster.world.clerk()
        await cluster.spread([data.key, data.far_key])
        await writer.put(data.key, data.old)
        async with cluster.watching(), cluster.moving(data.key, state):
            await CASES[name](cluster, data)
        check_equal(await writer.get(data.key), data.new)

    simulate(scenario, limits, groups=3)


@below("Key")
@run_with(simulate)
async def test_a_key_may_have_one_byte(cluster):
    async with cluster.watching():
        await cluster.clerk.put(b"\x00", b"clerk")
        await cluster.grpc("Put", key=b"\x01", value=b"gRPC")
        await cluster.http("PUT", path_of(b"\xff"), b"HTTP")
    found = await cluster.clerk.read_atomic([b"\x00", b"\x01", b"\xff"])
    assert list(found.values()) == [b"clerk", b"gRPC", b"HTTP"]


async def check_writes_are_refused(cluster, key, value, far_key, error):
    """Those that may write several keys also write `far_key`, which must stay absent."""
    clerk = cluster.clerk

    async def transact(transaction):
        transaction.put(far_key, b"far")
        transaction.put(key, value)

    async def batch():
        async with clerk.batch() as writes:
            writes.put(far_key, b"far")
            writes.put(key, value)

    async def register():
        await clerk.register(key, value).acquire()

    for write in (
        lambda: clerk.put(key, value),
        lambda: clerk.put(key, value, ttl=60),
        lambda: clerk.put(key, value, keep_ttl=True),
        lambda: clerk.append(key, value),
        lambda: clerk.cas(key, None, value),
        lambda: clerk.put_if(key, value, 0),
        lambda: clerk.atomic().put(far_key, b"far").put(key, value).commit(),
        lambda: clerk.transact(transact),
        batch,
        register,
    ):
        async with cluster.refusing(error):
            await write()

    reason = "too-large" if error is ValueTooLarge else "invalid"
    pair = {"key": key, "value": value}
    for call in cluster.services:
        for method, fields in (
            ("Put", pair),
            ("Put", pair | {"ttl_ms": 60_000}),
            ("Append", pair),
            ("Cas", pair),
            ("PutIf", pair | {"version": 0}),
            ("Hold", {"key": key, "text": value, "ttl_ms": 60_000, "registers": True}),
        ):
            async with cluster.refusing(reason):
                await call(method, **fields)
        async with cluster.refusing(Refused, "key is empty" if error is KeyTooLarge else "too-large"):
            await call("Txn", write=[{"key": far_key, "put": b"far"}, {"key": key, "put": value}])
        async with cluster.changing_nothing():
            (result,) = (await call("Batch", operations=[{"put": pair}])).results
        assert result.error.reason == reason

    async with cluster.refusing(reason):
        await cluster.http("PUT", path_of(key), value)

    if key:  # The empty key of a Redis client is stored as the prefix.
        name, far_name = key.removeprefix(REDIS_PREFIX), far_key.removeprefix(REDIS_PREFIX)
        for command in (["SET", name, value], ["APPEND", name, value], ["MSET", far_name, 1, name, value]):
            async with cluster.refusing("ERR", "a key must have|longer than|exceeds maximum"):
                await cluster.redis(*command)


@above("Key")
@pytest.mark.parametrize("is_empty", [False, True], ids=["long", "empty"])
@pytest.mark.parametrize("limits", LIMITS.values(), ids=LIMITS)
def test_a_longer_key_and_an_empty_one_are_refused(limits, is_empty):
    data = Data.of(limits.key_bytes, 1)
    key = b"" if is_empty else data.key + b"x"

    async def scenario(cluster):
        await cluster.spread([data.key, data.far_key])
        await cluster.clerk.put(data.key, data.old)  # A truncated key would overwrite this one.
        await check_writes_are_refused(cluster, key, data.new, data.far_key, KeyTooLarge)
        for read in (cluster.clerk.get, cluster.clerk.ttl, cluster.clerk.delete):
            async with cluster.refusing(KeyTooLarge):
                await read(key)

    simulate(scenario, limits)


@above("Value")
@pytest.mark.parametrize("limits", LIMITS.values(), ids=LIMITS)
def test_a_larger_value_is_refused(limits):
    data = Data.of(DEFAULT_LIMITS.key_bytes, limits.value_bytes)

    async def scenario(cluster):
        await cluster.spread([data.key, data.far_key])
        await cluster.clerk.limits()
        await check_writes_are_refused(cluster, data.key, data.new + b"x", data.far_key, ValueTooLarge)

    simulate(scenario, limits)


@above("Value")
@pytest.mark.parametrize("limits", LIMITS.values(), ids=LIMITS)
def test_the_largest_value_cannot_grow(limits):
    data = Data.of(limits.key_bytes, limits.value_bytes)
    far_write = {"key": data.far_key, "put": b"far"}

    async def scenario(cluster):
        await cluster.spread([data.key, data.far_key])
        await cluster.clerk.put(data.key, data.old)
        async with cluster.refusing(ValueTooLarge):
            await cluster.clerk.append(data.key, b"x")
        # Across groups, the row "Value in a transaction" applies first.
        is_too_large_for_part = limits.value_bytes > MAX_PARTICIPANT_BYTES
        async with cluster.refusing(TransactionTooLarge if is_too_large_for_part else ValueTooLarge):
            await cluster.clerk.atomic().put(data.far_key, b"far").append(data.key, b"x").commit()
        async with cluster.refusing(ValueTooLarge):  # A lock's value also has its fencing token.
            await cluster.clerk.lock(data.next_key, text=data.new).acquire()
        for call in cluster.services:
            async with cluster.refusing("too-large"):
                await call("Append", key=data.key, value=b"x")
            async with cluster.refusing("too-large"):
                await call("Txn", write=[far_write, {"key": data.key, "append": b"x"}])
        async with cluster.refusing("ERR", "exceeds|larger"):
            await cluster.redis("APPEND", data.for_redis().key, b"x")

    simulate(scenario, limits)
