"""A group belongs to the archive from its first shard until it is drained or declared lost."""

import asyncio
import inspect
import json
from contextlib import closing, redirect_stdout
from dataclasses import astuple
from functools import partial, wraps
from io import StringIO
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.util.text import format_time
from shardkv_addons.backup.admin.archiving import ArchiveRunner
from shardkv_addons.backup.archiving.archiver import Archiver, Break
from shardkv_addons.backup.cli.backup import _print_listing, _read_listing
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.history.archive import Watermark, read_all_ends, watermark_name
from shardkv_addons.backup.history.recovery_window import RecoveryWindows
from shardkv_addons.backup.manifest import BackupError, Manifest, manifest_name
from shardkv_addons.backup.restoring.restore import Restore
from shardkv_addons.backup.restoring.restore_point import LATEST, choose_restore_point
from shardkv_addons.backup.retention import catalog
from tests.addons.backup.busy_cluster import simulated_backups
from tests.addons.backup.in_memory import InMemory
from tests.sim.backups.archiver import ArchiverDialer, SlowMigrations
from tests.sim.backups.writers import true_ms
from tests.sim.faults.lost_data import give_up
from tests.sim.processes import CONTROLLER
from tests.sim.world import CLUSTER, in_world

pytestmark = pytest.mark.costly


class Site:
    """A cluster of two groups with one shard each, its archiver and its store."""

    def __init__(self, world):
        self.world, self.store, self.clerk = world, InMemory(), world.clerk()
        self.dialer, self.migrations = ArchiverDialer(world), SlowMigrations(world)
        self.keys, self.notes = set(), []

    async def start_archiver(self):
        controller = ControllerClient(self.world.controllers, self.dialer, Random(1))
        session = SimpleNamespace(controller=controller, dialer=self.dialer)
        self.runner = ArchiveRunner(session, self.store, 1, lambda: None, lambda _: None, self.notes.append)
        self.archiver = self.runner.archiver = Archiver(controller, self.dialer, self.store, true_ms)
        await self.archiver.start()

    async def round(self):
        """Run a round. Returns whether it has reported progress to `status`."""
        await asyncio.sleep(3)
        before = self.dialer.reports.until_ms["archive"]
        async with self.archiver.retaining_logs():
            await self.runner._run_round()
        return self.dialer.reports.until_ms["archive"] > before

    async def back_up(self):
        await asyncio.sleep(3)
        work = Backup(self.world.controller, self.world._dialer, self.store, Random(true_ms()))
        return (await work.create()).id

    async def write(self):
        """Write to both ends of the key space. Returns all keys so far."""
        await asyncio.sleep(3)
        for prefix in (b"\x01", b"\xfe"):
            key = b"%s%d" % (prefix, len(self.keys))
            await self.clerk.put(key, b"x")
            self.keys.add(key)
        return set(self.keys)

    async def leave(self, gid, is_slow=False):
        self.migrations.are_stalled = is_slow
        await self.world.leave(gid)
        if not is_slow:
            await self.world.settle()

    async def finish_migrations(self):
        self.migrations.are_stalled = False
        await self.world.settle()

    async def join_with_a_shard(self, gid):
        await self.world.join(gid)
        if all(shard.gid != gid for shard in (await self.world.config()).shards()):
            await self.world.move(1, gid)
        await self.world.settle()

    async def restored(self, at=LATEST):
        point = await choose_restore_point(self.store, "", at)
        with TemporaryDirectory() as directory, closing(Restore(self.store, Path(directory))) as restore:
            return {key for key, _ in restore.pairs(await restore.rebuild(point.manifest, point.time_ms))}

    async def gaps(self):
        return await RecoveryWindows(self.store).gaps(await catalog.find(self.store, self.first_backup))

    async def ends(self, gid):
        archived = await read_all_ends(self.store, CLUSTER)
        return [ends[-1] for group, ends in archived.items() if group.gid == gid]

    async def assert_archives_new_writes(self):
        await self.write()
        assert await self.round()
        assert await self.restored() == self.keys


def at_site(test, replicas=1):
    """Run a test after a first backup, some writes and a round."""

    @wraps(test)
    def run(**parameters):
        @in_world(groups=(1, 2), controllers=1, replicas=replicas, shards=2)
        async def scenario(world):
            for process in world.processes.values():
                process.skew_ms = 0
            add = world._add
            world._add = lambda *arguments: without_skew(add(*arguments))
            site = Site(world)
            site.first_backup = await site.back_up()
            await site.start_archiver()
            await site.assert_archives_new_writes()
            await test(site, **parameters)

        with simulated_backups():
            scenario()

    signature = inspect.signature(test)
    run.__signature__ = signature.replace(parameters=list(signature.parameters.values())[1:])
    return run


