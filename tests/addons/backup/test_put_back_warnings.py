"""`put-back` warns about a lost group only if the loss came after the backup."""

import asyncio
from dataclasses import replace
from unittest import mock

import pytest

from shardkv_addons.backup.history.archive import watermark_name
from shardkv_addons.backup.history.recovery_window import RecoveryWindows
from shardkv_addons.backup.manifest import BackupError, GroupBackup, Manifest
from shardkv_addons.backup.restoring.put_back import archive_end_ms, before_loss, lost_groups
from tests.addons.backup.archived_logs import CLUSTER, Log, made, puts
from tests.addons.backup.in_memory import InMemory
from tests.helpers.runners import on_a_real_loop
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world


async def manifest_of(world: World) -> Manifest:
    config = await world.config()
    parts = {gid: GroupBackup(1, 1, f"{config.incarnations[gid]:016x}") for gid in config.groups}
    return Manifest("id", "cluster", config.num, 1, groups=parts)


@pytest.mark.costly
@in_world(groups=(1, 2))
async def test_only_a_loss_after_the_backup_is_reported(world: World) -> None:
    before = await manifest_of(world)
    assert await lost_groups(world.controller, before, 30) == []
    world.wipe_group(2)
    await asyncio.sleep(15)
    done = await Console(world).type("admin", "leave", "2", "--data-is-lost", "--yes")
    assert done.exit_code == 0, done.output
    await world.settle()
    assert await lost_groups(world.controller, before, 30) == [2]
    assert await lost_groups(world.controller, await manifest_of(world), 30) == []
    foreign = Manifest("id", "cluster", 1, 1, groups={1: GroupBackup(1, 1, f"{7:016x}")})
    assert await lost_groups(world.controller, foreign, 30) == []


@pytest.mark.costly
@in_world(groups=(1, 2), replicas=1, controllers=1)
async def test_without_an_archive_the_last_backup_before_the_loss_is_chosen(world: World) -> None:
    backups = [replace(await manifest_of(world), time_ms=time_ms) for time_ms in (1, 2)]
    with mock.patch("shardkv_addons.backup.retention.catalog.list_backups", return_value=backups):
        with pytest.raises(BackupError, match="no backup from before the loss"):
            await before_loss(InMemory(), world.controller, 30, pytest.fail)
        world.wipe_group(2)
        await asyncio.sleep(15)
        await Console(world).type("admin", "leave", "2", "--data-is-lost", "--yes", "--wait")
        backups.append(replace(await manifest_of(world), time_ms=3))
        assert await before_loss(InMemory(), world.controller, 30, pytest.fail) == (backups[1], 2)


@pytest.mark.parametrize("fault", [None, "gap", "end", "watermark"])
@on_a_real_loop
async def test_a_warning_says_that_the_newest_archived_values_cannot_be_recovered(fault) -> None:
    store, other, lost, warnings = InMemory(), Log(1), Log(2), []
    manifest = await made(store, other, lost)
    newest_ms = puts(lost, "x", 20)
    names = await lost.archive(store)
    if fault == "watermark":
        await store.put(watermark_name(CLUSTER, lost.name), b"?")
    elif fault:
        await store.delete(names[2 if fault == "gap" else -1])
    controller = mock.Mock(query=mock.AsyncMock(return_value=mock.Mock(groups={1: None})))
    end_ms = await archive_end_ms(RecoveryWindows(store), controller, manifest, [2], 30, warnings.append)
    assert (end_ms == newest_ms) == (fault is None)
    assert [each.startswith("the writes of group 2 after") for each in warnings] == [True] * bool(fault)
