"""The aging of a log leaves no gap in the archive, and a gap is recorded only after a wait for a restart."""

import asyncio
from unittest import mock

import pytest

from shardkv.raft.quiet_groups.log_aging import AgingOptions
from shardkv.wire.status import BackupStatus
from shardkv_addons.backup.archiving.archiver import MEMBER_WAIT_SECONDS, Archiver
from shardkv_addons.backup.source import Compacted, MaybeCompacted, read_log
from tests.addons.backup.busy_cluster import simulated_backups
from tests.addons.backup.in_memory import InMemory
from tests.sim.loop import world_time
from tests.sim.processes import CONTROLLER
from tests.sim.world import START_MS, in_world

pytestmark = pytest.mark.costly

AGING = AgingOptions(interval_seconds=4, replay_entries=2, kept_entries=5)
aging_world = in_world(groups=(1,), controllers=1, shards=1, aging=AGING)


@pytest.fixture(autouse=True)
def short_leases_and_no_threads(monkeypatch):
    """A lease ends before an entry is old, as between two runs of `--once`."""
    monkeypatch.setattr("shardkv.raft.catch_up.retention.RetentionLeases.__init__.__defaults__", (1.0,))
    with simulated_backups():
        yield


async def archive_once(world, store):
    """Returns the results of the round."""
    archiver = Archiver(world.controller, world._dialer, store, lambda: START_MS + int(world_time() * 1000))
    await archiver.start()
    async with archiver.retaining_logs():
        return await archiver.run_round()


async def write_and_age(world):
    clerk = world.clerk()
    for _ in range(3 * AGING.kept_entries):
        await clerk.put("key", "value")
    await asyncio.sleep(3 * AGING.interval_seconds)


def bases(world):
    return [each.raft.core.log.base_index for each in world.of(1) if each.server is not None]


@aging_world
async def test_a_log_keeps_exactly_what_the_last_run_has_not_copied(world):
    await world.wait_for_levels()
    store = InMemory()
    (first,) = await archive_once(world, store)
    await write_and_age(world)
    assert bases(world) == [first.last] * 3
    (second,) = await archive_once(world, store)
    assert not second.gap_after


@aging_world
async def test_a_second_archiver_does_not_release_the_entries_of_the_first(world):
    (first,) = await archive_once(world, InMemory())
    await write_and_age(world)
    await archive_once(world, InMemory())
    await write_and_age(world)
    assert bases(world) == [first.last] * 3


@aging_world
async def test_the_entries_stay_after_all_replicas_have_restarted(world):
    await archive_once(world, InMemory())
    for process in world.of(1):
        await world.crash(process)
    for process in world.of(1):
        await world.start(process)
    await write_and_age(world)
    assert bases(world) == [0] * 3


@aging_world
async def test_a_replica_that_has_missed_the_run_asks_the_others(world):
    absent = world.of(1)[0]
    await world.crash(absent)
    await archive_once(world, InMemory())
    await world.start(absent)
    await write_and_age(world)
    assert absent.raft.core.log.base_index == 0


@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_new_replica_learns_of_the_archiver_before_its_log_is_old(world):
    await archive_once(world, InMemory())
    await world.replace_disk(world.of(1)[0], 60)
    await asyncio.sleep(5)
    assert [each.group.status().is_archived for each in world.of(1) if each.server] == [True] * 3


@pytest.mark.parametrize(
    ("archive", "is_dropped"),
    [
        (None, True),
        (BackupStatus(has_succeeded=True), False),
        (BackupStatus(period_age_ms=0), True),
        ("unknown", False),
    ],
    ids=["no archiver", "an archiver", "a forgotten archiver", "no controller"],
)
@aging_world
async def test_a_group_that_no_archiver_has_called_asks_the_controllers(world, *, archive, is_dropped):
    (controller,) = world.of(CONTROLLER)
    clerk = world.clerk()
    await clerk.put("key", "value")
    if archive == "unknown":
        await world.crash(controller)
    elif archive is not None:
        status = controller.controller.host.status()
        status.backups = {"archive": archive}
        controller.controller.host.status = mock.Mock(return_value=status)
    before = bases(world)
    for _ in range(3 * AGING.kept_entries):
        await clerk.put("key", "value")
    await asyncio.sleep(3 * AGING.interval_seconds)
    assert [now > then for now, then in zip(bases(world), before, strict=True)] == [is_dropped] * 3


@aging_world
async def test_a_silent_member_may_have_the_entries_but_a_former_one_does_not(world):
    await write_and_age(world)
    addresses = [*(each.address for each in world.of(1)), "former:1"]
    with pytest.raises(Compacted) as certain:
        await read_log(world._dialer, addresses, 0, 0.0, barrier=True)
    assert certain.type is Compacted

    dead = world.of(1)[0]
    await world.crash(dead)
    with pytest.raises(MaybeCompacted) as uncertain:
        await read_log(world._dialer, addresses, 0, 0.0, barrier=True)
    assert uncertain.value.silent == [dead.address]


@pytest.mark.parametrize("down_seconds", [MEMBER_WAIT_SECONDS - 2, MEMBER_WAIT_SECONDS + 10])
@aging_world
async def test_the_archiver_waits_as_long_as_a_restart_takes_for_the_only_replica_with_the_entries(
    world, *, down_seconds
):
    keeper = world.of(1)[0]
    keeper.raft.compactor.last_unneeded_index = mock.AsyncMock(return_value=0)
    await write_and_age(world)
    await world.crash(keeper)
    archiving = asyncio.create_task(archive_once(world, InMemory()))
    await asyncio.sleep(down_seconds)
    await world.start(keeper)
    (result,) = await archiving
    assert result.entries
    assert bool(result.gap_after) == (down_seconds > MEMBER_WAIT_SECONDS)
