"""A rehearsal of a large cluster's life, simulated and scaled down, so that a kilobyte stands for megabytes.

Eight groups get more data than three of their disks hold, under two prefixes. The balancer splits it into
over 100 shards. Then a group is drained, the cluster is backed up and archived, the archiver restarts, and the
archive is restored into a smaller and a larger cluster. Clients check their guarantees all the while.
"""

import asyncio
from collections import Counter
from itertools import count
from random import Random
from unittest import mock

import pytest

from shardkv.client import Change, Reset, Synced
from shardkv.server.reports import load_reports
from shardkv.shardctrler.balance.options import OPTIONS as BALANCER_OPTIONS
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv.wire.util.text import format_time
from shardkv_addons.backup.cli.backup_options import open_given_store
from shardkv_addons.backup.restoring import cluster_writer
from tests.addons.backup.busy_cluster import simulated_backups
from tests.addons.backup.restoring import everything
from tests.addons.backup.small_disks import separate_disks, small_cluster, user_pairs
from tests.sim import loop
from tests.sim.backups.archiver import ROUND_SECONDS, SimArchiver
from tests.sim.backups.writers import true_ms
from tests.sim.workloads.console import Console
from tests.sim.workloads.mixed import Workload
from tests.sim.workloads.timeouts import checking_timeouts

pytestmark = pytest.mark.costly

DISK_BYTES = 1_000_000
SPLIT_BYTES = 36_000
PAIRS = dict(user_pairs(2100) + user_pairs(1000, b"order/"))
# A wide transaction writes its number to all of these keys, which lie between those of `PAIRS`.
WIDE_KEYS = [key + b"/wide" for key in sorted(PAIRS)[::25]]
SETTINGS = {"auto": "on", "preflight": True, "compact_bytes": 40_000}


