"""A backup is exact while shards move, split and merge, and while groups join and leave."""

import asyncio
import json
from collections import Counter
from unittest import mock

import pytest

from shardkv.server.migration.options import MigrationOptions
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.creation import backup_point
from shardkv_addons.backup.history.recovery_window import RecoveryWindows
from shardkv_addons.backup.manifest import FORMAT_WITH_ZSTD, BackupError
from shardkv_addons.backup.retention import catalog
from tests.addons.backup.busy_cluster import (
    Run,
    check_writes,
    fill,
    keep_changing_the_map,
    keep_writing,
    simulated_backups,
)
from tests.addons.backup.restoring import NEW, restore
from tests.helpers.cases import cases
from tests.helpers.waiting import eventually
from tests.server.migration.migrations import partition
from tests.sim.loop import world_time
from tests.sim.table_moves import SMALL_TABLES
from tests.sim.world import START_MS, in_world

two_groups = in_world(controllers=1, replicas=1, shards=2)


@pytest.fixture(autouse=True)
def simulated():
    with simulated_backups():
        yield


def now_ms():
    return START_MS + int(world_time() * 1000)


async def shard_of(world, gid):
    return next(shard.id for shard in (await world.config()).shards() if shard.gid == gid)


def once_the_time_is_chosen(action):
    """Run `action` within the first attempt at a cut."""
    actions = [action]

    async def choose_and_act(cutter, choose=backup_point._Cutter._choose_time):
        time_ms = await choose(cutter)
        if actions:
            await actions.pop()()
        return time_ms

    return mock.patch.object(backup_point._Cutter, "_choose_time", choose_and_act)


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(4), fast=1))
def test_backups_are_exact_while_the_map_keeps_changing(seed):
    migration = SMALL_TABLES if seed % 2 else MigrationOptions()

    @in_world(groups=(1, 2, 3), controllers=1, replicas=1, seed=seed, migration=migration)
    async def scenario(world):
        pairs, writes = await fill(world), []
        load = [keep_changing_the_map(world), keep_writing(world, writes), keep_writing(world, writes)]
        tasks = list(map(asyncio.create_task, load))
        for _ in range(3):
            await asyncio.sleep(0.5)
            run = Run(world)
            await run
            found = await run.restore()
            assert pairs.items() <= found.items() and not run.repeated
            check_writes(found, writes, run)
        assert not any(task.done() for task in tasks)
        await cancel_and_wait(*tasks)

    scenario()


@pytest.mark.costly
@pytest.mark.parametrize("ahead", [1, 2])
@two_groups
async def test_a_handover_is_whole_although_the_clocks_put_it_on_both_sides_of_the_time(world, *, ahead):
    for process in world.processes.values():
        process.skew_ms = 1900 * (process.gid == ahead)
    pairs = await fill(world)

    async def move():
        await world.move(await shard_of(world, 1), 2)
        await world.settle()

    with once_the_time_is_chosen(move):
        run = Run(world)
        await run
    assert await run.restore() == pairs
    assert not any("cannot begin" in note for note in run.notes)


@pytest.mark.costly
@in_world(controllers=1, replicas=1, shards=2, migration=SMALL_TABLES)
async def test_the_archive_continues_a_backup_from_the_middle_of_a_move_by_tables(world):
    pairs = await fill(world, keys=200)
    await world.move(await shard_of(world, 1), 2)
    await eventually(lambda: world.tables["ingested tables"], poll_seconds=0.001)
    partition(world, 1, 2)
    run = Run(world)
    manifest = await run
    assert world.leftovers() and len(manifest.groups[2].ranges) == 2
    assert manifest.key_count == len(pairs) and await run.restore() == pairs
    assert manifest.format == FORMAT_WITH_ZSTD and "predecessors" not in json.loads(manifest.encode())["backup"]
    world.network.heal()
    await world.settle()
    pairs |= await fill(world, keys=7)
    await asyncio.sleep(10)
    archiver = Archiver(world.controller, world._dialer, run.store, now_ms)
    await archiver.start()
    await archiver.run_round()
    assert await run.restore(await RecoveryWindows(run.store).end_ms(manifest)) == pairs


async def leave_without_handover(world):
    partition(world, 1, 2)
    await world.leave(2)
    await asyncio.sleep(1)


@two_groups
async def test_a_group_that_has_left_is_read_only_while_it_has_shards(world):
    pairs = await fill(world)
    await leave_without_handover(world)
    for gids in ({1, 2}, {1}):
        run = Run(world)
        assert (await run).groups.keys() == gids and await run.restore() == pairs
        world.network.heal()
        await world.settle()


@pytest.mark.costly
@two_groups
async def test_no_manifest_is_written_while_the_only_holder_of_a_shard_is_down(world):
    await leave_without_handover(world)
    world.kill(world.of(2)[0])
    run = Run(world)
    with pytest.raises(BackupError, match=r"no reachable group has a complete copy .*; group 2: .*g2-1:1"):
        await run
    assert not await catalog.list_backups(run.store) and len(run.notes) == 1


