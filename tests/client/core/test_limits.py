"""Clerks learn the size limits of keys and values from the servers."""

import asyncio
import gc
import socket
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from unittest import mock

import pytest
import redis

from shardkv.client import (
    AsyncShardClerk,
    KeyTooLarge,
    ShardClerk,
    TransactionTooLarge,
    Unavailable,
    ValueTooLarge,
)
from shardkv.client._async.transactions import AsyncTransaction
from shardkv.client.core.limits import BUILDER_WAIT_SECONDS, FRESH_SECONDS
from shardkv.client.queues.options import MAX_PAYLOAD_BYTES
from shardkv.client.txn.atomic import MAX_SIZE_IN_VALUES
from shardkv.testing import ClusterFailed, ThrowawayCluster
from shardkv.wire.calls import Unreachable
from shardkv.wire.kv.frames import Limits
from shardkv_addons.backup.restoring.put_back import put_back
from shardkv_ops.local.ports import free_port_base
from tests.client.one_group import OneGroup
from tests.sim import loop
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.world import World, in_world

MIB = 1 << 20
RAISED = Limits(8192, 9 * MIB, 36 * MIB)


@pytest.fixture(scope="module")
def proxy_port() -> int:
    return free_port_base(1)


@pytest.fixture(scope="module")
def raised(proxy_port: int) -> Iterator[ThrowawayCluster]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SHARDKV_GROUP_MAX_KEY_BYTES", str(RAISED.key_bytes))
        patch.setenv("SHARDKV_GROUP_MAX_VALUE_BYTES", str(RAISED.value_bytes))
        with ThrowawayCluster(redis_port=proxy_port) as cluster:
            patch.undo()
            yield cluster


@pytest.mark.processes
def test_a_blocking_clerk_learns_raised_limits_in_any_call(raised: ThrowawayCluster) -> None:
    large = bytes(2 * MIB)
    with ShardClerk(raised.controllers) as clerk:
        clerk.put("k" * 5000, "1")
        assert clerk.limits() == RAISED
        with pytest.raises(ValueTooLarge, match=f"at most {9 * MIB}"):
            clerk.put("k", bytes(9 * MIB + 1))
        with pytest.raises(KeyTooLarge, match="1 to 8192"):
            clerk.get("k" * 8193)
    with ShardClerk(raised.controllers) as clerk, clerk.batch() as batch:
        batch.put("batch", large)
    with ShardClerk(raised.controllers) as clerk:
        assert clerk.atomic().expect("batch", large).put("atomic", large).commit()
    with ShardClerk(raised.controllers) as clerk:
        with clerk.transaction() as transaction:
            transaction.append("atomic", "!")
            assert transaction.get("atomic") == large + b"!"
        assert clerk.get("atomic") == large + b"!"
    gc.disable()
    try:
        unused = weakref.ref(ShardClerk(raised.controllers))
        assert unused() is None, "no reference cycle keeps the sockets of a clerk open"
    finally:
        gc.enable()


@pytest.mark.processes
def test_an_async_worker_moves_jobs_above_the_limits_that_it_knows(raised: ThrowawayCluster) -> None:
    payload = bytes(MAX_PAYLOAD_BYTES)

    async def call_with_a_new_clerk(call):
        async with AsyncShardClerk(raised.controllers) as clerk:
            return await call(clerk.queue("large", max_attempts=2))

    async def retry(queue):
        await queue.retry(*await queue.take(wait=0))

    async def fail(queue):
        return await queue.take(wait=0)  # Closing the clerk counts the attempt.

    async def bury_and_put_back(queue):
        assert await queue.take(wait=0) == []
        assert await queue.put_back(*[job async for job in queue.buried()]) == 1

    with ShardClerk(raised.controllers) as clerk:
        queue = clerk.queue("large")
        with pytest.raises(ValueTooLarge, match="a job may have at most"):
            queue.put(payload + b"!")
        queue.put(payload)
        for call in (retry, fail, bury_and_put_back):
            asyncio.run(call_with_a_new_clerk(call))
        (job,) = queue.take(wait=0)
        assert job.payload == payload
        queue.finish(job)


@pytest.mark.costly
def test_learning_the_limits_uses_the_timeout_of_the_call() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with ShardClerk([f"127.0.0.1:{closed.getsockname()[1]}"], timeout=3600) as clerk:
            with pytest.raises(Unavailable, match="cannot learn the size limits"):
                clerk.put("k", bytes(2 * MIB), timeout=0.1)
            with pytest.raises(Unavailable, match="cannot learn the size limits"):
                clerk.get("k" * 5000, timeout=0.1)


