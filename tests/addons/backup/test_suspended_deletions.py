"""A deletion is suspended until its GC lock has expired, and a backup of the same data runs meanwhile."""

import asyncio
from itertools import count
from unittest.mock import AsyncMock

import pytest

from shardkv.wire.util import platform
from shardkv_addons.backup.creation.chunk_writer import ChunkWriter
from shardkv_addons.backup.manifest import BackupError, GroupBackup, Manifest, manifest_name
from shardkv_addons.backup.retention import catalog, gc_lock
from shardkv_addons.backup.retention.removal_notices import NOTICE_PREFIX, announcing_removal
from shardkv_addons.backup.stores.encryption import BackupKey, EncryptedStore
from shardkv_addons.backup.stores.store import DirectoryStore, chunk_name
from tests.addons.backup.busy_cluster import simulated_backups
from tests.addons.backup.in_memory import InMemory
from tests.sim.environment.virtual_time import in_virtual_time

CONTENTS = [b"first", b"second", b"third"]


@pytest.fixture(autouse=True)
def without_threads():
    with simulated_backups():
        yield


async def back_up(store, id):
    """Store `CONTENTS` as a backup does, and return the names of the chunks."""
    async with gc_lock.pending_backup(store, id):
        writer = ChunkWriter(store)
        await writer.find_removals()
        await writer.find_existing()
        digests = [(await writer.write(content))[0] for content in CONTENTS]
        manifest = Manifest(id, "c", 1, 1, groups={1: GroupBackup(1, 1, "0f" * 8, digests)})
        await store.put(manifest_name(id), manifest.encode())
    return set(map(chunk_name, digests))


class SuspendingStore(InMemory):
    """Has `CONTENTS` as garbage. Counts the requests, and runs a whole backup before the chosen one."""

    def __init__(self, suspended_request, lock):
        super().__init__()
        self.objects = {chunk_name(digest): stored for digest, stored in map(self.pack, CONTENTS)}
        self.requests_left = suspended_request
        self.needed = set()
        self._lock = lock

    async def _before_request(self):
        self.requests_left -= 1
        if self.requests_left == 0:
            if self._lock == "removed":  # The deletion's clock then shows no suspension.
                self.objects.pop(gc_lock.LOCK_NAME, None)
            self.needed = await back_up(self, "new")

    async def get(self, name):
        await self._before_request()
        return await super().get(name)

    async def put(self, name, data):
        await self._before_request()
        await super().put(name, data)

    async def put_new(self, name, data):
        await self._before_request()
        return await super().put_new(name, data)

    async def list(self, prefix):
        await self._before_request()
        async for item in super().list(prefix):
            yield item

    async def delete(self, name):
        await self._before_request()
        await super().delete(name)
        if name.startswith("chunks/"):
            await asyncio.sleep(gc_lock.RENEW_SECONDS * 0.6)  # Every second removal needs a renewal.


@pytest.mark.parametrize("lock", ["expired", "removed"])
@in_virtual_time
async def test_a_backup_keeps_its_chunks_wherever_the_deletion_is_suspended(lock, monkeypatch):
    monkeypatch.setattr(catalog, "CHUNKS_PER_NOTICE", 2)
    for suspended_request in count(1):
        store = SuspendingStore(suspended_request, lock)
        max_notices = 0
        try:
            await catalog.collect_garbage(store)
        except BackupError:
            max_notices = 1
        if store.requests_left > 0:  # The deletion has ended without a backup.
            break
        assert store.needed and store.needed <= store.objects.keys(), suspended_request
        left = [name for name in store.objects if name.startswith("cleaning/")]
        assert len(left) <= max_notices and all(name.startswith(NOTICE_PREFIX) for name in left)
    assert not store.objects


