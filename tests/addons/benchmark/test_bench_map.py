"""`bench` records each change of the shard map in words, and when each move ends."""

import asyncio

import pytest

from tests.sim.workloads.administration import administration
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
    admin = administration(world, "bench:1", timeout=10)
    changes, ends = [], []
    follow = admin.follow(
        (await world.config()).num, lambda *change: changes.append(change), lambda _, text: ends.append(text)
    )
    following = asyncio.create_task(follow)
    if not begins_before_the_run:
        await world.move(shard.id, target)
    await asyncio.sleep(20)
    change = f"configuration {before.num + 1}: shard {shard.id} moves from group {shard.gid} to group {target}"
    expected = [] if begins_before_the_run else [(before.num + 1, change)]
    assert (changes, ends) == (expected, [])

    await world.start(source)
    await asyncio.sleep(60)
    following.cancel()
    assert (changes, ends) == (expected, [f"1 move ends: group {target} serves shard {shard.id}"])
