"""A backup that is reported as complete is durable, whatever the disk loses in a power failure."""

import asyncio
import errno
import os
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest

from shardkv.shardctrler.client import ControllerUnavailable
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.history.archive import ArchivedGroup, Segment, watermark_name
from shardkv_addons.backup.manifest import BackupError, Manifest
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.retention.corrupt_backups import CorruptBackups
from shardkv_addons.backup.stores.encryption import BackupKey, EncryptedStore
from shardkv_addons.backup.stores.store import DirectoryStore, Store, chunk_name
from tests.addons.backup.archived_logs import list_segments
from tests.helpers.cases import cases
from tests.helpers.power import Killed, Power
from tests.helpers.runners import on_a_real_loop
from tests.sim.world import World, in_world


async def inline(work: Any, *arguments: Any) -> Any:
    return work(*arguments)


@pytest.fixture(autouse=True)
def without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulated loop has no threads."""
    monkeypatch.setattr(asyncio, "to_thread", inline)


def folder(path: Path, key: BackupKey | None = None) -> Store:
    store = DirectoryStore(f"file://{path}", create=True)
    return store if key is None else EncryptedStore(store, key)


async def fill(world: World) -> None:
    clerk = world.clerk()
    await asyncio.gather(*(clerk.put(b"k%03d" % n, b"v%d" % n * 50) for n in range(100)))


async def backup(world: World, store: Store, seed: int = 1) -> Manifest:
    return await Backup(world.controller, world._dialer, store, Random(seed)).create()


@pytest.mark.costly
@pytest.mark.parametrize("key", cases([None, BackupKey(bytes(32))], fast=1), ids=["plain", "encrypted"])
def test_a_backup_that_is_done_survives_a_loss_of_power(
    key: BackupKey | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "disk").mkdir()
    power = Power(monkeypatch, tmp_path / "disk")

    @in_world(groups=(1, 2), controllers=1)
    async def scenario(world: World) -> None:
        await fill(world)
        for n in (1, 2):  # The second backup reuses chunks.
            made = await backup(world, folder(tmp_path / "disk/backups", key))
            left = folder(power.lost(tmp_path / f"after-{n}") / "backups", key)
            await catalog.verify(left, await catalog.find(left, made.id))

    scenario()


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(8), fast=1))
def test_an_interruption_at_any_point_leaves_only_complete_backups(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What a killed run has written without a sync is visible to the next run, but is lost in a power
    failure.
    """
    (tmp_path / "disk").mkdir()
    power = Power(monkeypatch, tmp_path / "disk")
    rng = Random(seed)

    @in_world(groups=(1, 2), controllers=1, seed=seed)
    async def scenario(world: World) -> None:
        await fill(world)
        await backup(world, folder(tmp_path / "disk/backups"))
        await world.clerk().put(b"k050", b"changed")

        calls, last = 0, rng.randrange(60)

        def cut(call: str) -> BaseException | None:
            nonlocal calls
            calls += 1
            return Killed() if calls > last else None

        power.fail = cut
        try:
            await backup(world, folder(tmp_path / "disk/backups"), 2)
        except Killed, BaseExceptionGroup:
            pass
        power.fail = lambda call: None

        left = folder(power.lost(tmp_path / "after-the-kill") / "backups")
        for manifest in await catalog.list_backups(left):
            await catalog.verify(left, manifest)
        made = await backup(world, folder(tmp_path / "disk/backups"), 3)
        left = folder(power.lost(tmp_path / "after-the-next") / "backups")
        await catalog.verify(left, await catalog.find(left, made.id))

    scenario()


