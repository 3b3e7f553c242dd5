"""Tests that joining a group with its old disks, which left before `rebuild-map`, makes no key unavailable.

Such a group still follows the old shard map.
"""

import asyncio

import pytest

from shardkv.shardctrler.server import ControllerServer
from shardkv_ops.admin.errors import Failed
from shardkv_ops.admin.local.startup import check_needs_no_rebuild
from shardkv_ops.observe.diagnosing.ownership import orphaned_pulls
from shardkv_ops.process.cluster_wide.preflight import PreflightChecks
from tests.sim.environment.network import SimDialer
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


KEYS = [bytes([10 + 20 * n]) for n in range(12)]


async def rebuilt_without_group_2(world: World) -> tuple[Console, str]:
    """Returns the console, and the addresses of group 2, which is stopped."""
    console, clerk = Console(world), world.clerk()
    for key in KEYS:
        await clerk.put(key, b"old")
    await world.leave(2)
    await world.settle()
    await asyncio.sleep(5)
    for process in world.of(2):
        world.kill(process)
    await world.lose_group(0)
    await asyncio.sleep(15)
    done = await console.type("admin", "rebuild-map", "--yes")
    assert done.exit_code == 0, done.output
    await world.settle()
    return console, ",".join(process.address for process in world.of(2))


async def start_group_2(world: World) -> None:
    for process in world.of(2):
        await world.start(process)
    await asyncio.sleep(5)


async def check_keys(world: World) -> None:
    clerk = world.clerk()
    for key in KEYS:
        assert await clerk.get(key) == b"old"
        await clerk.put(key, b"old")
    assert await clerk.count() == len(KEYS)


@in_world(groups=(1, 2))
async def test_the_join_is_rejected_until_the_group_has_empty_disks(world: World) -> None:
    console, addresses = await rebuilt_without_group_2(world)
    await start_group_2(world)
    dialer = SimDialer(world.network, "guards:1")
    for process in world.of(0):
        assert isinstance(process.server, ControllerServer)
        process.server.host.preflight = PreflightChecks(process.server, dialer, world.overview).check
    rejected = await console.type("admin", "join", "2", addresses)
    assert rejected.exit_code == 1 and "follows another map" in rejected.output, rejected.output
    assert "may have a shard's only copy, unless `leave` reported" in rejected.output
    await check_keys(world)
    await world.lose_group(2)
    done = await console.type("admin", "join", "2", addresses, "--wait")
    assert done.exit_code == 0, done.output
    await check_keys(world)


@in_world(groups=(1, 2))
async def test_keys_stay_available_if_the_group_starts_only_after_the_join(world: World) -> None:
    console, addresses = await rebuilt_without_group_2(world)
    done = await console.type("admin", "join", "2", addresses)
    assert done.exit_code == 0, done.output
    await start_group_2(world)
    await check_keys(world)
    assert "follows another map" in (await console.type("status")).output
    await world.lose_group(2)
    await world.settle()
    await check_keys(world)


@in_world(groups=(1, 2))
async def test_a_group_that_left_before_a_recovery_of_the_controllers_can_be_stopped(world: World) -> None:
    console = Console(world)
    await world.leave(2)
    await world.settle()
    await asyncio.sleep(5)
    for process in world.of(2) + world.of(0):
        world.kill(process)
    await world.recover(world.of(0)[0])
    await asyncio.sleep(15)
    # Every shard is served even before the rebuild.
    check_needs_no_rebuild(await world.overview(), await world.overview())
    done = await console.type("admin", "rebuild-map", "--yes")
    assert done.exit_code == 0, done.output
    await world.settle()
    await start_group_2(world)
    status = (await console.type("status")).output
    assert "follows another map" in status and "group 2 has left and is no longer needed" in status, status


@in_world(groups=(1, 2))
async def test_a_detached_start_does_not_wait_for_controllers_that_lack_a_move(world: World) -> None:
    await world.settle()
    survivor = world.of(0)[0]
    world.kill(survivor)
    await world.leave(2)
    await world.settle()
    for process in world.of(0)[1:]:
        world.kill(process)
    await world.recover(survivor)
    await asyncio.sleep(15)
    with pytest.raises(Failed, match="shardkv admin rebuild-map"):
        check_needs_no_rebuild(await world.overview(), await world.overview())


@in_world(groups=(1, 2))
async def test_a_detached_start_accepts_a_migration_that_ends_between_two_statuses(world: World) -> None:
    await world.settle()
    for process in world.of(2):
        world.kill(process)
    await world.leave(2)
    await asyncio.sleep(15)
    mixed = await world.overview()
    for _, _, row in mixed.all_shards():
        row.reason = "not_learned"  # The first reply of a source that has just started.
    await start_group_2(world)
    await world.settle()
    mixed.groups[2] = {process.address: process.server.status() for process in world.of(2)}
    assert any(orphaned_pulls(mixed))
    check_needs_no_rebuild(mixed, await world.overview())
