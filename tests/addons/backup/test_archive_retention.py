"""Groups keep their logs for an archiver, and slow a migration or a restore rather than break the archive."""

import asyncio
from contextlib import asynccontextmanager, nullcontext
from random import Random

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.raft.catch_up import backlog, retention
from shardkv.raft.protocol.space import Space
from shardkv.server.log_readers import renew_lease
from shardkv.server.migration.options import MigrationOptions
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.archiving.leases import RENEW_SECONDS
from shardkv_addons.backup.creation.create import Backup
from shardkv_addons.backup.restoring import cluster_writer
from shardkv_ops.observe.diagnosing.migrations import stuck_migrations
from tests.addons.backup.archived_logs import restored
from tests.addons.backup.in_memory import InMemory
from tests.addons.backup.restoring import restore
from tests.cluster.sharded_data import rows
from tests.helpers.cases import cases
from tests.helpers.waiting import eventually
from tests.sim.loop import world_time
from tests.sim.table_moves import SHARD, owner
from tests.sim.world import FREE_BYTES, START_MS, in_world

COMPACT_BYTES = 2000
# The shard is three times as large as a reader's bound, if the state's size does not raise that.
PAIRS = {f"k{n:02}": f"{n:02}" * 1000 for n in range(48)}
INTERVAL_SECONDS = 1.0
MAX_SKEW_MS = 2000  # The simulated wall clocks are wrong by less than this.


def with_short_logs(replicas=1, **settings):
    migration = MigrationOptions(chunk_bytes=1000)
    return in_world(
        controllers=1, replicas=replicas, shards=1, compact_bytes=COMPACT_BYTES, migration=migration, **settings
    )


