"""The schedule makes backups when they are due, and its pruning always leaves a restorable one."""

import asyncio
import json
from dataclasses import replace
from unittest import mock

import pytest

from shardkv.shardctrler.shardctrler_pb2 import Claim
from shardkv.wire.calls import Code, reject
from shardkv_addons.backup.archiving.archiver import Break
from shardkv_addons.backup.creation import schedule
from shardkv_addons.backup.history.entry_times import TOLERANCE_MS
from shardkv_addons.backup.manifest import BackupError, Damaged, manifest_name
from shardkv_addons.backup.retention import catalog, gc_lock
from shardkv_addons.backup.retention.corrupt_backups import CorruptBackups
from shardkv_addons.backup.stores.store import DirectoryStore, StoreFull, chunk_name
from tests.addons.backup.archived_logs import HOUR, puts, restored
from tests.addons.backup.scheduled_cluster import DAY, World
from tests.doubles import inline
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time


def scenario(test):
    def run(tmp_path, monkeypatch):
        monkeypatch.setattr(gc_lock, "POLL_SECONDS", 0)
        monkeypatch.setattr(schedule, "GAP_POLL_SECONDS", 0)
        asyncio.run(test(World(), tmp_path, monkeypatch))

    return run


@scenario
async def test_restarts_neither_skip_nor_multiply_backups(world, *_):
    assert await world.run() == ["b1"]
    assert await world.run(after_ms=23 * HOUR) == ["b1"]
    assert await world.run(after_ms=HOUR) == ["b1", "b2"]
    assert await world.run(after_ms=9 * DAY) == ["b1", "b2", "b3"]


@scenario
async def test_pruning_leaves_the_log_that_the_kept_backups_need(world, tmp_path, monkeypatch):
    for day in range(4):
        puts(world.log, f"day{day}-", 9)
        backups = await world.run(keep=2, after_ms=DAY)
        if day == 2:
            moment = world.log.put("wanted")
    assert backups == ["b3", "b4"]
    assert not [name for name in world.store.objects if "/0000000000000001-" in name]
    pairs = await restored(world.store, tmp_path, moment)
    assert "wanted" in pairs and "day3-0" not in pairs


@scenario
async def test_a_gap_causes_one_backup_even_if_an_earlier_run_has_found_it(world, *_):
    running = await world.start()
    await running.run_once()
    for is_restarted, expected in ((False, 2), (True, 3)):
        puts(world.log, "lost", 5)
        world.base = len(world.log.entries) - 1
        await running.archiver.run_round()
        await asyncio.wait_for(running.wait(), 60)
        running = await world.start() if is_restarted else running
        await running.run_once()
        assert len(await world.backups()) == len(await world.run()) == expected


@scenario
async def test_a_recovery_that_forks_the_log_causes_one_backup(world, *_):
    await world.run()
    puts(world.log, "lost", 5)
    await world.run()
    world.recover(3)
    puts(world.log, "new", 2, term=2)
    await world.archive(world.store)
    assert await world.run() == await world.run() == ["b1", "b2"]


@scenario
async def test_a_corrupt_backup_is_replaced_before_anything_is_deleted(world, *_):
    await world.run()
    world.log.now_ms += DAY
    world.store.objects[chunk_name((await world.create()).groups[1].chunks[0])] = b"corrupt"
    running = await world.start(keep=1)
    with pytest.raises(Damaged, match="backup b2 cannot be restored"):
        await running.run_once()
    assert await world.backups() == ["b1", "b2"]
    await running.run_once()
    assert await world.backups() == ["b3"] and world.rewrites[-1]


@scenario
async def test_a_corrupt_backup_after_a_gap_is_replaced_before_the_next_is_due(world, *_):
    running = await world.start()
    await running.run_once()
    puts(world.log, "lost", 5)
    world.base = len(world.log.entries) - 1
    await running.archiver.run_round()

    async def create_corrupt(rewrite):
        del world.create
        manifest = await world.create(rewrite)
        world.store.objects[chunk_name(manifest.groups[1].chunks[0])] = b"corrupt"
        return manifest

    world.create = create_corrupt
    with pytest.raises(Damaged, match="backup b2 cannot be restored"):
        await running.run_once()
    await running.run_once()
    assert await world.backups() == ["b1", "b2", "b3"]


@scenario
async def test_a_verified_backup_is_read_again_before_a_deletion(world, *_):
    await world.run()
    await world.run(after_ms=DAY)
    running = await world.start()
    await running.run_once()
    world.store.objects[chunk_name((await catalog.find(world.store, "b2")).groups[1].chunks[0])] = b"corrupt"
    running.keep = 1
    with pytest.raises(Damaged):
        await running.run_once()
    assert await world.backups() == ["b1", "b2"]


