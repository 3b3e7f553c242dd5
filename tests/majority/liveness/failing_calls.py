"""A call of each kind on keys that may be unavailable. It may fail, but it must end by its timeout.

The probes cannot show that, because they wait only for calls that must work. `tests/sim/workloads/timeouts.py`
checks the times.
"""

import asyncio
from collections.abc import Awaitable

from shardkv.client import AsyncShardClerk
from shardkv.client.core.operations import MAX_SMALL_CALL_OPERATIONS
from tests.majority.liveness.model import Caller
from tests.majority.liveness.operations import AREAS
from tests.majority.liveness.probes import failure_of
from tests.majority.liveness.situation import CLIENT, Situation
from tests.sim.world import World

TIMEOUT_SECONDS = 2.0
LONG_TTL_SECONDS = 3600.0


async def _large_batch(clerk: AsyncShardClerk, prefix: bytes, ttl: float | None) -> None:
    async with clerk.batch() as batch:
        for number in range(MAX_SMALL_CALL_OPERATIONS + 1):
            batch.put(prefix + b"%d" % number, "1", ttl=ttl)


async def _scan(clerk: AsyncShardClerk, prefix: bytes) -> None:
    async for _ in clerk.scan(prefix=prefix):
        pass


async def _snapshot(clerk: AsyncShardClerk, key: bytes) -> None:
    async with clerk.snapshot(prefix=key) as snapshot:
        await snapshot.get(key)


async def _watch(clerk: AsyncShardClerk, key: bytes) -> None:
    async with clerk.watch(key) as events:
        await events.next(timeout=TIMEOUT_SECONDS)


async def _lock(clerk: AsyncShardClerk, key: bytes) -> None:
    await clerk.lock(key).acquire(timeout=TIMEOUT_SECONDS)


def _calls_of_each_kind(clerk: AsyncShardClerk, prefix: bytes, other_key: bytes) -> list[Awaitable[object]]:
    """The writes have separate keys, so that none waits for another. `other_key` is in another shard."""
    return [
        clerk.get(prefix),
        clerk.get(prefix, consistency="any"),
        clerk.get(prefix, consistency="stale"),
        clerk.multi_get([prefix, other_key]),
        clerk.read_atomic([prefix, other_key]),
        clerk.count(prefix=prefix, timeout=TIMEOUT_SECONDS),
        _scan(clerk, prefix),
        _snapshot(clerk, prefix + b"snapshot"),
        _watch(clerk, prefix + b"watch"),
        clerk.put(prefix + b"put", "1"),
        clerk.put(prefix + b"TTL", "1", ttl=LONG_TTL_SECONDS),
        clerk.put(prefix + b"kept TTL", "1", keep_ttl=True),
        clerk.delete(prefix + b"delete"),
        clerk.delete_prefix(prefix + b"range", timeout=TIMEOUT_SECONDS),
        clerk.pop(prefix + b"pop"),
        clerk.atomic().put(prefix + b"atomic", "1").put(other_key, "1").commit(),
        _large_batch(clerk, prefix + b"batch", ttl=None),
        _large_batch(clerk, prefix + b"load", ttl=LONG_TTL_SECONDS),
        _lock(clerk, prefix + b"lock"),
        clerk.queue(prefix + b"queue").put("job"),
        clerk.queue(prefix + b"queue").take(wait=0),
    ]


async def call_unavailable_shards(world: World, clerk: AsyncShardClerk) -> int:
    """Call each shard that need not take writes, and close the clerk. Returns the number of failed calls."""
    situation, caller = Situation(world), Caller(CLIENT)
    calls = []
    # The first area of each shard of a new cluster suffices.
    for area, other_area in zip(AREAS[::2], AREAS[::-2], strict=True):
        place = situation.place_of(area)
        if place is None or not situation.model.can_write(caller, place):
            calls += _calls_of_each_kind(clerk, area + b"may fail/", other_area + b"may fail/other")
    errors = await asyncio.gather(*map(failure_of, calls))
    await clerk.close()
    return sum(map(bool, errors))
