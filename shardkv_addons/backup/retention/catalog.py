"""The backup catalog: lists, verifies and deletes backups, with mark-and-sweep garbage collection of chunks."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace
from operator import lt

from shardkv.state.digests import Digester
from shardkv.wire.kv.frames import MalformedFrame
from shardkv.wire.kv.packed_pairs import PackedPairs
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_addons.backup.history.account_records import prune_records
from shardkv_addons.backup.history.archive import (
    ArchivedGroup,
    Segment,
    delete_gap_watermarks,
    list_series,
    read_watermark,
    segments_of,
    watermark_name,
)
from shardkv_addons.backup.manifest import (
    BackupError,
    Damaged,
    GroupBackup,
    Manifest,
    Missing,
    manifest_name,
    pairs_of,
)
from shardkv_addons.backup.release_0_1 import INCARNATION
from shardkv_addons.backup.retention.gc_lock import GcLock, acquire_gc_lock
from shardkv_addons.backup.retention.incident_holds import active_holds
from shardkv_addons.backup.retention.removal_notices import CHUNKS_PER_NOTICE, announcing_removal
from shardkv_addons.backup.stores.clusters import group_by_cluster, had_left_before
from shardkv_addons.backup.stores.encryption import check_store_key, require_unencrypted
from shardkv_addons.backup.stores.store import MAX_BULK_DELETE, Store, chunk_name, log_entries

# This many chunks are read ahead, to hide the store's latency.
READ_AHEAD_CHUNKS = 8


async def scan(store: Store) -> tuple[list[Manifest], list[Damaged]]:
    """Return all backups with a readable manifest, oldest first, and the errors of the others."""
    await check_store_key(store, writing=False)
    manifests: list[Manifest] = []
    errors: list[Damaged] = []
    for name in await manifest_names(store):
        try:
            manifests.append(await read_manifest(store, name))
        except Missing:
            pass  # The backup was just deleted.
        except Damaged as error:
            errors.append(error)
    return sorted(manifests, key=lambda manifest: manifest.time_ms), errors


async def list_backups(store: Store) -> list[Manifest]:
    """List all backups, oldest first. Raises Damaged if any is unreadable, as the caller may need that one."""
    manifests, errors = await scan(store)
    if errors:
        raise Damaged(f"{errors[0]}. Choose another backup by its id: `shardkv backup list` shows them")
    return manifests


async def manifest_names(store: Store) -> Sequence[str]:
    return await store.all_names("backups/")


async def find(store: Store, id: str) -> Manifest:
    """Find a backup by its id, or the newest if `id` is empty. Raises BackupError."""
    if not id:
        manifests = await list_backups(store)
        if not manifests:
            raise BackupError(f"{store.url}: there is no backup")
        return manifests[-1]
    return await read_manifest(store, await _existing_manifest_name(store, id))


async def has_backup(store: Store, id: str) -> bool:
    """Raises BackupError if the key is wrong, or `id` cannot be that of a backup."""
    await check_store_key(store, writing=False)
    if not id.replace("-", "").isalnum():
        raise BackupError(f"{id!r} is not the id of a backup: `shardkv backup list` shows the ids")
    return manifest_name(id) in await manifest_names(store)


async def _existing_manifest_name(store: Store, id: str) -> str:
    """The name of a backup's manifest. Raises BackupError if there is none."""
    if not await has_backup(store, id):
        raise BackupError(f"{store.url}: there is no backup {id}")
    return manifest_name(id)


async def read_manifest(store: Store, name: str) -> Manifest:
    data = await store.get(name)
    return Manifest.decode(
        f"{store.url}: {name}", data if store.key_id else require_unencrypted(store.url, name, data)
    )


@asynccontextmanager
async def reading(store: Store, manifest: Manifest) -> AsyncIterator[None]:
    """Within the context, report the deletion of the backup instead of the missing objects that it causes."""
    try:
        yield
    except Damaged:
        if manifest_name(manifest.id) in await manifest_names(store):
            raise
        raise BackupError(
            f"{store.url}: backup {manifest.id} was deleted while it was being read: `shardkv backup list` "
            "shows the remaining ones"
        ) from None


