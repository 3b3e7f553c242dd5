"""Tests that redirecting an unfinished move hides no key, and that a shard behind a lost group keeps its keys.

In each scenario, group `n` begins with shard `n`, and shard 1 is on its way from group 1 to group 3.
"""

import asyncio
import json
from contextlib import suppress
from random import Random
from unittest import mock

import pytest

from shardkv import ChangesLost, Synced
from shardkv.server.migration.tasks import LeaderTasks
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AdminRefused, ControllerUnavailable
from shardkv.shardctrler.codec import change_to_pb
from shardkv.shardctrler.shard_map import Change, Move, VoidedChain
from shardkv.state.ownership import ShardDescriptor, State
from shardkv_ops.process.cluster_wide.preflight import PreflightChecks
from tests.helpers.cases import cases
from tests.mutants.recoveries import a_loss_ignores_silent_departed_groups
from tests.server.migration.migrations import freeze, state_at
from tests.server.retained_changes import listed, passed_time, retain
from tests.sim.environment.network import SimDialer
from tests.sim.faults.lost_data import give_up
from tests.sim.loop import world_time
from tests.sim.workloads.console import Console
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly

KEY = b"1/key"
four_groups = in_world(groups=(1, 2, 3, 4), controllers=1, replicas=1, shards=4)


def use_preflight(world: World) -> None:
    server = world.of(0)[0].controller
    server.host.preflight = PreflightChecks(server, SimDialer(world.network, "guard:1"), world.overview).check


async def stall(world: World, *further_owners: int) -> None:
    """Shard 1 moves to group 3, which is down, and then on without any check, as in version 0.10."""
    await world.clerk().put(KEY, b"0")
    await world.crash(world.of(3)[0])
    for gid in (3, *further_owners):
        await world.move(1, gid)
        await asyncio.sleep(0.5)
    use_preflight(world)


async def assert_available(world: World) -> None:
    """A new clerk can read and write the key."""
    clerk = world.clerk(8.0)
    await clerk.put(KEY, b"%d" % (int(await clerk.get(KEY)) + 1))


async def lose_group_3(world: World) -> None:
    world.wipe_group(3)
    lines = await give_up(world, 3)
    assert not any(line.startswith("shard 1 ") and "LOST" in line for line in lines), lines
    await world.settle()
    await assert_available(world)


@pytest.mark.parametrize("command", ["move", "leave", "join", "rebalance"])
@in_world(groups=(1, 2, 3), controllers=1, replicas=1, shards=3)
async def test_a_redirected_shard_arrives_although_its_first_target_is_down(
    world: World, *, command: str
) -> None:
    machine = world.of(0)[0].controller.machine
    await world.split(1, b"1")  # The key is now in the shard with the highest id, which moves first.
    await world.settle()
    await world.clerk().put(KEY, b"0")
    await world.crash(world.of(3)[0])
    await world.move(4, 3)
    if command == "rebalance":
        await world.move(2, 3)
    use_preflight(world)
    match command:
        case "move":
            await world.move(4, 2)
        case "leave":
            await world.leave(3)
        case "join":
            await world.join(4)
        case "rebalance":
            await world.controller.admin(pb.AdminRequest(rebalance={}), 60)
    await asyncio.sleep(3)
    owner = machine.config.by_id[4].gid
    assert owner != 3 and state_at(world, owner, 4) == {State.SERVING}
    await assert_available(world)
    await world.start_all()
    await world.settle()
    await assert_available(world)


@in_world(groups=(1, 2, 3), controllers=1, replicas=1, shards=3, compact_bytes=64 << 20)
async def test_a_first_target_may_fail_after_the_redirect(world: World) -> None:
    clerk = world.clerk()
    await clerk.put(KEY, b"0")
    for number in range(15):
        await clerk.put(b"1/%d" % number, bytes(100_000))
    await world.controller.admin(pb.AdminRequest(set_move_rate={"bytes_per_second": 100_000}), 60)
    await asyncio.sleep(1)
    use_preflight(world)
    await world.move(1, 3)
    await world.move(1, 2)
    await world.crash(world.of(3)[0])
    await assert_available(world)


@four_groups
async def test_a_shard_that_has_arrived_moves_on_in_one_change(world: World) -> None:
    use_preflight(world)
    num = await world.move(1, 3)
    await world.settle()
    assert await world.move(1, 2) == num + 1


