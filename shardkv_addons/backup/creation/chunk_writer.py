"""Writes the chunks of one backup, with deduplication against those that the store already has.

A chunk's name does not prove that it is whole, because a disk or a copy may have truncated it. Its size would
show that, but the right size depends on the compressor that wrote it (`store.compress`). So an existing chunk
is reused if it passes one of three tests, of which the cheapest comes first:

1. An earlier backup has it, and that backup's chunks still have the total size that its manifest records.
2. It has the size that this process would write.
3. It is read, and its content matches its name.

The first test spares an unchanged backup all compression. A chunk needs the third only once, because the new
manifest then covers it. Sizes do not reveal a flipped bit, which `backup verify` finds.
"""

import asyncio
from collections.abc import Collection

from shardkv_addons.backup.manifest import BackupError, Manifest
from shardkv_addons.backup.retention.removal_notices import AnnouncedRemovals
from shardkv_addons.backup.stores.store import Store, chunk_name, compress

# This bounds the memory for chunks that are being compressed and uploaded.
MAX_CONCURRENT_UPLOADS = 4


class ChunkWriter:
    """The chunks of one run of a backup. Every call may raise BackupError."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.uses_zstd = False  # The owner sets this once it knows that a group's level allows it.
        self._uploads = asyncio.Semaphore(MAX_CONCURRENT_UPLOADS)
        self._sizes = dict[str, int]()  # This has the size of each chunk in the store, by name.
        self._whole = set[str]()  # The chunks with these names are whole, and so need no further test.
        self._reused = set[str]()  # The names of the chunks that were already in the store.
        self._unread_manifests: list[str] = []  # Their names, with the newest last.
        self._manifest_lock = asyncio.Lock()
        self._removals = AnnouncedRemovals()

    async def find_removals(self) -> None:
        """List the chunks to avoid. This must precede all other calls (`retention/removal_notices.py`)."""
        self._removals = await AnnouncedRemovals.read(self._store)

    async def find_existing(self) -> None:
        """List what the store has. Without this call, the chunks of earlier runs are written again."""
        self._sizes = await self._list_sizes()
        self._unread_manifests = sorted([found.name async for found in self._store.list("backups/")])

    async def write(self, content: bytes) -> tuple[str, int]:
        """Store a chunk. Returns its digest and the number of written bytes, which is 0 if it was reused."""
        async with self._uploads:
            digest, content = await asyncio.to_thread(self._removals.avoid, self._store, content)
            name = chunk_name(digest)
            exists = name in self._sizes
            if exists and await self._is_known_to_be_whole(name):
                self._reused.add(name)
                return digest, 0

            stored = await asyncio.to_thread(compress, content, self.uses_zstd)
            size = len(stored) + self._store.overhead_bytes
            if exists and (self._sizes[name] == size or await self._matches_name(digest)):
                self._whole.add(name)
                self._reused.add(name)
                return digest, 0

            await self._store.put(name, stored)
            self._sizes[name] = size
            self._whole.add(name)
            return digest, len(stored)

    async def finish(self, digests: Collection[str]) -> int:
        """Check that these chunks are still whole, and make them durable. Returns their total size."""
        sizes = await self._list_sizes()
        for digest in sorted(digests):
            name = chunk_name(digest)
            if sizes.get(name) == self._sizes[name]:
                continue
            if name not in sizes or not await self._matches_name(digest):
                raise BackupError(
                    f"{self._store.url}: {name} was deleted or changed meanwhile: start the backup again"
                )
            self._reused.add(name)  # A concurrent backup has written it with another compressor.
        await self._store.sync(self._reused)
        return sum(sizes[chunk_name(digest)] for digest in digests)

    async def _list_sizes(self) -> dict[str, int]:
        return {found.name: found.size async for found in self._store.list("chunks/")}

    async def _is_known_to_be_whole(self, name: str) -> bool:
        """Read further manifests until one proves that the chunk is whole. Usually the newest one does."""
        async with self._manifest_lock:
            while name not in self._whole and self._unread_manifests:
                self._whole |= await self._whole_chunks_of(self._unread_manifests.pop())
        return name in self._whole

    async def _whole_chunks_of(self, manifest_name: str) -> set[str]:
        """The names of all chunks of a backup, or none if any of them may have changed."""
        try:
            data = await self._store.get(manifest_name)
            manifest = await asyncio.to_thread(Manifest.decode, manifest_name, data)
        except BackupError:
            return set()  # An unreadable backup must not prevent a new one.
        if not manifest.stored_bytes:
            return set()
        names = set(map(chunk_name, manifest.digests()))
        total_bytes = sum(self._sizes.get(name, 0) for name in names)
        return names if total_bytes == manifest.stored_bytes else set()

    async def _matches_name(self, digest: str) -> bool:
        try:
            await self._store.get_chunk(digest)
        except BackupError:
            return False
        return True
