"""Tests giving up a group that has lost all its disks: its shards start empty elsewhere, and nothing else
changes.
"""

import asyncio
from unittest import mock

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.recovery.foreign_groups import fetch_holdings
from shardkv.state.ownership import State
from shardkv.wire.calls import Code, HandshakeFailed, Unreachable, reject
from shardkv_ops.observe.diagnosing.diagnosis import problems
from shardkv_ops.observe.symptoms.replica_problems import ProblemKind
from tests.cluster.sharded_data import KEYS, all_there, fill, shards_of
from tests.doubles import dialer_double
from tests.helpers.cases import cases
from tests.helpers.waiting import eventually
from tests.server.migration.migrations import freeze, state_at
from tests.sim.faults.disasters import Operator
from tests.sim.faults.lost_data import give_up
from tests.sim.world import World, in_world


@pytest.mark.costly
@pytest.mark.parametrize("has_left", cases([False, True], fast=1))
@pytest.mark.parametrize("starts_again", cases([False, True], fast=1))
@in_world(groups=(1, 2, 3))
async def test_the_shards_of_a_lost_group_begin_empty_and_all_others_stay(
    world: World, *, has_left: bool, starts_again: bool
) -> None:
    values = await fill(world)
    before = await world.config()
    world.wipe_group(2)
    if starts_again:
        await world.lose_group(2)
    if has_left:  # An operator would try this first. The other groups then poll the lost one forever.
        await world.leave(2)
        await asyncio.sleep(1.0)
    assert not any(each.server.status().has_lost_groups for each in world.of(0))
    lines = await give_up(world, 2)
    assert any(each.server.status().has_lost_groups for each in world.of(0))
    lost = [shard for shard in before.shards() if shard.gid == 2]
    assert lost and len(lines) == len(lost) and all("is LOST, and begins empty" in line for line in lines)
    await world.settle()
    clerk = world.clerk()
    for key in KEYS:
        is_lost = before.lookup(key).gid == 2
        assert await clerk.get(key) == (None if is_lost else values[key])
        await clerk.put(key, values[key])
    await world.start_all()
    await world.join(2)
    await world.settle()
    assert await shards_of(world, 2)
    await all_there(world, values)


@pytest.mark.costly
@in_world(groups=(1, 2, 3))
async def test_data_that_is_left_anywhere_is_not_given_up(world: World) -> None:
    values = await fill(world)
    one, *others = world.of(2)
    for process in others:
        world.kill(process)
        process.disk.wipe()
    await asyncio.sleep(3.0)
    shown = await world.controller.rebuild((), True, "", 10.0, [2])
    assert "a replica still has the data" in shown["refused"], "one replica without a majority is enough"
    await world.restart(one)
    shown = await world.controller.rebuild((), True, "", 10.0, [2])
    assert f"{one.address} has a log that it cannot use alone" in shown["refused"], (
        "its state is only in the log"
    )
    await world.crash(one)
    for process in world.of(3):
        await world.crash(process)
    shown = await world.controller.rebuild((), True, "", 10.0, [2])
    assert "group 3 may still have some of the keys" in shown["refused"]
    for process in world.of(3):
        await world.start(process)
    await world.start(one)
    await world.recover(one)
    await all_there(world, values)


@pytest.mark.costly
@in_world(groups=(1, 2, 3), replicas=1, controllers=1)
async def test_the_advice_covers_a_group_that_was_drained_and_stopped_with_its_disks(world: World) -> None:
    await fill(world)
    await world.leave(3)
    await world.settle()
    await asyncio.sleep(3.0)  # The group deletes its copies meanwhile.
    world.kill(world.of(3)[0])
    world.wipe_group(2)
    refusal = (await world.controller.rebuild((), True, "", 10.0, [2]))["refused"]
    assert "had reported it as no longer needed, run `shardkv admin leave 2 3 --data-is-lost`" in refusal
    shown = await world.controller.rebuild((), True, "", 10.0, [2, 3])
    assert "done" in await world.controller.rebuild((), True, shown["plan"], 10.0, [2, 3])
    await world.settle()
    assert set((await world.config()).groups) == {1}


@pytest.mark.costly
@in_world(groups=(1, 2))
async def test_replicas_that_start_empty_do_not_cause_the_loss_of_the_last_intact_disk(
    world: World,
) -> None:
    """They form a new group under the old ID, and giving that group up would lose the data on the last disk."""
    values = await fill(world)
    one, *others = world.of(2)
    for process in world.of(2):
        world.kill(process)
    world.invariants.forget(2)
    for process in others:
        process.disk.wipe()
        await world.start(process)
    await asyncio.sleep(3.0)
    assert ProblemKind.LOST_GROUP in {problem.kind for problem in problems(await world.overview())}
    await world.start(one)
    await asyncio.sleep(3.0)
    found = {problem.kind for problem in problems(await world.overview())}
    assert ProblemKind.NO_MAJORITY in found and ProblemKind.LOST_GROUP not in found
    shown = await world.controller.rebuild((), True, "", 10.0, [2])
    assert "let that one continue alone" in shown["refused"]
    await world.recover(one)
    await all_there(world, values)


