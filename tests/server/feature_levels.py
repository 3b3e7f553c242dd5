"""Makes simulated replicas report the feature levels of other releases, and raises a group's level."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from shardkv.server.group import GroupServer
from shardkv.server.migration import tasks
from shardkv.wire.calls import Code, ok_reply, parse_reply, reject
from shardkv.wire.kv.features import LEVEL
from shardkv.wire.status import ReplicaStatus
from tests.sim.world import Process, World

SILENT = None


@contextmanager
def supporting(level: int) -> Iterator[None]:
    """Make every replica report this level as its highest."""
    status = GroupServer.status
    with mock.patch.object(
        GroupServer, "status", lambda *args: status(*args) | ReplicaStatus(knows_level=level)
    ):
        yield


async def settled_levels(world: World) -> set[int]:
    await asyncio.sleep(15)
    return {process.group.machine.level for process in world.of(1)}


async def join_as_old_group(world: World, level: int) -> None:
    """Create group 1 at this level, and restart its replicas as in an upgrade."""
    with supporting(level), mock.patch.object(tasks, "new_incarnation", return_value=1 << 63):
        await world.join(1)
        if level:  # That release would have raised its new group.
            await request_level(await world.leader(1), level)
        assert await settled_levels(world) == {level}
        for process in world.of(1):
            await world.restart(process)
        await world.converge(30)  # Until it has replayed its log, a replica does not know its level.


async def request_level(process: Process, level: int = LEVEL) -> tuple[Code, str]:
    code, body = parse_reply(await process.group.handle("kv.raise_level", b"%d" % level))
    return code, body.decode()


async def report_level(levels: dict[str, int | None], on_status, server, payload: bytes) -> bytes:
    """Make the replicas at these addresses report these levels, or reject their status call if SILENT."""
    address = server.replica.core.membership.addresses.get(server.replica.id)
    if address not in levels:
        return await on_status(payload)
    if levels[address] is SILENT:
        return reject(Code.STOPPED, "")
    status = server.status() | ReplicaStatus(knows_level=levels[address], oldest_member_level=None)
    return ok_reply(status.encode())
