"""The replicas keep their logs while an archiver starts, and the check of its store lists no segments."""

import asyncio
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import pytest

from shardkv.wire.status import LEASE_SECONDS
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_addons.backup.admin.archive_job import ArchiveJob, BackupPlan
from shardkv_addons.backup.admin.archiving import ARCHIVE_BACKOFF_SECONDS, keep_trying
from shardkv_addons.backup.archiving.leases import RENEW_SECONDS
from shardkv_addons.backup.manifest import BackupError, Damaged
from shardkv_addons.backup.stores.encryption import KEY_ID_FILE
from tests.addons.backup.busy_cluster import simulated_backups
from tests.addons.backup.in_memory import InMemory
from tests.sim.world import in_world

DELAY_SECONDS = LEASE_SECONDS + 30
PLAN = BackupPlan(every_seconds=86_400, keep=None, bytes_per_second=0, spares_existing=True)
in_small_world = partial(in_world, controllers=1, replicas=1, shards=2, compact_bytes=2000)


@pytest.fixture(autouse=True)
def without_threads():
    with simulated_backups():
        yield


class UnreliableStore(InMemory):
    """While `fault` is set, a listing of the segments takes minutes, or each read fails or hangs."""

    fault = ""

    async def get(self, name):
        if self.fault == "down":
            raise BackupError("the store is down")
        await self._wait_during("hung")
        return await super().get(name)

    async def list(self, prefix):
        if prefix.count("/") == 3:
            await self._wait_during("large")
        async for item in super().list(prefix):
            yield item

    async def directories(self, prefix):
        return {name.removeprefix(prefix).split("/")[0] for name in self.objects if name.startswith(prefix)}

    async def first_name_after(self, prefix, offset):
        return min((name for name in self.objects if name.startswith(prefix) and name > offset), default="")

    async def _wait_during(self, fault):
        while self.fault == fault:
            await asyncio.sleep(1)


class Command:
    """`backup archive` on a simulated cluster."""

    def __init__(self, world):
        self.store, self.results = UnreliableStore(), []
        self.session = SimpleNamespace(controller=world.controller, dialer=world._dialer)
        self.job = ArchiveJob(
            open_store=lambda: self.store,
            interval=10.0,
            encryption_login=lambda: None,
            on_round=self.results.extend,
            on_note=lambda note: None,
        )

    async def run(self, mode):
        if mode == "scheduled":
            work = partial(self.job.run_scheduled, self.store, PLAN, self.session)
            await keep_trying("archiving", work, ARCHIVE_BACKOFF_SECONDS, lambda note: None)
        else:
            await self.job.run_plain(self.session, once=mode == "once")

    @asynccontextmanager
    async def running(self, mode):
        task = asyncio.create_task(self.run(mode))
        try:
            yield
        finally:
            await cancel_and_wait(task)


async def lease_counts(world):
    leaders = [await world.leader(gid) for gid in (1, 2)]
    return [len(leader.raft.backlog.leases.positions(only_active=True)) for leader in leaders]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("mode", "fault"),
    [
        ("scheduled", "large"),
        ("scheduled", "down"),
        ("scheduled", "hung"),
        ("plain", "large"),
        ("once", "hung"),
    ],
)
def test_a_slow_start_leaves_no_gap(mode, fault):
    @in_small_world(groups=(1,))
    async def scenario(world):
        command, clerk = Command(world), world.clerk()
        await command.run("once")
        command.results.clear()
        command.store.fault = fault
        async with command.running(mode):
            await asyncio.sleep(DELAY_SECONDS)
            for number in range(20):
                await clerk.put(f"k{number}", bytes(500))
            await asyncio.sleep(5)
            assert not command.results
            command.store.fault = ""
            await asyncio.sleep(20)
        assert sum(result.entries for result in command.results) >= 20
        assert not any(result.gap_after for result in command.results)

    scenario()


@pytest.mark.costly
@in_small_world()
async def test_a_group_that_has_left_the_map_gets_a_lease_during_the_start(world):
    command = Command(world)
    await command.run("once")
    await world.leave(2)
    await asyncio.sleep(20)
    assert await lease_counts(world) == [0, 0]
    command.store.fault = "hung"
    async with command.running("plain"):
        await asyncio.sleep(RENEW_SECONDS)
        assert await lease_counts(world) == [1, 1]


@in_small_world(groups=(1,))
async def test_a_wrong_store_does_not_mark_a_group_as_archived(world):
    command, group = Command(world), (await world.leader(1)).group
    command.store.objects[KEY_ID_FILE] = b"corrupt"
    with pytest.raises(Damaged):
        await command.run("once")
    assert not group.status().is_archived
    command.store.objects.clear()
    await command.run("once")
    leases = (await world.leader(1)).raft.backlog.leases.positions()
    assert [kind for kind, _ in leases].count("archiver") == 1


@in_small_world(groups=(1,))
async def test_the_check_before_an_installation_lists_no_segments_and_finds_a_corrupt_watermark(world):
    command = Command(world)
    await command.run("once")
    command.store.fault = "large"
    async with asyncio.timeout(1):
        await command.job.try_start(command.session)
    watermark = max(name for name in command.store.objects if name.startswith("archive/"))
    command.store.objects[watermark] = b"corrupt"
    with pytest.raises(Damaged):
        await command.job.try_start(command.session)