@four_groups
async def test_the_balancer_redirects_no_stalled_move(world: World) -> None:
    await stall(world)
    await world.controller.admin(pb.AdminRequest(pin={"shard": 1, "pinned": False}), 60)
    await world.set_auto("on")
    await asyncio.sleep(130)  # The dead group is excluded from balancing by then.
    clerk = world.clerk()
    for _ in range(20):
        await asyncio.gather(clerk.multi_get([b"1/%d" % n for n in range(300)]), asyncio.sleep(0.5))
    assert (await world.config()).lookup(KEY).gid == 3
    await assert_available(world)


@four_groups
async def test_a_shard_whose_source_has_left_stays_until_it_can_return(world: World) -> None:
    await stall(world)
    await world.leave(1)
    with pytest.raises(AdminRefused, match="let group 1 join again"):
        await world.move(1, 2)
    await world.split(2, b"@", force=True)
    server = world.of(0)[0].controller
    request = pb.AdminRequest(rebalance={}, placement={"shards": [1, 2], "gids": [2, 4]})
    await server.host.preflight(request)
    assert [move.shard for move in server.machine.plan_change(request).moves] == [2]
    await assert_available(world)
    await world.join(1)
    await world.move(1, 2)
    await assert_available(world)


@four_groups
async def test_a_shard_whose_source_has_left_stays_available_after_a_forced_leave(world: World) -> None:
    await stall(world)
    await world.leave(1)
    with pytest.raises(AdminRefused, match="the shard cannot move on until it replies"):
        await world.leave(3)
    await world.leave(3, force=True)
    await assert_available(world)
    await world.join(1)
    await assert_available(world)
    await lose_group_3(world)


@four_groups
async def test_a_chained_shard_can_return_but_not_go_to_a_group_that_waits_for_it(world: World) -> None:
    await stall(world, 2)
    await assert_available(world)
    await world.move(1, 1)
    await assert_available(world)
    with pytest.raises(AdminRefused, match="group 2 already waits for it behind that group"):
        await world.move(1, 2)
    await world.move(1, 4)
    await assert_available(world)
    await world.start_all()
    await world.settle()
    await assert_available(world)


@pytest.mark.parametrize("owners", [(2,), (2, 1), (2, 4), (2, 3), (2, 3, 1), (2, 1, 2), (1, 3, 2), (2, 4, 2)])
@four_groups
async def test_a_shard_that_was_moved_on_from_a_lost_group_keeps_its_keys(
    world: World, *, owners: tuple[int, ...]
) -> None:
    await stall(world, *owners)
    await lose_group_3(world)
    await world.move(1, 2)
    await world.settle()
    await world.restart(world.of(1)[0])
    await world.restart(world.of(2)[0])
    await assert_available(world)


@four_groups
async def test_a_forced_leave_can_be_followed_by_a_loss(world: World) -> None:
    await stall(world)
    await world.leave(3, force=True)
    await lose_group_3(world)


@four_groups
async def test_a_group_that_learns_the_map_late_does_not_begin_empty(world: World) -> None:
    await stall(world, 2)
    late = world.of(2)[0].group.machine.ownership
    world.wipe_group(3)

    async def never_register(self, joined: int) -> None:
        await asyncio.sleep(1)

    with (
        mock.patch.object(late, "may_learn", return_value=False),
        mock.patch.object(LeaderTasks, "_register_join", never_register),
    ):
        await give_up(world, 3)
        await asyncio.sleep(30)
        assert state_at(world, 2, 1) == {State.PULLING}
    await world.settle()
    await assert_available(world)


@pytest.mark.parametrize("owners", [(), (2,), (2, 4)])
@pytest.mark.parametrize("pause", [0, 0.2])
@four_groups
async def test_a_repeated_loss_changes_nothing(world: World, *, owners: tuple[int, ...], pause: float) -> None:
    await stall(world, *owners)
    world.wipe_group(3)
    await asyncio.sleep(15)
    leave = ("admin", "leave", "3", "--data-is-lost", "--yes")
    assert not (await Console(world).type(*leave)).exit_code
    num = (await world.config()).num
    await asyncio.sleep(pause)
    await Console(world).type(*leave)
    await asyncio.sleep(30)
    assert (await world.config()).num == num
    assert [gid for gid in (1, 2, 4) if State.SERVING in state_at(world, gid, 1)] == [1]
    await assert_available(world)


