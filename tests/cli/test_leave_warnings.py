"""`admin leave` warns of its side effects only if they apply, and its advice works when it is printed."""

import asyncio
from unittest import mock

import pytest

from shardkv.admin import retention
from shardkv.wire.status import ChangeLogStatus
from tests.server.retained_changes import listed, passed_time, retain
from tests.sim.nodes.node_world import with_nodes
from tests.sim.workloads.console import NAMED, Console
from tests.sim.world import in_world

pytestmark = pytest.mark.costly
LOSS = "takes its retained changes with it"
TARGET_IS_DOWN = "group 1 gets shards, but has no leader that replies"


async def leave(world, now, *arguments):
    with mock.patch.object(retention, "time", time=lambda: now):
        return await Console(world).type("admin", "leave", *map(str, arguments))


@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=3)
async def test_only_a_leave_that_discards_changes_warns(world):
    await retain(world, b"a/")
    since, gid = await passed_time(world), (await world.config()).lookup(b"a/").gid
    await world.clerk().put("a/1", "1")
    rejected = await leave(world, since, 1, 2, 3)
    assert rejected.exit_code == 1 and LOSS not in rejected.stderr

    idle, old = {1, 2, 3} - {gid}
    assert not (await leave(world, since, idle)).stderr
    with mock.patch.object(retention, "change_log_of", return_value=None):  # Its level allows no log.
        assert LOSS not in (await leave(world, since, gid, "--wait")).stderr
    await world.join(idle)
    await world.settle()
    world.kill(*world.of(old))  # Its log is unknown now.
    assert LOSS in (await leave(world, since, old, "--force")).stderr


@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=3)
async def test_a_log_that_was_just_emptied_has_nothing_to_lose(world):
    await retain(world, b"a/")
    now = await passed_time(world)
    for gid, size_bytes in (1, 0), (2, 1):
        log = ChangeLogStatus(size_bytes=size_bytes, newest_ms=int(1000 * now))
        with mock.patch.object(retention, "change_log_of", return_value=log):
            result = await leave(world, now, gid, "--wait")
        assert result.exit_code == 0 and (LOSS in result.stderr) == bool(size_bytes)


@with_nodes(slots=(2, 2, 2))
async def test_the_advised_commands_undo_both_effects_after_the_wait(world):
    console = Console(world)
    await retain(world, b"a/")
    clerk, since, gid = world.clerk(), await passed_time(world), (await world.config()).lookup(b"a/").gid
    await clerk.put("a/1", "1")
    result = await leave(world, since, gid, "--wait")
    assert result.exit_code == 0 and LOSS in result.stderr and "planner stops adding groups" in result.stderr
    _, join, pause, resume, _, grow = NAMED.findall(result.stderr)[:6]

    assert (await console.type(*pause.split())).exit_code == 0
    await asyncio.sleep(1.5 * retention.NODE_OPTIONS.departed_seconds)
    assert (await console.type(*join.split(), "--wait")).exit_code == 0
    assert (await console.type(*resume.split())).exit_code == 0
    assert not world.table.settings.is_paused
    await asyncio.sleep(1.5 * retention.NODE_OPTIONS.departed_seconds)
    assert await listed(clerk, "a/", since) == [(b"a/1", None, b"1")]
    assert (await console.type(*grow.split())).exit_code == 0
    assert not world.table.settings.HasField("groups")


@pytest.mark.parametrize("lost", [1, 2])
def test_a_leave_warns_only_if_a_target_has_no_leader(lost):
    @in_world(groups=(1, 2), controllers=1, shards=2, preflight=True)
    async def scenario(world):
        await world.settle()
        for process in world.of(1)[:lost]:
            world.kill(process)
        await asyncio.sleep(5)
        result = await Console(world).type("admin", "leave", "2")
        assert result.exit_code == 0 and (TARGET_IS_DOWN in result.stderr) == (lost == 2), result.output

    scenario()


@with_nodes(slots=(2, 2, 2), preflight=True)
async def test_a_leave_on_nodes_warns_of_a_target_that_is_down(world):
    await world.settle()
    if not any(shard.gid == 2 for shard in (await world.config()).in_order):
        await world.move((await world.config()).in_order[0].id, 2)
        await world.settle()
    for replica in world.running(1)[:2]:
        world.lose_directory(world.node_of(replica), replica.replica)
    await asyncio.sleep(5)
    result = await Console(world).type("admin", "leave", "2")
    assert result.exit_code == 0 and TARGET_IS_DOWN in result.stderr, result.output
    assert "planner stops adding groups" in result.stderr