@scenario
async def test_incomplete_unreadable_and_foreign_backups_do_not_count(world, *_):
    first = await world.create()
    other = {1: replace(first.groups[1], incarnation="f" * 16)}
    await world.save(replace(first, id="older-cluster", groups=other, time_ms=1))
    await world.save(replace(first, id="newer-cluster", groups=other, time_ms=first.time_ms + DAY))
    await world.store.delete(chunk_name((await world.create()).groups[1].chunks[0]))
    await world.store.put(manifest_name("unreadable"), b"{")
    foreign = ["newer-cluster", "older-cluster"]
    assert await world.run(keep=2, after_ms=DAY) == ["b1", "b2", "b3", *foreign]
    assert await world.run(keep=2, after_ms=DAY) == ["b3", "b4", *foreign]
    assert manifest_name("unreadable") in world.store.objects and "unreadable.json" in world.notes[0]


@scenario
async def test_a_new_cluster_does_not_hide_the_backup_that_it_waits_for(world, *_):
    lost = await world.create()
    await world.save(replace(lost, groups={1: replace(lost.groups[1], incarnation="f" * 16)}))
    with pytest.raises(BackupError, match="belongs to another cluster"):
        await world.run(keep=1)
    assert await world.backups() == ["b1"]


@scenario
async def test_wrong_clocks_neither_stop_the_schedule_nor_choose_what_is_deleted(world, *_):
    await world.run()
    assert await world.run(keep=2, after_ms=999 * DAY) == ["b1", "b2"]
    assert await world.run(keep=2, after_ms=-998 * DAY) == ["b2", "b3"]
    assert await world.run(keep=2, after_ms=-50 * DAY) == await world.run(keep=2) == ["b3", "b4"]
    assert await world.run(keep=1, after_ms=50 * DAY) == ["b3", "b4"]
    assert await world.run(keep=1, after_ms=DAY) == ["b5"]


@scenario
async def test_two_copies_make_one_backup_and_a_killed_one_blocks_nobody(world, tmp_path, monkeypatch):
    await world.run()
    world.log.now_ms += DAY
    await asyncio.gather(*[(await world.start(keep=1)).run_once() for _ in range(2)])
    assert await world.backups() == ["b2"]
    await world.store.put(gc_lock.SCHEDULE_LOCK_NAME, b"killed")
    monkeypatch.setattr(gc_lock, "STALE_SECONDS", 0)
    assert await world.run(keep=1, after_ms=DAY) == ["b3"]
    await catalog.verify(world.store, await catalog.find(world.store, ""))


@scenario
async def test_a_backup_counts_while_it_is_no_further_in_the_future_than_clocks_may_differ(world, *_):
    await world.run()
    assert await world.run(after_ms=-TOLERANCE_MS) == ["b1"]
    assert await world.run(after_ms=-1) == ["b1", "b2"]


@scenario
async def test_without_the_clock_of_any_replica_the_schedule_says_so(world, *_):
    running = await world.start()
    world.call = lambda *_: asyncio.sleep(0, reject(Code.STOPPED, "it is shutting down"))
    with pytest.raises(BackupError, match="no replica of any group replies"):
        await running.run_once()


@pytest.mark.parametrize(("every", "waited"), [(600, 600), (7200, schedule.MAX_WAIT_SECONDS)])
@in_virtual_time
async def test_a_wait_ends_when_a_backup_is_due_or_the_store_must_be_read_again(monkeypatch, every, waited):
    monkeypatch.setattr(asyncio, "to_thread", inline)
    monkeypatch.setattr(schedule, "GAP_POLL_SECONDS", 60)
    running = replace(await World().start(), every=every)
    await running.run_once()
    await running.wait()
    assert world_time() == waited


@scenario
async def test_the_schedule_reports_what_it_has_made_and_deleted(world, *_):
    call, reports = world.call, []

    async def call_or_report(address, method, payload, timeout):
        if address == "ctl:1":
            return reports.append(json.loads(payload))
        return await call(address, method, payload, timeout)

    await world.run()
    world.call, world.addresses, world.warnings = call_or_report, ("ctl:1",), ("a warning",)
    await world.run(keep=1, after_ms=DAY)
    made_line, warning, deleted_line = world.notes[-3:]
    assert made_line.startswith("b2 shows ") and warning == "a warning"
    assert deleted_line == "deleted b1, because --keep is 1" and reports[-1]["backup"] == world.log.now_ms