@pytest.fixture(autouse=True)
def small_files(monkeypatch):
    async def inline(work, *arguments):
        return work(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", inline)
    monkeypatch.setattr(backlog, "FILE_BYTES", 5000)


@pytest.fixture
def low_bound(monkeypatch):
    """Bound a reader's lag as if the shard took no space in the state, like very compressible data."""
    monkeypatch.setattr(backlog, "SNAPSHOT_LAG_FACTOR", 0)


def now_ms():
    return START_MS + int(world_time() * 1000)


class SlowStore(InMemory):
    put_seconds = 0.0

    async def put(self, *arguments, **options):
        if self.put_seconds:
            await asyncio.sleep(self.put_seconds)
        return await super().put(*arguments, **options)


class Archive:
    """A backup, and an archiver that runs like the command. Without `has_leases` it reads as a backup does."""

    def __init__(self, has_leases=True, interval=INTERVAL_SECONDS):
        self.store, self._has_leases, self._interval = SlowStore(), has_leases, interval
        self.gaps, self.complete_ms = [], 0

    @asynccontextmanager
    async def running(self, world):
        await Backup(world.controller, world._dialer, self.store, Random(1)).create()
        archiver = Archiver(world.controller, world._dialer, self.store, now_ms)
        await archiver.start()
        await archiver.run_round()  # This skips what was compacted before the backup.
        async with archiver.retaining_logs() if self._has_leases else nullcontext():
            rounds = asyncio.create_task(self._run_rounds(archiver))
            try:
                await asyncio.sleep(2 * RENEW_SECONDS)
                yield self
            finally:
                await cancel_and_wait(rounds)

    async def _run_rounds(self, archiver):
        while True:
            began_ms, results = now_ms(), await archiver.run_round()
            self.gaps += [result for result in results if result.gap_after]
            if archiver.is_complete(results):
                self.complete_ms = began_ms
            await asyncio.sleep(self._interval)

    async def catch_up(self):
        """Wait until the present is archived, and remember that time."""
        self.at_ms = now_ms() + MAX_SKEW_MS
        while self.complete_ms <= self.at_ms + MAX_SKEW_MS:
            await asyncio.sleep(0.5)
        assert not self.gaps

    def restored(self, directory):
        return asyncio.run(restored(self.store, directory, self.at_ms))


async def fill(world):
    clerk = world.clerk()
    for key, value in PAIRS.items():
        await clerk.put(key, value)
    return 3 - await owner(world)


def serves_shard(process):
    return SHARD in rows(process) and rows(process)[SHARD].serves


async def move(world, target):
    await world.move(SHARD, target)
    while not any(process.server and serves_shard(process) for process in world.of(target)):
        await asyncio.sleep(0.5)
    await world.clerk().put("after", "the move")


MOVED = PAIRS | {"after": "the move"}


@pytest.mark.costly
@pytest.mark.usefixtures("low_bound")
@pytest.mark.parametrize(
    "archivers",
    cases(["released", "two", "slow store", "long interval", "new group", "released, new group"], fast=2),
)
def test_a_time_after_a_move_can_be_restored(archivers, tmp_path):
    interval = 2 * retention.ACTIVE_SECONDS if archivers == "long interval" else INTERVAL_SECONDS
    first = Archive(has_leases="released" not in archivers, interval=interval)
    second = Archive(interval=4.0) if archivers == "two" else None

    @with_short_logs()
    async def scenario(world):
        target = await fill(world)
        async with second.running(world) if second else nullcontext(), first.running(world):
            first.store.put_seconds = 2.0 if archivers == "slow store" else 0.0
            if "new group" in archivers:
                await world.start_group(target := 3)
                await world.join(target)
            await move(world, target)
            for archive in filter(None, [first, second]):
                await archive.catch_up()

    scenario()
    for number, archive in enumerate(filter(None, [first, second])):
        assert archive.restored(tmp_path / str(number)) == MOVED


@pytest.mark.usefixtures("low_bound")
@pytest.mark.more_cases
def test_the_archive_survives_the_loss_of_the_leader_during_a_move(tmp_path):
    archive = Archive()

    @with_short_logs(replicas=3)
    async def scenario(world):
        target = await fill(world)
        async with archive.running(world):
            leader, moving = await world.leader(target), asyncio.create_task(move(world, target))
            await eventually(lambda: leader.raft.backlog.has_lagging_reader)
            await world.restart(leader)
            await moving
            await archive.catch_up()

    scenario()
    assert archive.restored(tmp_path) == MOVED


@pytest.mark.costly
def test_a_nearly_full_disk_slows_a_move_and_keeps_the_archive(tmp_path):
    archive = Archive()

    @with_short_logs()
    async def scenario(world):
        (process,) = world.of(target := await fill(world))
        process.disk_bytes = FREE_BYTES[Space.LOW] + 150_000
        async with archive.running(world):
            moving = asyncio.create_task(move(world, target))
            await eventually(lambda: process.raft.backlog.has_lagging_reader)
            assert process.raft.backlog.size_bytes < 50_000
            await moving
            await archive.catch_up()

    scenario()
    assert archive.restored(tmp_path) == MOVED


@pytest.mark.costly
@pytest.mark.usefixtures("low_bound")
@with_short_logs()
async def test_a_move_names_the_archiver_that_it_waits_for_and_continues_once_that_stops(world):
    (process,) = world.of(target := await fill(world))
    async with Archive().running(world) as archive:
        archive.store.put_seconds = 1000.0
        await world.move(SHARD, target)
        await asyncio.sleep(15)
        (problem,) = stuck_migrations(await world.overview())
        assert "waits until `shardkv backup archive`" in str(problem) and "Stopping it" in str(problem)
        assert await world.clerk().get("k00") and process.raft.backlog.size_bytes
    await world.settle(retention.ACTIVE_SECONDS + 5)
    await asyncio.sleep(retention.LEASE_SECONDS)
    assert not [name for name in process.disk.names if name.startswith(backlog.PREFIX)]


@pytest.mark.costly
@pytest.mark.usefixtures("low_bound")
@with_short_logs()
async def test_a_move_that_waits_for_the_archiver_can_be_undone(world):
    (process,) = world.of(target := await fill(world))
    async with Archive().running(world) as archive:
        archive.store.put_seconds = 1000.0
        await world.move(SHARD, target)
        await eventually(lambda: process.raft.backlog.has_lagging_reader)
        await world.move(SHARD, 3 - target)
        await world.settle(5.0)


@pytest.mark.costly
@pytest.mark.usefixtures("low_bound")
def test_a_restore_into_an_archived_cluster_keeps_the_archive(tmp_path, monkeypatch):
    monkeypatch.setitem(vars(cluster_writer.OPTIONS), "chunk_bytes", 1000)
    monkeypatch.setitem(vars(cluster_writer.OPTIONS), "max_chunks_in_flight", 2)
    archive = Archive()

    @with_short_logs(groups=(1,))
    async def scenario(world):
        async with archive.running(world):
            await restore(world, pairs=[(key.encode(), value.encode()) for key, value in PAIRS.items()])
            await archive.catch_up()

    scenario()
    assert archive.restored(tmp_path) == PAIRS


@pytest.mark.costly
def test_a_bulk_load_keeps_the_archive(tmp_path):
    archive = Archive()

    @with_short_logs()
    async def scenario(world):
        async with archive.running(world):
            await fill(world)
            await archive.catch_up()

    scenario()
    assert archive.restored(tmp_path) == PAIRS


@with_short_logs()
async def test_a_position_in_the_log_of_an_earlier_group_with_the_same_number_keeps_the_whole_log(world):
    replica = (await world.leader(1)).raft
    request = pb.LogRequest(lease=pb.ArchiverLease(archiver=1, incarnation=7, archived_index=1000))
    for incarnation, position in (7, 1000), (8, 0):
        renew_lease(replica, request, incarnation)
        assert list(replica.backlog.leases.positions().values()) == [position]
