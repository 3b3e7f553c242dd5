"""A call does not outlast its deadline to clean up. The clean-up continues, and `close` gives it a chance."""

import asyncio
from contextlib import suppress
from functools import partial
from unittest import mock

import pytest

from shardkv import DeadlineExceeded, OutcomeUnknown, ShardKVError, Unavailable
from shardkv.client.coordination import leases
from shardkv.client.core import requests
from shardkv.client.snapshots.calls import GroupCalls
from shardkv.wire.kv.frames import Limits
from shardkv.wire.kv.snapshots import CONTROL_METHOD, Action, SnapshotRequest
from shardkv.wire.kv.transactions import Body, fingerprint_of_pairs
from tests.client.both_clerks import run_with_blocking_clerk
from tests.client.txn.fencing import without_read_fences
from tests.server.retained_changes import listed
from tests.server.retained_transactions import begin, three_groups
from tests.sim.faults.cancellations import cancel_clerk_tasks
from tests.sim.loop import world_time
from tests.sim.world import in_world

TIMEOUT = 0.5
SLOW_SECONDS = 0.8  # A slow request outlasts the timeout, but not the second that a clean-up has.
TOLERANCE = 0.11  # A clerk checks its deadlines every 50 ms.
in_small_world = in_world(groups=(1,), controllers=1, replicas=1, shards=1)


async def seconds_of(call, *errors):
    began = world_time()
    with suppress(*errors):
        await call
    return world_time() - began


def about(seconds):
    return pytest.approx(seconds, abs=TOLERANCE)


def silence(world, clerk):
    world.network.isolate(world.host_of(clerk).name, world.processes)


# ---- Snapshots


def has_open_snapshot(world):
    return bool(world.of(1)[0].server.status().read_snapshots.open)


@pytest.fixture
def slow_closing(monkeypatch):
    call_leader = GroupCalls.call_leader

    async def delay_closing(calls, gid, method, payload, deadline):
        if method == CONTROL_METHOD and SnapshotRequest.unpack(payload).action is Action.CLOSE:
            await asyncio.sleep(SLOW_SECONDS)
        return await call_leader(calls, gid, method, payload, deadline)

    monkeypatch.setattr(GroupCalls, "call_leader", delay_closing)


async def read_in_snapshot(world):
    clerk = world.clerk()
    return clerk, clerk._read_in_snapshot(["a"], clerk._deadline(TIMEOUT))


async def validate_in_snapshot(world):
    clerk = world.clerk()
    return clerk, clerk._validate_in_snapshot(Body(expected=((b"a", None),)), clerk._deadline(TIMEOUT))


async def close_snapshot(world):
    clerk = world.clerk(TIMEOUT)
    snapshot = await clerk.snapshot()
    return clerk, snapshot.close()


async def wait(clerk):
    await asyncio.sleep(SLOW_SECONDS)


async def close(clerk):
    await clerk.close()


async def cancel_and_close(clerk):
    """The end of `asyncio.run` does that."""
    await asyncio.wait(cancel_clerk_tasks())
    await clerk.close()


@pytest.mark.usefixtures("slow_closing")
@pytest.mark.parametrize(
    ("set_up", "afterwards"),
    [
        (read_in_snapshot, wait),
        (read_in_snapshot, close),
        (validate_in_snapshot, cancel_and_close),
        (close_snapshot, close),
    ],
)
@in_small_world
async def test_a_snapshot_is_closed_after_its_call_has_ended(world, *, set_up, afterwards):
    clerk, call = await set_up(world)
    assert await seconds_of(call) == about(TIMEOUT)
    assert has_open_snapshot(world)
    await afterwards(clerk)
    assert not has_open_snapshot(world)


@in_small_world
async def test_a_call_with_time_left_returns_with_its_snapshot_closed(world):
    clerk, call = await read_in_snapshot(world)
    assert await call == {"a": None}
    assert not has_open_snapshot(world)
    silence(world, clerk)
    assert await seconds_of(clerk.close()) == about(0), "a finished clean-up is not repeated"


@pytest.mark.usefixtures("slow_closing")
@in_small_world
async def test_closing_the_clerk_frees_a_snapshot_whose_opening_has_timed_out(world):
    clerk = world.clerk()
    await clerk.get("a")
    rtt = 0.6 * TIMEOUT  # The reply to the probe arrives in time, but that to the opening does not.
    link = (world.of(1)[0].address, world.host_of(clerk).name)
    world.network.slow[link] = rtt
    with pytest.raises(DeadlineExceeded):
        await clerk.snapshot(prefix="a", timeout=TIMEOUT)
    assert has_open_snapshot(world)
    await clerk.close()
    assert not has_open_snapshot(world)


