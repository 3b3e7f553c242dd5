"""The schedule holds the last intact backup before each recovery or loss, and frees a full store."""

import asyncio
from dataclasses import replace
from unittest import mock

import pytest

from shardkv.raft.protocol.membership import SKIPPED_TERMS
from shardkv.shardctrler.shardctrler_pb2 import Claim
from shardkv_addons.backup.creation import schedule
from shardkv_addons.backup.history.archive import ArchivedGroup, Watermark, watermark_name
from shardkv_addons.backup.history.incidents import find_incidents
from shardkv_addons.backup.manifest import BackupError, GroupBackup, Manifest
from shardkv_addons.backup.retention import catalog, gc_lock, incident_holds
from shardkv_addons.backup.retention.removal_notices import NOTICE_PREFIX
from shardkv_addons.backup.retention.reserve import RESERVE_BYTES, write_reserve
from shardkv_addons.backup.stores.store import StoreFull, chunk_name
from tests.addons.backup.archived_logs import puts, restored, single_group_log
from tests.addons.backup.in_memory import InMemory
from tests.addons.backup.scheduled_cluster import DAY, World
from tests.doubles import inline
from tests.helpers.runners import on_a_real_loop
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time

for_days = in_virtual_time(limit=1_000_000.0)

WEEK_SECONDS = 7 * 86_400


class SmallStore(InMemory):
    capacity = float("inf")

    def used(self):
        return sum(map(len, self.objects.values()))

    async def put(self, name, data):
        if self.used() + len(data) > self.capacity:
            raise StoreFull(f"{name} was not written")
        await super().put(name, data)

    async def put_new(self, name, data):
        if name in self.objects:
            return False
        await self.put(name, data)
        return True


@pytest.fixture
def world(monkeypatch):
    monkeypatch.setattr(asyncio, "to_thread", inline)
    world = World()
    world.store = SmallStore()
    return world


def recover(world):
    """Recover a survivor that has every archived entry, so that the archive does not fork."""
    world.log.put("recovered", term=world.log.entries[-1].term + SKIPPED_TERMS)


async def corrupt(world, id):
    world.store.objects[chunk_name((await catalog.find(world.store, id)).groups[1].chunks[0])] = b"corrupt"


async def garbage(store):
    needed = {chunk_name(digest) for each in await catalog.list_backups(store) for digest in each.digests()}
    return {name for name in store.objects if name.startswith(("chunks/", "pending/", "cleaning/"))} - needed


# ---- Holds


@on_a_real_loop
async def test_the_writes_that_a_recovery_has_lost_can_be_restored_days_later(world, tmp_path):
    await world.run(keep=1)
    moment = puts(world.log, "lost", 9)
    await world.run(keep=1)
    now_ms, world.log = world.log.now_ms, single_group_log()
    world.log.now_ms = now_ms
    recover(world)
    for number in (2, 3, 4):
        puts(world.log, "new", 9, term=world.log.entries[-1].term)
        assert await world.run(keep=1, after_ms=DAY) == ["b1", f"b{number}"]
    assert "lost8" in await restored(world.store, tmp_path, moment)


@for_days
async def test_a_hold_lasts_a_week_despite_restarts_clock_jumps_and_a_second_copy(world):
    await world.run()
    recover(world)
    assert await world.run(keep=1, after_ms=DAY) == ["b1", "b2"]
    assert await world.run(keep=1, after_ms=999 * DAY) == ["b1", "b3"]
    for seconds, expected in ((1000, ["b1", "b3"]), (WEEK_SECONDS - 1001, ["b1", "b3"]), (1, ["b3"])):
        copies = [await world.start(keep=1) for _ in range(2)]
        for pause in (0, seconds):
            await asyncio.sleep(pause)
            for copy in copies:
                await copy.run_once()
        assert await world.backups() == expected
    assert not await incident_holds.active_holds(world.store)
    said = [note for note in world.notes if "held" in note]
    assert said == ["b1 is held for another 7 days, because group 1 was recovered after it was made"]


