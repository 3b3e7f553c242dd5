"""Fills a simulated cluster, and acts while a write barrier is in place."""

import asyncio
from contextlib import contextmanager
from unittest import mock

from shardkv.client.snapshots.coordinator import SnapshotCoordinator
from tests.sim.world import World

KEYS = [bytes([first]) + b"/key" for first in range(0x21, 0x7B, 6)]


async def fill(world: World):
    """Return a clerk, and a key of each group. All of `KEYS` have the value 0."""
    clerk, config = world.clerk(10.0), await world.config()
    await asyncio.gather(*(clerk.put(key, "0") for key in KEYS))
    return clerk, {config.lookup(key).gid: key for key in KEYS}


@contextmanager
def before_release(action):
    """Run `action` once, when all groups have reported and their barriers stand for up to a second."""
    release, raise_barriers = SnapshotCoordinator._release, SnapshotCoordinator._open_behind_barriers
    actions = [action]

    async def delayed(self, reports):
        if actions:
            await actions.pop()()
        return await release(self, reports)

    with (
        mock.patch.object(SnapshotCoordinator, "_release", delayed),
        mock.patch.object(
            SnapshotCoordinator, "_open_behind_barriers", lambda *all: raise_barriers(*all[:3], 1.0)
        ),
    ):
        yield
