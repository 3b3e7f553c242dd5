"""A backup waits until every group has the latest configuration."""

import asyncio
from random import Random

import pytest

from shardkv.backup.create import Backup
from tests.backup.in_memory import InMemory
from tests.sim.world import in_world

pytestmark = pytest.mark.costly


def test_a_backup_waits_for_a_group_without_shards_that_has_an_older_map(monkeypatch):
    async def inline(work, *arguments):
        return work(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", inline)

    @in_world(groups=(1, 2), shards=1, controllers=1, replicas=1)
    async def scenario(world):
        config, notes = await world.config(), []
        (shard,) = config.by_id.values()
        (idle,) = world.of(3 - shard.gid)
        world.network.isolate(idle.address, world.controllers)
        num = await world.split(shard.id, b"m")
        asyncio.get_running_loop().call_later(10, world.network.heal)
        manifest = await Backup(
            world.controller, world._dialer, InMemory(), Random(1), on_note=notes.append
        ).create()
        assert manifest.config_num == num
        assert f"group {3 - shard.gid} has not learned configuration {num}" in notes[0]
        assert not any("starting again" in note for note in notes)

    scenario()
