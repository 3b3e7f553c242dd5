"""Restores of a cluster with the cluster time, while a server's or the command's clock is wrong."""

import asyncio
from random import Random
from unittest import mock

import pytest

from shardkv.state.locks import token_ceiling
from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.creation.create import Backup
from tests.addons.backup.archived_logs import restored
from tests.addons.backup.busy_cluster import simulated_backups
from tests.addons.backup.in_memory import InMemory
from tests.sim.backups.writers import true_ms
from tests.sim.faults.clocks import (
    FAULTS,
    HOUR_MS,
    set_apart,
    set_clocks_right,
    wrong_callers_clock,
    wrong_clock,
)
from tests.sim.processes import Settings
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


@pytest.fixture(autouse=True)
def in_simulation():
    with simulated_backups():
        yield


async def archived_transfers(world, store, count: int) -> list[int]:
    """Back up, make transfers between two groups, and archive them. Returns a time after each."""
    clerk = world.clerk()
    payer, payee = (shard.start + b"!" for shard in (await world.config()).in_order)
    await Backup(world.controller, world._dialer, store, Random(1)).create()
    archiver = Archiver(world.controller, world._dialer, store, lambda: true_ms() - HOUR_MS)
    await archiver.start()
    times_ms = []
    for _ in range(count):
        await asyncio.sleep(0.6)
        assert await clerk.atomic().add(payer, -1).add(payee, 1).commit()
        await asyncio.sleep(0.6)
        times_ms.append(true_ms())
    await asyncio.sleep(30)
    await archiver.run_round()
    return times_ms


@pytest.mark.parametrize("fault", FAULTS)
@in_world(replicas=1, shards=2)
async def test_each_time_is_restored_exactly_although_a_leaders_clock_is_wrong(world, *, fault, tmp_path):
    await set_clocks_right(world)
    store = InMemory()
    async with wrong_clock(world.of(1)[0], fault):
        times_ms = await archived_transfers(world, store, 5)
    for count, at_ms in enumerate(times_ms, 1):
        assert set((await restored(store, tmp_path, at_ms)).values()) == {f"{-count}", f"{count}"}


@in_world(replicas=1, controllers=1, shards=2)
async def test_no_transaction_is_divided_although_the_groups_differ_by_more_than_the_window(world, *, tmp_path):
    await set_clocks_right(world)
    store = InMemory()
    set_apart(world, 1, 10_000)
    first_ms, *_ = await archived_transfers(world, store, 12)
    totals = []
    for at_ms in range(first_ms + 10_000, first_ms + 28_000, 2500):
        totals.append(sorted(map(int, (await restored(store, tmp_path, at_ms)).values())))
    assert not any(map(sum, totals)) and totals[-1] == [-12, 12], totals


@pytest.mark.parametrize("error_ms", [24 * HOUR_MS, -24 * HOUR_MS])
@pytest.mark.parametrize("is_at_server", [False, True])
@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_the_base_version_of_restored_keys_follows_no_single_clock(old, *, error_ms, is_at_server):
    store = InMemory()
    await old.clerk().put("key", "value")
    await Backup(old.controller, old._dialer, store, Random(1)).create()
    new = World(1, Settings(replicas=1, shards=1))
    await new.start_all()
    process = new._add(1, 1, {1: "g1-1:1"})
    process.skew_ms = error_ms if is_at_server else 0
    await new.start(process)
    await new.join(1)
    await new.wait_for_levels()
    with (
        wrong_callers_clock(0 if is_at_server else error_ms),
        mock.patch("shardkv_addons.backup.cli.restore.open_given_store", return_value=store),
    ):
        done = await Console(new).type("restore", "URL")
    assert done.exit_code == 0, done.output
    version = (await new.clerk().get_entry("key")).version
    assert token_ceiling(true_ms() - 60_000) < version < token_ceiling(true_ms() + 60_000)
    await new.close()
