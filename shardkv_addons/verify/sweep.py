"""Searches the key space for the keys of applications before a run, and for those of a killed run after it.

Each group is searched on its own, so one that is down neither hides nor delays what the others have.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable

from shardkv import AsyncShardClerk, ShardKVError, ShardMap
from shardkv.wire.util.tasks import run_each
from shardkv_addons.verify.placement import key_pattern, range_below

CONCURRENT_DELETES = 256


async def find_foreign_key(clerk: AsyncShardClerk, shard_map: ShardMap) -> bytes | None:
    """Return a key that no run has written, or None. Raises ShardKVError if some group may have one."""
    pattern, found = key_pattern(), list[bytes]()

    async def search(keys: AsyncIterator[bytes]) -> None:
        async for key in keys:
            if not pattern.search(key):
                found.append(key)
                return

    errors = await _search_groups(clerk, shard_map, b"", search)
    if errors and not found:
        raise errors[0]
    return min(found, default=None)


async def delete_run(
    clerk: AsyncShardClerk, shard_map: ShardMap, name: str, prefix: bytes
) -> tuple[int, ShardKVError | None]:
    """Delete the keys of a run. Return their number, and an error if some may be left."""
    pattern, deleted = key_pattern(name), 0

    async def delete(key: bytes) -> None:
        nonlocal deleted
        existed = await clerk.delete(key)
        deleted += existed

    async def search(keys: AsyncIterator[bytes]) -> None:
        found = [key async for key in keys if pattern.search(key)]  # A run has a bounded number of keys.
        await run_each(found, delete, CONCURRENT_DELETES)

    errors = await _search_groups(clerk, shard_map, prefix, search)
    return deleted, errors[0] if errors else None


async def _search_groups(
    clerk: AsyncShardClerk,
    shard_map: ShardMap,
    prefix: bytes,
    search: Callable[[AsyncIterator[bytes]], Awaitable[None]],
) -> list[ShardKVError]:
    """Pass each group's keys below `prefix` to `search`. Return the errors that have ended some searches."""
    ranges = defaultdict[int, list[tuple[bytes, bytes]]](list)
    for shard in shard_map.shards:
        if bounds := range_below(prefix, shard.start, shard.end):
            ranges[shard.gid].append(bounds)
    errors = []

    async def keys_of(gid: int) -> AsyncIterator[bytes]:
        for start, end in ranges[gid]:
            async for key in clerk.scan(start, end, keys_only=True):
                yield key

    async def search_group(gid: int) -> None:
        try:
            await search(keys_of(gid))
        except ShardKVError as error:
            errors.append(error)

    await asyncio.gather(*map(search_group, ranges))
    return errors