@pytest.mark.costly
@two_groups
async def test_a_group_may_leave_and_be_shut_down_while_it_is_read(world):
    pairs = await fill(world, keys=80, size=40_000)  # Each group has more pages than are read ahead.
    run = Run(world, rate=100_000)
    await eventually(lambda: run.work.progress.read)
    await world.leave(2)
    await world.settle()
    world.kill(world.of(2)[0])
    manifest = await run
    assert manifest.groups.keys() == {1} and await run.restore() == pairs
    assert not run.repeated and run.work.progress.read == manifest.size


@in_world(groups=(1,), controllers=1, replicas=1, shards=2)
async def test_a_group_that_joins_and_gets_a_shard_during_the_cut_is_added(world):
    pairs = await fill(world)

    async def join():
        await world.join(2)
        await world.settle()

    with once_the_time_is_chosen(join):
        run = Run(world)
        assert (await run).groups.keys() == {1, 2}
    assert await run.restore() == pairs and not run.repeated


@in_world(groups=(1,), controllers=1, replicas=1, shards=2)
async def test_a_group_that_has_not_registered_its_join_counts_as_joining_later(world):
    pairs = await fill(world)
    (address,) = await world.start_group(2)
    world.network.isolate(address, world.controllers)
    joined = await world.join(2)
    run = Run(world)
    manifest = await run
    assert manifest.groups.keys() == {1} and manifest.config_num == joined - 1
    assert await run.restore() == pairs


@two_groups
async def test_a_backup_does_not_wait_for_a_group_with_an_older_map(world):
    pairs = await fill(world)
    world.network.isolate(world.of(2)[0].address, world.controllers)
    await world.move(await shard_of(world, 2), 1)
    run = Run(world)
    await run
    assert await run.restore() == pairs and not any("cannot begin" in note for note in run.notes)


@two_groups
async def test_two_groups_with_one_number_need_a_format_that_older_releases_reject(world):
    pairs = await fill(world)
    await leave_without_handover(world)
    world.invariants = mock.Mock()  # They identify a group by its number.
    # Otherwise it would register the next join.
    world.network.isolate(world.of(2)[0].address, world.controllers)
    successor = world._add(2, 1, {1: "successor:1"})
    await world.start(successor)
    join = ctl.Join(groups=[ctl.Group(gid=2, addresses=[successor.address])])
    await world.controller.admin(ctl.AdminRequest(join=join), 10)
    await eventually(lambda: successor.group.machine.ownership.descriptors)
    run = Run(world)
    manifest = await run
    assert manifest.format == FORMAT_WITH_ZSTD and [gid for gid, _ in manifest.all_groups()] == [
        1,
        2,
        2,
    ]
    assert int(manifest.groups[2].incarnation, 16) == successor.group.machine.incarnation
    await catalog.collect_garbage(run.store)
    assert manifest.key_count == len(pairs) and await run.restore() == pairs


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_a_backup_waits_for_the_end_of_a_restore(world):
    interrupted = asyncio.create_task(restore(world))
    (descriptor,) = world.of(1)[0].group.machine.ownership.descriptors.values()
    await eventually(lambda: descriptor.restore_lock, poll_seconds=0.0001)
    await cancel_and_wait(interrupted)
    run = Run(world)
    await eventually(lambda: run.notes)
    assert "group 1: a restore is writing its shards" in run.notes[0]
    await restore(world, pairs=NEW[:3])
    await run
    assert len(await run.restore()) == 3 and not run.repeated


@pytest.mark.costly
@pytest.mark.parametrize("groups", [2, 20])
def test_the_requests_to_a_group_do_not_depend_on_the_number_of_groups(groups):
    @in_world(groups=range(1, groups + 1), controllers=1, replicas=1, shards=groups)
    async def scenario(world):
        requests = Counter()

        def call(source, address, *arguments, call=world.network.call):
            requests[address] += source == "backup:1"
            return call(source, address, *arguments)

        world.network.call = call
        await Run(world)
        assert 0 < max(requests.values()) <= 20

    scenario()


@two_groups
async def test_a_write_during_the_cut_belongs_to_the_backup_by_the_clock_of_its_group(world):
    for process in world.processes.values():
        process.skew_ms = 1000 * (process.gid == 2)
    config, pairs = await world.config(), {}

    async def write():
        pairs.update(await fill(world))

    with once_the_time_is_chosen(write):
        run = Run(world)
        await run
    assert (await run.restore()).keys() == {key for key in pairs if config.lookup(key.encode()).gid == 1}


@in_world(groups=(), controllers=1, replicas=1, shards=1)
async def test_a_backup_waits_for_the_first_group_to_register_its_join(world):
    (address,) = await world.start_group(1)
    world.network.isolate(address, world.controllers)
    await world.join(1)
    run = Run(world)
    await eventually(lambda: run.notes)
    assert "no group has finished its join" in run.notes[0]
    world.network.heal()
    assert (await run).groups.keys() == {1}
