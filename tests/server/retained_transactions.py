"""A simulated cluster that retains all changes, and transactions across two of its groups."""

from unittest import mock

from tests.server.retained_changes import passed_time, retain
from tests.sim.world import in_world

three_groups = in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=1)


async def begin(world):
    """Retain everything, with `a` at group 1 and `z` at group 2. Returns a clerk and the time."""
    await world.split(1, b"m")
    await move(world, b"a", 1)
    await move(world, b"z", 2)
    await retain(world, b"")
    return world.clerk(), await passed_time(world)


async def move(world, key, gid):
    shard = (await world.config()).lookup(key)
    if shard.gid != gid:
        await world.move(shard.id, gid)
    await world.settle()


async def commit_and_abandon(world, value):
    """Commit a transaction with a clerk that never tells the groups its decision."""
    writer = world.clerk()
    await writer.get("a")
    writer._core._coordinator._resolve = writer._core._coordinator._resolve_committed = mock.Mock()
    assert await writer.atomic().put("a", value).put("z", value).commit()
    assert any(each.lock_table for each in world.of(1)[0].server.machine.participants.by_shard.values())
