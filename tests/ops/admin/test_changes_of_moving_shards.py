"""`admin split` and `admin merge` wait for a moving shard, or refuse in time and name the move."""

import asyncio
import json

import pytest

from tests.sim.loop import world_time
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

CHANGES = ["split 1 1/3", "merge 1 2", "merge 1"]
two_groups = in_world(groups=(1, 2), replicas=1, controllers=1, shards=2, preflight=True)


async def admin(world, line):
    return await Console(world).type("admin", *line.split())


async def start_slow_move(world, shard=1, gid=2):
    """Start a move that takes about 25 s."""
    await world.settle()
    await world.wait_for_levels()
    prefix = (await world.config()).by_id[shard].start + b"1/"
    async with world.clerk().batch() as batch:
        for number in range(60):
            batch.put(prefix + b"%d" % number, bytes(50_000))
    assert (await admin(world, "move-rate 0.1")).exit_code == 0
    return await world.move(shard, gid)


@pytest.mark.parametrize(("change", "shard"), [*((change, 1) for change in CHANGES), ("merge 1", 2)])
@two_groups
async def test_with_wait_the_change_follows_the_move(world, *, change, shard):
    num = await start_slow_move(world, shard, 3 - shard)
    done = await admin(world, f"{change} --wait")
    assert done.exit_code == 0 and f"shard {shard} is moving" in done.stderr, done.output
    assert f"configuration {num + 1}, every shard serves" in done.stdout


@pytest.mark.parametrize(
    ("change", "timeout"), [(CHANGES[0], 10), (CHANGES[1], 10), (CHANGES[1], 0.3), (CHANGES[1], 20)]
)
@two_groups
async def test_without_wait_the_command_names_the_move_in_time_and_changes_nothing(world, *, change, timeout):
    num, began = await start_slow_move(world), world_time()
    done = await admin(world, f"{change} --timeout {timeout} -o json")
    assert timeout - 2 < world_time() - began < timeout
    error = json.loads(done.stdout)["error"]
    assert (done.exit_code, error["kind"]) == (1, "Moving")
    assert "shard 1 is still on its way to group 2" in error["message"] and "--wait" in error["message"]
    assert "controller" not in error["message"] and "come back" not in error["message"]
    await world.settle()
    await asyncio.sleep(10)
    assert (await world.config()).num == num


@two_groups
async def test_a_move_that_ends_within_the_timeout_needs_no_wait(world):
    await start_slow_move(world)
    assert (await admin(world, "merge 1 2 --timeout 100")).exit_code == 0


@two_groups
async def test_a_wait_that_ends_before_the_move_changes_nothing(world):
    num = await start_slow_move(world)
    clock = asyncio.get_running_loop().time
    began_at = clock()
    done = await admin(world, "merge 1 2 --wait --wait-timeout 2")
    assert 2 <= clock() - began_at < 3
    assert done.exit_code == 3 and "the merge is not made" in done.stderr, done.output
    await world.settle()
    assert (await world.config()).num == num


@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=3, preflight=True)
async def test_the_change_does_not_wait_for_the_move_of_another_shard(world):
    num = await start_slow_move(world)
    async with world.clerk().batch() as batch:
        for number in range(100):
            batch.put(b"\xff%d" % number, bytes(50_000))
    await world.move(3, 1)
    merging = asyncio.ensure_future(admin(world, "merge 1 2 --wait"))
    while (await world.config()).num < num + 2 and not merging.done():
        await asyncio.sleep(1)
    is_migrating = (await world.overview()).is_migrating()
    assert (await merging).exit_code == 0 and is_migrating


@two_groups
async def test_another_refusal_is_reported_at_once_and_without_advice_to_wait(world):
    await start_slow_move(world)
    for options in ("", "--wait"):
        began = world_time()
        done = await admin(world, f"merge 9 {options} -o json")
        assert done.exit_code == 1 and "--wait" not in json.loads(done.stdout)["error"]["message"]
        assert world_time() - began < 2


@pytest.mark.parametrize("change", ["merge 1 2", "merge 1"])
@pytest.mark.parametrize("shard", [1, 2])
@two_groups
async def test_a_merge_is_refused_at_once_if_either_shard_moves_to_a_group_that_is_down(
    world, *, change, shard
):
    target = 3 - shard
    await start_slow_move(world, shard, target)
    world.kill(world.of(target)[0])
    await asyncio.sleep(5)
    began = world_time()
    done = await admin(world, f"{change} --wait")
    assert done.exit_code == 1 and world_time() - began < 15
    assert f"shard {shard} " in done.stderr and "With --force" in done.stderr


@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=3, preflight=True)
async def test_a_neighbour_in_another_group_is_no_reason_to_advise_force(world):
    await start_slow_move(world, 2, 3)
    world.kill(world.of(3)[0])
    await asyncio.sleep(5)
    done = await admin(world, "merge 1 2 --wait")
    assert done.exit_code == 1 and "--force" not in done.stderr