@pytest.mark.parametrize("last", range(12))
def test_an_object_that_a_killed_run_has_left_is_durable_after_a_sync(
    last: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sync covers its bytes, its name and the directories above it, because the run may have been killed
    before any of them.
    """
    (tmp_path / "disk").mkdir()
    power, calls, name = Power(monkeypatch, tmp_path / "disk"), 0, chunk_name("ab" * 32)

    def cut(call: str) -> BaseException | None:
        nonlocal calls
        calls += 1
        return Killed() if calls > last else None

    async def scenario() -> None:
        power.fail = cut
        with suppress(Killed):
            await folder(tmp_path / "disk/backups").put(name, b"content")
        power.fail = lambda call: None
        if (tmp_path / "disk/backups" / name).exists():
            await folder(tmp_path / "disk/backups").sync([name])
            assert (power.lost(tmp_path / "after") / "backups" / name).read_bytes() == b"content"

    asyncio.run(scenario())


@pytest.mark.costly
@in_world(groups=(1,), controllers=1)
async def test_chunks_that_an_earlier_loss_of_power_emptied_are_written_again(
    world: World, *, tmp_path: Path
) -> None:
    await fill(world)
    store = folder(tmp_path)
    await backup(world, store)
    for path in (tmp_path / "chunks").glob("*/*"):
        path.write_bytes(b"")
    second = await backup(world, store, 2)
    await catalog.verify(store, second)


@pytest.mark.costly
@in_world(groups=(1,), controllers=1)
async def test_files_of_other_programs_are_no_part_of_a_backup(world: World, *, tmp_path: Path) -> None:
    """File managers leave them in every folder that is opened, and copies get other names."""
    foreign_files = [
        "backups/.DS_Store",
        "chunks/Thumbs.db",
        "pending/desktop.ini",
        "pending/invoice-17",
        "corrupt/upload",
        "archive/.DS_Store",
        "notes.txt",
    ]

    await fill(world)
    store = folder(tmp_path)
    first, second = await backup(world, store), await backup(world, store, 2)
    copies = [path.with_stem(f"{path.stem} (1)") for path in (tmp_path / "backups").glob("*.json")]
    for path in [*(tmp_path / name for name in foreign_files), *copies]:
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(b"of another program")
        os.utime(path, (0, 0))  # An old flag of a backup would be removed.

    assert [manifest.id for manifest in await catalog.list_backups(store)] == [first.id, second.id]
    assert (await catalog.find(store, "")).id == second.id
    assert await catalog.delete(store, first.id) is not None
    await catalog.verify(store, second)
    assert {"backups/.DS_Store", "chunks/Thumbs.db", "pending/desktop.ini"} <= store.foreign
    await CorruptBackups(store).sync()
    assert all((tmp_path / name).exists() for name in (*foreign_files, *copies))


@pytest.mark.costly
@in_world(groups=(1,), controllers=1)
async def test_a_directory_that_cannot_be_read_is_not_an_empty_one(
    world: World, *, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a deletion would find no backup, and collect all chunks as garbage."""
    await fill(world)
    store = folder(tmp_path)
    first, second = await backup(world, store), await backup(world, store, 2)
    names, scan = catalog.manifest_names, os.scandir

    def failing(path: Any) -> Any:
        if str(path).endswith("backups"):
            raise OSError(errno.EIO, "Input/output error")
        return scan(path)

    async def found(store: Store) -> list[str]:  # The disk fails after the backup itself was deleted.
        listed = await names(store)
        monkeypatch.setattr(os, "scandir", failing)
        return listed

    monkeypatch.setattr(catalog, "manifest_names", found)
    with pytest.raises(BackupError, match="not listed: Input/output error"):
        await catalog.delete(store, first.id)
    monkeypatch.undo()
    monkeypatch.setattr(asyncio, "to_thread", inline)
    await catalog.verify(store, second)


@pytest.mark.costly
@in_world(groups=(1,), controllers=1)
async def test_a_backup_without_its_users_is_not_complete(world: World, *, tmp_path: Path) -> None:
    store = folder(tmp_path)
    made = await backup(world, store)
    await catalog.verify(store, made)
    (tmp_path / chunk_name(made.controllers)).write_bytes(b"damaged")
    with pytest.raises(BackupError, match="corrupt"):
        await catalog.verify(store, made)


@in_world(groups=(1,), controllers=1)
async def test_no_work_is_lost_if_the_export_of_the_users_fails(world: World, *, tmp_path: Path) -> None:
    await fill(world)

    async def silent(*_: object) -> bytes:
        raise ControllerUnavailable("no controller answers")

    world.controller.export_state = silent  # type: ignore[method-assign]
    with pytest.raises(ControllerUnavailable):
        await backup(world, folder(tmp_path))
    assert not [item async for item in folder(tmp_path).list("chunks/")], (
        "the backup read the data before it exported the users"
    )


@pytest.mark.parametrize("cluster", ["shardkv", "prod.eu", "Große Daten", "-"])
@on_a_real_loop
async def test_the_archive_of_any_cluster_is_found_again(cluster: str, tmp_path: Path) -> None:
    """Nothing limits the characters in the id of a cluster."""
    store = folder(tmp_path)
    group = ArchivedGroup(1, f"{7:016x}", 2)
    segment = Segment(cluster, group, 1, 9, "ab12")
    await store.put(segment.name, b"")
    await store.put(watermark_name(cluster, group), b"")
    assert await list_segments(store, cluster) == {group: [segment]}
