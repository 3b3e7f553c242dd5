"""Fencing tokens keep growing when the newest ones are lost with a group, or are unknown to a backup."""

import asyncio

import pytest

from shardkv_addons.backup.restoring.cluster_writer import locked_cluster
from tests.helpers.cases import cases
from tests.sim.environment.network import SimDialer
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world


async def next_token(world: World, key: bytes) -> int:
    async with world.clerk().lock(key) as lock:
        return lock.fence


async def token_after_a_recovery(world: World, gid: int) -> tuple[bytes, int]:
    """A key of the group, and its token, which is far above those of the other groups."""
    for process in world.processes.values():
        process.skew_ms = 0
    key = next(shard.start for shard in (await world.config()).shards() if shard.gid == gid) + b"lock"
    await world.recover(world.of(gid)[0])
    return key, await next_token(world, key)


@pytest.mark.costly
@pytest.mark.parametrize("is_map_lost", cases([False, True], fast=1))
@in_world(groups=(1, 2))
async def test_the_shards_of_a_lost_group_continue_above_its_tokens(world: World, *, is_map_lost: bool) -> None:
    key, before = await token_after_a_recovery(world, 2)
    world.wipe_group(2)
    if is_map_lost:
        await world.lose_group(0)
    await asyncio.sleep(15)
    command = ("rebuild-map",) if is_map_lost else ("leave", "2")
    done = await Console(world).type("admin", *command, "--data-is-lost", "--yes")
    assert done.exit_code == 0, done.output
    await world.settle()
    assert await next_token(world, key) > before


@pytest.mark.costly
@in_world(groups=(1, 2))
async def test_a_backup_without_tokens_is_restored_above_all_earlier_ones(world: World) -> None:
    _, before = await token_after_a_recovery(world, 2)
    await asyncio.sleep(15)
    async with locked_cluster(world.controller, SimDialer(world.network, "restore:1"), "backup") as run:
        assert not run.max_fencing_token
    for shard in (await world.config()).shards():
        assert await next_token(world, shard.start + b"lock") > before