@pytest.mark.parametrize("owners", [(), (2,), (2, 1), (2, 4), (2, 3, 1)])
@four_groups
async def test_a_loss_that_an_earlier_release_has_logged_keeps_its_effect(
    world: World, *, owners: tuple[int, ...]
) -> None:
    """Such an entry moves the shard back to its source, and voids the moves that wait behind the lost group."""
    await stall(world, *owners)
    world.wipe_group(3)
    config, server = await world.config(), world.of(0)[0].controller
    source, lost = config.groups[1], config.groups[3]
    moves = tuple(Move(id, config.by_id[id].start, config.by_id[id].end, lost, source) for id in (1, 3))
    epoch = world.of(1)[0].group.machine.ownership.find(1).epoch
    voided = (VoidedChain(1, epoch),) if owners else ()
    change = change_to_pb(Change(config.num + 1, left=(3,), moves=moves, voided=voided))
    loss = pb.Loss(num=config.num, change=change, lost=[pb.Claim(gid=3, joined=lost.joined)])
    await server.replica.propose(pb.AdminRequest(loss=loss).SerializeToString())
    await world.settle()
    for gid in (0, 1, 2, 4):
        await world.restart(world.of(gid)[0])
    await assert_available(world)
    assert [gid for gid in (1, 2, 4) if State.SERVING in state_at(world, gid, 1)] == [1]


@four_groups
async def test_a_shard_that_was_split_behind_a_lost_group_keeps_its_keys(world: World) -> None:
    await stall(world, 2)
    await world.split(1, b"1", force=True)
    await asyncio.sleep(1)
    await lose_group_3(world)


@pytest.mark.parametrize("is_passed_on", [False, True])
@four_groups
async def test_a_source_that_returns_yields_to_a_later_group_that_has_begun_empty(
    world: World, *, is_passed_on: bool
) -> None:
    """The source had left and was down at the first loss, which version 0.11 ignored."""
    await stall(world, 2)
    await world.leave(1)
    (source,) = world.of(1)
    await world.crash(source)
    world.invariants.forget(1)
    world.wipe_group(3)
    with pytest.MonkeyPatch.context() as patch:
        a_loss_ignores_silent_departed_groups(patch)
        await give_up(world, 3)
    await world.settle()
    if is_passed_on:
        await world.move(1, 4)
    await world.clerk().put(KEY, b"7")
    await world.join(1)
    world.invariants._check_shards = lambda *_: None  # The source serves again until the repair.
    await world.start(source)
    await asyncio.sleep(3)
    assert any("Group 1 DELETES its copy" in line for line in await give_up(world, 3))
    await world.settle()
    assert await world.clerk().get(KEY) == b"7"


@pytest.mark.parametrize("is_checked", [False, True])
@in_world(groups=(1, 2, 3), controllers=1, replicas=1)
async def test_a_frozen_shard_survives_the_loss_of_its_target(world: World, *, is_checked: bool) -> None:
    shard, keys, values = await freeze(world)
    world.wipe_group(2)
    if is_checked:
        use_preflight(world)
    await world.move(shard, 3)
    await asyncio.sleep(1)
    await give_up(world, 2)
    await world.settle()
    assert await world.clerk().get(keys[1]) == values[keys[1]]


@pytest.mark.parametrize("seed", cases(range(10), fast=3))
def test_no_accepted_command_hides_the_key(seed: int) -> None:
    """The world's invariants check that no two groups serve a shard."""

    @in_world(groups=(1, 2, 3, 4), controllers=1, replicas=1, shards=4, seed=seed)
    async def scenario(world: World) -> None:
        rng = Random(seed)
        await stall(world, *rng.choice([(), (), (2, 1), (4, 2, 1)]))
        for _ in range(6):
            gid = rng.choice([1, 2, 4])
            with suppress(AdminRefused):
                match rng.randrange(5):
                    case 0:
                        await world.leave(gid)
                    case 1:
                        await world.join(gid)
                    case 2:
                        await world.controller.admin(pb.AdminRequest(rebalance={}), 60)
                    case _:
                        await world.move(1, rng.choice([gid, 3]))
            await asyncio.sleep(rng.choice([0, 0, 1]))
            if rng.random() < 0.5:
                await assert_available(world)
        await assert_available(world)
        if rng.random() < 0.5:
            await world.start_all()
            await world.settle()
            await assert_available(world)
            return
        for gid in {1, 2, 4} - (await world.config()).groups.keys():
            await world.join(gid)
        await lose_group_3(world)

    scenario()


@four_groups
async def test_a_check_that_loses_the_controllers_leader_is_retried(world):
    await stall(world)
    server = world.of(0)[0].controller
    fetch = mock.AsyncMock(side_effect=[ControllerUnavailable("an election"), await world.overview()])
    server.host.preflight = PreflightChecks(server, SimDialer(world.network, "guard:1"), fetch).check
    with pytest.raises(AdminRefused, match=r"With --force .* no longer be undone"):
        await world.controller.admin(pb.AdminRequest(merge=pb.MergeShard(shard=1)), 30)
    assert fetch.await_count == 2


