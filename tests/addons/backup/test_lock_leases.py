"""The locks in a backup store are leases: a live holder keeps one, and nobody waits for a deletion for ever."""

import asyncio
from itertools import count

import pytest

from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.retention import gc_lock
from tests.addons.backup.in_memory import InMemory
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time


@in_virtual_time
async def test_a_schedule_keeps_its_lock_during_a_long_backup_and_then_leaves_nothing_behind():
    store, events = InMemory(), []

    async def back_up(name):
        async with gc_lock.schedule_lock(store):
            events.append(f"{name} begins")
            await asyncio.sleep(2 * gc_lock.STALE_SECONDS)
            events.append(f"{name} ends")

    await asyncio.gather(back_up("first"), back_up("second"))
    await asyncio.sleep(2 * gc_lock.RENEW_SECONDS)
    assert events == ["first begins", "first ends", "second begins", "second ends"] and not store.objects


@in_virtual_time
async def test_a_backup_fails_once_a_live_deletion_has_held_it_up_for_longer_than_the_timeout(monkeypatch):
    monkeypatch.setattr(gc_lock, "POLL_SECONDS", 10)
    store = InMemory()

    async def delete_for_ever():
        for renewal in count():
            await store.put(gc_lock.LOCK_NAME, b"%d" % renewal)
            await asyncio.sleep(gc_lock.RENEW_SECONDS)

    deletion = asyncio.create_task(delete_for_ever())
    await asyncio.sleep(0)
    with pytest.raises(BackupError, match="a deletion has been cleaning up there for 600 s"):
        async with gc_lock.pending_backup(store, "b1"):
            pass
    assert world_time() == 600 and list(store.objects) == [gc_lock.LOCK_NAME]
    deletion.cancel()
