"""Keeps a late removal from hitting a chunk of a new backup.

A store cannot make a removal depend on the GC lock (`gc_lock.py`), so a deletion that is suspended after its
check may remove a chunk at any later time. A backup cannot prevent that, but it can avoid the chunk's name:

- A deletion writes a *notice* of its next few chunks, checks that no backup has run, removes the chunks, and
  then removes the notice.
- A backup writes its flag, waits for the GC lock, lists the notices, and only then looks at any chunk. It pads
  each announced chunk, which gives that another name.

If a backup misses a notice, then either its removals have ended, or its check is yet to come and will find the
backup. This needs no clock. A deletion that is killed, fails or has to repeat a removal leaves its notice for
good, because an unconfirmed request may still arrive. Later backups then share the padded chunks.

A notice is an empty object, for which even a full store usually has room. Its name has the start of each
digest. A chunk that matches by chance is padded needlessly, which does no harm.
"""

import secrets
from collections.abc import AsyncIterator, Iterable, Set
from contextlib import asynccontextmanager
from dataclasses import dataclass

from shardkv_addons.backup.retention.reserve import write_with_reserve
from shardkv_addons.backup.stores.store import Store

NOTICE_PREFIX = "cleaning/removing-"
# With these two, a notice's file name stays within the 143 bytes that even eCryptfs allows.
CHUNKS_PER_NOTICE = 15
DIGEST_DIGITS = 6
# A chunk is a page of pairs or a protobuf message. Readers ignore bytes after a page, and in a message these
# bytes are the unknown field 2047.
PADDING = b"\xf8\x7f\x00"


@asynccontextmanager
async def announcing_removal(store: Store, chunk_names: Iterable[str]) -> AsyncIterator[None]:
    """Make backups that begin within the context avoid these chunks. Raises BackupError."""
    starts = [name.rpartition("/")[2][:DIGEST_DIGITS] for name in chunk_names]
    notice = f"{NOTICE_PREFIX}{secrets.token_hex(4)}-{'-'.join(starts)}"
    await write_with_reserve(store, lambda: store.plain.put(notice, b""))
    unconfirmed_before = store.plain.unconfirmed_deletions
    yield  # After an error the notice stays too, because a removal may still be in flight.
    if store.plain.unconfirmed_deletions == unconfirmed_before:
        await store.delete(notice)


@dataclass(frozen=True)
class AnnouncedRemovals:
    """The chunks that a deletion may remove at any time."""

    digest_starts: Set[str] = frozenset()

    @classmethod
    async def read(cls, store: Store) -> AnnouncedRemovals:
        """Raises BackupError."""
        digest_starts = set[str]()
        async for item in store.list("cleaning/"):
            if item.name.startswith(NOTICE_PREFIX):
                _, *starts = item.name.removeprefix(NOTICE_PREFIX).split("-")
                digest_starts.update(starts)
        return cls(digest_starts)

    def avoid(self, store: Store, content: bytes) -> tuple[str, bytes]:
        """Pad a chunk until it is none of these. Returns its digest and its content."""
        while True:
            digest = store.digest(content)
            if digest[:DIGEST_DIGITS] not in self.digest_starts:
                return digest, content
            content += PADDING