@in_virtual_time
async def test_backups_avoid_the_chunks_of_killed_or_failed_deletions_and_share_their_own(tmp_path):
    store = EncryptedStore(DirectoryStore(f"file://{tmp_path}", create=False), BackupKey(bytes(32)))
    announced = set()
    for id, ending in (("first", asyncio.CancelledError), ("second", BackupError)):
        announced |= await back_up(store, id)
        with pytest.raises(ending):
            async with announcing_removal(store, announced):
                raise ending("a removal is still in flight")
    assert [item.size async for item in store.list("cleaning/")] == [0, 0]
    needed = await back_up(store, "third")
    assert needed.isdisjoint(announced)
    assert await catalog.delete(store, "first") == (len(CONTENTS), 0)
    assert await back_up(store, "fourth") == needed


@in_virtual_time
async def test_the_lock_also_ages_while_the_machine_sleeps():
    store = InMemory()
    async with gc_lock.acquire_gc_lock(store) as lock:
        del store.objects[gc_lock.LOCK_NAME]  # A backup on another machine has taken it for abandoned.
        woke_at = platform.boot_time() + gc_lock.STALE_SECONDS
        with pytest.MonkeyPatch.context() as patch, pytest.raises(BackupError, match="was suspended"):
            patch.setattr(platform, "boot_time", lambda: woke_at)
            await lock.check()


@in_virtual_time
async def test_earlier_backups_do_not_stop_a_deletion_even_if_one_is_deleted():
    store = InMemory()
    store.objects = {"backups/first.json": b"manifest", "backups/second.json": b"manifest"}
    async with gc_lock.acquire_gc_lock(store) as lock:
        value = store.objects[gc_lock.LOCK_NAME]
        del store.objects["backups/first.json"]
        await asyncio.sleep(gc_lock.RENEW_SECONDS)
        await lock.check()
        assert store.objects[gc_lock.LOCK_NAME] != value


@in_virtual_time
async def test_a_lock_is_not_renewed_before_that_is_due():
    store = InMemory()
    async with gc_lock.acquire_gc_lock(store) as lock:
        await asyncio.sleep(gc_lock.RENEW_SECONDS)
        await lock.check()
        value = store.objects[gc_lock.LOCK_NAME]
        await asyncio.sleep(gc_lock.RENEW_SECONDS - 1)
        await lock.check()
        assert store.objects[gc_lock.LOCK_NAME] == value


class StoreWithRunningBackup(InMemory):
    """A backup begins during the first removal of a chunk, and is still running when the deletion ends."""

    def __init__(self, chunks, lock):
        super().__init__()
        self.objects = {f"chunks/aa/{number:064x}": b"unneeded" for number in range(chunks)}
        self._lock = lock

    async def delete(self, name):
        if name.startswith("chunks/"):
            await self.put("pending/new", gc_lock.HAS_HEARTBEAT)
            await asyncio.sleep(gc_lock.RENEW_SECONDS)
            if self._lock == "expired":
                del self.objects[gc_lock.LOCK_NAME]
        await super().delete(name)


@pytest.mark.parametrize("chunks", [1, 2])
@in_virtual_time
async def test_a_deletion_warns_of_a_running_backup_that_has_not_waited(chunks):
    store = StoreWithRunningBackup(chunks, "expired")
    with pytest.raises(BackupError, match="`shardkv backup verify`"):
        await catalog.collect_garbage(store)
    assert sum(name.startswith("chunks/") for name in store.objects) == chunks - 1


@in_virtual_time
async def test_a_deletion_does_not_warn_of_a_backup_that_waits_for_it():
    assert await catalog.collect_garbage(StoreWithRunningBackup(1, "held")) == (1, 0)
    with pytest.raises(BackupError, match="The next deletion of a backup frees") as stopped:
        await catalog.collect_garbage(StoreWithRunningBackup(2, "held"))
    assert "verify" not in str(stopped.value)


@in_virtual_time
async def test_a_failed_release_does_not_hide_the_warning():
    store = InMemory()
    with pytest.raises(BackupError, match="the warning"):
        async with gc_lock.acquire_gc_lock(store):
            store.get = AsyncMock(side_effect=BackupError("the store is down"))
            raise BackupError("the warning")
