"""`backup verify` and the schedule read the archive, and `backup delete` keeps the only copy of something."""

import asyncio
import json

import pytest
from click.testing import CliRunner

from shardkv.shardctrler.access.accounts import Accounts
from shardkv_addons.backup.history.account_records import AccountRecord, write_record
from shardkv_addons.backup.history.archive import save_gap_watermark, watermark_name
from shardkv_addons.backup.history.archive_check import ArchiveCheck
from shardkv_addons.backup.stores.clusters import groups_of
from shardkv_ops.cli.main import main
from tests.addons.backup.archived_logs import CLUSTER, Log, made, puts
from tests.addons.backup.in_memory import InMemory
from tests.addons.backup.restoring import add_backup
from tests.addons.backup.scheduled_cluster import World
from tests.doubles import inline
from tests.sim.environment.virtual_time import in_virtual_time


@pytest.fixture
def store(monkeypatch):
    store = InMemory()
    monkeypatch.setattr(asyncio, "to_thread", inline)
    monkeypatch.setattr("shardkv_addons.backup.cli.backup.open_given_store", lambda *_: store)
    return store


def backup(*words):
    return CliRunner().invoke(main, ["backup", words[0], "URL", *words[1:]])


async def archive_two_groups(store):
    """Returns the backup, the second group's log, and the names of its segments."""
    first, second = Log(1), Log(2)
    manifest = await made(store, first, second)
    for log in (first, second):
        puts(log, "k", 20)
        names = await log.archive(store)
    return manifest, second, names


def test_a_corrupt_newest_record_of_the_users_fails_the_verification(store):
    manifest, _, _ = asyncio.run(archive_two_groups(store))
    record = AccountRecord(Accounts(), 1, manifest.time_ms, groups_of(manifest))
    name = asyncio.run(write_record(store, CLUSTER, record))
    assert backup("verify").exit_code == 0
    store.objects[name] = store.objects[name][:10]
    done = backup("verify")
    assert done.exit_code == 1 and "newest record of users" in done.output


def test_an_intact_archive_is_read_once(store):
    manifest, _, names = asyncio.run(archive_two_groups(store))
    report = json.loads(backup("verify", "-o", "json").stdout)
    assert report["segments"] >= len(names) and report["archived_until"] and not report["warnings"]
    check = ArchiveCheck(store)
    for _ in range(2):
        asyncio.run(check.verify(manifest))
    assert check.segments == report["segments"]


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("position", [2, -2, "watermark"])
def test_a_corrupt_or_missing_object_of_the_archive_fails_the_verification(store, position, is_deleted):
    _, log, names = asyncio.run(archive_two_groups(store))
    segments = [name for name in names if not name.endswith("watermark")]
    name = watermark_name(CLUSTER, log.name) if position == "watermark" else [*segments, ""][position]
    if is_deleted:
        del store.objects[name]
    else:
        store.objects[name] = store.objects[name][:-1]
    failed = backup("verify")
    assert failed.exit_code == 1 and "make a new backup" in failed.stderr, failed.output


def test_a_group_without_any_archive_fails_the_verification(store):
    _, log, _ = asyncio.run(archive_two_groups(store))
    store.objects = {name: data for name, data in store.objects.items() if str(log.name) not in name}
    assert "no watermark of group 2" in backup("verify").stderr


def test_a_gap_that_the_archiver_has_recorded_is_only_a_warning(store):
    async def archive_with_gap():
        _, log, names = await archive_two_groups(store)
        last = log.entries[-1].index
        await save_gap_watermark(store, CLUSTER, log.name, last, last + 1)
        puts(log, "later", 20)
        for name in await log.archive(store):
            if name not in names and int(name.rpartition("/")[2].split("-")[0], 16) <= last + 1:
                await store.delete(name)

    asyncio.run(archive_with_gap())
    done = backup("verify")
    assert done.exit_code == 0 and "! gap: " in done.stdout, done.output


@in_virtual_time
async def test_the_schedule_makes_one_new_backup_if_the_archive_after_the_current_one_is_corrupt(store):
    world = World()
    await world.run()
    running = await world.start()
    before = set(world.store.objects)
    puts(world.log, "k", 3)
    await running.archiver.run_round()
    (segment,) = set(world.store.objects) - before
    world.store.objects[segment] = b"corrupt"
    for _ in range(3):
        await running.run_once()
    assert await world.backups() == ["b1", "b2"] and any(segment in note for note in world.notes)


@pytest.mark.parametrize("reason", ["only backup", "last usable backup", "is held"])
def test_deleting_the_only_copy_of_something_needs_a_confirmation(store, reason):
    add_backup(store, 1, {1: 5})
    add_backup(store, 2, {1: 6})  # A backup of another cluster is no copy.
    if reason != "only backup":
        add_backup(store, 3, {1: 5})
    if reason == "last usable backup":
        store.objects["corrupt/b3"] = b""
    if reason == "is held":
        hold = {"backup": "b1", "reason": "group 1 was lost", "seconds_left": 9}
        store.objects["holds/lost.json"] = json.dumps(hold).encode()
    before = dict(store.objects)
    refused = backup("delete", "b1")
    assert refused.exit_code == 1 and reason in refused.stderr and store.objects == before
    assert backup("delete", "b1", "--yes").exit_code == 0 and "backups/b1.json" not in store.objects


def test_one_of_two_backups_and_a_corrupt_one_need_no_confirmation(store):
    add_backup(store, 1, {1: 5})
    add_backup(store, 2, {1: 5})
    store.objects["backups/b3.json"] = b"corrupt"
    assert [backup("delete", id).exit_code for id in ("b3", "b2", "b1")] == [0, 0, 1]