@for_days
async def test_each_recovery_has_its_own_backup_and_week_in_addition_to_keep(world):
    running = await world.start(keep=2)
    await running.run_once()
    for is_recovered in (True, True, False, False):
        if is_recovered:
            recover(world)
        world.log.now_ms += DAY
        await running.run_once()
        await asyncio.sleep(86_400)
    assert await world.backups() == ["b1", "b2", "b4", "b5"]
    await asyncio.sleep(3 * 86_400)
    await running.run_once()
    assert await world.backups() == ["b2", "b4", "b5"]
    await catalog.delete(world.store, "b2")
    assert await world.run(keep=2) == ["b4", "b5"]


@pytest.mark.parametrize(("damaged", "held"), [([], "b2"), (["b2"], "b1"), (["b1", "b2"], "b2")])
@in_virtual_time
async def test_the_held_backup_is_the_last_that_is_intact_after_the_recovery(world, damaged, held):
    running = await world.start()
    for _ in range(2):
        await running.run_once()
        world.log.now_ms += DAY
    for id in damaged:
        await corrupt(world, id)
    recover(world)
    running.keep = 1
    for _ in range(2):
        await running.run_once()
    assert await world.backups() == [held, "b3"]
    assert sum("cannot be restored" in note for note in world.notes) == len(damaged)


@in_virtual_time
async def test_a_hold_begins_before_the_next_backup_and_again_if_its_record_is_corrupt(world):
    running = await world.start(keep=1)
    await running.run_once()
    recover(world)
    await running.archiver.run_round()
    await running.wait()
    await running.run_once()
    assert world_time() == 0 and list(
        await incident_holds.active_holds(world.store)
    ) == await world.backups() == ["b1"]
    (name,) = [name for name in world.store.objects if name.startswith("holds/")]
    for content in (b"", b"[]", b"{}"):
        world.store.objects[name] = content
        assert "b1" in await world.run(keep=1, after_ms=DAY)


@for_days
async def test_a_hold_outlasts_its_evidence_and_is_not_counted_down_by_another_cluster(world):
    await world.run()
    world.other_joins = [Claim(gid=2, joined=2, incarnation=2, lost=True)]
    await world.run()
    world.other_joins = []
    of_other_cluster = incident_holds.RetentionHolds(world.store, None, None)
    for pause in (0, WEEK_SECONDS):
        await asyncio.sleep(pause)
        assert not await of_other_cluster.update([], [])
    assert await world.run(keep=1, after_ms=DAY) == ["b1", "b2"]


JOINED, LOST = Claim(gid=2, joined=2, incarnation=2), Claim(gid=2, joined=2, incarnation=2, lost=True)
# Each case has group 2's term in the backups 1 to 3 (0 if it is absent), its joins, and its archived term.
INCIDENTS = {
    "elections": ([0, 1, SKIPPED_TERMS - 1], [JOINED], 0, {}),
    "it has left": ([0, 1, 0], [JOINED], 1, {}),
    "recovered without an archiver": ([0, 1, SKIPPED_TERMS + 1], [JOINED], 0, {"recovery-1": "12"}),
    "recovered before all backups": ([SKIPPED_TERMS + 1] * 3, [JOINED], 0, {}),
    "recovered before its first backup": ([0, SKIPPED_TERMS + 1, 0], [JOINED], 0, {"recovery-1": "1"}),
    "recovered twice": ([0, 1, 0], [JOINED], 2 * SKIPPED_TERMS, {"recovery-1": "12", "recovery-2": "12"}),
    "lost, and its number reused": (
        [0, 1, 0],
        [LOST, Claim(gid=2, joined=9, incarnation=7)],
        0,
        {"loss-after-2": "12"},
    ),
    "lost before its first backup": ([0, 0, 0], [LOST], 1, {"loss": "1"}),
    "forgotten by a rebuild": ([1, 1, 0], [], 0, {"loss-after-2": "12"}),
    "forgotten before its first backup": ([0, 0, 0], [], 1, {"loss": "12"}),
}


