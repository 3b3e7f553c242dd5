"""A recovery takes every group that holds data into account, even if that is silent or has left the map.

Group `n` begins with shard `n`. `KEY` is in shard 1.
"""

import asyncio
import json

import pytest

from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.wire.status import START_SECONDS
from tests.helpers.runners import run_with
from tests.sim import loop
from tests.sim.faults.disasters import Operator, Survivor
from tests.sim.processes import CONTROLLER, Settings
from tests.sim.world import World

KEY = b"1/key"


def simulate(scenario):
    async def main():
        world = World(1, Settings(controllers=1, replicas=1, shards=3))
        await world.start_all()
        await world.join(1, 2, 3)
        await world.settle()
        await world.wait_for_levels()
        await world.clerk().put(KEY, b"old")
        await scenario(world)
        await world.close()

    loop.run(main(), 1000)


async def admin(world, line, status=0):
    done = await Operator(world).type("admin", *line.split())
    assert done.exit_code == status, done.output
    return done.output


async def problems(world):
    """The texts of `status`, by kind."""
    done = await Operator(world).type("status", "-o", "json")
    return {each["kind"]: each["text"] for each in json.loads(done.stdout)["health"]["problems"]}


@pytest.mark.parametrize("is_lost", [False, True])
@run_with(simulate)
async def test_status_names_the_silent_group_that_keeps_a_recovered_one_closed(world, *, is_lost):
    survivors = [Survivor(world, gid) for gid in (CONTROLLER, 1)]
    world.kill(world.of(2)[0])
    for survivor in survivors:
        await survivor.recover()
    await asyncio.sleep(START_SECONDS + 15)
    found = await problems(world)
    assert "serv" not in found["map_in_doubt"]
    assert "waits for group 2. Start" in found["recovering"] and "-lost" not in found["recovering"]
    assert "`shardkv admin rebuild-map --data-is-lost`" in found["silent_group"]
    if is_lost:
        world.wipe_group(2)
        await admin(world, "rebuild-map --data-is-lost --yes")
    else:
        await world.start(world.of(2)[0])
        await asyncio.sleep(3)
        assert (await problems(world))["recovering"].endswith("until the map is rebuilt")
        await admin(world, "rebuild-map --yes")
    assert await world.clerk().get(KEY) == b"old"


async def slow_down_migrations(world):
    async with world.clerk().batch() as batch:
        for number in range(60):
            batch.put(b"1/%02d" % number, bytes(100_000))
    await world.controller.admin(ctl.AdminRequest(set_move_rate={"bytes_per_second": 100_000}), 10.0)


@run_with(simulate)
async def test_a_rebuilt_map_has_the_last_addresses_of_a_silent_leaving_group(world):
    await slow_down_migrations(world)
    await world.leave(1)
    old, new = world.of(1)[0], world.add_member(1)
    await world.start(new)
    await admin(world, f"member replace 1 {old.replica} {new.replica}={new.address}")
    await asyncio.sleep(1)
    world.kill(old)
    world.kill(new)
    await Survivor(world, CONTROLLER).recover()
    await admin(world, "rebuild-map --data-is-lost --yes")
    assert (await world.config()).groups[1].addresses == (new.address,)


@pytest.mark.parametrize("target", [1, 2])
@run_with(simulate)
async def test_a_recovered_group_finds_a_newer_copy_at_a_leaving_group(world, *, target):
    """The leaving group is a source either of the recovered group, or only of another one."""
    survivor = Survivor(world, 1)
    for gid in (2, 3):
        await world.move(1, gid)
        await world.settle()
    await world.clerk().put(KEY, b"new")
    await slow_down_migrations(world)
    survivor.lose_others()
    await world.move(1, target)
    await world.leave(3, force=True)
    await survivor.recover()
    await asyncio.sleep(5)
    assert not await problems(world)
    assert await world.clerk().get(KEY) == b"new"


@run_with(simulate)
async def test_status_names_the_silent_group_that_may_have_the_newest_copy(world):
    survivor = Survivor(world, 1)
    for gid in (2, 3):
        await world.move(1, gid)
        await world.settle()
    await world.clerk().put(KEY, b"new")
    survivor.lose_others()
    world.kill(world.of(3)[0])
    await world.leave(3, force=True)
    await survivor.recover()
    await asyncio.sleep(START_SECONDS + 10)
    advice = (await problems(world))["lost_shard"]
    assert advice.index("It waits for group 3. Start") < advice.index("--data-is-lost")
    await world.start(world.of(3)[0])
    await asyncio.sleep(10)
    assert not await problems(world)
    assert await world.clerk().get(KEY) == b"new"