async def verify(
    store: Store, manifest: Manifest, on_progress: Callable[[int], None] = lambda count: None
) -> None:
    """Read a whole backup and verify it. Raises BackupError.

    Checks that every chunk matches its name, that each shard has the right number of keys and the right digest,
    and that no entry of the logs is missing.
    """
    read = 0
    if manifest.controllers:
        await store.get_chunk(manifest.controllers)
        read += 1
        on_progress(read)
    for gid, group_backup in manifest.all_groups():
        completeness = CompletenessCheck(manifest.id, gid, group_backup)
        names = iter(group_backup.chunks)
        async for content in fetch_chunks(store, group_backup.chunks):
            completeness.add(next(names), content)
            read += 1
            on_progress(read)
        completeness.finish()
        last = group_backup.index
        async for content in fetch_chunks(store, group_backup.log):
            for entry in log_entries(f"backup {manifest.id}: the log of group {gid}", content):
                if entry.index != last + 1:
                    raise Damaged(f"backup {manifest.id}: group {gid}: its log has no entry {last + 1}")
                last = entry.index
            read += 1
            on_progress(read)
        if last != group_backup.last:
            raise Damaged(
                f"backup {manifest.id}: group {gid}: its log ends at {last}, not at {group_backup.last}"
            )


async def fetch_chunks(store: Store, digests: Iterable[str], check_names: bool = True) -> AsyncGenerator[bytes]:
    """Yield the contents of chunks in order, with read-ahead. Raises BackupError."""
    waiting: list[asyncio.Task[bytes]] = []
    try:
        for digest in digests:
            if len(waiting) == READ_AHEAD_CHUNKS:
                yield await waiting.pop(0)
            waiting.append(asyncio.create_task(store.get_chunk(digest, check_names)))
        while waiting:
            yield await waiting.pop(0)
    finally:
        await cancel_and_wait(*waiting)


async def reason_to_keep(store: Store, id: str) -> str:
    """Why deleting this backup would destroy the only copy of something, or "". Raises BackupError."""
    if holds := (await active_holds(store)).get(id):
        return f"backup {holds[0]}"
    manifests, _ = await scan(store)
    corrupt = {item.name.removeprefix("corrupt/") async for item in store.list("corrupt/")}
    for cluster in await group_by_cluster(store, manifests):
        ids = {manifest.id for manifest in cluster.backups}
        if id in ids and not ids - corrupt - {id}:
            which = "only backup" if len(ids) == 1 else "last usable backup"
            return f"{id} is the {which} of cluster {cluster.label}, and the archive is of no use without one"
    return ""


async def delete(store: Store, id: str) -> tuple[int, int] | None:
    """Delete a backup, and everything that no other backup needs. Raises BackupError.

    Returns the numbers of deleted chunks and archive segments. Returns None if only the manifest was deleted,
    so that the next deletion must collect the garbage. That happens while a backup is running, whose chunks
    have no manifest yet, or if a manifest is corrupt.
    """
    await store.delete(await _existing_manifest_name(store, id))
    return await collect_garbage(store)


async def collect_garbage(store: Store) -> tuple[int, int] | None:
    """Delete the chunks and archive segments that no backup needs. The result is that of `delete`."""
    async with acquire_gc_lock(store) as lock:
        if lock is None:
            return None
        remaining, errors = await scan(store)
        if errors:
            return None
        needed = {chunk_name(digest) for manifest in remaining for digest in manifest.digests()}
        garbage = [item.name async for item in store.list("chunks/") if item.name not in needed]
        await _delete_chunks(store, garbage, lock)
        await prune_records(store, remaining)
        return len(garbage), await _prune_archive(store, remaining, lock)


