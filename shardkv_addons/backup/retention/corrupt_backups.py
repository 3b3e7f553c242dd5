"""Remembers across restarts which backups have failed their verification, so that `--keep` ignores them.

Each has an empty object corrupt/ID in the store. Only the name matters, so the record itself cannot become
corrupt. A wrong record only makes the schedule (`creation/schedule.py`) keep one more backup.
"""

from contextlib import suppress

from shardkv_addons.backup.manifest import manifest_name
from shardkv_addons.backup.stores.store import Store, StoreFull

DIRECTORY = "corrupt/"


class CorruptBackups:
    """The ids of the corrupt backups in a store. The coroutines raise BackupError."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.found: set[str] = set()  # This process has found these to be corrupt.
        self._recorded: set[str] = set()  # These have a record, which another process may have written.

    def __contains__(self, id: str) -> bool:
        return id in self.found or id in self._recorded

    async def add(self, id: str) -> None:
        self.found.add(id)
        await self.sync()

    async def discard(self, id: str) -> None:
        """Forget a backup that has passed its verification, because its chunks were written again."""
        self.found.discard(id)
        if id in self._recorded:
            await self._store.delete(DIRECTORY + id)
            self._recorded.remove(id)

    async def sync(self) -> None:
        """Read the records, write the missing ones, and delete those whose backups are gone."""
        self._recorded = {item.name.removeprefix(DIRECTORY) async for item in self._store.list(DIRECTORY)}
        known = self.found | self._recorded
        if not known:
            return
        manifests = {item.name async for item in self._store.list("backups/")}
        for id in sorted(known):
            if manifest_name(id) not in manifests:
                await self.discard(id)
            elif id not in self._recorded:
                with suppress(StoreFull):  # Pruning must go on, and the next call tries again.
                    await self._store.put(DIRECTORY + id, b"")
                    self._recorded.add(id)
