"""Reserves room in a store, so that a full one can still be cleaned up, like CockroachDB's ballast file.

A deletion must write its lock (`gc_lock.py`) and a notice (`removal_notices.py`) before it removes a chunk. If
the store is full, it deletes the reserve to make room for them. The next backup writes the reserve again.
"""

import os
from collections.abc import Awaitable, Callable

from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.stores.store import STORE_ADVICE, Store, StoreFull

RESERVE_NAME = "shardkv-reserve"
RESERVE_BYTES = 64 << 10  # This suffices for a few small files and their directory.


async def write_reserve(store: Store) -> None:
    """Write the reserve, and check the conditional writes on which the locks rely. Raises BackupError."""
    data = os.urandom(RESERVE_BYTES)  # No store can compress these bytes.
    if await store.plain.put_new(RESERVE_NAME, data) and await store.plain.put_new(RESERVE_NAME, data):
        raise BackupError(
            f"{store.url}: the store ignores the condition of a write, so a deletion could damage other "
            f"backups. {STORE_ADVICE}"
        )


async def write_with_reserve[T](store: Store, write: Callable[[], Awaitable[T]]) -> T:
    """Call `write`, and if the store is full, call it again without the reserve. Raises BackupError."""
    try:
        return await write()
    except StoreFull:
        await store.delete(RESERVE_NAME)
    try:
        return await write()
    except StoreFull as error:
        raise StoreFull(
            f"{error}. No chunk can be removed safely without that small object: enlarge the store a little, "
            "or raise its quota. The next deletion of a backup then frees the space"
        ) from None