async def _delete_chunks(store: Store, names: list[str], lock: GcLock) -> None:
    """`removal_notices.py` explains why this order is safe wherever the deletion is suspended."""
    for start in range(0, len(names), CHUNKS_PER_NOTICE):
        batch = names[start : start + CHUNKS_PER_NOTICE]
        async with announcing_removal(store, batch):
            await lock.check_no_new_backup()
            for name in batch:
                await lock.check()
                await store.delete(name)
    await lock.check_no_new_backup()


async def _prune_archive(store: Store, remaining: list[Manifest], lock: GcLock) -> int:
    """Delete the archive segments from before the oldest remaining backup. No restore can begin that early."""
    count = 0
    for cluster in {manifest.cluster for manifest in remaining}:
        archive = await list_series(store, cluster)
        with_name = [manifest for manifest in remaining if manifest.cluster == cluster]
        # The backups of another cluster with the same name must not keep this archive from being pruned.
        own_backups = await _backups_of_archived_cluster(store, with_name, archive)
        of_cluster = own_backups or with_name
        of_cluster.sort(key=lambda manifest: manifest.config_num)  # A wrong clock may have dated a backup.
        for all_series in archive.values():
            for series in all_series:
                # A fork has replaced the series, or its cluster has no backups left.
                is_abandoned = series != all_series[-1] or not own_backups
                count += await _prune_series(store, cluster, series, of_cluster, lock, is_abandoned)
    return count


async def _prune_series(
    store: Store,
    cluster: str,
    group: ArchivedGroup,
    backups: list[Manifest],
    lock: GcLock,
    is_abandoned: bool,
) -> int:
    """Delete the segments of one series that none of `backups`, oldest first, needs. Returns their number.

    `is_abandoned` means that no archiver may ever flag its watermark, so that only its age counts.
    """
    with_group = [manifest for manifest in backups if _has_any_group(manifest, [group])]
    is_gone = False  # Whether the group's archive had ended before any of the backups was made.
    segments: list[Segment] = []
    if not with_group:
        # The listing comes first, so that it has nothing that was archived after the watermark was read.
        segments = await segments_of(store, cluster, group)
        watermark = await read_watermark(store, cluster, group)
        earliest_ms = min(manifest.time_ms for manifest in backups)
        if watermark is not None:
            is_gone = watermark.ends_before(earliest_ms)
            if not is_gone and watermark.covered_ms < earliest_ms:
                # No archiver may be left to close the watermark, but the oldest backup shows a drain too.
                is_gone = is_abandoned or await had_left_before(store, backups[0], group.gid, watermark.joined)

    if is_gone:
        unneeded = segments
    elif _has_any_group(backups[0], [group]):
        # Keep the segment with the oldest backup's last entry: it proves that the backup and the archive are
        # of the same log.
        parts = [part for manifest in with_group for _, part in manifest.all_groups()]
        first_needed = min(part.index for part in parts if part.incarnation == group.incarnation)
        unneeded = await segments_of(store, cluster, group, lambda segment: segment.last < first_needed)
    else:
        unneeded = []  # The group has joined after the oldest backup, which needs its whole log.

    await delete_gap_watermarks(store, unneeded)
    await _delete_segments(store, [segment.name for segment in unneeded], lock)
    if is_gone:
        await store.delete(watermark_name(cluster, group))
    return len(unneeded)


async def _delete_segments(store: Store, names: list[str], lock: GcLock) -> None:
    """Delete in bulk. Unlike a chunk, an old segment is never reused by a backup that starts meanwhile."""
    deleted = 0
    while deleted < len(names):
        await lock.check()
        deleted += await store.delete_some(names[deleted : deleted + MAX_BULK_DELETE])


async def _backups_of_archived_cluster(
    store: Store, manifests: list[Manifest], archived: Collection[ArchivedGroup]
) -> list[Manifest]:
    """All backups of the cluster with these groups, including those from before any of them had joined."""
    found = []
    for cluster in await group_by_cluster(store, manifests):
        if any(_has_any_group(manifest, archived) for manifest in cluster.backups):
            found += cluster.backups
    return found


