"""A group that has left keeps serving its retained changes, and is needed until they have expired."""

import asyncio
import json

import pytest

from shardkv import ChangesLost, DeadlineExceeded
from shardkv_ops.admin.local.startup import reasons_to_keep
from shardkv_ops.admin.session import Session
from shardkv_ops.planning.options import OPTIONS as NODE_OPTIONS
from tests.server.retained_changes import listed, passed_time, restart_without_buffers, retain, synced_token
from tests.sim.nodes.node_world import with_nodes
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

NEEDED = "is still needed for its retained changes until"
CHANGE = (b"a/1", None, b"1")


async def write_and_leave(world, minutes=60):
    """Returns a time before the write, the group that has made it, and the output of its leave."""
    await retain(world, b"a/", minutes=minutes)
    since, gid = await passed_time(world), (await world.config()).lookup(b"a/").gid
    await world.clerk().put("a/1", "1")
    return since, gid, await leave(world, gid)


async def leave(world, gid):
    result = await Console(world).type("admin", "leave", str(gid), "--wait")
    assert result.exit_code == 0, result.output
    return result.stdout


async def reason_to_keep(world, gid):
    """Return why `down --group` refuses."""
    session = Session(tuple(world.controllers), world._dialer)
    session.controller = world.controller
    return (await reasons_to_keep(session, [gid], 10))[gid]


@in_world(groups=(1, 2, 3), controllers=1, shards=1)
async def test_history_watches_and_undo_read_the_logs_of_groups_that_have_left(world):
    await retain(world, b"a/")
    since, token = await passed_time(world), await synced_token(world.clerk(), "a/")
    for value in "1", "2":
        await world.clerk().put("a/1", value)
        gid = (await world.config()).lookup(b"a/").gid
        assert NEEDED in await leave(world, gid)
    await world.clerk().put("a/1", "3")
    await restart_without_buffers(world)
    world.kill(await world.leader(gid))

    assert [value for _, _, value in await listed(world.clerk(), "a/", since)] == [b"1", b"2", b"3"]
    async with world.clerk().watch("a/", after=token) as events:
        assert [(await events.next(60)).value for _ in range(3)] == [b"1", b"2", b"3"]
    await world.clerk().undo("a/", since=since)
    assert await world.clerk().get("a/1") is None


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=1)
async def test_a_group_can_be_stopped_once_its_changes_have_expired(world):
    since, gid, output = await write_and_leave(world, minutes=3)
    assert NEEDED in output
    await asyncio.sleep(160)
    assert NEEDED in await reason_to_keep(world, gid)
    left = json.loads((await Console(world).type("status", "-o", "json")).stdout)["left"][str(gid)]
    assert not left["can_stop"] and left["retained_until_ms"] / 1000 == pytest.approx(since + 180, abs=10)
    assert await listed(world.clerk(), "a/", since) == [CHANGE]
    await asyncio.sleep(30)
    assert not await reason_to_keep(world, gid)


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=1)
async def test_clearing_the_rule_releases_the_group(world):
    _, gid, _ = await write_and_leave(world)
    await retain(world)
    assert not await reason_to_keep(world, gid)


@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=3)
async def test_only_a_group_that_had_retained_keys_is_needed(world):
    await retain(world, b"a/")
    since, holder = await passed_time(world), (await world.config()).lookup(b"a/").gid
    assert "can be stopped" in await leave(world, min({1, 2, 3} - {holder}))
    assert NEEDED in await leave(world, holder), "only its log shows that nothing has changed"
    assert await listed(world.clerk(), "a/", since) == []


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=1)
async def test_a_timeout_that_ends_the_search_for_the_group_names_it(world):
    since, gid, _ = await write_and_leave(world)
    clerk = world.clerk()
    world.network.isolate(world.host_of(clerk).name, [process.address for process in world.of(gid)])
    with pytest.raises(DeadlineExceeded, match=f"group {gid} has left.*a longer timeout"):
        await listed(clerk, "a/", since, timeout=1)


@pytest.mark.parametrize("restarts_empty", [False, True])
@in_world(groups=(1, 2), replicas=1, controllers=1, shards=1)
async def test_readers_learn_of_the_gap_if_the_group_is_gone_nevertheless(world, *, restarts_empty):
    since, gid, _ = await write_and_leave(world)
    if restarts_empty:
        await world.lose_group(gid)
        await world.leader(gid)
    else:
        world.kill(*world.of(gid))
    with pytest.raises(ChangesLost, match="only from"):
        await listed(world.clerk(), "a/", since)
    assert await listed(world.clerk(), "a/", since, allow_gaps=True) == []


@with_nodes(slots=(2, 2, 2))
async def test_the_planner_keeps_the_group_until_its_changes_have_expired(world):
    since, gid, output = await write_and_leave(world, minutes=3)
    assert NEEDED in output and NODE_OPTIONS.departed_seconds < 120
    await asyncio.sleep(150)
    assert len(world.running(gid)) == 3
    assert any("retained changes until" in line for line in (await world.listing()).waits)
    assert await listed(world.clerk(), "a/", since) == [CHANGE]
    await world.until(lambda: not world.running(gid))
