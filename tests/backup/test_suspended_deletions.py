"""A deletion is suspended until its GC lock has expired, and a backup reuses the unneeded chunks meanwhile."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from shardkv.backup.manifest import BackupError
from shardkv.backup.retention import catalog, gc_lock
from shardkv.backup.stores.store import StoreFull
from shardkv.wire.util import platform
from tests.backup.in_memory import InMemory
from tests.sim.environment.virtual_time import in_virtual_time


class SuspendingStore(InMemory):
    """Counts the removals and the requests for the lock, and runs a whole backup before the chosen one."""

    def __init__(self, chunks, suspended_request, delete_seconds):
        super().__init__()
        self.objects = {f"chunks/aa/{number:064x}": b"unneeded" for number in range(chunks)}
        self._requests_left = suspended_request
        self._delete_seconds = delete_seconds
        self.suspended_name = None
        self.reused = set()

    async def _before_request(self, name):
        self._requests_left -= 1
        if self._requests_left == 0:
            self.suspended_name = name
            async with gc_lock.pending_backup(self, "new"):
                self.reused = {each for each in self.objects if each.startswith("chunks/")}
                self.objects["backups/new.json"] = b"manifest"

    async def get(self, name):
        if name == gc_lock.LOCK_NAME:
            await self._before_request(name)
        return await super().get(name)

    async def put(self, name, data):
        await self._before_request(name)
        await super().put(name, data)

    async def delete(self, name):
        await self._before_request(name)
        await super().delete(name)
        await asyncio.sleep(self._delete_seconds)


# Six chunks take six removals, and two renewals of the lock with two requests each.
@pytest.mark.parametrize("suspended_request", range(1, 11))
@in_virtual_time
async def test_only_a_removal_in_flight_can_hit_the_backup_and_the_deletion_warns_of_it(suspended_request):
    store = SuspendingStore(6, suspended_request, delete_seconds=gc_lock.RENEW_SECONDS * 0.6)
    with pytest.raises(BackupError, match="has started") as stopped:
        await catalog.collect_garbage(store)
    assert store.reused
    lost = store.reused - store.objects.keys()
    if store.suspended_name == gc_lock.LOCK_NAME:
        assert not lost
    else:
        assert lost == {store.suspended_name}
        assert "`shardkv backup verify`" in str(stopped.value)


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

    async def put_new(self, name, data):
        if self._lock == "without space":
            raise StoreFull("the store is full")
        return await super().put_new(name, data)

    async def delete(self, name):
        if name.startswith("chunks/"):
            await self.put("pending/new", gc_lock.HAS_HEARTBEAT)
            await asyncio.sleep(gc_lock.RENEW_SECONDS)
            if self._lock == "expired":
                del self.objects[gc_lock.LOCK_NAME]
        await super().delete(name)


@pytest.mark.parametrize("chunks", [1, 2])
@pytest.mark.parametrize("lock", ["expired", "without space"])
@in_virtual_time
async def test_a_deletion_warns_of_a_running_backup_that_has_not_waited(chunks, lock):
    store = StoreWithRunningBackup(chunks, lock)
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
