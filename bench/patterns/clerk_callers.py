"""The patterns as an application writes them with the clerk."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import cache, partial

from bench.patterns.cells import TTL_SECONDS, VALUE
from shardkv.client import AsyncQueue, AsyncShardClerk, AsyncTransaction, ShardKVError

FAILURE = ShardKVError
# A clerk stands for one process of the application. It batches the operations of its callers, so a single
# clerk would hide most of a crowd from the servers.
CALLERS_PER_CLERK = 30


async def limit_rate(clerk: AsyncShardClerk, key: str) -> None:
    batch = clerk.batch()
    batch.incr(key)
    batch.expire(key, TTL_SECONDS)
    await batch.execute()


async def refresh_session(clerk: AsyncShardClerk, key: str) -> None:
    session = await clerk.get(key)
    assert session == VALUE
    await clerk.expire(key, TTL_SECONDS)


async def count(clerk: AsyncShardClerk, key: str) -> None:
    await clerk.incr(key)


async def read_modify_write(clerk: AsyncShardClerk, key: str) -> None:
    await clerk.transact(_increment, key)


async def _increment(tx: AsyncTransaction, key: str) -> None:
    tx.put(key, str(int(await tx.get(key, b"0")) + 1))


async def lock_and_release(clerk: AsyncShardClerk, key: str) -> None:
    async with clerk.lock(key):
        pass


async def pass_job(clerk: AsyncShardClerk, key: str) -> None:
    """Put a job, and then take and finish one, which may be another caller's."""
    queue = _queue(clerk, key)
    await queue.put(VALUE)
    await queue.finish(*await queue.take())


@cache
def _queue(clerk: AsyncShardClerk, name: str) -> AsyncQueue[bytes]:
    return clerk.queue(name)


async def write(clerk: AsyncShardClerk, key: str) -> None:
    await clerk.put(key, VALUE)


OPERATIONS = {
    "limiter": limit_rate,
    "session": refresh_session,
    "counter": count,
    "transaction": read_modify_write,
    "lock": lock_and_release,
    "queue": pass_job,
    "watched": write,
}


async def connect(
    controllers: str, pattern: str, keys: Sequence[str], callers: int, timeout: float
) -> list[Callable[[str], Awaitable[None]]]:
    """Prepare the keys, and return the operation of each caller. The clerks are never closed."""
    operations: list[Callable[[str], Awaitable[None]]] = []
    while len(operations) < callers:
        clerk = AsyncShardClerk(controllers.split(","), timeout=timeout)
        operations += [partial(OPERATIONS[pattern], clerk)] * min(CALLERS_PER_CLERK, callers - len(operations))
        await clerk.put("connected", "")  # A first write opens the connections and a session.
    if pattern == "session":
        await asyncio.gather(*(clerk.put(key, VALUE, ttl=TTL_SECONDS, timeout=30) for key in keys))
    return operations
