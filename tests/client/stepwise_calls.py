"""One use of each public call of a clerk and of its handles, for `test_late_calls.py`.

Unlike those of `timed_calls.py`, each use has keys of its own, so that many can run to their end at once. A
name begins with the method that it measures.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from shardkv import JSON, DeadlineExceeded, LockTimeout, TransactionConflict
from shardkv.client import AsyncShardClerk, Claim
from tests.client.timed_calls import PAGED
from tests.helpers.clerk_methods import END, KEY, KEYS, METHODS, PREFIX, START, VALUE, result_of

SET_UP_SECONDS = 60.0
CLEAN_UP_SECONDS = 1.0  # client.md, "Timeouts", has this and the next bound.
CLOSE_SECONDS = 2.0


@dataclass
class Case:
    """What one call works with. The keys `low` and `high` exist, and lie in different groups."""

    clerk: AsyncShardClerk
    rival: AsyncShardClerk  # No fault affects this clerk.
    low: bytes
    high: bytes
    since: float  # A time from which the history is retained.
    handle: Any = None
    jobs: Any = ()

    @property
    def keys(self) -> list[bytes]:
        return [self.low, self.high]

    @property
    def name(self) -> bytes:
        """A name for a lock or a queue."""
        return self.low + b"name"


@dataclass(frozen=True)
class Use:
    call: Callable[[Case], object]
    set_up: Callable[[Case], Awaitable[None]] | None = None
    # With this, the limit counts from the servers' last reply. Otherwise it counts from the start of the call.
    is_per_request: bool = False
    limit: Callable[[float], float] = lambda timeout: timeout
    is_contended: bool = False  # Whether the rival keeps changing both keys.
    is_first_call: bool = False  # Whether the clerk has no shard map yet.
    raises: tuple[type[Exception], ...] = ()  # The errors that it may raise on a healthy cluster.


def per_request(call, set_up=None, **options) -> Use:
    return Use(call, set_up, is_per_request=True, **options)


def with_clean_up(timeout: float) -> float:
    return timeout + min(timeout, CLEAN_UP_SECONDS)


# ---- The clerk's simple methods


def use_of(method) -> Use:
    def call(c: Case):
        samples = {KEY: c.low, KEYS: c.keys, VALUE: "0", START: c.low, END: c.low + b"~", PREFIX: c.low}
        return method.call(c.clerk, samples, timeout=c.clerk.timeout)

    return Use(call, is_per_request=method.name in PAGED)


def history_of_two_groups(c: Case):
    # The rival's changes would add pages without end, so the period begins in the future.
    return c.clerk.history(start=c.low, end=c.high + b"~", since=c.since + 1000)


async def write_batch(c: Case) -> None:
    async with c.clerk.batch() as writes:
        writes.put(c.low, "1")
        writes.put(c.high, "1")


def settle(c: Case):
    return c.clerk.settle(Claim(bytes(range(16)), 1, c.low, c.clerk._core.clocks.highest_ms))


async def store_other_encoding(c: Case) -> None:
    await c.rival.put(c.low + b"json", '{ "a" : 1 }')
    c.handle = c.clerk.namespace(c.low, codec=JSON)


CONFLICTS = (DeadlineExceeded, TransactionConflict)
CLERK = {
    **{f"clerk.{method.name}": use_of(method) for method in METHODS},
    "clerk.undo": per_request(lambda c: c.clerk.undo(c.low, since=c.since)),
    "clerk.put, keeping the TTL": Use(lambda c: c.clerk.put(c.low, "1", keep_ttl=True)),
    "clerk.get, from any replica": Use(lambda c: c.clerk.get(c.low, consistency="any")),
    "clerk.get, stale": Use(lambda c: c.clerk.get(c.low, consistency="stale")),
    "clerk.holder": Use(lambda c: c.clerk.holder(c.name)),
    "clerk.settle": Use(settle),
    "clerk.read_atomic, contended": Use(lambda c: c.clerk.read_atomic(c.keys), is_contended=True),
    "clerk.pop, contended": Use(lambda c: c.clerk.pop(c.low), is_contended=True, raises=CONFLICTS),
    "clerk.history, contended": per_request(history_of_two_groups, is_contended=True),
    "batch.execute": Use(write_batch),
    "namespace.cas": Use(lambda c: c.handle.cas("json", {"a": 1}, 2), store_other_encoding),
}


# ---- Transactions


async def copy(tx, c: Case) -> None:
    tx[c.high] = await tx.get(c.low)
    await tx.get(c.high + b"absent")


async def fail_after_reading(c: Case) -> None:
    async def fail(tx) -> None:
        await copy(tx, c)
        raise KeyError

    await c.clerk.transact(fail)


async def transaction_block(c: Case) -> None:
    async with c.clerk.transaction() as tx:
        await copy(tx, c)


def in_transaction(read: Callable[[Any, Case], Awaitable[object]], **options) -> Use:
    async def call(c: Case) -> None:
        async with c.clerk.transaction() as tx:
            await read(tx, c)
            raise KeyError  # The commit would be another call.

    return Use(call, raises=(KeyError,), **options)


async def abort_transaction(c: Case) -> None:
    with suppress(KeyError):
        async with c.clerk.transaction(timeout=SET_UP_SECONDS) as c.handle:
            await copy(c.handle, c)
            raise KeyError
    c.handle._timeout = None


async def lose_outcome(c: Case) -> None:
    c.handle = c.clerk.transaction()
    c.handle._claim = Claim(bytes(range(16)), 1, c.low, c.clerk._core.clocks.highest_ms)


def add_to_both(c: Case):
    return c.clerk.atomic().add(c.low).add(c.high)


TRANSACTIONS = {
    "atomic.commit": Use(lambda c: add_to_both(c).commit()),
    "atomic.execute": Use(lambda c: add_to_both(c).execute()),
    "atomic.execute, contended": Use(lambda c: add_to_both(c).execute(), is_contended=True, raises=CONFLICTS),
    "clerk.transaction": per_request(transaction_block),
    "clerk.transactional": per_request(lambda c: c.clerk.transactional(copy)(c)),
    "clerk.transact, failing": per_request(fail_after_reading, raises=(KeyError,)),
    "clerk.transact, contended": per_request(
        lambda c: c.clerk.transact(copy, c), is_contended=True, raises=CONFLICTS
    ),
    "tx.get": in_transaction(lambda tx, c: tx.get(c.low)),
    "tx.get_many": in_transaction(lambda tx, c: tx.get_many(c.keys)),
    "tx.multi_get": in_transaction(lambda tx, c: tx.multi_get(c.keys)),
    "tx.get_entry": in_transaction(lambda tx, c: tx.get_entry(c.low)),
    "tx.get_entries": in_transaction(lambda tx, c: tx.get_entries(c.keys)),
    "tx.incr": in_transaction(lambda tx, c: tx.incr(c.low)),
    "tx.scan": in_transaction(lambda tx, c: tx.scan(prefix=c.low)),
    "tx.count": in_transaction(lambda tx, c: tx.count(prefix=c.low)),
    "tx.list_keys": in_transaction(lambda tx, c: tx.list_keys(c.low), is_per_request=True),
    "tx.saw_one_moment": Use(lambda c: c.handle.saw_one_moment(), abort_transaction),
    "tx.settle": Use(lambda c: c.handle.settle(), lose_outcome),
}


# ---- Snapshots, watches and mirrors


async def take_snapshot(c: Case, timeout: float | None = SET_UP_SECONDS) -> None:
    c.handle = await c.clerk.snapshot(prefix=c.low, timeout=timeout)


async def snapshot_block(c: Case) -> None:
    async with c.clerk.snapshot(c.low, c.high + b"~") as snapshot:
        await snapshot.multi_get(c.keys)


async def first_event(c: Case) -> None:
    async with c.clerk.watch(c.low, synced=True) as watch:
        await watch.next(c.clerk.timeout)


async def open_mirror(c: Case, timeout: float | None = SET_UP_SECONDS) -> None:
    c.handle = await c.clerk.mirror(c.low, timeout=timeout)


READERS = {
    "clerk.snapshot": Use(lambda c: take_snapshot(c, timeout=None)),
    "clerk.snapshot, as a block": per_request(snapshot_block, limit=with_clean_up),
    "snapshot.get": Use(lambda c: c.handle.get(c.low), take_snapshot),
    "snapshot.get_entry": Use(lambda c: c.handle.get_entry(c.low), take_snapshot),
    "snapshot.multi_get": Use(lambda c: c.handle.multi_get([c.low]), take_snapshot),
    "snapshot.count": Use(lambda c: c.handle.count(timeout=c.clerk.timeout), take_snapshot),
    "snapshot.scan": per_request(lambda c: c.handle.scan(), take_snapshot),
    "snapshot.list_keys": per_request(lambda c: c.handle.list_keys(c.low), take_snapshot),
    "snapshot.close": Use(
        lambda c: c.handle.close(), take_snapshot, limit=lambda timeout: min(timeout, CLEAN_UP_SECONDS)
    ),
    "watch.next": Use(first_event),
    "clerk.mirror": per_request(lambda c: open_mirror(c, timeout=None)),
    "mirror.wait": Use(lambda c: c.handle.wait(lambda: False, c.clerk.timeout), open_mirror),
    "mirror.put_if": Use(lambda c: c.handle.put_if(c.low + b"new", "1", 0), open_mirror),
    "mirror.delete_if": Use(
        lambda c: c.handle.delete_if(c.low, c.handle.get_entry(c.low).version), open_mirror
    ),
}


# ---- Locks


async def hold_lock(c: Case) -> None:
    c.handle = c.clerk.lock(c.name)
    await c.handle.acquire()


async def let_rival_hold_lock(c: Case) -> None:
    await c.rival.lock(c.name).acquire()


async def register(c: Case) -> None:
    c.handle = c.clerk.register(c.name, "up")
    await c.handle.acquire()


async def lock_block(c: Case) -> None:
    async with c.clerk.lock(c.name, wait=0):
        await c.clerk.put(c.low, "1")


LOCKS = {
    "lock.acquire": per_request(lambda c: c.clerk.lock(c.name, wait=0).acquire()),
    "lock.acquire, waiting": per_request(
        lambda c: c.clerk.lock(c.name, wait=c.clerk.timeout).acquire(),
        let_rival_hold_lock,
        raises=(LockTimeout,),
    ),
    "lock.release": Use(lambda c: c.handle.release(), hold_lock),
    "lock.update": Use(lambda c: c.handle.update("draining"), register),
    "clerk.lock, as a block": per_request(lock_block, limit=with_clean_up),
    "clerk.semaphore": per_request(lambda c: c.clerk.semaphore(c.name, 3, wait=0).acquire()),
    "clerk.register": per_request(register),
}


# ---- Queues


async def open_queue(c: Case) -> None:
    c.handle = c.clerk.queue(c.name, max_attempts=1)


async def take_one_of_two(c: Case) -> None:
    await open_queue(c)
    for payload in ("taken", "waiting"):
        await c.handle.put(payload, timeout=SET_UP_SECONDS)
    c.jobs = await c.handle.take(timeout=SET_UP_SECONDS)


async def finish_one(c: Case) -> None:
    await take_one_of_two(c)
    await c.handle.finish(*c.jobs, timeout=SET_UP_SECONDS)


async def bury_one(c: Case) -> None:
    await take_one_of_two(c)
    await c.handle.retry(*c.jobs, timeout=SET_UP_SECONDS)
    c.jobs = await result_of(c.handle.buried(timeout=SET_UP_SECONDS))


async def queue_block(c: Case) -> None:
    async with c.handle:
        await c.clerk.put(c.low, "1")


QUEUES = {
    "queue.put": Use(lambda c: c.handle.put("job"), open_queue),
    "queue.take": per_request(lambda c: c.handle.take(wait=0), take_one_of_two),
    "queue.take, waiting": per_request(
        lambda c: c.handle.take(wait=c.clerk.timeout), open_queue, limit=lambda timeout: 2 * timeout
    ),
    "queue.wait": Use(lambda c: c.handle.wait(c.clerk.timeout), open_queue),
    "queue.finish": Use(lambda c: c.handle.finish(*c.jobs), take_one_of_two),
    "queue.finish, with writes": Use(
        lambda c: c.handle.finish(*c.jobs, atomic=add_to_both(c)), take_one_of_two
    ),
    "queue.finish, with a failed expectation": Use(
        lambda c: c.handle.finish(*c.jobs, atomic=c.clerk.atomic().expect(c.low, "other")),
        take_one_of_two,
        raises=(TransactionConflict,),
    ),
    "queue.retry": Use(lambda c: c.handle.retry(*c.jobs), take_one_of_two),
    "queue.release": Use(lambda c: c.handle.release(*c.jobs), take_one_of_two),
    "queue.reinstate": Use(lambda c: c.handle.reinstate(*c.jobs), finish_one),
    "queue.size": per_request(lambda c: c.handle.size(), take_one_of_two),
    "queue.stats": per_request(lambda c: c.handle.stats(), take_one_of_two),
    "queue.purge": per_request(lambda c: c.handle.purge(), take_one_of_two),
    "queue.buried": per_request(lambda c: c.handle.buried(), bury_one),
    "queue.put_back": Use(lambda c: c.handle.put_back(*c.jobs), bury_one),
    "queue.discard": Use(lambda c: c.handle.discard(*c.jobs), bury_one),
    "queue.close": Use(lambda c: c.handle.close(), take_one_of_two),
    "clerk.queue, as a block": per_request(queue_block, take_one_of_two, limit=with_clean_up),
}


# ---- Closing the clerk


async def hold_everything(c: Case) -> None:
    await c.clerk.lock(c.name + b"-lock").acquire()
    await take_one_of_two(c)
    await take_snapshot(c)


async def close_during_a_commit(c: Case) -> None:
    commit = asyncio.create_task(add_to_both(c).commit())
    await asyncio.sleep(0)
    await c.clerk.close()
    await asyncio.gather(commit, return_exceptions=True)


USES = CLERK | TRANSACTIONS | READERS | LOCKS | QUEUES
USES["clerk.close"] = Use(close_during_a_commit, hold_everything, limit=lambda timeout: CLOSE_SECONDS)
# These load the shard map in different ways.
for name in ("clerk.get", "clerk.limits", "clerk.snapshot", "clerk.history", "watch.next", "lock.acquire"):
    USES[f"{name}, as the first call"] = replace(USES[name], is_first_call=True)