@pytest.mark.parametrize("case", INCIDENTS)
@in_virtual_time
async def test_an_incident_knows_the_backups_before_it(case):
    terms, joins, archived_term, expected = INCIDENTS[case]
    store, group = InMemory(), ArchivedGroup(2, f"{2:016x}")
    await store.put(watermark_name("c", group), Watermark(1, 1, 2, 0).encode(group))
    backups = [
        Manifest(str(n), "c", n, n, groups={2: GroupBackup(1, term, group.incarnation)} if term else {})
        for n, term in enumerate(terms, 1)
    ]
    found = await find_incidents(store, backups, joins, {group: archived_term} if archived_term else {})
    earlier = {each.name: "".join(backup.id for backup in each.earlier) for each in found}
    assert earlier == {f"{group}-{name}": ids for name, ids in expected.items()}
    assert all(("had left" in each.reason) == (not joins) for each in found)


@pytest.mark.parametrize("joins_after_loss", [[LOST], []])
@in_virtual_time
async def test_a_group_that_once_seemed_lost_gets_a_whole_hold_when_it_is(joins_after_loss, monkeypatch):
    monkeypatch.setattr(incident_holds, "HOLD_SECONDS", 100)
    store, groups = InMemory(), {2: GroupBackup(1, 1, f"{2:016x}")}
    first, second = (Manifest(f"b{n}", "c", n, n, groups=groups) for n in (1, 2))
    keeper = incident_holds.RetentionHolds(store, mock.AsyncMock(return_value=True), lambda note: None)

    async def held(backups, joins):
        return await keeper.update(await find_incidents(store, backups, joins, {}), backups)

    assert await held([first], []) == {"b1"}  # Recovered controllers lack the join until the map is rebuilt.
    await asyncio.sleep(incident_holds.HOLD_SECONDS)
    assert not await held([first, second], [JOINED])
    assert await held([second], joins_after_loss) == {"b2"}
    await asyncio.sleep(incident_holds.HOLD_SECONDS)
    assert not await held([second], joins_after_loss)


# ---- Pruning


@in_virtual_time
async def test_spared_backups_stay_while_later_ones_are_pruned(world):
    await world.run()
    running = replace(await world.start(keep=1), spared={"b1"})
    for _ in range(2):
        world.log.now_ms += DAY
        await running.run_once()
    assert await world.backups() == ["b1", "b3"]


@in_virtual_time
async def test_a_namesake_keeps_its_backup_but_does_not_keep_this_cluster_s_archive(world):
    first = await world.create()
    other = replace(first, id="other", time_ms=1, groups={1: replace(first.groups[1], incarnation="f" * 16)})
    await world.save(other)
    puts(world.log, "k", 9)
    assert await world.run(keep=1, after_ms=DAY) == ["b2", "other"]
    assert not [name for name in world.store.objects if "/0000000000000001-" in name]
    await catalog.verify(world.store, other)


@pytest.mark.parametrize("is_newest_corrupt", [False, True])
@in_virtual_time
async def test_a_full_store_is_pruned_down_to_a_verified_backup_and_the_held_ones(world, is_newest_corrupt):
    await world.create()
    recover(world)
    for _ in range(3):
        await world.create()
    if is_newest_corrupt:
        await corrupt(world, "b4")
    world.log.now_ms += DAY
    running = await world.start(keep=1)
    await write_reserve(world.store)
    world.store.capacity = world.store.used() - RESERVE_BYTES // 2  # Deleting the manifests makes no room.
    world.create = mock.AsyncMock(side_effect=StoreFull("the store is full"))
    for _ in range(2):
        with pytest.raises(StoreFull):
            await running.run_once()
    assert await world.backups() == (["b1", "b3", "b4"] if is_newest_corrupt else ["b1", "b4"])
    assert any("no space was freed" in note for note in world.notes) == is_newest_corrupt
    assert not await garbage(world.store)


