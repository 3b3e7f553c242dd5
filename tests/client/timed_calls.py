"""One use of each public call of a clerk, by the kind of its timeout. A new call must be added here."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress

from shardkv.client import AsyncShardClerk
from shardkv.client.errors import Claim
from shardkv.client.transactions import AsyncTransaction

LOW, HIGH = b"\x01k", b"\xfek"  # They lie in different groups.
KEYS = [prefix + b"%d" % n for prefix in (LOW, HIGH) for n in range(5)]
Call = Callable[[AsyncShardClerk, float | None], Awaitable[object]]


async def first(items) -> object:
    return await anext(aiter(items), None)


async def enter(block: AbstractAsyncContextManager) -> None:
    await block.__aenter__()


def in_transaction(step: Callable[[AsyncTransaction], Awaitable[object]]) -> Call:
    async def call(clerk: AsyncShardClerk, timeout: float | None) -> None:
        with suppress(StopAsyncIteration):
            async with clerk.transaction(timeout=timeout) as tx:
                await step(tx)
                raise StopAsyncIteration  # The commit would be another call.

    return call


async def write_both(tx: AsyncTransaction) -> None:
    tx[LOW] = tx[HIGH] = "1"


async def commit_block(clerk: AsyncShardClerk, timeout: float | None) -> None:
    async with clerk.transaction(timeout=timeout) as tx:
        await write_both(tx)


async def batch(clerk: AsyncShardClerk, timeout: float | None) -> None:
    async with clerk.batch() as writes:
        writes.put(LOW, "1")
        writes.put(HIGH, "1")


def claim_of(clerk: AsyncShardClerk) -> Claim:
    return Claim(bytes(range(16)), 1, LOW, clerk._core.clocks.highest_ms)


async def settle_transaction(clerk: AsyncShardClerk, timeout: float | None) -> None:
    tx = clerk.transaction()
    tx._claim = claim_of(clerk)
    await tx.settle(timeout=timeout)


WITH_OWN_TIMEOUT: dict[str, Call] = {
    "clerk.put": lambda c, t: c.put(LOW, "1", timeout=t),
    "clerk.append": lambda c, t: c.append(LOW, "", timeout=t),
    "clerk.delete": lambda c, t: c.delete(LOW, timeout=t),
    "clerk.pop": lambda c, t: c.pop(LOW, timeout=t),
    "clerk.cas": lambda c, t: c.cas(LOW, "1", "2", timeout=t),
    "clerk.put_if_absent": lambda c, t: c.put_if_absent(LOW, "1", timeout=t),
    "clerk.put_if": lambda c, t: c.put_if(LOW, "1", 0, timeout=t),
    "clerk.delete_if": lambda c, t: c.delete_if(LOW, 1, timeout=t),
    "clerk.incr": lambda c, t: c.incr(LOW, timeout=t),
    "clerk.expire": lambda c, t: c.expire(LOW, 60, timeout=t),
    "clerk.delete_range": lambda c, t: c.delete_range(b"\x02", b"\xfd", timeout=t),
    "clerk.delete_prefix": lambda c, t: c.delete_prefix(b"\x02", timeout=t),
    "clerk.holder": lambda c, t: c.holder("nobody", timeout=t),
    "clerk.limits": lambda c, t: c.limits(timeout=t),
    "clerk.get": lambda c, t: c.get(LOW, timeout=t),
    "clerk.exists": lambda c, t: c.exists(LOW, timeout=t),
    "clerk.ttl": lambda c, t: c.ttl(LOW, timeout=t),
    "clerk.multi_get": lambda c, t: c.multi_get(KEYS, timeout=t),
    "clerk.get_entry": lambda c, t: c.get_entry(LOW, timeout=t),
    "clerk.get_entries": lambda c, t: c.get_entries(KEYS, timeout=t),
    "clerk.count": lambda c, t: c.count(timeout=t),
    "clerk.read_atomic": lambda c, t: c.read_atomic(KEYS, timeout=t),
    "clerk.snapshot": lambda c, t: enter(c.snapshot(timeout=t)),
    "clerk.settle": lambda c, t: c.settle(claim_of(c), timeout=t),
    "clerk.transaction": commit_block,
    "clerk.transactional": lambda c, t: c.transactional(timeout=t)(write_both)(),
    "atomic.commit": lambda c, t: c.atomic().add(LOW).add(HIGH).commit(timeout=t),
    "atomic.execute": lambda c, t: c.atomic().add(LOW).add(HIGH).execute(timeout=t),
    "tx.get": in_transaction(lambda tx: tx.get(LOW)),
    "tx.get_many": in_transaction(lambda tx: tx.get_many(KEYS)),
    "tx.multi_get": in_transaction(lambda tx: tx.multi_get(KEYS)),
    "tx.count": in_transaction(lambda tx: tx.count()),
    "tx.incr": in_transaction(lambda tx: tx.incr(LOW)),
    "tx.get_entry": in_transaction(lambda tx: tx.get_entry(LOW)),
    "tx.get_entries": in_transaction(lambda tx: tx.get_entries(KEYS)),
    "tx.scan": in_transaction(lambda tx: tx.scan()),
    "tx.settle": settle_transaction,
}


# The timeout of these calls is for each page or request, so they last longer while a slow cluster makes
# progress.
WITH_TIMEOUT_PER_PAGE: dict[str, Call] = {
    "clerk.scan": lambda c, t: first(c.scan(timeout=t)),
    "clerk.list_keys": lambda c, t: first(c.list_keys(timeout=t)),
    "clerk.scan_entries": lambda c, t: first(c.scan_entries(timeout=t)),
    "tx.list_keys": in_transaction(lambda tx: tx.list_keys()),
    "clerk.ttls": lambda c, t: first(c.ttls(timeout=t)),
    "clerk.history": lambda c, t: first(c.history(LOW, since=0, allow_gaps=True, timeout=t)),
    "clerk.undo": lambda c, t: c.undo(LOW, since=0, partial=True, timeout=t),
    "clerk.mirror": lambda c, t: c.mirror(LOW, timeout=t),
    "clerk.queue": lambda c, t: c.queue("jobs").take(timeout=t),
}


WITH_CLERKS_TIMEOUT: dict[str, Call] = {
    "clerk.lock": lambda c, t: enter(c.lock("lock")),
    "clerk.semaphore": lambda c, t: enter(c.semaphore("semaphore", 3)),
    "clerk.register": lambda c, t: enter(c.register("registration", "here")),
    "clerk.watch": lambda c, t: first(c.watch(LOW)),
    "clerk.transact": lambda c, t: c.transact(write_both),
    "batch.execute": batch,
}


CALLS = WITH_OWN_TIMEOUT | WITH_TIMEOUT_PER_PAGE | WITH_CLERKS_TIMEOUT
