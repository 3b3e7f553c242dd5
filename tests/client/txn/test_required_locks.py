"""Every kind of transaction validates a required lock, even if it does nothing else."""

from contextlib import asynccontextmanager

import pytest

from shardkv import AsyncShardClerk, LockLost
from shardkv.state import commands
from tests.client.both_clerks import both_clerks, done
from tests.client.one_clerk import against_one_group


@asynccontextmanager
async def transaction_of(clerk):
    if isinstance(clerk, AsyncShardClerk):
        async with clerk.transaction() as tx:
            yield tx
    else:
        with clerk.transaction() as tx:
            yield tx


async def in_a_block(clerk, lock):
    async with transaction_of(clerk) as tx:
        tx.require(lock)


async def with_a_read_of_the_lock(clerk, lock):
    async with transaction_of(clerk) as tx:
        tx.require(lock)
        await done(clerk.namespace(b"").within(tx).get("lock"))


async def in_a_function(clerk, lock):
    async def require(tx):
        tx.require(lock)

    await done(clerk.transact(require if isinstance(clerk, AsyncShardClerk) else lambda tx: tx.require(lock)))


@both_clerks
@pytest.mark.parametrize(
    "check",
    [
        in_a_block,
        with_a_read_of_the_lock,
        in_a_function,
        lambda clerk, lock: done(clerk.atomic().require(lock).commit()),
        lambda clerk, lock: done(clerk.namespace("app/").atomic().require(lock).execute()),
    ],
)
def test_a_transaction_that_only_requires_a_lock_fails_if_it_is_lost(run_scenario, check):
    async def scenario(group, clerk):
        group._log(commands.raise_level(1))
        lock = clerk.lock("lock", ttl=60)
        await done(lock.acquire())
        await check(clerk, lock)
        await done(clerk.put("lock", "another holder"))
        assert not lock.lost.is_set()
        with pytest.raises(LockLost):
            await check(clerk, lock)

    run_scenario(scenario)


@against_one_group
async def test_requiring_a_later_acquisition_does_not_replace_an_earlier_one(group, clerk):
    group._log(commands.raise_level(1))
    with pytest.raises(LockLost):
        async with clerk.transaction() as tx:
            async with clerk.lock("lock") as first:
                tx.require(first)
            second = clerk.lock("lock")
            await second.acquire()
            tx.require(second)
            tx["a"] = "1"
    async with clerk.transaction() as tx:
        tx.require(second)
        tx.require(second)


@against_one_group
async def test_a_single_read_needs_no_validation(group, clerk):
    group.frames.clear()
    async with clerk.transaction() as tx:
        await tx.get("a")
    assert len(group.frames) == 1