@pytest.mark.parametrize(
    "write",
    [
        lambda clerk: clerk.put("k", bytes(2 * MIB), timeout=10),
        lambda clerk: clerk.put("k" * 5000, "1"),
        lambda clerk: clerk.append("k", bytes(2 * MIB)),
        lambda clerk: clerk.cas("k", bytes(2 * MIB), "1"),
        lambda clerk: clerk.cas("k", None, bytes(2 * MIB)),
        lambda clerk: clerk.delete("k" * 5000),
    ],
)
def test_learning_the_limits_and_the_write_share_one_timeout(write: Callable[[ShardClerk], object]) -> None:
    def learn(timeout: float | None) -> Limits:
        clock.monotonic.return_value += 7
        return RAISED

    with (
        ShardClerk(["127.0.0.1:1"], timeout=10) as clerk,
        mock.patch("shardkv.client._sync.driver.time", **{"monotonic.return_value": 0}) as clock,
        mock.patch.object(clerk, "limits", learn),
        mock.patch.object(clerk, "_submit", return_value=(0, b"")) as submit,
    ):
        write(clerk)
    assert submit.call_args.args[-1] == 3


@pytest.mark.processes
def test_the_redis_proxy_learns_raised_limits(raised: ThrowawayCluster, proxy_port: int) -> None:
    large = bytes(2 * MIB)
    with redis.Redis("127.0.0.1", proxy_port) as client:
        assert client.mset({"a": large, "b": "1"})
        assert client.get("a") == large


@pytest.mark.processes
def test_explicit_limits_are_not_overridden(raised: ThrowawayCluster) -> None:
    with ShardClerk(raised.controllers, limits=Limits()) as clerk, pytest.raises(ValueTooLarge):
        clerk.put("k", bytes(2 * MIB))


@pytest.mark.processes
def test_a_cluster_with_raised_limits_loads_its_own_dump(raised: ThrowawayCluster, tmp_path: Path) -> None:
    raised.clear()
    key, value = "k" * 5000, "é" * MIB
    with ShardClerk(raised.controllers) as clerk:
        clerk.put(key, value)
        for name in ("all.jsonl.gz", "all.csv"):
            raised.run("dump", str(tmp_path / name))
            clerk.delete(key)
            raised.run("load", str(tmp_path / name))
            assert clerk.get(key) == value.encode()
        (tmp_path / "bad.csv").write_text(f"key,value\nfirst,1\n{'k' * 9000},1\n")
        with pytest.raises(ClusterFailed, match=r"line 3: .* 1 to 8192"):
            raised.run("load", str(tmp_path / "bad.csv"))
        assert clerk.get("first") is None


@in_virtual_time(limit=1000)
async def test_an_async_clerk_learns_limits_and_keeps_the_order_of_writes() -> None:
    group = OneGroup()
    async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
        # A frame with the large value would be rejected whole, with the other write in it.
        large, small = clerk.put("k", bytes(9 * MIB)), clerk.put("other", "1")
        results = await asyncio.gather(small, large, return_exceptions=True)
        assert results[0] is None and isinstance(results[1], ValueTooLarge)
        assert max(map(len, group.frames)) < MIB

        group.limits = RAISED
        await asyncio.sleep(FRESH_SECONDS)
        await asyncio.gather(clerk.put("k", bytes(9 * MIB - 1)), clerk.append("k", "!"))
        assert group.value(b"k") == bytes(9 * MIB - 1) + b"!"
    async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(2)) as clerk:
        with pytest.raises(ValueTooLarge, match=r"call `await clerk.limits\(\)`"):
            clerk.batch().put("batch", bytes(2 * MIB))
        assert await clerk.limits() == RAISED
        async with clerk.batch() as batch:
            batch.put("batch", bytes(2 * MIB))
        assert group.value(b"batch") == bytes(2 * MIB)


async def read_a_long_key(clerk):
    async with clerk.transaction() as tx:
        tx.put("k" * 5000, await tx.get("k" * 5000, b"new"))


async def read_the_entry_of_a_long_key(clerk):
    async with clerk.transaction() as tx:
        assert await clerk.namespace("n/").within(tx).get_entry("k" * 5000) is None


