"""A restore refuses a group of 0.17 below the floor, which could misread the headers of values."""

from __future__ import annotations

import asyncio
from contextlib import closing
from random import Random
from unittest import mock

import pytest

from shardkv.backup.creation.create import Backup
from shardkv.backup.manifest import BackupError
from shardkv.backup.restoring.restore import Restore
from tests.backup.in_memory import InMemory
from tests.doubles import inline
from tests.server.feature_levels import supporting
from tests.sim.world import in_world

in_empty_world = in_world(groups=(), replicas=1, controllers=1, shards=1)


@mock.patch.object(asyncio, "to_thread", inline)
def test_a_restore_fails_at_a_group_below_the_floor_and_can_be_repeated_after_its_rise(tmp_path):
    store, manifests = InMemory(), []

    @in_empty_world
    async def back_up(world):
        await world.join(1)
        await world.clerk().put("key", "value")
        manifests.append(await Backup(world.controller, world._dialer, store, Random(1)).create())

    @in_empty_world
    async def restore(world):
        with closing(Restore(store, tmp_path)) as work:
            ranges = await work.rebuild(manifests[0], None)
            with supporting(4):
                await world.join(1)
                await world.settle()
                with pytest.raises(BackupError, match=r"group 1 is at feature level 4.*raise-level"):
                    await work.write(world.controller, world._dialer, ranges, "backup")
            await world.restart(world.of(1)[0])
            await work.write(world.controller, world._dialer, ranges, "backup")
        assert await world.clerk().get("key") == b"value"

    back_up()
    restore()