@pytest.mark.parametrize("error", [StoreFull, BackupError])
@in_virtual_time
async def test_the_chunks_of_a_failed_backup_stay_for_the_next_attempt_unless_the_store_is_full(world, error):
    async def fail(rewrite):
        await world.store.put(chunk_name("a" * 64), b"chunk")
        raise error("it has failed")

    world.create = fail
    with pytest.raises(error):
        await world.run()
    assert bool(await garbage(world.store)) == (error is BackupError)


@pytest.mark.parametrize("refused", [gc_lock.LOCK_NAME, NOTICE_PREFIX])
@in_virtual_time
async def test_a_deletion_removes_no_chunk_without_room_for_its_lock_and_its_notice(refused):
    store, chunk = SmallStore(), chunk_name("a" * 64)
    await store.put(chunk, b"garbage")
    put = store.put

    async def put_unless_refused(name, data):
        if name.startswith(refused):
            raise StoreFull(name)
        await put(name, data)

    with mock.patch.object(store, "put", put_unless_refused), pytest.raises(StoreFull, match="enlarge the"):
        await catalog.collect_garbage(store)
    assert list(store.objects) == [chunk]


async def start_slow_backup(store):
    async def run():
        async with gc_lock.pending_backup(store, "slow"):
            await store.put(chunk_name("a" * 64), b"chunk")
            await asyncio.Event().wait()

    task = asyncio.create_task(run())
    await asyncio.sleep(0)
    return task


@in_virtual_time
async def test_space_is_freed_a_minute_after_a_backup_was_killed_but_not_while_it_runs(world):
    await world.run()
    slow = await start_slow_backup(world.store)
    await world.store.put(gc_lock.SCHEDULE_LOCK_NAME, b"killed")
    running = await world.start(keep=1)
    for _ in range(3):
        await running.run_once()
    assert {"pending/slow", chunk_name("a" * 64)} <= await garbage(world.store)
    assert sum("delete pending/slow in" in note for note in world.notes) == 1
    slow.cancel()
    killed_at = world_time()
    await running.wait()
    await running.run_once()
    assert await garbage(world.store) == {gc_lock.SCHEDULE_LOCK_NAME}
    assert world_time() - killed_at == pytest.approx(schedule.GARBAGE_WAIT_SECONDS + 30, abs=0.5)


@in_virtual_time
async def test_the_flag_of_a_version_without_heartbeats_stays(world):
    await world.store.put("pending/old", b"being made")
    assert await gc_lock.remove_abandoned_flags(world.store) == ["pending/old"]


@in_virtual_time
async def test_the_wait_for_a_heartbeat_ends_with_the_backup(world):
    async with gc_lock.pending_backup(world.store, "short"):
        watching = asyncio.create_task(gc_lock.remove_abandoned_flags(world.store))
        await asyncio.sleep(0.5)
    assert await watching == [] and world_time() == gc_lock.HEARTBEAT_POLL_SECONDS


@in_virtual_time
async def test_any_deletion_removes_a_day_old_flag_with_its_heartbeat(world, monkeypatch):
    monkeypatch.setattr(gc_lock, "MAX_PENDING_AGE", -gc_lock.MAX_PENDING_AGE)
    world.store.objects = {"pending/old": gc_lock.HAS_HEARTBEAT, "cleaning/heartbeat-old": b"1"}
    assert await catalog.collect_garbage(world.store) == (0, 0) and not world.store.objects


@in_virtual_time
async def test_a_failure_of_an_unknown_kind_also_prunes_but_reads_a_backup_only_for_that(world):
    for _ in range(2):
        await world.create()
    world.create = mock.AsyncMock(side_effect=BackupError("it has failed"))
    with mock.patch.object(catalog, "verify", wraps=catalog.verify) as verify:
        for _ in range(2):
            with pytest.raises(BackupError, match="it has failed"):
                await world.run(keep=1, after_ms=DAY)
    assert await world.backups() == ["b2"] and not await garbage(world.store) and verify.call_count == 1
