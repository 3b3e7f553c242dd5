"""Copies the view of one group into a backup's chunks, and has the group's replicas confirm them.

All replicas keep the view until the copy ends. So if one is lost, another continues at the same key.

If all other members have the digests of the written chunks, the source has sent the right data, and need not
read its view a second time for digests of its own. In any other case it does, because its vote may decide.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field

from shardkv.state import layout
from shardkv.state.digests import Digest, Digester, ShardRange
from shardkv.wire.kv.packed_pairs import PackedPairs
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_addons.backup.creation.chunk_writer import MAX_CONCURRENT_UPLOADS
from shardkv_addons.backup.creation.confirmation import Confirmation, Digests, confirm_copy
from shardkv_addons.backup.creation.log_tail import LogTail, StoreChunk
from shardkv_addons.backup.manifest import Chunker, GroupBackup, ShardDigest
from shardkv_addons.backup.source import GroupView, SourceLost
from shardkv_ops.observe.collecting.consistency_check import DigestPolls, GroupCheck, ReplicaDigests

# This many groups are read at a time, which bounds the memory, and the work that restarts can undo.
MAX_CONCURRENT_GROUPS = 16


@dataclass
class CopyContext:
    """What the copies of one backup share."""

    dialer: Dialer
    store_chunk: StoreChunk
    on_read: Callable[[int], Awaitable[None]]  # This gets the size of each page, and may delay the next.
    on_note: Callable[[str], None]
    slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(MAX_CONCURRENT_GROUPS))


class GroupCopy:
    """One view of a group, with the log after it. The owner must `close` it."""

    def __init__(self, context: CopyContext, view: GroupView, tail: LogTail) -> None:
        self._context, self._view = context, view
        self.gid, self.tail = tail.gid, tail
        # These three are complete once the copy has ended. `part` does not describe the log.
        self.part = GroupBackup(view.index, view.term, f"{view.incarnation:016x}")
        self.part.digest_format = view.check.digest_format
        self.has_ttls = False
        self.confirmation = Confirmation([])
        self._keeping_open = asyncio.create_task(view.keep_open())
        self._copying: asyncio.Task[None] | None = None
        self._is_released = False

    def start(self) -> asyncio.Task[None]:
        """Start the copy, unless it has started. The task raises SourceLost, SourceDiffers, BackupError."""
        if self._copying is None:
            self._copying = asyncio.create_task(self._run())
        return self._copying

    @property
    def failure(self) -> BaseException | None:
        """The error of the copy, or else that of the tail."""
        if self._copying is not None and self._copying.done():
            return self._copying.exception() or self.tail.failure
        return self.tail.failure

    async def close(self) -> None:
        await cancel_and_wait(self._copying)
        await self._release()

    async def _release(self) -> None:
        if not self._is_released:
            await cancel_and_wait(self._keeping_open)
            await self._view.release()
            self._is_released = True

    async def _run(self) -> None:
        polls = None
        try:
            async with self._context.slots:
                view = self._view
                standby = view.address if len(view.check.members) > 1 else ""
                polls = DigestPolls(self._context.dialer, view.check, standby=standby)
                written = await self._copy()
            await self._confirm(written, polls)
        finally:
            if polls is not None:
                await polls.close()
        await self._release()  # A group that has left may be shut down from now on.

    async def _confirm(self, written: Digests, polls: DigestPolls) -> None:
        """Compare the written data with the members' digests at the same entry."""
        view = self._view

        def may_skip(address: str) -> bool:
            if address == view.address:
                # The source's replies may be queued behind the pages, or its stream may have just broken.
                return polls.is_silent(address) and polls.is_absent(address)
            return polls.is_silent(address) or polls.is_absent(address)

        if not polls.is_done:
            self._context.on_note(f"group {self.gid}: all data is read; waiting until the replicas confirm it")
        results = await polls.results(may_skip)
        if len(view.sources) == 1 and all(each.digests == written for each in results.values()):
            results[view.address] = ReplicaDigests(dict(written))
        else:
            polls.poll_all()
            results = await polls.results(may_skip)
        check = GroupCheck(self.gid, view.check, results)
        self.confirmation = confirm_copy(view.sources, written, check)
        self.part.replicas = self.confirmation.replicas

    async def _copy(self) -> Digests:
        """Copy the view into chunks. The digests cover the written chunks, not the pairs that were read."""
        part, chunker = self.part, Chunker()
        digester = Digester(self._view.check.ranges, part.digest_format)
        # Upload a few chunks at a time, in order, to limit memory.
        waiting: list[asyncio.Future[str]] = []

        async def store(content: bytes) -> None:
            digester.add_packed(PackedPairs(content))
            if len(waiting) >= MAX_CONCURRENT_UPLOADS:
                part.chunks.append(await waiting.pop(0))
            waiting.append(asyncio.ensure_future(self._context.store_chunk(content)))

        try:
            async for pairs in self._pages():
                size = pairs.size_bytes
                # The TTL records sort after all other keys, so it is enough to look at the last one.
                if pairs and pairs.last_key >= layout.expiry_key(b""):
                    self.has_ttls = True
                part.pairs += len(pairs)
                part.bytes += size
                await self._context.on_read(size)
                for content in chunker.add_packed(pairs):
                    await store(content)
            for content in chunker.flush():
                await store(content)
            while waiting:
                part.chunks.append(await waiting.pop(0))
        finally:
            await cancel_and_wait(*waiting)
        return self._record_digests(digester)

    async def _pages(self) -> AsyncIterator[PackedPairs]:
        """The view's pages, from any replicas that have it. Raises SourceLost."""
        while True:  # Each failover brings a page, so this ends.
            try:
                async for pairs in self._view.pages():
                    yield pairs
                return
            except SourceLost as error:
                await self._view.fail_over()
                self._context.on_note(f"group {self.gid}: continuing at {self._view.address}: {error}")

    def _record_digests(self, digester: Digester) -> Digests:
        by_shard = list(zip(self._view.check.ranges, digester.shard_digests(), strict=True))
        metadata = digester.remainder()  # This covers the group's own records, which belong to no shard.
        self.part.ranges = [ShardDigest.of(key_range, digest) for key_range, digest in by_shard]
        self.part.rest_pairs = metadata.pairs
        self.part.rest_digest = metadata.value.hex()
        written: dict[ShardRange | None, Digest] = dict(by_shard)
        written[None] = metadata
        return written
