"""The rows that bound how many operations a clerk or a gRPC channel may have at a time."""

import asyncio
from collections import Counter
from unittest import mock

import pytest

from shardkv import Busy
from shardkv.wire.kv.frames import MAX_SECTIONS
from tests.helpers.runners import run_with
from tests.limits.cluster import MIB, QUICK_SECONDS, check_equal, listed, long_keys, simulate
from tests.limits.front_ends import request_of
from tests.limits.largest_calls import new_identity
from tests.limits.rows import above, below
from tests.sim.loop import world_time

pytestmark = pytest.mark.costly

PAGE_WRITES = 16_384
OUTSTANDING = 200_000
GRPC_OPERATIONS = 1000
GRPC_READ_BYTES = int(3.75 * MIB)
RUNNING_CALLS = 128  # A gRPC connection runs this many calls at a time.
MANY_SHARDS = 2 * (MAX_SECTIONS + 1)  # Each of two groups has more shards than fit into one frame.
LARGE_VALUES = 70  # Together, this many of the largest values exceed the largest message.


async def spread_over_many_shards(cluster, keys):
    await cluster.spread([key[:20] for key in keys[:: len(keys) // MANY_SHARDS][:MANY_SHARDS]])


async def store_large_values(cluster):
    """Store values that one more byte makes the largest, all in one shard. Returns their keys."""
    keys = long_keys(LARGE_VALUES)
    for key in keys:
        await cluster.clerk.put(key, bytes(MIB - 1))
    return keys


# ---- The clerk


@below("Clerk's batch")
@pytest.mark.parametrize("ttl", [None, 3600])
def test_a_full_page_of_the_longest_keys_is_applied_to_many_shards(ttl):
    keys = long_keys(PAGE_WRITES)

    async def scenario(cluster):
        await spread_over_many_shards(cluster, keys)
        async with cluster.watching(), cluster.moving(keys[0]), cluster.clerk.batch() as batch:
            for key in keys:
                batch.incr(key, ttl=ttl)
        assert batch.results == [1] * PAGE_WRITES

    simulate(scenario, replicas=1)


@below("Clerk's batch")
@run_with(simulate, replicas=1)
async def test_a_small_batch_changes_many_large_values(cluster):
    keys = await store_large_values(cluster)
    async with cluster.watching(), cluster.moving(keys[0]), cluster.clerk.batch() as batch:
        for key in keys:
            batch.append(key, b"x")
    check_equal(await cluster.clerk.multi_get(keys), dict.fromkeys(keys, bytes(MIB - 1) + b"x"))


@above("Clerk's batch")
@pytest.mark.parametrize("count", [PAGE_WRITES + 1, OUTSTANDING + 1])
def test_a_larger_batch_is_sent_in_pages_that_keep_its_order(count):
    keys = long_keys(7, key_bytes=16)

    async def scenario(cluster):
        clerk = cluster.clerk
        await cluster.spread(keys)
        with mock.patch.object(clerk, "_submit_many", wraps=clerk._submit_many) as submit:
            async with cluster.moving(keys[0]), clerk.batch() as batch:
                for number in range(count):
                    batch.incr(keys[number % len(keys)])
        check_equal(batch.results, [number // len(keys) + 1 for number in range(count)])
        pages = [len(call.args[0]) for call in submit.call_args_list]
        assert pages == [PAGE_WRITES] * (count // PAGE_WRITES) + [count % PAGE_WRITES]

    simulate(scenario, replicas=1)


@below("Clerk's outstanding operations")
@above("Clerk's outstanding operations")
def test_a_clerk_completes_200000_concurrent_calls_and_refuses_one_more():
    *keys, extra_key = long_keys(OUTSTANDING + 1, key_bytes=100)

    async def scenario(cluster):
        clerk = cluster.clerk
        await cluster.spread(keys[:: OUTSTANDING // 10])
        assert await clerk.get(extra_key) is None
        async with cluster.watching(), cluster.moving(keys[0]):
            calls = [asyncio.create_task(clerk.incr(key)) for key in keys]
            await asyncio.sleep(0)
            began = world_time()
            with pytest.raises(Busy, match="200000 operations"):
                await clerk.incr(extra_key)
            assert world_time() == began
            assert set(await asyncio.gather(*calls)) == {1}
        assert await clerk.incr(extra_key) == 1

    simulate(scenario, replicas=1)


# ---- gRPC


@below("gRPC batch")
@pytest.mark.parametrize("is_connect", [False, True], ids=["grpc", "connect"])
def test_a_full_grpc_batch_of_the_longest_keys_is_applied_to_many_shards(is_connect):
    keys, value = long_keys(GRPC_OPERATIONS), bytes(GRPC_READ_BYTES // GRPC_OPERATIONS)
    puts = [{"put": {"key": key, "value": value, "ttl_ms": 3_600_000}} for key in keys]

    async def scenario(cluster):
        call = cluster.services[is_connect]
        await spread_over_many_shards(cluster, keys)
        async with cluster.watching(), cluster.moving(keys[0]):
            written = await call("Batch", operations=puts, identity=new_identity())
            read = await call("Batch", operations=[{"get": {"key": key}} for key in keys])
        assert (written.errors, read.errors) == (0, 0)
        check_equal([result.get.value for result in read.results], [value] * GRPC_OPERATIONS)

    simulate(scenario, replicas=1)


@below("gRPC batch")
@above("gRPC batch")
@pytest.mark.parametrize("is_connect", [False, True], ids=["grpc", "connect"])
@run_with(simulate, replicas=1)
async def test_a_small_grpc_batch_changes_many_large_values_but_reads_only_those_that_fit(
    cluster, *, is_connect
):
    keys = await store_large_values(cluster)
    appends = [{"append": {"key": key, "value": b"x"}} for key in keys]
    gets = [{"get": {"key": key}} for key in keys]
    async with cluster.watching(), cluster.moving(keys[0]):
        reply = await cluster.services[is_connect]("Batch", operations=appends + gets)
    written, read = reply.results[: len(keys)], reply.results[len(keys) :]
    assert {result.WhichOneof("what") for result in written} == {"append"}
    outcomes = Counter(result.error.reason or len(result.get.value) for result in read)
    assert outcomes == {MIB: 3, "too-large": len(keys) - 3}


@below("gRPC batch")
def test_each_operation_of_a_full_grpc_batch_may_depend_on_the_previous_one():
    (key,) = long_keys(1)
    operations = []
    for count in range(1, GRPC_OPERATIONS // 2 + 1):
        value = b"%d" % count
        operations += [
            {"incr": {"key": key, "by": 1}},
            {"cas": {"key": key, "expected": value, "value": value}},
        ]

    async def scenario(cluster):
        async with cluster.watching(), cluster.moving(key):
            reply = await cluster.grpc("Batch", operations=operations, identity=new_identity())
        assert [result.incr.value for result in reply.results[::2]] == list(range(1, 501))
        assert all(result.cas.swapped for result in reply.results[1::2])

    simulate(scenario)


@above("gRPC batch")
def test_a_longer_grpc_batch_is_refused():
    puts = [{"put": {"key": key}} for key in long_keys(GRPC_OPERATIONS + 1, key_bytes=16)]

    async def scenario(cluster):
        for call in cluster.services:
            async with cluster.refusing("too-large", "at most 1000"):
                await call("Batch", operations=puts)

    simulate(scenario)


def put_of_size(key, request_bytes):
    overhead = request_of("Put", {"key": key, "value": bytes(request_bytes)}).ByteSize() - request_bytes
    return {"key": key, "value": bytes(request_bytes - overhead)}


@below("Requests of a gRPC channel's waiting calls")
@above("Requests of a gRPC channel's waiting calls")
@pytest.mark.parametrize(("missing_bytes", "is_held_up"), [(1, False), (0, True)])
def test_waiting_calls_hold_up_their_channel_from_64_mib_on_but_none_fails(missing_bytes, is_held_up):
    healthy_key, key = long_keys(2)
    # The oldest calls free their places first. So the large ones wait aside, and the small ones run.
    large = [put_of_size(key, MIB)] * 63 + [put_of_size(key, MIB - missing_bytes)]
    small = [{"key": key}] * RUNNING_CALLS

    async def scenario(cluster):
        world = cluster.world
        await cluster.spread([healthy_key, key])
        leader = await world.leader(2)
        leader.host.pause()
        waiting = [asyncio.create_task(cluster.grpc("Put", **fields)) for fields in large + small]
        await asyncio.sleep(QUICK_SECONDS)
        healthy = asyncio.create_task(cluster.grpc("Put", key=healthy_key, value=b"healthy"))
        await asyncio.sleep(QUICK_SECONDS)
        assert healthy.done() is not is_held_up
        assert not any(call.done() for call in waiting)
        leader.host.resume()
        await asyncio.gather(healthy, *waiting)
        assert [value for _, value in await listed(cluster.clerk.scan(end=key))] == [b"healthy"]

    simulate(scenario, replicas=1)