def without_skew(process):
    process.skew_ms = 0
    return process


# ---- Leaving


@pytest.mark.parametrize("is_restarted", [False, True])
@at_site
async def test_a_draining_group_holds_the_archive_back_only_while_it_is_unreachable(site, is_restarted):
    await site.leave(2, is_slow=True)
    archived = set(site.keys)
    site.dialer.failing_gids.append(2)
    if is_restarted:
        await site.start_archiver()
    for _ in range(2):
        await site.write()
        assert not await site.round()
        assert await site.restored() == archived
    site.dialer.failing_gids.clear()
    await site.assert_archives_new_writes()


@at_site
async def test_the_first_archiver_of_a_store_reads_a_draining_group(site):
    await site.leave(2, is_slow=True)
    site.store = InMemory()
    await site.back_up()
    await site.start_archiver()
    await site.assert_archives_new_writes()


@at_site
async def test_a_restart_keeps_a_drained_group_closed_and_its_absence_begins_after_its_last_write(site):
    before_ms = true_ms()
    await site.leave(2)
    await site.assert_archives_new_writes()
    await site.start_archiver()
    site.dialer.failing_gids.append(2)
    (closed,) = await site.ends(2)
    await site.assert_archives_new_writes()
    assert await site.ends(2) == [closed]
    assert closed.watermark.is_absent_at(true_ms()) and not closed.watermark.is_absent_at(before_ms)


@at_site
async def test_the_last_group_is_archived_until_another_has_its_shards(site):
    await site.leave(2)
    await site.write()
    await site.world.leave(1, force=True)
    assert await site.round() and await site.restored() == site.keys
    await site.join_with_a_shard(3)
    await site.assert_archives_new_writes()


@at_site
async def test_a_drained_group_that_keeps_running_is_pruned_and_no_longer_called(site):
    await site.leave(2)
    await site.round()
    await site.back_up()
    await catalog.delete(site.store, site.first_backup)
    await site.round()
    await site.round()
    for _ in range(2):
        site.dialer.called_gids.clear()
        await site.assert_archives_new_writes()
        assert 2 not in site.dialer.called_gids and not await site.ends(2)
        await site.start_archiver()


@at_site
async def test_pruning_spares_the_watermark_of_a_group_that_has_not_been_read_yet(site):
    site.dialer.failing_gids.append(3)
    archived = set(site.keys)
    await site.join_with_a_shard(3)
    await site.write()
    assert not await site.round()
    await catalog.collect_garbage(site.store)
    assert await site.restored() == archived


@at_site
async def test_a_group_that_drains_while_it_is_unreachable_is_read_once_it_replies(site):
    site.dialer.failing_gids.append(2)
    written = await site.write()
    at_ms = true_ms() + 1
    await site.write()
    await site.leave(2)
    await site.assert_archives_new_writes()
    with pytest.raises(BackupError, match="the archive of group 2"):
        await site.restored(at_ms)
    (gap,) = await site.gaps()
    assert gap.gid == 2 and gap.after_ms < at_ms < gap.before_ms
    site.dialer.failing_gids.clear()
    await site.round()
    assert await site.restored(at_ms) == written and not await site.gaps()
    assert site.archiver.continues(await catalog.find(site.store, site.first_backup))


@at_site
async def test_a_group_that_is_stopped_after_its_log_was_read_leaves_no_gap(site):
    await site.leave(2)
    await site.round()
    site.world.wipe_group(2)
    await site.assert_archives_new_writes()
    assert not await site.gaps()
    assert site.archiver.continues(await catalog.find(site.store, site.first_backup))


@at_site
async def test_the_latest_restore_point_names_the_group_that_limits_it(site):
    site.dialer.failing_gids.append(2)
    await asyncio.sleep(60)
    await site.round()
    warnings = []
    await choose_restore_point(site.store, "", LATEST, warn=warnings.append)
    assert "the log of group 2 has a gap, or ends earlier" in warnings[0]


@pytest.mark.parametrize("has_left", [False, True])
@at_site
async def test_a_dead_group_holds_the_archive_back_until_it_is_declared_lost(site, has_left):
    archived = set(site.keys)
    site.world.wipe_group(2)
    if has_left:
        await site.world.leave(2)
    assert not await site.round() and not await site.round()
    assert await site.restored() == archived
    await give_up(site.world, 2)
    await site.world.settle()
    site.keys = {key for key in site.keys if await site.clerk.get(key) is not None}
    assert site.keys < archived
    await site.assert_archives_new_writes()