@pytest.mark.costly
@in_world(groups=(1, 2, 3))
async def test_a_shard_migrating_to_the_lost_group_stays_at_its_source(world: World) -> None:
    values = await fill(world)
    world.wipe_group(2)
    (shard, *_) = await shards_of(world, 1)
    before = await world.config()
    await world.move(shard, 2)
    await asyncio.sleep(1.0)
    lines = await give_up(world, 2)
    assert any(line.startswith(f"shard {shard} ") and "stays at group 1" in line for line in lines), lines
    await world.settle()
    assert shard in await shards_of(world, 1)
    clerk = world.clerk()
    for key in KEYS:
        assert await clerk.get(key) == (None if before.lookup(key).gid == 2 else values[key])


@pytest.mark.costly
@in_world(replicas=1)
async def test_a_shard_that_was_closed_for_the_lost_group_is_served_again(world: World) -> None:
    shard, keys, values = await freeze(world)
    assert state_at(world, 1, shard) == {State.FROZEN}
    world.wipe_group(2)
    world.network.blocked_links = set()
    lines = await give_up(world, 2)
    assert any("Any later write at another group is LOST" in line for line in lines), lines
    await eventually(lambda: state_at(world, 1, shard) == {State.SERVING})
    clerk = world.clerk()
    assert [await clerk.get(key) for key in keys] == [values[key] for key in keys]


@pytest.mark.costly
@in_world(groups=(1, 2), replicas=2, controllers=1, shards=2)
async def test_a_replica_without_any_entry_does_not_prevent_a_loss(world: World) -> None:
    world.wipe_group(2)
    await world.start(world.of(2)[0])  # It has no majority, so its log stays empty.
    await asyncio.sleep(3.0)
    assert "plan" in await world.controller.rebuild((), True, "", 10.0, [2])


@pytest.mark.costly
@in_world(groups=(1, 2, 3, 4), replicas=1, controllers=1, shards=4)
async def test_the_advice_leads_to_one_command_for_several_lost_groups(world: World) -> None:
    for gid in (1, 2, 3):
        world.wipe_group(gid)
    await Operator(world, lost=(1, 2, 3)).repair()
    await all_there(world, await fill(world))


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_a_loss_is_reported_as_rejected_if_the_map_changes_just_before_it(world: World) -> None:
    (shard,) = await shards_of(world, 1)
    world.wipe_group(2)
    shown = await world.controller.rebuild((), True, "", 10.0, [2])
    replica = (await world.leader(0)).controller.replica
    propose = replica.propose

    async def overtaken(payload: bytes) -> bytes:
        if pb.AdminRequest.FromString(payload).HasField("loss"):
            await world.move(shard, 2)
        return await propose(payload)

    replica.propose = overtaken
    result = await world.controller.rebuild((), True, shown["plan"], 10.0, [2])
    assert result["refused"] and "done" not in result and 2 in (await world.config()).groups


NOTE = "the number of groups is now fixed"


@in_world(groups=(1, 2, 3), replicas=1, controllers=1, shards=3)
@mock.patch("shardkv.shardctrler.admin_requests.leave_note", mock.Mock(return_value=NOTE))
@mock.patch("shardkv_ops.planning.service.leave_note", mock.Mock(return_value=NOTE))
async def test_a_leave_and_a_loss_pass_on_the_note_about_the_number_of_groups(world: World) -> None:
    world.wipe_group(2)
    shown = await world.controller.rebuild((), True, "", 10.0, [2])
    done = await world.controller.rebuild((), True, shown["plan"], 10.0, [2])
    assert done["lines"] == [*shown["lines"], NOTE]
    for request, message in (({"leave": {"gids": [3]}}, NOTE), ({"rebalance": {}}, "")):
        assert (await world.controller.change(pb.AdminRequest(**request), 10.0))[1] == message


@pytest.mark.parametrize(
    "rejection", [HandshakeFailed("b:1: wrong secret"), reject(Code.DENIED, "wrong secret")]
)
def test_a_group_that_rejects_the_login_is_not_reported_as_dead(rejection: bytes | Unreachable) -> None:
    async def call(address: str, method: str, payload: bytes, timeout: float) -> bytes:
        reply = rejection if address == "b:1" else Unreachable(f"{address}: connection refused")
        if isinstance(reply, Unreachable):
            raise reply
        return reply

    reason = asyncio.run(fetch_holdings(dialer_double(call), ["a:1", "b:1", "c:1"]))
    assert isinstance(reason, str) and reason.startswith("rejects the login") and "wrong secret" in reason
