"""`--wait` of a repeated command waits for its moves, and no wait fails because of an unrelated fault."""

import asyncio
import json
import re
from unittest import mock

import pytest

from tests.helpers.refusals import assert_refused
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

pytestmark = pytest.mark.costly

SMALL = {"replicas": 1, "controllers": 1}
SHORT_WAIT = "--wait", "--wait-timeout", "5"


async def shard_of(world, gid):
    return next(shard for shard in (await world.config()).shards() if shard.gid == gid)


def block(world, *gids):
    addresses = [process.address for gid in gids for process in world.of(gid)]
    world.network.blocked_links = {(a, b) for a in addresses for b in addresses if a != b}


async def assert_waits_for_the_network(world, *command):
    waiting = asyncio.ensure_future(Console(world).type("admin", *command, "--wait"))
    await asyncio.sleep(20)
    assert not waiting.done(), waiting.result().output
    world.network.blocked_links = set()
    result = await waiting
    assert result.exit_code == 0 and "every shard serves" in result.stdout, result.output
    assert not (await world.overview()).unserved()


@in_world(groups=(1, 2), shards=2, **SMALL)
async def test_a_repeated_move_waits_until_the_shard_has_arrived(world):
    console, move = Console(world), ("move", str((await shard_of(world, 1)).id), "2")
    block(world, 1, 2)
    assert (await console.type("admin", *move)).exit_code == 0
    assert_refused(await console.type("admin", *move), 1, "does not serve it yet: add --wait")
    await assert_waits_for_the_network(world, *move)
    assert_refused(await console.type("admin", *move), 1, "is already on group 2")


@pytest.mark.parametrize("options", [(), ("--if-new",)])
@in_world(groups=(1,), shards=2, **SMALL)
async def test_a_repeated_join_waits_until_its_shards_have_arrived(world, *, options):
    console, join = Console(world), ("join", "2", *await world.start_group(2))
    block(world, 1, 2)
    assert (await console.type("admin", *join)).exit_code == 0
    for other in join, ("join", "2", "elsewhere:1", "--wait"), (*join, "3", "elsewhere:1", "--wait"):
        assert_refused(await console.type("admin", *other), 1, "group 2 has already joined")
    await assert_waits_for_the_network(world, *join, *options)
    assert_refused(await console.type("admin", *join), 1, "group 2 has already joined")


@in_world(groups=(1, 2), shards=2, **SMALL)
async def test_a_group_that_has_lost_its_disks_cannot_repeat_its_join(world):
    world.wipe_group(2)
    await world.start_all()
    await world.leader(2)
    joined = await Console(world).type("admin", "join", "2", world.of(2)[0].address, *SHORT_WAIT)
    assert_refused(joined, 1, "group 2 has already joined")


@in_world(groups=(1, 2), shards=2, **SMALL)
async def test_a_repeated_leave_waits_even_if_its_moves_are_stuck(world):
    block(world, 1, 2)
    await world.leave(2)
    await assert_waits_for_the_network(world, "leave", "2")


@pytest.mark.parametrize("fault", ["dead", "dead source", "lost disks", "stuck move"])
@in_world(groups=(1, 2, 3, 4), shards=4, **SMALL)
async def test_an_unrelated_fault_fails_no_wait(world, *, fault):
    console, shard = Console(world), await shard_of(world, 1)
    if fault == "stuck move":
        block(world, 3, 4)
    elif fault == "lost disks":
        world.wipe_group(3)
        await world.start_all()
    else:
        world.kill(world.of(3)[0])
    if fault in ("dead source", "stuck move"):
        await world.move((await shard_of(world, 3)).id, 4)
    await asyncio.sleep(15 if fault == "stuck move" else 1)

    moved = await console.type("admin", "move", str(shard.id), "2", *SHORT_WAIT)
    assert moved.exit_code == 0 and "the shards of this command serve" in moved.stdout, moved.output
    assert "a fault holds up 1 unrelated shard;" in moved.stderr
    assert (await world.overview()).shards(2)[shard.id].state == "SERVING"
    key = (shard.start or b" ").decode() + "x"
    commands = [("split", str(shard.id), key), ("merge", str(shard.id))]
    if fault in ("dead", "lost disks"):  # Otherwise group 3 has no shard, and a leave would give it one.
        commands.append(("leave", "1"))
    for command in commands:
        done = await console.type("admin", *command, *SHORT_WAIT, "-o", "json")
        assert done.exit_code == 0 and json.loads(done.stdout)["served"], done.output


@in_world(groups=(1, 2, 3), shards=3, **SMALL)
async def test_a_dead_group_fails_the_waits_that_concern_it(world):
    console, shard = Console(world), await shard_of(world, 1)
    world.kill(world.of(3)[0])
    move = "move", str(shard.id), "3"
    # The leave moves nothing itself, but group 1 has the only data of the shard.
    for command in move, move, ("leave", "1"), ("leave", "1"), ("rebalance",):
        done = await console.type("admin", *command, *SHORT_WAIT)
        assert_refused(done, 3, "not every shard serves")
        assert "`shardkv admin status` shows which" in done.stderr


@mock.patch("shardkv_ops.cli.shared.progress.CHANGED_SECONDS", 0)  # This interval is on the real clock.
@in_world(groups=(1, 2, 3), shards=3, replicas=3, controllers=1)
async def test_a_wait_includes_a_running_move_whose_percentage_survives_a_new_leader(world):
    console, large, empty = Console(world), await shard_of(world, 1), await shard_of(world, 3)
    clerk = world.clerk()
    async with clerk.batch() as batch:
        for number in range(400):
            batch.put(large.start + b" %03d" % number, bytes(10_000))
    assert (await console.type("admin", "move-rate", "0.2")).exit_code == 0
    await world.move(large.id, 2)
    waiting = asyncio.ensure_future(console.type("admin", "move", str(empty.id), "1", "--wait"))
    await asyncio.sleep(10)
    assert not waiting.done()
    await world.restart(await world.leader(2))
    result = await waiting
    assert result.exit_code == 0 and not (await world.overview()).unserved()
    shown = [int(each) for each in re.findall(r"keys, (\d+) % copied", result.stderr)]
    assert shown == sorted(shown) and len(set(shown)) > 3, result.stderr


@in_world(groups=(1, 2, 3, 4), shards=4, replicas=1, controllers=1)
async def test_a_wait_outlasts_a_brief_fault_of_a_running_move_beside_a_dead_group(world):
    console, large, empty = Console(world), await shard_of(world, 1), await shard_of(world, 3)
    dead = await shard_of(world, 4)
    async with world.clerk().batch() as batch:
        for number in range(400):
            batch.put(large.start + b" %03d" % number, bytes(10_000))
    assert (await console.type("admin", "move-rate", "0.2")).exit_code == 0
    world.kill(world.of(4)[0])
    await world.move(large.id, 2)
    waiting = asyncio.ensure_future(console.type("admin", "move", str(empty.id), "1", "--wait"))
    await asyncio.sleep(8)
    await world.crash(world.of(2)[0])
    await asyncio.sleep(2.5)
    await world.start(world.of(2)[0])
    result = await waiting
    assert result.exit_code == 0 and "a fault holds up 1 unrelated shard;" in result.stderr
    assert [shard.id for shard in (await world.overview()).unserved()] == [dead.id]