async def add_a_large_job(clerk):
    async with clerk.batch() as batch:
        await clerk.queue("q").put(bytes(MIB + 1), within=batch)


@pytest.mark.parametrize("call", [read_a_long_key, read_the_entry_of_a_long_key, add_a_large_job])
@in_virtual_time(limit=1000)
async def test_an_awaited_call_on_a_builder_fetches_the_limits_before_it_rejects_a_size(call) -> None:
    async def call_with_a_new_clerk(group: OneGroup) -> None:
        async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
            await asyncio.wait_for(call(clerk), BUILDER_WAIT_SECONDS + 0.1)

    group = OneGroup()
    with pytest.raises((KeyTooLarge, ValueTooLarge), match=r"\d$"):
        await call_with_a_new_clerk(group)
    group.limits = RAISED
    await call_with_a_new_clerk(group)
    group.call = mock.AsyncMock(side_effect=Unreachable("the cluster is down"))
    with pytest.raises((KeyTooLarge, ValueTooLarge), match="If the servers allow more"):
        await call_with_a_new_clerk(group)


@in_virtual_time(limit=1000)
async def test_a_commit_above_the_assumed_limits_says_how_to_fetch_them() -> None:
    async with AsyncShardClerk(["c:1"], dialer=OneGroup(), rng=Random(1)) as clerk:
        atomic = clerk.atomic()
        for number in range(MAX_SIZE_IN_VALUES + 1):
            atomic.put(str(number), bytes(MIB))
        with pytest.raises(TransactionTooLarge, match=r"call `await clerk.limits\(\)`"):
            await atomic.commit()


def count_calls(group: OneGroup) -> Counter[str]:
    """Count the calls to the group by their methods. Each takes a moment, so that they can overlap."""
    counts, call = Counter[str](), group.call

    async def counted(address, method, payload, timeout):
        counts[method] += 1
        await asyncio.sleep(0.01)
        return await call(address, method, payload, timeout)

    group.call = counted
    return counts


@in_virtual_time(limit=1000)
async def test_concurrent_callers_share_one_request_for_the_limits() -> None:
    group = OneGroup()
    group.limits = RAISED
    counts = count_calls(group)
    async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
        for requests in (1, 2):
            assert await asyncio.gather(*(clerk.limits() for _ in range(100))) == [RAISED] * 100
            assert counts["kv.status"] == requests
            await asyncio.sleep(FRESH_SECONDS + 1)


@pytest.mark.parametrize(("key_excess", "value_excess"), [(0, 0), (1, 0), (0, 1)])
def test_put_back_fetches_the_limits_only_for_sizes_above_the_defaults(key_excess, value_excess) -> None:
    key = b"k" * (Limits().key_bytes + key_excess)
    value = bytes(Limits().value_bytes + value_excess)

    async def scenario() -> None:
        group = OneGroup()
        group.limits = RAISED
        counts = count_calls(group)
        async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
            await put_back(clerk, iter([(key, value)]), lambda start, end: iter(()), dry_run=False)
        assert group.value(key) == value
        assert counts["kv.status"] == key_excess + value_excess

    loop.run(scenario(), 1000)


@in_virtual_time(limit=1000)
async def test_an_async_transactional_function_runs_again_only_if_the_limits_were_too_low() -> None:
    group, sizes = OneGroup(), list[int]()
    group.limits = RAISED

    async def write(tx: AsyncTransaction, size: int) -> None:
        sizes.append(size // MIB)
        tx.put("k", bytes(size))

    async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
        await clerk.transactional()(write)(2 * MIB)
        with pytest.raises(ValueTooLarge, match=f"at most {9 * MIB}$"):
            await clerk.transactional()(write)(10 * MIB)
    assert group.value(b"k") == bytes(2 * MIB) and sizes == [2, 2, 10]


@in_world(groups=(1, 2), controllers=1)
async def test_the_highest_limits_of_any_replica_count(world: World) -> None:
    world.of(2)[0].group._limits = RAISED
    assert await world.clerk().limits() == RAISED


@in_world(groups=(1,))
async def test_one_replica_is_enough_to_learn_the_limits(world: World) -> None:
    *others, last = world.of(1)
    for process in others:
        await world.crash(process)
    assert await world.clerk().limits(timeout=1) == Limits()
    await world.crash(last)
    with pytest.raises(Unavailable, match="no replica of any group replied"):
        await world.clerk().limits(timeout=1)
