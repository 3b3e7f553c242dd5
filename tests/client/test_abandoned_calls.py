"""Transactions and snapshots whose callers are interrupted, or never end them, hold up nothing for long."""

import asyncio
import gc
from contextlib import AsyncExitStack
from random import Random

import pytest

from shardkv.client import AsyncShardClerk, Login, ShardClerk
from shardkv.client._async.transactions import AsyncLocalGrant
from shardkv.client._sync import driver
from shardkv.client.errors import OutcomeUnknown, TransactionClosed, TransactionConflict, TransactionMisused
from shardkv.client.txn.contention import ContentionLocks
from shardkv.wire.calls import Code, ok_reply
from shardkv.wire.kv import wait_queue
from shardkv.wire.kv.wait_queue import Action, Outcome
from shardkv.wire.rpc.status import fetch_status
from tests.client.one_clerk import against_one_group, fates
from tests.client.one_group import MUTE, OneGroup
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.world import in_world

# ---- Reruns


@against_one_group
async def test_a_rerun_does_not_hide_a_timeout_that_has_interrupted_a_read(group, clerk):
    runs = []

    async def read_slowly(tx):
        runs.append(await tx.get_many(["a", "b"]))
        await clerk.incr("a")
        group.gate.clear()
        asyncio.get_running_loop().call_later(0.2, group.gate.set)
        async with asyncio.timeout(0.1):
            await tx.get("c")

    with pytest.raises(TimeoutError):
        await clerk.transact(read_slowly)
    assert len(runs) == 1


def test_the_claim_of_a_blocking_clerk_can_be_settled_by_its_user(monkeypatch):
    group = OneGroup()
    monkeypatch.setattr(driver, "TcpDialer", lambda **_: group)
    group.fate = fates(MUTE, Code.DENIED)
    with ShardClerk(["c:1"], 60, login=Login("ada", "token")) as clerk:
        with pytest.raises(OutcomeUnknown) as raised:
            clerk.atomic().put("a", "1").put("b", "1").commit()
        assert clerk.settle(raised.value)


# ---- Blocks


async def nothing(tx):
    return "done"


@against_one_group
async def test_a_block_whose_exit_was_skipped_ends_with_its_with_statement(group, clerk):
    tx = clerk.transaction()
    bound_exit = tx.__aexit__  # A `with` statement holds this until it ends.
    await tx.__aenter__()
    for _ in range(2):
        with pytest.raises(TransactionMisused):
            await clerk.transact(nothing)
    del bound_exit
    assert await clerk.transact(nothing) == "done"


@against_one_group
async def test_a_block_in_an_exit_stack_lasts_until_the_stack_ends(group, clerk):
    async with AsyncExitStack() as stack:
        ended = await stack.enter_async_context(clerk.transaction())
    assert await clerk.transact(nothing) == "done"
    with pytest.raises(TransactionClosed):
        await ended.list_keys(limit=0)
    async with AsyncExitStack() as stack:
        inspected = clerk.transaction()
        assert hasattr(inspected, "__aexit__")
        await stack.enter_async_context(inspected)
        with pytest.raises(TransactionMisused):
            await clerk.transact(nothing)


# ---- Grants


class GroupWithGrants(OneGroup):
    """It gives every transaction its grant at once."""

    def __init__(self):
        super().__init__()
        self.requests = []

    async def call(self, address, method, payload, timeout):
        if method != wait_queue.METHOD:
            return await super().call(address, method, payload, timeout)
        self.requests.append(wait_queue.unpack_request(payload))
        return ok_reply(wait_queue.pack_reply(Outcome.FREE, 1))


@in_virtual_time
async def test_all_attempts_share_one_place_in_the_queue_and_an_abandoned_transaction_leaves_it():
    group, conflicts = GroupWithGrants(), [TransactionConflict("it has changed") for _ in range(2)]

    async def increment(tx):
        await tx.incr("hot")
        if conflicts:
            raise conflicts.pop()

    async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
        await clerk.transact(increment)
        await asyncio.sleep(0.1)
        assert len({each.waiter for each in group.requests}) == 1
        assert group.requests[-1].action is Action.LEAVE
        abandoned = await clerk.transaction().__aenter__()
        await abandoned.get("hot")
        assert group.requests[-1].action is Action.WAIT
        del abandoned
        gc.collect()
        await asyncio.sleep(0.1)
        assert group.requests[-1].action is Action.LEAVE


@in_virtual_time
async def test_a_function_holds_its_grant_for_one_round_trip_of_reads():
    group, read_frames = GroupWithGrants(), []

    async def read_one_by_one(tx):
        group.frames.clear()
        for key in "a", "b", "c":
            await tx.incr(key)
        read_frames.append(len(group.frames))
        if len(read_frames) == 1:
            raise TransactionConflict("it has changed")

    async with AsyncShardClerk(["c:1"], dialer=group, rng=Random(1)) as clerk:
        await clerk.transact(read_one_by_one)
    assert read_frames == [3, 1]


@in_virtual_time
async def test_a_caller_that_has_given_up_a_local_grant_does_not_release_it_for_the_holder():
    locks = ContentionLocks(asyncio.Lock)
    holder, lock = AsyncLocalGrant(locks, b"k"), locks.lock_for(b"k")
    async with holder:
        async with AsyncLocalGrant(locks, b"k", timeout=0.1):
            pass
        assert lock.locked()
    assert not lock.locked()


@in_virtual_time
async def test_a_key_is_no_longer_contended_after_its_last_local_grant():
    locks = ContentionLocks(asyncio.Lock)
    grant = AsyncLocalGrant(locks, b"k")
    async with grant:
        assert locks.are_used
    assert not locks.are_used


# ---- Snapshots


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_snapshot_is_closed_although_it_is_dropped_or_its_closing_is_cancelled(world):
    async def open_snapshots():
        await asyncio.sleep(0.5)
        return (await fetch_status(world._dialer, world.of(1)[0].address, "kv.status")).read_snapshots.open

    await world.wait_for_levels()
    clerk = world.clerk()
    await (await clerk.snapshot()).close()
    dropped, cancelled = await clerk.snapshot(), await clerk.snapshot()
    assert await open_snapshots() == 2
    del dropped
    gc.collect()
    assert await open_snapshots() == 1
    closing = asyncio.create_task(cancelled.close())
    await asyncio.sleep(0)
    closing.cancel()
    assert await open_snapshots() == 0