@in_world(groups=(1, 2, 3), controllers=1, replicas=1, shards=3)
async def test_a_loss_ends_retained_changes_from_the_first_to_the_last_reassigned_shard(world: World) -> None:
    for boundary in (b"2", b"3", b"4"):
        await world.split((await world.config()).lookup(boundary).id, boundary)
        await world.settle()
    await retain(world, b"")
    clerk, since = world.clerk(), await passed_time(world)
    first, between, last, outside = keys = (b"1/", b"2/", b"3/", b"4/")
    for key in keys:
        await clerk.put(key, b"0")
    world.wipe_group(3)
    for key in (first, last):
        await world.move((await world.config()).lookup(key).id, 3)
    await asyncio.sleep(1)
    async with clerk.watch(between, reset=False, synced=True) as events:
        while not isinstance(await events.next(60), Synced):
            pass
        await give_up(world, 3)
        with pytest.raises(ChangesLost):
            await events.next(60)
    assert [await clerk.get(key) for key in keys] == [b"0"] * 4
    assert await listed(clerk, outside, since) == [(outside, None, b"0")]
    for key in (first, between, last):
        with pytest.raises(ChangesLost):
            await listed(clerk, key, since)


LEAVE_3 = ("admin", "leave", "3", "--data-is-lost")


@in_world(groups=(1, 2, 3), controllers=1, replicas=1, shards=3)
async def test_the_command_cancels_a_move_to_the_lost_group_and_keeps_watches_and_versions(
    world: World,
) -> None:
    await retain(world, b"")
    clerk, since = world.clerk(), await passed_time(world)
    await stall(world)
    await world.controller.admin(pb.AdminRequest(pin={"shard": 1, "pinned": False}), 60)
    world.wipe_group(3)
    num, entry = (await world.config()).num, await clerk.get_entry(KEY)
    assert "stays at group 1" in (await Console(world).type(*LEAVE_3)).stdout
    assert (await world.config()).num == num
    async with clerk.watch(KEY, reset=False, synced=True) as events:
        while not isinstance(await events.next(60), Synced):
            pass
        done = await Console(world).type(*LEAVE_3, "--yes")
        assert (
            not done.exit_code and "stays at group 1, which still has it. Its move is cancelled" in done.stdout
        )
        await world.settle()
        assert await clerk.get_entry(KEY) == entry
        await clerk.put(KEY, b"1")
        assert (await events.next(60)).value == b"1"
    assert await listed(clerk, KEY, since) == [(KEY, None, b"0"), (KEY, b"0", b"1")]
    assert not world.of(0)[0].controller.machine.auto.pinned


@in_world(groups=(1, 2, 3), controllers=1, replicas=1, shards=3)
async def test_a_refusal_after_the_cancelled_move_reports_that_the_map_has_changed(world: World) -> None:
    await stall(world)
    world.wipe_group(3)
    num = (await world.config()).num
    command = asyncio.create_task(Console(world).type(*LEAVE_3, "--yes", "-o", "json"))
    while (await world.config()).num == num:
        await asyncio.sleep(0.001)
    await world.crash(world.of(2)[0])
    document = json.loads((await command).stdout)
    assert (document["ok"], document["changed"]) == (False, True)


@pytest.mark.parametrize("obstacle", ["moved on", "split", "source has left"])
@four_groups
async def test_the_command_reassigns_at_once_what_no_move_can_return(world: World, *, obstacle: str) -> None:
    await stall(world, *([2, 1] if obstacle == "moved on" else []))
    if obstacle == "split":
        await world.split(1, b"1", force=True)
    elif obstacle == "source has left":
        await world.leave(1)
    world.wipe_group(3)
    done = await Console(world).type(*LEAVE_3, "--yes")
    assert not done.exit_code and "cancelled" not in done.output, done.output
    await world.settle()
    await assert_available(world)


@four_groups
async def test_the_command_reassigns_a_shard_that_is_not_back_by_its_timeout(world: World) -> None:
    await stall(world)
    world.wipe_group(3)
    began = world_time()
    with mock.patch.object(ShardDescriptor, "is_returning", False):
        done = await Console(world).type(*LEAVE_3, "--yes", "--timeout", "5")
    assert not done.exit_code and "not back at their sources after 5 s" in done.stderr, done.output
    assert 4 < world_time() - began < 8
    await world.settle()
    await assert_available(world)