def _has_any_group(manifest: Manifest, groups: Iterable[ArchivedGroup]) -> bool:
    backed_up = {ArchivedGroup(gid, part.incarnation) for gid, part in manifest.all_groups()}
    return any(group.first_series in backed_up for group in groups)


# ---- Checking that a group's chunks are complete
#
# A chunk is named by its digest, so a corrupt chunk is detected when it is read. But the list of chunks may
# still be wrong. This check finds a missing, repeated or misplaced chunk, and a backup that was incomplete from
# the start.


Pairs = list[tuple[bytes, bytes]]


async def read_state(
    store: Store, backup: str, gid: int, group_backup: GroupBackup
) -> AsyncIterator[tuple[Pairs, int]]:
    """Yield the pairs and the size of each of a group's chunks. Raises BackupError.

    The pairs are only verified once the iteration has ended. The manifest's digests cover every pair, so the
    chunks are not also hashed for their names, except to name a corrupt one.
    """
    completeness = CompletenessCheck(backup, gid, group_backup)
    names = iter(group_backup.chunks)
    has_digests = group_backup.incarnation != INCARNATION
    try:
        async with aclosing(fetch_chunks(store, group_backup.chunks, check_names=not has_digests)) as chunks:
            async for content in chunks:
                yield completeness.add(next(names), content), len(content)
        completeness.finish()
    except Damaged:
        # Read the chunks again with their names checked. If one is corrupt, its more precise error is raised.
        async for _ in fetch_chunks(store, group_backup.chunks):
            pass
        raise


class CompletenessCheck:
    """Takes the chunks of one group in order, and checks at the end that they match the manifest."""

    def __init__(self, backup: str, gid: int, group_backup: GroupBackup) -> None:
        self._where, self._group_backup = f"backup {backup}: group {gid}", group_backup
        ranges = [found.key_range for found in group_backup.ranges]
        self._digester = Digester(ranges, group_backup.digest_format)
        self._last: bytes | None = None
        self._bytes = 0

    def add(self, name: str, content: bytes) -> Pairs:
        """Decode the next chunk, and check its order. Raises Damaged."""
        try:
            pairs, packed = pairs_of(content), PackedPairs(content)
        except MalformedFrame as error:
            raise Damaged(f"{self._where}: chunk {name} is malformed: {error}") from None
        keys = [key for key, _ in pairs]
        if keys:
            follows_previous_chunk = self._last is None or self._last < keys[0]
            is_ascending = all(map(lt, keys, keys[1:]))
            if not follows_previous_chunk or not is_ascending:
                raise Damaged(f"{self._where}: chunk {name} is out of order or repeated")
            self._last = keys[-1]
        self._digester.add_packed(packed)
        self._bytes += packed.size_bytes
        return pairs

    def finish(self) -> None:
        """Raise Damaged, naming the shard, if any pair is missing or wrong."""
        group_backup = self._group_backup
        if group_backup.incarnation == INCARNATION:
            # Release 0.1 recorded no digests of shards, only those of chunks.
            group_backup = replace(
                group_backup, rest_pairs=group_backup.pairs, rest_digest=self._digester.remainder().value.hex()
            )
        expected = [(f"shard {found.shard}", found.pairs, found.digest) for found in group_backup.ranges]
        expected.append(("its own records", group_backup.rest_pairs, group_backup.rest_digest))
        actual = [*self._digester.shard_digests(), self._digester.remainder()]
        for (what, pairs, digest), found in zip(expected, actual, strict=True):
            if found.pairs != pairs:
                raise Damaged(
                    f"{self._where}, {what}: the chunks have {found.pairs:,} pairs, but {pairs:,} were backed "
                    "up: the list of chunks is incomplete"
                )
            if found.value.hex() != digest:
                raise Damaged(
                    f"{self._where}, {what}: the pairs in the chunks are not those that were backed up"
                )
        if (self._digester.pairs, self._bytes) != (group_backup.pairs, group_backup.bytes):
            raise Damaged(f"{self._where}: the pairs in the chunks are not those that were backed up")