@at_site
async def test_a_lost_group_that_replies_again_is_not_read(site):
    (process,) = site.world.of(2)
    site.world.kill(process)
    site.world.invariants.forget(2)
    await give_up(site.world, 2)
    await site.world.settle()
    site.keys = {key for key in site.keys if await site.clerk.get(key) is not None}
    invariants = site.world.invariants
    invariants.on_ready = invariants.watch = lambda *arguments: None  # The lost group serves its shard too.
    await site.world.start(process)
    site.dialer.called_gids.clear()
    await site.start_archiver()
    await site.assert_archives_new_writes()
    assert 2 not in site.dialer.called_gids


@at_site
async def test_the_archiver_follows_the_replicas_of_a_draining_group(site):
    world = site.world
    await site.leave(2, is_slow=True)
    (old,), new = world.of(2), world.add_member(2)
    await world.start(new)
    # A leader that is asked to remove itself only hands over its leadership.
    for leader, voters in ((old, [old, new]), (old, [new]), (new, [new])):
        payload = json.dumps({"voters": {each.replica: each.address for each in voters}}).encode()
        await world._dialer.call(leader.address, "raft.members", payload, 30)
        await site.round()
    world.kill(old)
    began_ms = true_ms()
    assert await site.round()
    assert (await site.ends(2))[0].watermark.time_ms > began_ms


@at_site
async def test_one_round_ends_the_archives_of_several_groups_that_are_gone(site):
    await site.join_with_a_shard(3)
    await site.round()
    for gid in (1, 2):
        await site.leave(gid)
    site.world.wipe_group(1)
    site.dialer.failing_gids.append(2)
    await site.start_archiver()
    await site.assert_archives_new_writes()


@pytest.mark.parametrize("is_closed", [False, True])
@partial(at_site, replicas=3)
async def test_leftover_replicas_of_drained_groups_do_not_hold_the_archive_back(site, is_closed):
    world = site.world
    await site.join_with_a_shard(3)
    await site.round()
    for gid in (1, 2):
        await site.leave(gid)
    if is_closed:
        await site.assert_archives_new_writes()
    for process in (*world.of(1)[1:], *world.of(2)[1:]):
        world.kill(process)
    await world.split(1, b"\x02", force=True)  # Without a quorum, they do not learn this configuration.
    await asyncio.sleep(60)
    await site.start_archiver()
    await site.round()
    await site.assert_archives_new_writes()


@at_site
async def test_a_queued_change_between_other_groups_does_not_keep_a_silent_group(site):
    world = site.world
    await site.join_with_a_shard(3)
    await site.leave(2)
    world.wipe_group(2)
    site.migrations.are_stalled = True
    shard = (await world.config()).lookup(b"\x01")
    await world.move(shard.id, 3 if shard.gid == 1 else 1)
    await world.split(shard.id, b"\x02", force=True)
    await site.write()
    assert await site.round()
    assert await site.restored() == site.keys
    await site.assert_archives_new_writes()


@at_site
async def test_a_silent_group_is_kept_while_only_a_queued_change_names_it(site):
    world = site.world
    shard = next(each for each in (await world.config()).shards() if each.gid == 2)
    await site.join_with_a_shard(3)
    await world.move(shard.id, 3)
    await world.settle()
    await site.round()
    site.migrations.are_stalled = True
    for gid in (1, 2, 1):
        await world.move(shard.id, gid)
    await world.leave(2, force=True)
    site.dialer.failing_gids.append(2)
    assert not await site.round() and not await site.round()


@at_site
async def test_a_silent_group_is_not_kept_for_a_source_that_only_waits_to_delete_its_copy(site):
    world, call = site.world, site.world.network.call

    async def call_unless_release(source, target, method, *arguments):
        if method == "shard.serves" and source.startswith("g1-"):
            await asyncio.Event().wait()
        return await call(source, target, method, *arguments)

    await site.join_with_a_shard(3)
    shard = (await world.config()).lookup(b"\x01")
    await world.move(shard.id, 1)
    await world.settle()
    with mock.patch.object(world.network, "call", call_unless_release):
        for gid in (2, 3):
            await world.move(shard.id, gid)
            await asyncio.sleep(2)
        await world.leave(2, force=True)
        await asyncio.sleep(2)
        assert (await world.leader(1)).group.machine.ownership.find(shard.id).state.name == "FROZEN"
        site.dialer.failing_gids.append(2)
        assert await site.round()


