"""The rows about read snapshots."""

import asyncio
from unittest import mock

import pytest

from shardkv import Busy, SnapshotExpired
from shardkv.storage.memory import MemoryEngine
from tests.helpers.runners import run_with
from tests.limits.cluster import MIB, QUICK_SECONDS, check_equal, long_keys, raises, simulate
from tests.limits.rows import above, below
from tests.sim.shared.access import User

pytestmark = pytest.mark.costly

PER_GROUP, PER_USER = 128, 64
KEPT_BYTES = 4 << 30
WRITE_SECONDS = 0.05  # This suffices for a write that nothing delays.
KEYS = long_keys(8)


async def three_callers(cluster):
    await cluster.spread(KEYS)
    users = [User(name) for name in ("ada", "bob", "eve")]
    for user in users:
        await cluster.add_user(user)
    await cluster.enable_access_control()
    return [await cluster.caller(user) for user in users]


async def open_snapshots(clerk, count):
    """Open snapshots of all groups. The first key has another value in each."""
    snapshots = []
    for number in range(count):
        await clerk.put(KEYS[0], b"%d" % number)
        snapshots.append(await clerk.snapshot(timeout=60))
    return snapshots


async def check_snapshots(snapshots):
    for number, snapshot in enumerate(snapshots):
        assert await snapshot.get(KEYS[0]) == b"%d" % number


async def check_next_snapshot_is_refused(cluster, caller, text):
    """A call waits for a free place until its timeout, but delays no write meanwhile."""
    async with cluster.refusing(Busy, text):
        await caller.clerk.snapshot(timeout=QUICK_SECONDS / 2)
    for call in caller.services:
        opening = asyncio.create_task(call("OpenSnapshot"))
        await asyncio.sleep(QUICK_SECONDS)
        await caller.clerk.put(KEYS[1], b"other", timeout=WRITE_SECONDS)
        with raises("busy", text):
            await opening


@below("Open snapshots per group")
@above("Open snapshots per group")
@run_with(simulate)
async def test_a_user_may_have_64_snapshots_and_a_group_128(cluster):
    ada, bob, eve = await three_callers(cluster)
    await ada.clerk.put(KEYS[-1], bytes(MIB))
    async with cluster.watching():
        async with cluster.moving(KEYS[0]):
            of_ada = await open_snapshots(ada.clerk, PER_USER)
        await check_next_snapshot_is_refused(cluster, ada, "ada has 64 open snapshots")
        async with cluster.moving(KEYS[0]):
            of_bob = await open_snapshots(bob.clerk, PER_GROUP - PER_USER)
        await check_next_snapshot_is_refused(cluster, eve, "128 snapshots are open")
        async with cluster.moving(KEYS[-1]):
            await ada.clerk.delete(KEYS[-1])
    await check_snapshots(of_ada)
    await check_snapshots(of_bob)
    check_equal(await of_ada[0].get(KEYS[-1]), bytes(MIB))
    waiting = asyncio.create_task(open_snapshots(eve.clerk, 1))
    await asyncio.sleep(QUICK_SECONDS)
    await of_ada[0].close()
    await check_snapshots(await waiting)


@below("Overwritten data that a snapshot keeps")
@above("Overwritten data that a snapshot keeps")
@run_with(simulate)
async def test_a_snapshot_expires_once_it_keeps_over_4_gib(cluster):
    """The engine only reports these sizes. `tests/cluster/test_read_snapshots.py` checks how RocksDB's grow."""
    clerk = cluster.clerk
    await cluster.spread(KEYS)
    await clerk.put(KEYS[0], bytes(MIB))
    with mock.patch.object(MemoryEngine, "pinned_bytes", return_value=0) as pinned_bytes:
        snapshot = await clerk.snapshot()
        async with cluster.watching(), cluster.moving(KEYS[0]):
            await clerk.put(KEYS[0], b"new")
            pinned_bytes.return_value = KEPT_BYTES
        younger = await clerk.snapshot()
        await asyncio.sleep(2)
        check_equal(await snapshot.get(KEYS[0]), bytes(MIB))
        pinned_bytes.return_value = KEPT_BYTES + 1
        await asyncio.sleep(2)
        async with cluster.refusing(SnapshotExpired):
            await snapshot.get(KEYS[0])
        assert await younger.get(KEYS[0]) == b"new"