@in_small_world
async def test_the_pages_of_a_validation_share_its_deadline(world):
    clerk = world.clerk()
    pairs = [(b"a%05d" % number, b"") for number in range(2 * requests.SCAN_PAGE_PAIRS + 1)]
    async with clerk.batch() as writes:
        for pair in pairs:
            writes.put(*pair)
    # The snapshot takes two round trips, and each of the pages one more.
    world.network.slow[world.of(1)[0].address, world.host_of(clerk).name] = TIMEOUT / 3.5
    body = Body(ranges=((b"a", b"b", fingerprint_of_pairs(pairs)),))
    validation = clerk._validate_in_snapshot(body, clerk._deadline(TIMEOUT))
    assert await seconds_of(validation, DeadlineExceeded) == about(TIMEOUT)


# ---- History


@pytest.mark.usefixtures("slow_closing")
@three_groups
async def test_a_history_closes_its_snapshot_after_its_timeout(world):
    clerk, since = await begin(world)
    without_read_fences(world)

    async def keep_writing():
        while True:
            await clerk.incr("a")

    writing = asyncio.create_task(keep_writing())
    reader = world.clerk()
    world.network.slow[world.of(1)[0].address, world.host_of(reader).name] = TIMEOUT / 20
    assert await seconds_of(listed(reader, "", since, timeout=TIMEOUT), DeadlineExceeded) == about(TIMEOUT)
    assert has_open_snapshot(world)
    await reader.close()
    assert not has_open_snapshot(world)
    writing.cancel()


@three_groups
async def test_a_history_searches_for_a_departed_group_only_until_its_timeout(world):
    clerk, since = await begin(world)
    world.of(1)[0].host.pause()
    await world.leave(1, force=True)
    await asyncio.sleep(5)
    began = world_time()
    with pytest.raises(DeadlineExceeded, match="group 1 has left"):
        await listed(clerk, "a", since, timeout=TIMEOUT)
    assert world_time() - began == about(TIMEOUT)
    world.of(1)[0].host.resume()


# ---- Transactions


@in_world(groups=(1,), controllers=1, replicas=1, shards=1, limits=Limits(key_bytes=2 * Limits().key_bytes))
async def test_a_read_and_the_limits_for_its_long_key_share_a_timeout(world):
    clerk = world.clerk(TIMEOUT)
    await clerk.get("a")
    world.network.slow[world.of(1)[0].address, world.host_of(clerk).name] = 0.9 * TIMEOUT

    async def read():
        async with clerk.transaction() as tx:
            await tx.get(bytes(Limits().key_bytes + 1))

    assert await seconds_of(read(), DeadlineExceeded) == about(TIMEOUT)


# ---- The blocks of locks and queues


async def lock_block(clerk):
    return clerk.lock("lock", wait=0)


async def queue_block(clerk):
    queue = clerk.queue("queue")
    queue.jobs = await queue.take(wait=0)
    assert queue.jobs
    return queue


async def leave(block, before_the_end, error):
    async with block:
        before_the_end()
        if error is not None:
            raise error("it ends the block")


@pytest.mark.parametrize("open_block", [lock_block, queue_block])
@in_small_world
async def test_the_end_of_a_block_does_not_wait_for_a_second_timeout(world, *, open_block):
    rival = world.clerk()
    await rival.queue("queue").put("job")
    for error, seconds in [(None, 2), (KeyError, 2), (OutcomeUnknown, 1), (Unavailable, 1)]:
        clerk = world.clerk(2)
        leaving = leave(await open_block(clerk), partial(silence, world, clerk), error)
        assert await seconds_of(leaving, KeyError, ShardKVError) == about(seconds)
        world.network.blocked_links.clear()
        await asyncio.sleep(5)  # The next round needs what the clean-up frees, long before its TTL ends.
    await leave(await open_block(rival), lambda: None, None)


@pytest.mark.parametrize("open_block", [lock_block, queue_block])
@in_small_world
async def test_on_a_healthy_cluster_a_block_has_cleaned_up_even_after_a_timeout(world, *, open_block):
    clerk = world.clerk()
    await clerk.queue("queue").put("job")
    for _ in range(2):
        with pytest.raises(DeadlineExceeded, match="it ends the block"):
            await leave(await open_block(clerk), lambda: None, DeadlineExceeded)


def test_the_block_of_a_blocking_lock_follows_the_same_rule():
    async def scenario(group, clerk):
        with pytest.raises(Unavailable), clerk.lock("lock"):
            raise Unavailable("it ends the block")
        clean_up_timeout.assert_called_once_with(clerk.timeout, Unavailable)

    with mock.patch.object(leases, "clean_up_timeout", wraps=leases.clean_up_timeout) as clean_up_timeout:
        run_with_blocking_clerk(scenario)
