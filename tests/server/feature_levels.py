"""Makes simulated replicas report the feature levels of other releases, and raises a group's level."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from shardkv.server import feature_levels
from shardkv.server.cluster_time.service import ClusterTime
from shardkv.server.group import GroupServer
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.kv.features import LEVEL, MIN_LEVEL, Feature
from shardkv.wire.status import ReplicaStatus
from tests.sim.world import Process, World


@contextmanager
def supporting(level: int) -> Iterator[None]:
    """Make every replica report this level as its highest. Those that start meanwhile also serve at it."""
    status, now_ms = GroupServer.status, ClusterTime.now_ms

    def released_now_ms(self: ClusterTime) -> int:
        return now_ms(self) if level >= Feature.CLUSTER_TIME.level else self._replica.wall_ms()

    with (
        mock.patch.object(ClusterTime, "now_ms", released_now_ms),
        mock.patch.object(
            GroupServer, "status", lambda *args: status(*args) | ReplicaStatus(knows_level=level)
        ),
        mock.patch.object(feature_levels, "MIN_LEVEL", min(level, MIN_LEVEL)),
    ):
        yield


async def settled_levels(world: World) -> set[int]:
    await asyncio.sleep(15)
    return {process.group.machine.level for process in world.of(1)}


async def join_as_old_group(world: World, level: int) -> None:
    """Create group 1 at this level, and restart its replicas as in an upgrade, so that it rises."""
    with supporting(level):
        await world.join(1)
        assert await settled_levels(world) == {level}
    for process in world.of(1):
        await world.restart(process)
    await world.converge(30)  # Until it has replayed its log, a replica does not know its level.


async def request_level(process: Process, level: int = LEVEL) -> tuple[Code, str]:
    code, body = parse_reply(await process.group.handle("kv.raise_level", b"%d" % level))
    return code, body.decode()