@at_site
async def test_a_drained_group_is_pruned_without_an_archiver(site):
    await site.leave(2, is_slow=True)
    while_draining = await site.back_up()
    await site.finish_migrations()
    await site.back_up()
    await catalog.delete(site.store, site.first_backup)
    assert await site.ends(2)
    await catalog.delete(site.store, while_draining)
    assert not await site.ends(2)
    await site.start_archiver()
    await site.assert_archives_new_writes()


# ---- Joining


@pytest.mark.parametrize("is_gone", [False, True])
@at_site
async def test_a_group_that_joins_and_leaves_while_the_archiver_is_down(site, is_gone, caplog):
    before = set(site.keys)
    await site.join_with_a_shard(3)
    written = await site.write()
    at_ms = true_ms() + 1
    await site.write()
    await site.leave(3)
    if is_gone:
        site.world.wipe_group(3)
    await site.start_archiver()
    await site.assert_archives_new_writes()
    manifest = await catalog.find(site.store, site.first_backup)
    assert site.archiver.continues(manifest) != is_gone
    if not is_gone:
        assert await site.restored(at_ms) == written and not await site.gaps()
        return
    with pytest.raises(BackupError, match=r"keys from '.*the archive of group 3 .* no archiver has read"):
        await site.restored(at_ms)
    (gap,) = await site.gaps()
    assert gap.gid == 3 and gap.after_ms < at_ms < gap.before_ms
    assert await site.restored(gap.after_ms) == before and await site.restored(gap.before_ms) > written
    await site.round()
    assert caplog.text.count("group 3 has left and does not reply") == 1

    listed, _ = await _read_listing(site.store)
    with redirect_stdout(StringIO()) as printed:
        _print_listing(listed)
    assert f"between {format_time(gap.after_ms)} and {format_time(gap.before_ms)}" in printed.getvalue()

    newer = await catalog.find(site.store, await site.back_up())
    await site.start_archiver()
    await site.assert_archives_new_writes()
    assert site.archiver.continues(newer) and not site.archiver.continues(manifest)
    assert await site.gaps() == [gap] and not await RecoveryWindows(site.store).gaps(newer)


@at_site
async def test_a_gap_in_a_group_that_no_backup_has_matters_only_until_it_is_drained(site):
    (manifest,), _ = await catalog.scan(site.store)
    await site.join_with_a_shard(3)
    await site.leave(3, is_slow=True)
    await site.round()
    site.archiver.breaks[(await site.ends(3))[0].group] = Break(min_index=1)
    assert not site.archiver.continues(manifest)
    await site.finish_migrations()
    await site.round()
    assert site.archiver.continues(manifest)


@pytest.mark.parametrize("is_outdated", [False, True])
@at_site
async def test_the_archive_of_a_cluster_without_backups_is_pruned_once_it_is_outdated(site, is_outdated):
    namesake = Manifest("namesake", CLUSTER, config_num=1, time_ms=true_ms() + 1 if is_outdated else 1)
    await site.store.put(manifest_name(namesake.id), namesake.encode())
    await catalog.delete(site.store, site.first_backup)
    assert bool(await site.ends(1)) != is_outdated


@at_site
async def test_no_watermark_passes_a_handover_to_a_group_that_the_controllers_could_not_name(site):
    archived = set(site.keys)
    site.dialer.failing_gids.append(CONTROLLER)
    await site.join_with_a_shard(3)
    await site.write()
    await site.round()
    assert await site.restored() == archived
    site.dialer.failing_gids.clear()
    await site.assert_archives_new_writes()


@at_site
async def test_a_handover_between_known_groups_is_archived_without_the_controllers(site):
    await site.leave(2, is_slow=True)
    await site.round()
    site.world.kill(site.world.of(CONTROLLER)[0])
    site.migrations.are_stalled = False
    await site.write()
    await site.round()
    assert await site.restored() == site.keys
    assert (await site.ends(2))[0].watermark.has_left


@pytest.mark.parametrize("is_restarted", [False, True])
@at_site
async def test_a_group_that_returns_belongs_to_the_archive_again(site, is_restarted):
    await site.leave(2)
    await site.assert_archives_new_writes()
    archived = set(site.keys)
    await site.join_with_a_shard(2)
    await site.write()
    await site.leave(2, is_slow=True)
    if is_restarted:
        await site.start_archiver()
    site.dialer.failing_gids.append(2)
    assert not await site.round()
    assert await site.restored() == archived
    site.dialer.failing_gids.clear()
    await site.assert_archives_new_writes()