@scenario
async def test_while_nothing_is_due_a_run_takes_no_lock_and_touches_no_chunk(world, *_):
    await world.run()
    running = await world.start(keep=2)
    with mock.patch.object(world.store, "put_new", wraps=world.store.put_new) as put_new:
        await running.run_once()
    assert mock.call(gc_lock.SCHEDULE_LOCK_NAME, mock.ANY) not in put_new.call_args_list
    with (
        mock.patch.object(world.store, "get", wraps=world.store.get) as get,
        mock.patch.object(world.store, "list", wraps=world.store.list) as listing,
    ):
        await running.run_once()
    assert not [call for call in get.call_args_list + listing.call_args_list if "chunks/" in call.args[0]]


@scenario
async def test_a_backup_that_someone_has_deleted_is_replaced_at_once(world, *_):
    running = await world.start()
    await running.run_once()
    await world.store.delete(manifest_name("b1"))
    await running.run_once()
    assert await world.backups() == ["b2"]


@scenario
async def test_a_corrupt_backup_is_replaced_once_and_never_counts_as_kept(world, *_):
    await world.run()
    world.log.now_ms += DAY
    world.store.objects[chunk_name((await world.create()).groups[1].chunks[0])] = b"corrupt"
    running = await world.start(keep=2)
    with pytest.raises(Damaged):
        await running.run_once()
    for _ in range(2):
        await running.run_once()
        assert await world.backups() == ["b1", "b2", "b3"]


@scenario
async def test_nothing_is_deleted_while_too_few_backups_are_complete(world, *_):
    for _ in range(2):
        await world.store.delete(chunk_name((await world.create()).groups[1].chunks[0]))
    assert await world.run(keep=2, after_ms=DAY) == ["b1", "b2", "b3"]


@scenario
async def test_a_gap_that_no_backup_can_close_causes_only_one(world, *_):
    running = await world.start()
    running.archiver.breaks[world.log.name] = Break(1000)  # A recovery has since shortened the log.
    for _ in range(2):
        await running.run_once()
    assert await world.backups() == ["b1"]


@scenario
async def test_the_chunks_of_a_deleted_backup_are_freed(world, *_):
    await world.run()
    await world.run(keep=1, after_ms=DAY)
    needed = set(map(chunk_name, (await catalog.find(world.store, "b2")).digests()))
    assert {name for name in world.store.objects if name.startswith("chunks/")} == needed


async def find_second_backup_corrupt(world):
    """Returns the schedule, and the intact chunk by its name."""
    await world.run()
    world.log.now_ms += DAY
    name = chunk_name((await world.create()).groups[1].chunks[0])
    intact = {name: world.store.objects[name]}
    world.store.objects[name] = b"corrupt"
    running = await world.start(keep=2)
    with pytest.raises(Damaged):
        await running.run_once()
    return running, intact


@scenario
async def test_a_corrupt_backup_does_not_count_after_a_restart(world, *_):
    await find_second_backup_corrupt(world)
    assert await world.run(keep=2, after_ms=DAY) == await world.run(keep=2) == ["b1", "b2", "b3"]
    assert await world.run(keep=2, after_ms=DAY) == await world.run(keep=2) == ["b3", "b4"]
    assert "corrupt/b2" not in world.store.objects


@scenario
async def test_a_repaired_backup_counts_once_it_is_verified(world, *_):
    _, intact = await find_second_backup_corrupt(world)
    world.store.objects |= intact
    assert await world.run(keep=2) == ["b1", "b2"]
    assert await world.run(keep=2, after_ms=DAY) == ["b2", "b3"]


@scenario
async def test_a_corrupt_backup_is_recorded_once_the_store_has_space(world, *_):
    put = world.store.put

    async def put_unless_record(name, data):
        if name.startswith("corrupt/"):
            raise StoreFull(name)
        await put(name, data)

    with mock.patch.object(world.store, "put", put_unless_record):
        running, _ = await find_second_backup_corrupt(world)
        await running.run_once()
    await running.run_once()
    assert await world.run(keep=2) == ["b1", "b2", "b3"]


@scenario
async def test_a_directory_keeps_the_record_of_a_corrupt_backup(world, tmp_path, monkeypatch):
    store = DirectoryStore(f"file://{tmp_path}", create=True)
    id = "20260101T120000Z-0a1b2c"
    await store.put(manifest_name(id), b"")
    await CorruptBackups(store).add(id)
    restarted = CorruptBackups(store)
    await restarted.sync()
    assert id in restarted and not store.foreign


@scenario
async def test_a_backup_with_a_departing_group_is_pruned_in_its_turn(world, *_):
    first = await world.create()
    departing = replace(first.groups[1], incarnation=f"{2:016x}")
    await world.save(replace(first, groups=first.groups | {2: departing}))
    world.other_joins = [Claim(gid=2, joined=1, incarnation=2)]
    assert await world.run(keep=1, after_ms=DAY) == ["b2"]
