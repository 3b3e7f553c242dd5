"""The archive of a group that no round has seen in the map."""

import asyncio
from random import Random

import pytest

from shardkv_addons.backup.archiving.archiver import Archiver
from shardkv_addons.backup.creation.create import Backup
from tests.addons.backup.archived_logs import restored
from tests.addons.backup.busy_cluster import simulated_backups
from tests.addons.backup.in_memory import InMemory
from tests.sim.backups.writers import true_ms
from tests.sim.world import in_world


@pytest.mark.costly
def test_a_group_that_joins_and_leaves_between_two_rounds_is_archived(tmp_path):
    @in_world(groups=(1,), controllers=1, replicas=1)
    async def scenario(world):
        store = InMemory()
        await Backup(world.controller, world._dialer, store, Random(1)).create()
        archiver = Archiver(world.controller, world._dialer, store, true_ms)
        await archiver.start()
        await archiver.run_round()
        await world.join(2)
        await world.settle()
        await world.clerk().put("k", "1")
        at_ms = true_ms() + 3000
        await asyncio.sleep(6)
        await world.leave(2)
        await world.settle()
        await archiver.run_round()
        assert await restored(store, tmp_path, at_ms) == {"k": "1"}

    with simulated_backups():
        scenario()
