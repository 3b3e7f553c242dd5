"""`status` and `leave --wait` call a departed group unneeded only after an archiver has read its log."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.server.backups import BackupService
from shardkv.shardctrler.nodes.constants import ARCHIVER_SECONDS
from shardkv.wire.status import ReplicaStatus
from shardkv_addons.backup.admin.archiving import ArchiveRunner
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.source import wall_clocks
from shardkv_ops.observe.collecting.backup_times import inherit_from_peers, report_backup
from tests.addons.backup.in_memory import InMemory
from tests.ops.cli.operate.status_output import CAN_STOP
from tests.sim.backups.archiver import Reports, SlowMigrations
from tests.sim.backups.writers import true_ms
from tests.sim.cluster.hosts import service_of
from tests.sim.loop import world_time
from tests.sim.workloads.console import Console
from tests.sim.world import START_MS, in_world

NEEDED = "still needed for an archiver that has not read all of its log"
LEAVE = ("admin", "leave", "2", "--wait")
two_groups = in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)


@pytest.fixture(autouse=True)
def without_threads(monkeypatch):
    async def inline(work, *arguments):
        return work(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", inline)


async def start_archiver(world, store):
    archiver = Archiver(world.controller, world._dialer, store, lambda: START_MS + int(world_time() * 1000))
    await archiver.start()
    await archiver.run_round()
    return archiver


@pytest.mark.costly
@two_groups
async def test_leave_waits_for_the_next_round_of_an_archiver(world):
    console, archiver = Console(world), await start_archiver(world, InMemory())
    async with archiver.retaining_logs():
        left = await console.type(*LEAVE, "--wait-timeout", "10")
        assert left.exit_code == 3 and f"{NEEDED}: keep it running" in left.stderr
        assert NEEDED in (await console.type("status")).stdout
        await archiver.run_round()
        left = await console.type(*LEAVE)
        assert left.exit_code == 0 and CAN_STOP in left.stdout
    assert (await console.type("admin", "split", "2", "zz", "--wait")).exit_code == 0
    assert CAN_STOP in (await console.type("status")).stdout, "later entries of its log do not matter"


@pytest.mark.costly
@two_groups
async def test_an_archiver_that_has_stopped_ends_the_wait_and_its_next_run_releases_the_group(world):
    console, store = Console(world), InMemory()
    async with (await start_archiver(world, store)).retaining_logs():
        pass
    left = await console.type(*LEAVE, "--wait-timeout", "1000")
    assert left.exit_code == 0 and "run `shardkv backup archive URL` again" in left.stdout
    assert CAN_STOP not in left.stdout
    assert world_time() < 200
    async with (await start_archiver(world, store)).retaining_logs():
        pass
    assert CAN_STOP in (await console.type("status")).stdout


def keep_reports(world, reports):
    host = world.of(0)[0].server.host
    host.record_backup, host.status = reports.record, lambda: ReplicaStatus(backups=reports.status())


async def report_round(world, age=0.0):
    """Tell only the controller of a round, as if the groups had started since."""
    keep_reports(world, Reports())
    await report_backup(world._dialer, world.controllers, "archive", true_ms(), age)


async def archive_once(world, store):
    await asyncio.sleep(5)
    session = SimpleNamespace(controller=world.controller, dialer=world._dialer)
    runner = ArchiveRunner(session, store, 1, lambda: None, print, print)
    runner.archiver = Archiver(world.controller, world._dialer, store, true_ms)
    await runner.run_once()


async def is_needed_after_a_restart(world):
    """Whether `status` and the planner of nodes, which must agree, keep group 2 for the archiver."""
    world.kill(world.of(2)[0])
    await world.start(world.of(2)[0])
    await asyncio.sleep(5)
    is_needed = 2 in world.of(0)[0].server.nodes.executor.archiver_record().departed_since
    assert (NEEDED if is_needed else CAN_STOP) in (await Console(world).type("status")).stdout
    return is_needed


@pytest.mark.costly
@pytest.mark.parametrize("end", ["a round", "a day", "forget-archiver"])
@two_groups
async def test_a_group_that_was_still_draining_in_the_last_round_stays_needed_across_restarts(world, *, end):
    store, migrations = InMemory(), SlowMigrations(world)
    keep_reports(world, Reports())
    migrations.are_stalled = True
    await world.leave(2)
    await archive_once(world, store)
    migrations.are_stalled = False
    await world.settle()
    assert await is_needed_after_a_restart(world)

    inherited = Reports()  # A new controller knows no peers at first.
    await inherit_from_peers(inherited, world._dialer, mock.Mock(side_effect=[[], world.controllers]))
    keep_reports(world, inherited)
    inherited._progress["archive"].done_at = world_time() - ARCHIVER_SECONDS + 20
    assert await is_needed_after_a_restart(world)

    if end == "a round":
        await archive_once(world, store)
    elif end == "a day":
        await asyncio.sleep(20)
    else:
        await Console(world).type("backup", "forget-archiver")
    assert not await is_needed_after_a_restart(world)


@pytest.mark.costly
@pytest.mark.parametrize("was_read", [False, True])
@two_groups
async def test_rounds_while_a_drained_group_is_down_do_not_change_whether_it_is_needed(world, *, was_read):
    store = InMemory()
    keep_reports(world, Reports())
    await archive_once(world, store)
    await world.leave(2)
    await world.settle()
    if was_read:
        await archive_once(world, store)
    world.kill(world.of(2)[0])
    await archive_once(world, store)
    await world.start(world.of(2)[0])
    assert await is_needed_after_a_restart(world) != was_read


@pytest.mark.costly
@two_groups
async def test_a_group_that_has_left_between_a_round_and_its_report_is_needed(world):
    keep_reports(world, Reports())
    until_ms = true_ms()
    await asyncio.sleep(5)
    await world.leave(2)
    await world.settle()
    await report_backup(world._dialer, world.controllers, "archive", until_ms)
    assert await is_needed_after_a_restart(world)


@pytest.mark.costly
@two_groups
async def test_a_group_that_no_archiver_has_called_waits_for_the_one_that_the_controllers_know(world):
    console = Console(world)
    await report_round(world, age=10)
    left = await console.type(*LEAVE, "--wait-timeout", "10")
    assert left.exit_code == 3 and f"{NEEDED}: keep it running" in left.stderr
    left = await console.type(*LEAVE, "--wait-timeout", "1000")
    assert left.exit_code == 0 and "run `shardkv backup archive URL` again" in left.stdout
    assert world.of(0)[0].server.nodes.executor.archiver_record().departed_since == {2}
    async with (await start_archiver(world, InMemory())).retaining_logs():
        pass
    assert CAN_STOP in (await console.type("status")).stdout

    await report_round(world)
    world.kill(world.of(2)[0])
    await world.start(world.of(2)[0])
    await asyncio.sleep(5)
    assert CAN_STOP in (await console.type("status")).stdout, "a restart does not begin the wait again"


@two_groups
async def test_the_wait_for_an_archiver_ends_a_day_after_its_last_report(world):
    console = Console(world)
    await report_round(world, age=ARCHIVER_SECONDS - 20)
    assert NEEDED in (await console.type(*LEAVE)).stdout
    await asyncio.sleep(20)
    assert CAN_STOP in (await console.type("status")).stdout


@pytest.mark.parametrize("was_called", [False, True])
@two_groups
async def test_forget_archiver_ends_the_wait(world, *, was_called):
    console = Console(world)
    if was_called:
        await start_archiver(world, InMemory())
    await report_round(world, age=1)
    assert NEEDED in (await console.type(*LEAVE, "--wait-timeout", "5")).stderr
    assert (await console.type("backup", "forget-archiver")).exit_code == 0
    assert CAN_STOP in (await console.type("status")).stdout


@two_groups
async def test_nothing_waits_for_a_backup_or_for_an_archiver_that_is_long_gone(world):
    await start_archiver(world, InMemory())
    service_of(world.of(2)[0].group, BackupService)._archiver._called_at -= ARCHIVER_SECONDS
    assert await wall_clocks(world._dialer, [world.of(2)[0].address])
    began = world_time()
    left = await Console(world).type(*LEAVE)
    assert left.exit_code == 0 and CAN_STOP in left.stdout and world_time() - began < 10


@two_groups
async def test_a_departed_group_is_kept_while_another_group_cannot_confirm_its_migrations(world):
    console = Console(world)
    await console.type(*LEAVE)
    world.kill(world.of(1)[0])
    assert "because group 1 may not have finished its migrations" in (await console.type("status")).stdout
