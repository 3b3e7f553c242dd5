"""A location belongs to one cluster, and a restore never takes the keys of another one."""

import asyncio
import time
from random import Random

import pytest

from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.cli.archive_service import _find_other_file
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.restoring.restore import Restore
from shardkv_addons.backup.retention.location_owner import ForeignArchive, check_own_location
from shardkv_addons.backup.retention.reserve import RESERVE_NAME
from tests.addons.backup.archived_logs import CLUSTER, Log, made, puts
from tests.addons.backup.busy_cluster import simulated_backups
from tests.addons.backup.in_memory import InMemory
from tests.addons.backup.restoring import add_backup
from tests.helpers.runners import on_a_real_loop
from tests.sim.world import in_world


@pytest.fixture(autouse=True)
def without_threads():
    with simulated_backups():
        yield


def check(store, name, *incarnations):
    asyncio.run(check_own_location(store, name, set(incarnations)))


@pytest.mark.parametrize("name", [CLUSTER, "other"])
@pytest.mark.parametrize("first_write", ["backup", "archive"])
def test_the_first_write_decides_the_owner(first_write, name):
    store, log = InMemory(), Log(1)
    owner = 1, int(log.name.incarnation, 16)
    check(store, name, (1, 99))
    if first_write == "backup":
        add_backup(store, 1, dict([owner]), CLUSTER)
    else:
        puts(log, "k", 3)
        asyncio.run(log.archive(store))
    check(store, CLUSTER, owner, (2, 99))
    with pytest.raises(ForeignArchive, match="belongs to another cluster"):
        check(store, name, (1, 99))


def test_an_archive_that_begins_during_the_check_is_not_taken_for_that_of_another_cluster():
    store, log = InMemory(), Log(1)
    puts(log, "k", 3)
    directories = store.directories

    async def list_and_then_archive(prefix):
        found = await directories(prefix)
        store.directories = directories
        await log.archive(store)
        return found

    store.directories = list_and_then_archive
    check(store, CLUSTER, (1, int(log.name.incarnation, 16)))
    assert any(name.startswith("archive/") for name in store.objects)


def test_a_location_that_two_clusters_have_shared_accepts_both_despite_a_corrupt_manifest():
    store = InMemory()
    add_backup(store, 1, {1: 5})
    add_backup(store, 2, {1: 6})
    store.objects["backups/b3.json"] = b"corrupt"
    check(store, "c", (1, 5))
    check(store, "c", (1, 6))


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_neither_a_backup_nor_the_archiver_writes_to_the_location_of_another_cluster(world):
    store = InMemory()
    add_backup(store, 1, {1: 99})
    before = dict(store.objects)
    with pytest.raises(ForeignArchive):
        await Backup(world.controller, world._dialer, store, Random(1)).create()
    with pytest.raises(ForeignArchive):
        await Archiver(world.controller, world._dialer, store).start()
    assert store.objects == before


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_of_two_first_backups_only_the_faster_one_succeeds(world):
    store = InMemory()
    work = Backup(world.controller, world._dialer, store, Random(1), 0, lambda _: add_backup(store, 1, {1: 99}))
    with pytest.raises(ForeignArchive):
        await work.create()
    assert [name for name in store.objects if name.startswith("backups/")] == ["backups/b1.json"]
    assert RESERVE_NAME in store.objects


@in_world(groups=(1,), controllers=1, replicas=1)
async def test_a_running_archiver_admits_no_group_of_a_cluster_that_has_replaced_its_own(world):
    store = InMemory()
    archiver = Archiver(world.controller, world._dialer, store, lambda: int(time.time() * 1000))
    await archiver.start()
    await archiver.run_round()
    await world.start_group(2)
    await world.join(2)
    await world.settle()
    joins = [join for join in await world.controller.joins(10) if join.gid == 2]
    world.controller.joins = lambda timeout: asyncio.sleep(0, joins)
    with pytest.raises(ForeignArchive):
        await archiver.run_round()
    assert not [name for name in store.objects if "/2-" in name]


@on_a_real_loop
async def test_a_restore_rejects_an_archive_that_shares_no_group_with_the_backup(tmp_path):
    store, foreign = InMemory(), Log(2)
    manifest = await made(store, Log(1))
    at_ms = puts(foreign, "k", 3)
    await foreign.archive(store)
    with pytest.raises(BackupError, match="may belong to another cluster"):
        await Restore(store, tmp_path).rebuild(manifest, max(at_ms, manifest.time_ms + 1))


def test_the_service_can_be_installed_on_a_location_with_a_reserve(tmp_path):
    (tmp_path / RESERVE_NAME).touch()
    assert _find_other_file(tmp_path) is None
    (tmp_path / "notes").touch()
    assert _find_other_file(tmp_path) == tmp_path / "notes"
