"""`bench` records each change of the shard map in words, and when each move ends."""

import asyncio
from random import Random

import pytest

from shardkv.shardctrler.client import ControllerClient
from shardkv_ops.admin.shard_map.following import MapFollower
from shardkv_addons.benchmark.results import SeenConfig
from shardkv_ops.admin.session import Session
from tests.sim.environment.network import SimDialer
from tests.sim.world import in_world

two_groups = in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)


@pytest.mark.costly
@two_groups
async def test_a_move_ends_when_its_target_serves_the_shard(world):
    await check_a_move_from_a_dead_source(world, begins_before_the_run=False)


@pytest.mark.costly
@two_groups
async def test_the_end_of_a_move_that_began_before_the_run_is_recorded(world):
    await check_a_move_from_a_dead_source(world, begins_before_the_run=True)


async def check_a_move_from_a_dead_source(world, begins_before_the_run):
    await world.clerk().put("1", "moves")
    before = await world.config()
    shard, source = before.lookup(b"1"), world.of(before.lookup(b"1").gid)[0]
    target = 3 - shard.gid
    world.kill(source)
    if begins_before_the_run:
        await world.move(shard.id, target)
        await asyncio.sleep(5)
    dialer = SimDialer(world.network, "bench:1")
    session = Session(tuple(world.controllers), dialer)
    session.controller = ControllerClient(world.controllers, dialer, Random(1))
    configs, events = [SeenConfig(0.0, (await world.config()).num)], []
    following = asyncio.create_task(MapFollower(session, configs, events).run())
    if not begins_before_the_run:
        await world.move(shard.id, target)
    await asyncio.sleep(20)
    change = f"configuration {before.num + 1}: shard {shard.id} moves from group {shard.gid} to group {target}"
    assert [event.text for event in events] == ([] if begins_before_the_run else [change])

    events.clear()
    await world.start(source)
    await asyncio.sleep(60)
    following.cancel()
    assert [event[1:] for event in events] == [(f"1 move ends: group {target} serves shard {shard.id}", True)]
    assert configs[-1].num == before.num + 1