@at_site
async def test_pruning_spares_a_group_that_has_returned_before_its_watermark_was_closed(site):
    await site.leave(2)
    await site.back_up()
    archived = set(site.keys)
    await site.join_with_a_shard(2)
    await site.write()
    site.dialer.failing_gids.append(2)
    assert not await site.round()
    await catalog.delete(site.store, site.first_backup)
    assert await site.restored() == archived
    site.dialer.failing_gids.clear()
    await site.assert_archives_new_writes()


@at_site
async def test_a_group_that_returns_with_a_pruned_log_needs_a_backup_that_has_it(site):
    with_group = await site.back_up()
    await site.write()
    await site.round()
    second_with_group = await site.back_up()
    for id in (site.first_backup, with_group):
        await catalog.delete(site.store, id)
    await site.leave(2)
    await site.round()
    without_group = await site.back_up()
    archived = await site.write()
    await site.round()
    assert (await choose_restore_point(site.store, "", true_ms())).manifest.id == without_group
    await site.join_with_a_shard(2)
    await site.assert_archives_new_writes()
    assert await site.restored(site.dialer.reports.until_ms["archive"]) == site.keys

    await catalog.delete(site.store, second_with_group)
    await site.start_archiver()
    assert not await site.round() and "run `shardkv backup create`" in site.notes[-1]
    assert await site.restored() == archived
    await site.back_up()
    await site.assert_archives_new_writes()


@at_site
async def test_a_group_that_returns_right_after_the_backup_for_a_gap_causes_a_new_gap_that_is_reported(site):
    await site.write()
    await site.round()
    with_group = await site.back_up()
    await catalog.delete(site.store, site.first_backup)
    await site.leave(2)
    await site.round()
    without_group = await catalog.find(site.store, await site.back_up())
    await site.round()
    await catalog.delete(site.store, with_group)
    (drained,) = site.world.of(2)
    await site.world.restart(drained)  # This ends the archiver's lease of its log.
    await asyncio.sleep(3)
    await drained.raft.compactor._flush_and_compact()
    await site.join_with_a_shard(2)
    await site.write()

    assert not await site.round() and not await site.round() and "run `shardkv backup create`" in site.notes[-1]
    assert not site.archiver.continues(without_group)  # So a schedule makes the next backup at once.
    (listed,), _ = await _read_listing(site.store)
    (gap,) = listed.final_gaps
    assert (gap.gid, format_time(gap.after_ms)) == (2, listed.archived_until)
    await site.back_up()
    await site.assert_archives_new_writes()


@pytest.mark.parametrize("is_restarted", [False, True])
@at_site
async def test_a_draining_group_is_archived_beside_a_new_one_with_its_number(site, is_restarted):
    world = site.world
    await site.leave(2, is_slow=True)
    world.invariants.forget(2)
    world.invariants.on_ready = world.invariants.watch = lambda *arguments: None  # They know one group 2 only.
    (old,) = world.of(2)
    world.kill(old)  # Otherwise it would register the new join.
    await world.start(world._add(2, 1, {1: "other:1"}))
    join = pb.Join(groups=[pb.Group(gid=2, addresses=["other:1"])])
    await world.controller.admin(pb.AdminRequest(join=join), 10)
    await asyncio.sleep(3)
    await world.start(old)
    if is_restarted:
        await site.start_archiver()
    await site.assert_archives_new_writes()
    site.migrations.are_stalled = False
    await site.assert_archives_new_writes()
    assert sorted(end.watermark.has_left for end in await site.ends(2)) == [False, True]


# ---- Archives of earlier releases


async def store_as_0_10(site, gid, has_left):
    for end in [*await site.ends(1), *await site.ends(2)]:
        old = Watermark(*astuple(end.watermark)[:4], has_left=has_left and end.group.gid == gid)
        await site.store.put(watermark_name(CLUSTER, end.group), old.encode(end.group))


@at_site
async def test_a_draining_group_that_an_earlier_archiver_has_given_up_is_archived_again(site):
    await site.leave(2, is_slow=True)
    await store_as_0_10(site, 2, has_left=True)
    await site.start_archiver()
    await site.assert_archives_new_writes()
    assert not (await site.ends(2))[0].watermark.has_left


@pytest.mark.parametrize("has_left", [False, True])
@at_site
async def test_an_earlier_archive_continues_past_a_group_that_is_gone(site, has_left):
    await site.leave(2)
    await site.assert_archives_new_writes()
    site.world.wipe_group(2)
    await store_as_0_10(site, 2, has_left)
    assert await site.restored() == site.keys
    await site.start_archiver()
    await site.assert_archives_new_writes()
