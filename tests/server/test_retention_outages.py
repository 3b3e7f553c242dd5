"""Retained changes when a group is unreachable, or has joined below the level that has a change log."""

import asyncio
from unittest import mock

import pytest

from shardkv.client.watches.manager import OPTIONS
from shardkv.server.migration.tasks import LeaderTasks
from shardkv_ops.admin.data.retention import describe_change_logs
from shardkv_ops.admin.members.levels import raise_levels
from shardkv_ops.admin.session import Session
from tests.server.feature_levels import supporting
from tests.server.retained_changes import machines, restart_without_buffers, retain, synced_token
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


@pytest.mark.parametrize("is_silent", [False, True])
@in_world(controllers=1, shards=1)
async def test_a_watch_that_may_not_reset_waits_for_an_unreachable_group(
    world: World, *, is_silent: bool
) -> None:
    await retain(world, b"a/")
    clerk, shard = world.clerk(), (await world.config()).lookup(b"a/")
    token, source = await synced_token(clerk, "a/"), world.of(shard.gid)
    await clerk.put("a/1", "at the source")
    await world.move(shard.id, 3 - shard.gid)  # A watch that may reset would list the new owner's keys.
    await world.settle()
    await clerk.put("a/1", "at the target")
    consumer = world.clerk()
    if is_silent:
        world.network.partition([each.address for each in source], list(world.clerk_hosts))
    else:
        for process in source:
            await world.crash(process)
    async with consumer.watch("a/", after=token, reset=False) as watch:
        first = asyncio.create_task(watch.next())
        await asyncio.sleep(9 * OPTIONS.give_up_seconds)
        assert not first.done()
        world.network.heal()
        for process in () if is_silent else source:
            await world.start(process)
        events = [await asyncio.wait_for(first, 60), await watch.next(60)]
        await clerk.put("a/1", "afterwards")
        events.append(await watch.next(60))
    assert [event.value for event in events] == [b"at the source", b"at the target", b"afterwards"]


async def run_raise_level(world: World) -> None:
    """Run the work of `shardkv admin raise-level` on the simulated network."""
    session = Session(tuple(world.controllers), world._dialer)
    session.controller = world.controller
    await raise_levels(session, (), timeout=10)


async def join_and_ignore_the_rule(world: World) -> None:
    await retain(world, b"a/")
    with supporting(5):
        await world.join(2)
        await asyncio.sleep(15)
    assert {(machine.level, machine.change_log.is_on) for machine in machines(world, 2)} == {(5, False)}


@in_world(groups=(1,), controllers=1, shards=1)
async def test_a_group_that_has_joined_below_level_6_gets_the_rule_at_the_minimum_level(world: World) -> None:
    await join_and_ignore_the_rule(world)
    await restart_without_buffers(world)
    await asyncio.sleep(5)
    assert describe_change_logs(await world.overview())[1].startswith("group 2 retains 0.0 MB")

    clerk = world.clerk()
    await world.move((await world.config()).lookup(b"a/").id, 2)
    await world.settle()
    token = await synced_token(clerk, "a/")
    await clerk.put("a/1", "retained")
    await restart_without_buffers(world)
    async with clerk.watch("a/", after=token, reset=False) as watch:
        assert (await watch.next(60)).value == b"retained"


@in_world(groups=(1,), controllers=1, shards=1)
async def test_the_command_repeats_the_rule_if_the_leader_has_not(world: World) -> None:
    await join_and_ignore_the_rule(world)
    with mock.patch.object(LeaderTasks, "_repeat_ignored_rule", side_effect=asyncio.Event().wait):
        await restart_without_buffers(world)
        await asyncio.sleep(5)
        assert "run `shardkv admin raise-level`" in describe_change_logs(await world.overview())[1]
        await run_raise_level(world)
        await asyncio.sleep(2)
    assert describe_change_logs(await world.overview())[1].startswith("group 2 retains 0.0 MB")
