"""Tests what `rebuild-map` waits for, and that it never waits for something that cannot happen."""

import asyncio
import json
from unittest import mock

import pytest

from shardkv.shardctrler.client import ControllerClient
from shardkv_ops.cli.shard_map.rebuild_preview import READY_SECONDS
from tests.cluster.sharded_data import all_there, fill, shards_of
from tests.sim.faults.disasters import Operator, Survivor
from tests.sim.loop import world_time
from tests.sim.processes import CONTROLLER
from tests.sim.workloads.console import Console
from tests.sim.world import in_world

pytestmark = pytest.mark.costly
two_groups = in_world(controllers=1, replicas=1, shards=2)


async def rebuild(world, *options):
    return await Console(world).type("admin", "rebuild-map", *options)


@two_groups
async def test_one_command_waits_for_the_groups_to_report_and_to_start(world):
    values = await fill(world)
    world.kill(late := world.of(2)[0])
    await world.lose_group(CONTROLLER)

    async def start_later():
        await asyncio.sleep(READY_SECONDS - 10)
        await world.start(late)

    done, _ = await asyncio.gather(rebuild(world, "--yes"), start_later())
    assert not done.exit_code and "the map is rebuilt" in done.stdout, done.output
    assert "waiting: groups are still reporting to this controller\n" in done.stderr
    await all_there(world, values)


@pytest.mark.parametrize(("options", "seconds"), [((), READY_SECONDS), (("--timeout", "5"), 5)])
@two_groups
async def test_the_wait_ends_with_the_last_refusal(world, *, options, seconds):
    world.kill(world.of(2)[0])
    await Survivor(world, CONTROLLER).recover()
    began = world_time()
    done = await rebuild(world, "--yes", "-o", "json", *options)
    assert seconds - 1 < world_time() - began < seconds + 3
    assert done.exit_code == 1 and json.loads(done.stdout)["error"]["kind"] == "UnknownShard"
    assert "waiting: no group that replies has the keys" in done.stderr


@two_groups
async def test_a_group_registers_a_join_again_if_the_recovery_has_lost_only_the_registration(world):
    values = await fill(world)
    await world.leave(2)
    await world.settle()
    world.kill(group := world.of(2)[0])
    await world.join(2)
    await world.split((await shards_of(world, 2))[0], b"zz", force=True)
    survivor = Survivor(world, CONTROLLER)
    await world.start(group)
    ownership = group.group.machine.ownership
    while ownership.joins[0] == ownership.joins[1]:
        await asyncio.sleep(0.0001)
    survivor.lose_others()
    assert ownership.config_num < ownership.joins[1]
    await survivor.recover()
    done = await rebuild(world, "--yes")
    assert not done.exit_code, done.output
    await world.settle()
    await all_there(world, values)


@two_groups
async def test_a_group_that_runs_on_empty_disks_does_not_keep_the_map_in_doubt(world):
    await world.lose_group(2)
    await Survivor(world, CONTROLLER).recover()
    assert "--data-is-lost" in (await rebuild(world, "--yes", "--timeout", "5")).stderr
    done = await rebuild(world, "--yes", "--data-is-lost")
    assert not done.exit_code, done.output
    await all_there(world, await fill(world))


@two_groups
async def test_a_group_that_left_before_an_earlier_rebuild_does_not_keep_the_map_in_doubt(world):
    values = await fill(world)
    await world.leave(2)
    await world.settle()
    world.kill(departed := world.of(2)[0])
    for _ in range(2):
        await Survivor(world, CONTROLLER).recover()
        done = await rebuild(world, "--yes")
        assert not done.exit_code, done.output
        await all_there(world, values)
        if departed.server is None:
            await world.start(departed)


@two_groups
async def test_status_advises_a_repair_if_a_silent_group_had_learned_a_move_that_was_lost(world):
    values = await fill(world)
    await world.move((await shards_of(world, 2))[0], 1)
    await world.settle()
    survivor = Survivor(world, CONTROLLER)
    world.kill(source := world.of(1)[0])
    await world.move(1, 2)
    await asyncio.sleep(1)
    world.kill(target := world.of(2)[0])
    await survivor.recover()
    await world.start(source)
    assert not (await rebuild(world, "--yes")).exit_code
    await world.start(target)
    operator = Operator(world)
    await operator.repair()
    assert not any("LOST" in text for text in operator.transcript), operator.transcript
    await all_there(world, values)


@two_groups
async def test_a_confirmed_loss_does_not_wait_for_the_first_group_to_give_up_the_others(world):
    values = await fill(world)
    for gid in (1, 2):
        world.kill(world.of(gid)[0])
    await Survivor(world, CONTROLLER).recover()

    async def start_one_by_one():
        for gid in (1, 2):
            await asyncio.sleep(15)
            await world.start(world.of(gid)[0])

    done, _ = await asyncio.gather(rebuild(world, "--yes", "--data-is-lost"), start_one_by_one())
    assert done.exit_code == 1, done.output
    assert not (await rebuild(world, "--yes")).exit_code
    await all_there(world, values)


@pytest.mark.parametrize("loses_more", [False, True])
@in_world(groups=(1, 2, 3), controllers=1, replicas=1, shards=3)
async def test_a_plan_that_has_changed_is_written_only_if_it_loses_no_more(world, *, loses_more):
    world.wipe_group(3)
    await Survivor(world, CONTROLLER).recover()
    await asyncio.sleep(5)
    original, interruptions = ControllerClient.rebuild, [world.of(2)[0]]

    async def interrupted(self, addresses, data_is_lost, confirmed, *arguments):
        if confirmed and interruptions:
            replica = interruptions.pop()
            confirmed = "the digest of an earlier plan"
            if loses_more:
                world.kill(replica)
        return await original(self, addresses, data_is_lost, confirmed, *arguments)

    with mock.patch.object(ControllerClient, "rebuild", interrupted):
        done = await rebuild(world, "--yes", "--data-is-lost")
    assert done.exit_code == int(loses_more), done.output
    assert ("the plan has changed" in done.stderr.splitlines()[-1]) or not loses_more
    assert world.of(CONTROLLER)[0].controller.machine.in_doubt == loses_more


@two_groups
async def test_a_preview_does_not_wait_for_a_group_that_is_down(world):
    world.kill(world.of(2)[0])
    await Survivor(world, CONTROLLER).recover()
    began = world_time()
    done = await rebuild(world)
    assert done.exit_code == 1 and "no group that replies has the keys" in done.stderr
    assert world_time() - began < 10
