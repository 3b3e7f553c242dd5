"""The GC lock between a deletion and a concurrent backup: the deletion never removes a chunk that the backup
needs.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from shardkv.shardctrler.shardctrler_pb2 import ExportedState
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.retention import catalog, gc_lock
from shardkv_addons.backup.retention.removal_notices import PADDING, AnnouncedRemovals
from shardkv_addons.backup.stores.open import open_store
from shardkv_addons.backup.stores.store import ObjectInfo, Store, chunk_name, log_entries
from tests.addons.backup.archived_logs import restored
from tests.addons.backup.in_memory import InMemory
from tests.addons.backup.object_servers import CREDENTIALS, object_server
from tests.helpers.cases import cases
from tests.sim.loop import world_time
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


PAIRS = [(b"k%03d" % n, b"v%d" % n) for n in range(300)]
NAME = "20261125T000000Z-000000"


# ---- A deletion concurrent with a backup


async def filled(world: World) -> None:
    clerk = world.clerk()
    await asyncio.gather(*(clerk.put(key, value * 50) for key, value in PAIRS))


class Slow(InMemory):
    """Every call takes a while, so that other calls can come between any two."""

    def __init__(self, rng: Random) -> None:
        super().__init__()
        self._rng = rng

    async def _pause(self) -> None:
        await asyncio.sleep(self._rng.uniform(0, 0.05))

    async def put(self, name: str, data: bytes) -> None:
        await self._pause()
        await super().put(name, data)
        await self._pause()

    async def put_new(self, name: str, data: bytes) -> bool:
        await self._pause()
        done = await super().put_new(name, data)
        await self._pause()
        return done

    async def get(self, name: str) -> bytes:
        await self._pause()
        return await super().get(name)

    async def delete(self, name: str) -> None:
        await self._pause()
        await super().delete(name)

    async def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        found = [item async for item in super().list(prefix)]
        await self._pause()
        for item in found:
            yield item


@pytest.fixture(autouse=True)
def without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulated loop has no threads."""

    async def inline(work: Any, *arguments: Any) -> Any:
        return work(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", inline)


@pytest.mark.parametrize("seed", cases(range(12), fast=1))
def test_no_backup_loses_a_chunk_to_a_concurrent_deletion(seed: int) -> None:
    """The deleted backup has the chunks on which the new one relies."""

    @in_world(groups=(1,), controllers=1, seed=seed)
    async def scenario(world: World) -> None:
        await filled(world)
        store = Slow(Random(seed))
        first = await Backup(world.controller, world._dialer, store, Random(1)).create()
        await world.clerk().put(b"k000", b"changed")

        async def later(seconds: float, work: Any) -> Any:
            await asyncio.sleep(seconds)
            return await work

        rng = Random(seed)
        second, _ = await asyncio.gather(
            later(rng.uniform(0, 0.3), Backup(world.controller, world._dialer, store, Random(2)).create()),
            later(rng.uniform(0, 0.5), catalog.delete(store, first.id)),
        )
        await catalog.verify(store, second)
        assert [name for name in store.objects if name.startswith(("pending/", "cleaning/"))] == []
        third = await Backup(world.controller, world._dialer, store, Random(3)).create()
        assert await catalog.delete(store, second.id) is not None
        await catalog.verify(store, third)

    scenario()


@in_world(groups=(1,), controllers=1)
async def test_the_lock_of_a_killed_deletion_expires(world: World) -> None:
    await filled(world)
    store = InMemory()
    store.objects[gc_lock.LOCK_NAME] = b"a run 3"
    began, notes = world_time(), []
    await Backup(world.controller, world._dialer, store, Random(1), on_note=notes.append).create()
    assert gc_lock.STALE_SECONDS <= world_time() - began < 60 and gc_lock.LOCK_NAME not in store.objects
    assert notes.count(gc_lock.WAITING_NOTE) == 1
    await Backup(world.controller, world._dialer, store, Random(2), on_note=notes.append).create()
    assert notes.count(gc_lock.WAITING_NOTE) == 1, "the second backup has not waited"


@in_world(groups=(1,), controllers=1)
async def test_a_paused_deletion_removes_nothing_more(world: World) -> None:
    store = InMemory()

    async def suspended() -> None:
        async with gc_lock.acquire_gc_lock(store) as right:
            assert right is not None
            await right.check()
            await asyncio.sleep(100)
            async with gc_lock.pending_backup(store, "id"):
                await right.check()
                raise AssertionError("it may remove nothing")

    with pytest.raises(BackupError, match="another run has started"):
        await suspended()


@in_world(groups=(1,), controllers=1)
async def test_a_deletion_renews_its_lock_and_two_deletions_take_turns(world: World) -> None:
    store, held_by = InMemory(), []

    async def clean(name: str) -> None:
        async with gc_lock.acquire_gc_lock(store) as right:
            assert right is not None
            for _ in range(20):
                held_by.append(name)
                await asyncio.sleep(3)
                await right.check()

    await asyncio.gather(clean("a"), clean("b"))
    assert held_by in (["a"] * 20 + ["b"] * 20, ["b"] * 20 + ["a"] * 20) and store.objects == {}


@in_world(groups=(1,), controllers=1)
async def test_a_backup_that_a_deletion_considered_abandoned_is_withdrawn(world: World) -> None:
    await filled(world)
    store = InMemory()
    put = store.put

    async def put_and_lose(name: str, data: bytes) -> None:
        await put(name, data)
        if name.startswith("backups/"):
            for pending in [name for name in store.objects if name.startswith("pending/")]:
                del store.objects[pending]

    store.put = put_and_lose  # type: ignore[method-assign]
    with pytest.raises(BackupError, match="considered it abandoned"):
        await Backup(world.controller, world._dialer, store, Random(1)).create()
    assert await catalog.list_backups(store) == []


@pytest.mark.parametrize("rewrite", [False, True])
@in_world(groups=(1,), controllers=1, replicas=1)
async def test_a_backup_that_overtakes_a_removal_is_intact(world: World, *, rewrite: bool) -> None:
    store = InMemory()
    first = await Backup(world.controller, world._dialer, store, Random(1)).create()
    delete = store.delete

    async def back_up_and_delete(name: str) -> None:
        if name == chunk_name(first.controllers):
            await Backup(world.controller, world._dialer, store, Random(2)).create(rewrite)
        await delete(name)

    store.delete = back_up_and_delete  # type: ignore[method-assign]
    with pytest.raises(BackupError, match="has started"):
        await catalog.delete(store, first.id)
    (second,) = await catalog.list_backups(store)
    await catalog.verify(store, second)
    assert ExportedState.FromString(await store.get_chunk(second.controllers)).config.num


def test_a_backup_of_padded_chunks_is_restored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    avoid = AnnouncedRemovals.avoid
    monkeypatch.setattr(
        AnnouncedRemovals, "avoid", lambda self, store, data: avoid(self, store, data + PADDING)
    )

    @in_world(groups=(1,), controllers=1, replicas=1)
    async def scenario(world: World) -> None:
        await world.clerk().put("k", "v")
        store = InMemory()
        await catalog.verify(store, await Backup(world.controller, world._dialer, store, Random(1)).create())
        assert await restored(store, tmp_path, None) == {"k": "v"}

    scenario()
    assert not log_entries("an empty log", PADDING)


@pytest.mark.processes
def test_only_one_of_many_concurrent_puts_creates_an_object(tmp_path: Path) -> None:
    """This holds for both a directory and an object store."""
    os.environ.update(CREDENTIALS)

    async def scenario(store: Store) -> None:
        done = await asyncio.gather(*(store.put_new("cleaning/now", b"%d" % n) for n in range(8)))
        assert done.count(True) == 1
        assert await store.get("cleaning/now") == b"%d" % done.index(True)
        await store.delete("cleaning/now")
        assert await store.put_new("cleaning/now", b"x")

    asyncio.run(scenario(open_store(f"file://{tmp_path}/place")))
    with object_server() as endpoint:
        asyncio.run(scenario(open_store("s3://bucket/fence", endpoint, "us-east-1")))