@pytest.fixture(autouse=True)
def scaled_down():
    sizes = {
        "split_bytes": SPLIT_BYTES,
        "max_merged_bytes": SPLIT_BYTES // 2,
        "min_size_difference_bytes": SPLIT_BYTES // 4,
        "nearly_empty_bytes": SPLIT_BYTES // 256,
        "min_tail_split_bytes": SPLIT_BYTES // 64,
        "min_load": 10.0,
    }
    with (
        mock.patch.dict(vars(BALANCER_OPTIONS), sizes),
        mock.patch.dict(vars(load_reports.OPTIONS), min_bytes_for_median=SPLIT_BYTES // 8),
        mock.patch.dict(vars(cluster_writer.OPTIONS), chunk_bytes=10_000),
        simulated_backups(),
        loop.logging_disabled(),
    ):
        yield


class Clients:
    """A linearizable workload, wide transactions, snapshots and a watch. None of their calls may fail."""

    def __init__(self, world, seed):
        self._world = world
        self._workload = Workload(seed, is_alone=False)
        self._workload.pause_factor = 40.0
        self._workload.start(world.clerk(), 1)
        self.commits_ms = []  # When each wide transaction began, and when it was acknowledged.
        self.widest = self.snapshots = 0
        self._watched = {}
        self._tasks = [asyncio.create_task(work()) for work in (self._write, self._take_snapshots, self._watch)]

    async def _write(self):
        clerk = self._world.clerk(10.0)
        for number in count():
            began_ms, transaction = true_ms(), clerk.atomic()
            for key in WIDE_KEYS:
                transaction.put(key, b"%d" % number)
            assert await transaction.commit()
            self.commits_ms.append((began_ms, true_ms()))
            config = await self._world.config()
            self.widest = max(self.widest, len({config.lookup(key).id for key in WIDE_KEYS}))
            await asyncio.sleep(5)

    async def _take_snapshots(self):
        clerk = self._world.clerk(10.0)
        while True:
            await asyncio.sleep(20)
            acknowledged = len(self.commits_ms)
            async with clerk.snapshot() as snapshot:
                await asyncio.sleep(7)  # Shards move and are overwritten meanwhile.
                (number,) = set((await snapshot.multi_get(WIDE_KEYS)).values())
            assert int(number) >= acknowledged - 1
            self.snapshots += 1

    async def _watch(self):
        async with self._world.clerk().watch(b"user/", synced=True) as events:
            async for event in events:
                match event:
                    case Reset(start, end):
                        self._watched = {k: v for k, v in self._watched.items() if not start <= k < end}
                    case Change(key, value):
                        if key.endswith(b"/wide") and key in self._watched:
                            assert int(value) == int(self._watched[key]) + 1, "each change arrives once"
                        self._watched[key] = value
                    case _:
                        assert isinstance(event, Synced)

    def check_running(self):
        for task in self._tasks:
            assert not task.done(), task.result()

    async def stop(self):
        self.check_running()
        writer, *self._tasks = self._tasks
        await cancel_and_wait(writer)
        await self._workload.stop()
        await asyncio.sleep(15)
        self.check_running()
        await cancel_and_wait(*self._tasks)
        clerk = self._world.clerk()
        assert self._watched == dict([pair async for pair in clerk.scan(prefix=b"user/")])
        await self._workload.read_all(clerk)
        assert self._workload.verify() > 100


async def run(world, *arguments):
    done = await Console(world).type(*arguments)
    assert done.exit_code == 0, (done.output, done.exception)
    return done.output


async def load(world, clients):
    """Write the keys in random order, and slowly enough for the balancer."""
    clerk, keys = world.clerk(), world.rng.sample(sorted(PAIRS), len(PAIRS))
    for at in range(0, len(keys), 100):
        await asyncio.gather(*(clerk.put(key, PAIRS[key]) for key in keys[at : at + 100]))
        await asyncio.sleep(15)  # The balancer compares sizes only while no shard is being split.
        clients.check_running()


async def check_layout(world):
    """There are over 100 shards, none of which is too large, and each group has a part of the data."""
    config = await world.config()
    sizes = Counter()
    for key, value in PAIRS.items():
        sizes[config.lookup(key)] += len(key) + len(value)
    assert len(sizes) > 100 and max(sizes.values()) < SPLIT_BYTES
    assert {shard.gid for shard in sizes} == config.groups.keys()


async def live(seed, store):
    """Returns a time after the archiver's restart, and the wide transactions that it may show."""
    async with small_cluster(*separate_disks(8, DISK_BYTES), seed, **SETTINGS) as world:
        clients = Clients(world, seed)
        await load(world, clients)
        await asyncio.sleep(60)
        await check_layout(world)

        archiver = SimArchiver(world, open_given_store(store, "", "", None), Random(seed), world.note)
        archiving = asyncio.create_task(archiver.keep_running())
        await run(world, "backup", "create", store)
        await run(world, "admin", "leave", "1", "--wait")
        await check_layout(world)
        async with archiver.stopped():
            await asyncio.sleep(20)
        await asyncio.sleep(10)
        at_ms = true_ms()
        await asyncio.sleep(3 * ROUND_SECONDS)
        await cancel_and_wait(archiving)

        await clients.stop()
        assert clients.widest > 100 and clients.snapshots > 10
        assert (await everything(world)).items() >= PAIRS.items()
        acknowledged = sum(ended_ms < at_ms for _, ended_ms in clients.commits_ms)
        begun = sum(began_ms <= at_ms for began_ms, _ in clients.commits_ms)
        return at_ms, range(acknowledged - 1, begun)


async def restore(seed, groups, store, at_ms, numbers):
    async with small_cluster(*separate_disks(groups, DISK_BYTES), seed, **SETTINGS) as world:
        # The rate lets the replicas measure their disks many times during the restore.
        await run(world, "restore", store, "--at", format_time(at_ms), "--rate", "0.2")
        await check_layout(world)
        found = await everything(world)
        assert found.items() >= PAIRS.items()
        (number,) = {int(found[key]) for key in WIDE_KEYS}
        assert number in numbers
        transaction = world.clerk().atomic()
        for key in WIDE_KEYS:
            transaction.delete(key)
        assert await transaction.commit()


@pytest.mark.parametrize("seed", [0])
def test_a_cluster_that_outgrows_three_disks_is_balanced_drained_archived_and_restored(tmp_path, seed):
    assert sum(map(len, PAIRS.values())) > 3 * DISK_BYTES
    store = str(tmp_path)
    at_ms, numbers = loop.run(checking_timeouts()(live)(seed, store), 5000.0, seed=seed)
    for groups in (4, 10):
        loop.run(restore(seed + groups, groups, store, at_ms, numbers), 5000.0, seed=seed)
