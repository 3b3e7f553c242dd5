"""After a recovery, each key has one owner, and no key is lost that a survivor had (`server/recovery/`).

Group `n` begins with shard `n`. All of `KEYS` are in shard 1.
"""

import asyncio
from contextlib import nullcontext
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.client import ShardKVError
from shardkv.server.migration.options import MigrationOptions
from shardkv.server.migration.target import ShardFetcher
from shardkv.server.recovery.gate import GATED_CALLS
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.recovery import loss
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode
from shardkv.state import commands
from shardkv.state.ownership import State
from shardkv.wire.calls import Code
from shardkv.wire.kv.features import LEVEL, MIN_LEVEL
from shardkv.wire.status import START_SECONDS
from tests.gateway.grpc_world import FrontEnd, RpcFailure, identity, service_at
from tests.helpers.cases import cases
from tests.helpers.runners import run_with
from tests.mutants import recoveries
from tests.sim import loop
from tests.sim.faults.disasters import Operator, Survivor, is_last_chunk, survivor_with_uncommitted
from tests.sim.nodes.machine import older_release
from tests.sim.processes import CONTROLLER, Settings
from tests.sim.world import World

pytestmark = pytest.mark.costly

KEYS = [b"1/%02d" % number for number in range(60)]
LOW, HIGH = KEYS[0], KEYS[-1]
SPLIT = "split 1 1/30"  # This makes shard 4 of the upper half of the keys.
OLD, NEW = b"old", b"new"


class Site:
    def __init__(self, world):
        self.world, self.clerk, self.operator = world, world.clerk(), Operator(world)

    def group(self, gid):
        return self.world.of(gid)[0].group

    def shard_at(self, gid):
        return self.group(gid).machine.ownership.find(1)

    async def write(self, value, keys=KEYS):
        async with self.clerk.batch() as batch:
            for key in keys:
                batch.put(key, value.ljust(4000))

    async def read(self):
        return {key: value.strip() async for key, value in self.world.clerk().scan(prefix="1/")}

    async def admin(self, line, status=0):
        done = await self.operator.type("admin", *line.split())
        assert done.exit_code == status, done.output
        return done.output

    async def change(self, *lines):
        for line in lines:
            await self.admin(line)
            await self.world.settle()

    async def grpc(self, gid, method, request):
        return await FrontEnd(service_at(self.world, self.group(gid))).call(method, request, 3.0)

    async def begin_slow_move(self):
        await self.world.controller.admin(ctl.AdminRequest(set_move_rate={"bytes_per_second": 100_000}), 10.0)
        await self.world.move(1, 2)
        await asyncio.sleep(0.3)

    async def recover(self, *survivors):
        for survivor in survivors:
            survivor.lose_others()
        for survivor in survivors:
            await survivor.recover()

    async def assert_one_owner(self):
        for key in (LOW, HIGH):
            for gid in (1, 2, 3):
                await self.grpc(gid, "Put", pb.PutRequest(key=key, value=b"%d" % gid))
                assert await self.clerk.get(key) == b"%d" % gid
        self.world.check_leftovers()


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.0005)


def simulate(scenario, level=LEVEL):
    async def main():
        small = MigrationOptions(chunk_bytes=20_000, freeze_items=3)
        world = World(1, Settings(controllers=1, replicas=1, shards=3, migration=small))
        await world.start_all()
        with older_release(level) if level < LEVEL else nullcontext():
            await world.join(1, 2, 3)
            await world.settle()
            await world.wait_for_levels()
        site = Site(world)
        await site.write(OLD)
        await scenario(site)
        await world.close()

    loop.run(main(), 1000)


def simulated(scenario):
    def test():
        simulate(scenario)

    return test


# ---- Changes that were complete

# The recovered groups, what they have missed, the values of the lowest and the highest key afterwards, and
# whether an operator is needed.
MISSED = {
    "source": ([1], ["move 1 2"], NEW, NEW, False),
    "half returned": ([1], ["move 1 2", SPLIT, "move 4 1"], NEW, OLD, True),
    "nothing": ([1], [], OLD, OLD, False),
    "split": ([1], [SPLIT], OLD, OLD, False),
    "split and move": ([1], [SPLIT, "move 4 2"], OLD, NEW, False),
    "moved on": ([1], ["move 1 2", "move 1 3"], NEW, NEW, False),
    "merged at the target": ([1], ["move 1 2", "merge 1", "move 1 3"], NEW, NEW, False),
    "target left": ([1], ["move 1 2", "leave 1 2"], NEW, NEW, False),
    "source left": ([1], ["leave 1"], NEW, NEW, False),
    "returned": ([1], ["move 1 2", "move 1 1"], OLD, OLD, True),
    "round trip": ([1], ["move 1 2", "move 1 3", "move 1 1"], OLD, OLD, True),
    "target": ([2], ["move 1 2"], None, None, True),
    "passed through": ([2], ["move 1 2", "move 1 3"], NEW, NEW, False),
    "half passed through": ([2], ["move 1 2", SPLIT, "move 4 3"], None, NEW, True),
    "source and target": ([1, 2], ["move 1 2"], OLD, OLD, False),
    "both, and moved on": ([1, 2], ["move 1 2", "move 1 3"], NEW, NEW, False),
    "first and last": ([1, 3], ["move 1 2", "move 1 3"], OLD, OLD, True),
    "departed first and last": ([1, 3], ["move 1 2", "move 1 3", "leave 1"], OLD, OLD, True),
    "controllers and source": ([CONTROLLER, 1], [SPLIT, "move 4 2"], OLD, NEW, True),
    "controllers and target": ([CONTROLLER, 2], [SPLIT, "move 4 2"], NEW, None, True),
    "everything": ([CONTROLLER, 1, 2, 3], [SPLIT, "move 4 2"], OLD, OLD, True),
}


@pytest.mark.parametrize("level", cases([LEVEL, MIN_LEVEL], fast=1))
@pytest.mark.parametrize("name", cases(list(MISSED), fast=2))
def test_each_key_has_its_newest_surviving_value(name, level):
    gids, missed, low, high, needs_operator = MISSED[name]

    async def scenario(site):
        survivors = [Survivor(site.world, gid) for gid in gids]
        await site.change(*missed)
        await site.write(NEW)
        await site.recover(*survivors)
        if needs_operator:
            await site.operator.repair()
        else:
            await until(lambda: not any(site.group(gid).gate.is_recovering for gid in gids))
            await site.world.settle()
            assert {site.group(gid).machine.level for gid in (1, 2, 3)} == {level}
        expected = dict.fromkeys(KEYS[:30], low) | dict.fromkeys(KEYS[30:], high)
        assert await site.read() == {key: value for key, value in expected.items() if value}
        await site.assert_one_owner()

    simulate(scenario, level)


# ---- Copies in progress


@pytest.mark.parametrize("level", cases([LEVEL, MIN_LEVEL], fast=1))
@pytest.mark.parametrize("phase", cases(["data", "journal"], fast=1))
@pytest.mark.parametrize("has_lost_move", cases([False, True], fast=1))
def test_a_copy_from_before_the_recovery_starts_again(level, phase, has_lost_move):
    """With `has_lost_move`, the controllers are recovered too, and only the target knows of the move."""

    async def scenario(site):
        earlier = [Survivor(site.world, gid) for gid in (CONTROLLER, 1)]
        await site.begin_slow_move()
        survivors = earlier if has_lost_move else [Survivor(site.world, 1)]
        await site.write(b"lost", KEYS[::3])
        target = site.shard_at(2)
        await until(lambda: target.cursor.key > b"d1/40" if phase == "data" else target.cursor.position > 0)
        await site.recover(*survivors)
        await asyncio.gather(site.operator.repair(), site.write(NEW, KEYS[:2]))
        assert await site.read() == dict.fromkeys(KEYS, OLD) | dict.fromkeys(KEYS[:2], NEW)
        assert site.shard_at(2).serves and site.group(1).machine.level == level

    simulate(scenario, level)


@simulated
async def test_a_copy_beyond_the_journal_of_an_earlier_recovery_starts_again(site):
    await site.begin_slow_move()
    survivor = Survivor(site.world, 1)
    await site.write(b"lost")
    await until(lambda: site.shard_at(2).cursor.position > 0)
    with pytest.MonkeyPatch.context() as patch:
        recoveries.a_recovered_group_checks_nothing(patch)
        await site.recover(survivor)
        await site.world.settle()
    assert await site.read() == dict.fromkeys(KEYS, OLD)


@simulated
async def test_a_recovered_target_catches_up_with_the_attempts_of_its_source(site):
    await site.begin_slow_move()
    survivor, epoch = Survivor(site.world, 2), site.shard_at(2).epoch
    for attempt in range(3):
        await site.group(2).replica.propose(commands.abandon(1, epoch, attempt))
    await until(lambda: site.shard_at(1).state is State.FROZEN)
    await site.recover(survivor)
    await site.world.settle()
    assert await site.read() == dict.fromkeys(KEYS, OLD)


@simulated
async def test_a_newer_copy_counts_while_it_is_frozen(site):
    survivor = Survivor(site.world, 1)
    await site.change("move 1 2")
    await site.write(NEW)
    await site.world.move(1, 1)
    await until(lambda: site.shard_at(2).state is State.FROZEN)
    await site.recover(survivor)
    await site.world.settle()
    assert await site.read() == dict.fromkeys(KEYS, NEW)


@simulated
async def test_a_target_does_not_serve_for_a_final_chunk_that_only_the_recovery_has_committed(site):
    world = site.world
    await site.begin_slow_move()
    await until(lambda: site.shard_at(1).state is State.FROZEN)
    with mock.patch.object(site.group(1).machine.ownership, "release", return_value=[]):
        await until(lambda: site.shard_at(2).serves)
        survivor = Survivor(world, 2)
        survivor.lose_others()
        # In the log of the lost majority, the target has abandoned this attempt instead.
        await site.group(1).replica.propose(commands.thaw(1, site.shard_at(1).epoch, 1))
    await site.write(NEW)
    await site.recover(survivor)
    await asyncio.sleep(2)
    world.kill(world.of(1)[0])
    await asyncio.sleep(10)
    assert site.group(2).gate.is_closed
    await world.start_all()
    await site.operator.repair()
    assert await site.read() == dict.fromkeys(KEYS, NEW)


# ---- Steps that only the survivor has logged


async def assert_closed_until_start(site, gid, silent):
    await asyncio.sleep(10)
    assert site.group(gid).gate.is_closed
    assert f"until group {silent} confirms" in (await site.operator.type("status")).output
    await site.world.start_all()


@pytest.mark.parametrize("source", cases(["serves", "is frozen again", "is recovered", "took it back"], fast=2))
@run_with(simulate)
async def test_an_uncommitted_last_chunk_does_not_replace_a_newer_copy(site, *, source):
    world = site.world
    await site.begin_slow_move()
    survivor = await survivor_with_uncommitted(site.world, 2, is_last_chunk)
    epoch = site.shard_at(2).epoch
    await site.group(2).replica.propose(commands.abandon(1, epoch, 0))
    await site.write(NEW)
    if source == "is frozen again":
        await site.group(1).replica.propose(commands.freeze(1, epoch, 1))
    elif source == "took it back":
        await world.move(1, 1)
        await until(lambda: site.shard_at(1).state is State.SERVING)
    if source == "is recovered":
        await site.recover(Survivor(world, 1), survivor)
    else:
        world.kill(world.of(1)[0])
        await site.recover(survivor)
        await assert_closed_until_start(site, 2, silent=1)
    await asyncio.sleep(10)
    await site.operator.repair()
    assert await site.read() == dict.fromkeys(KEYS, NEW)
    await site.assert_one_owner()


@simulated
async def test_an_uncommitted_last_chunk_counts_if_the_source_is_still_frozen_for_it(site):
    await site.begin_slow_move()
    await site.recover(await survivor_with_uncommitted(site.world, 2, is_last_chunk))
    assert await site.read() == dict.fromkeys(KEYS, OLD)
    await site.assert_one_owner()


@pytest.mark.parametrize("has_target_served", cases([True, False], fast=1))
@run_with(simulate)
async def test_an_uncommitted_take_back_counts_only_if_the_target_has_not_served(site, *, has_target_served):
    world = site.world
    await site.begin_slow_move()
    epoch = site.shard_at(1).epoch
    # The target misses the return, and so goes on copying.
    with mock.patch.object(site.group(2).machine.ownership, "may_learn", return_value=False):
        site.group(2).leader_tasks._register_join = lambda joined: asyncio.sleep(1)
        interception = survivor_with_uncommitted(site.world, 1, commands.take_back_unfrozen(1, epoch).__eq__)
        survivor, _ = await asyncio.gather(interception, world.move(1, 1))
        if has_target_served:
            await until(lambda: site.shard_at(2).serves)
            await site.grpc(2, "Put", pb.PutRequest(key=LOW, value=NEW))
        world.kill(world.of(2)[0])
    await site.recover(survivor)
    await assert_closed_until_start(site, 1, silent=2)
    await asyncio.sleep(10)
    assert site.group(1).gate.is_closed == has_target_served
    await site.operator.repair()
    assert await site.read() == dict.fromkeys(KEYS, OLD) | {LOW: NEW if has_target_served else OLD}
    await site.assert_one_owner()


@pytest.mark.parametrize("source", cases(["starts", "is lost", "has left"], fast=1))
@run_with(simulate)
async def test_writes_survive_after_a_last_chunk_whose_commit_is_unproven(site, *, source):
    """The log is like that of an older release. A second recovery and a new leader keep the doubt."""
    world = site.world
    site.group(2).leader_tasks._prove_takeover = mock.AsyncMock()
    await site.change("move 1 2", *["leave 1"] * (source == "has left"))
    await site.write(NEW)
    world.kill(world.of(1)[0])
    await site.recover(Survivor(world, 2))
    await asyncio.sleep(1)
    await site.group(2).machine.flush()
    await site.recover(Survivor(world, 2))
    newcomer = world.add_member(2)
    await world.start(newcomer)
    await site.admin(f"member add 2 {newcomer.replica}={newcomer.address}")
    await site.admin("transfer-leader 2")
    await asyncio.sleep(10)
    assert newcomer.group.leader_tasks.reconciler.status().awaited_groups == [1]
    if source == "starts":
        await world.start_all()
    else:
        await site.admin("leave 1 --data-is-lost --yes")
    assert await site.read() == dict.fromkeys(KEYS, NEW)


@simulated
async def test_status_names_the_remedy_if_another_group_has_the_number_of_the_awaited_peer(site):
    world = site.world
    site.group(2).leader_tasks._prove_takeover = mock.AsyncMock()
    await site.change("move 1 2", "leave 1")
    world.wipe_group(1)
    await world.start_all()
    await world.join(1)
    await world.settle()
    await site.recover(Survivor(world, 2))
    await asyncio.sleep(START_SECONDS + 10)
    assert "`shardkv admin leave 1 --data-is-lost`" in (await site.operator.type("status")).output
    await site.admin("leave 1 --data-is-lost --yes")
    assert await site.read() == dict.fromkeys(KEYS, OLD)
    assert 1 in (await world.config()).groups


@pytest.mark.parametrize("owner", cases([2, 1], fast=1))
@run_with(simulate)
async def test_a_finished_or_cancelled_move_does_not_need_its_peer(site, *, owner):
    await site.begin_slow_move()
    if owner == 1:
        await site.world.move(1, 1)
    await site.world.settle()
    await site.write(NEW)
    site.world.kill(site.world.of(3 - owner)[0])
    await site.recover(Survivor(site.world, owner))
    assert await site.read() == dict.fromkeys(KEYS, NEW)


@pytest.mark.parametrize("late", cases([[2], [1, 2]], fast=1))
@run_with(simulate)
async def test_an_uncommitted_move_of_the_controllers_gives_no_second_owner(site, *, late):
    """Only their survivor has the move to group 2, which the `late` groups learn instead of that to group 3."""
    world = site.world
    for gid in late:
        world.kill(world.of(gid)[0])
    survivor = Survivor(world, CONTROLLER)
    now_ms = world.of(CONTROLLER)[0].raft.machine.clock_ms
    move = ctl.AdminRequest(move={"shard": 1, "gid": 2}, session=bytes(16), seq=1, issued_ms=now_ms)
    await survivor.append(move.SerializeToString())
    await world.move(1, 3)
    await asyncio.sleep(0.01)
    world.network.isolate(world.of(3)[0].address, [world.of(1)[0].address])
    await site.recover(survivor)
    world.network.heal()
    await world.start_all()
    await asyncio.sleep(10)
    assert sorted(site.shard_at(gid).state for gid in (2, 3)) == [State.PULLING, State.SERVING]
    await site.operator.repair()
    assert await site.read() == dict.fromkeys(KEYS, OLD)
    await site.assert_one_owner()


# ---- Partial copies


@simulated
async def test_a_partial_copy_goes_once_its_source_is_declared_lost(site):
    await site.begin_slow_move()
    site.world.wipe_group(1)
    await site.recover(Survivor(site.world, 2))
    await asyncio.sleep(10)
    await site.admin("leave 1 --data-is-lost --yes")
    await until(lambda: site.shard_at(2).serves)
    assert await site.read() == {}


@pytest.mark.parametrize("missed", cases(["move 1 2", "move 1 1", "move 1 3"], fast=1))
@run_with(simulate)
async def test_the_only_partial_copy_stays_until_an_operator_agrees(site, *, missed):
    """The last target has the partial copy, or the first one does. No group has a complete copy."""
    world = site.world
    await site.begin_slow_move()
    survivors = [Survivor(world, 2)]
    await world.settle()
    holders = {2, int(missed[-1])}
    if len(holders) > 1:
        await world.move(1, int(missed[-1]))
        await asyncio.sleep(0.3)
    await site.recover(*survivors)
    await asyncio.sleep(20)
    for gid in holders:
        assert list(site.group(gid).machine.engine.scan(b"d1/", b"d10"))
    assert "Any partial copy stays on its disk" in (await site.operator.type("status")).output
    await site.admin("rebuild-map --yes", status=1)
    await site.operator.repair()
    assert await site.read() == {}
    await site.assert_one_owner()


@pytest.mark.parametrize("change", cases(["move 1 2", "leave 1"], fast=1))
@run_with(simulate)
async def test_a_partial_copy_stays_until_its_source_replies(site, *, change):
    world = site.world
    await site.begin_slow_move()
    if change == "leave 1":
        await site.admin(change)
    world.kill(world.of(1)[0])
    await site.recover(Survivor(world, 2))
    await asyncio.sleep(10)
    assert list(site.group(2).machine.engine.scan(b"d1/", b"d10"))
    await site.grpc(2, "Put", pb.PutRequest(key=b"a", value=NEW))  # Its other shard serves.
    await world.start_all()
    await world.settle()
    assert await site.read() == dict.fromkeys(KEYS, OLD)


@pytest.mark.parametrize("source", cases(["is lost", "is replaced", "starts"], fast=1))
@run_with(simulate)
async def test_a_cancelled_move_deletes_its_partial_copy_without_the_source(site, *, source):
    world = site.world
    await site.begin_slow_move()
    if source == "starts":
        world.kill(world.of(1)[0])
    else:
        world.wipe_group(1)
    if source == "is replaced":
        await world.start_all()
    assert list(site.group(2).machine.engine.scan(b"d1/", b"d10"))
    await world.move(1, 1)
    await asyncio.sleep(20)
    assert not list(site.group(2).machine.engine.scan(b"d1/", b"d10"))
    if source == "starts":
        await world.start_all()
    else:
        await site.admin("leave 1 --data-is-lost --yes")
    await world.settle()
    assert await site.read() == (dict.fromkeys(KEYS, OLD) if source == "starts" else {})


@simulated
async def test_a_cancelled_move_does_not_wait_for_a_source_that_has_left_and_stopped(site):
    world = site.world
    await site.change("move 2 3")
    await site.begin_slow_move()
    (source,), (target,) = world.of(1), world.of(2)
    world.kill(target, power=False)
    await world.move(1, 1)
    await site.admin("leave 2")
    assert "can be stopped" in await site.admin("leave 1 --wait")
    world.kill(source)
    await world.start(target)
    await asyncio.sleep(5)
    await site.admin(f"join 2 {target.address} --wait")
    await site.admin("move 1 2 --wait")
    assert await site.read() == dict.fromkeys(KEYS, OLD)


# ---- While others are silent


@simulated
async def test_a_recovered_group_serves_nothing_without_the_controllers(site):
    world = site.world
    world.kill(world.of(CONTROLLER)[0])
    await site.recover(Survivor(world, 1))
    await asyncio.sleep(3)
    clerk = site.clerk
    for call in (clerk.get(LOW, timeout=1), clerk.multi_get(KEYS, timeout=1), clerk.put(LOW, NEW, timeout=1)):
        with pytest.raises(ShardKVError, match="was recovered"):
            await call
    for method in GATED_CALLS:
        assert (await site.group(1).handle(method, b""))[0] == Code.BUSY
    await world.start_all()
    assert await site.read() == dict.fromkeys(KEYS, OLD)
    # The end of the recovery is stored, so a restart does not need the controllers.
    world.kill(world.of(CONTROLLER)[0])
    await world.restart(world.of(1)[0])
    await clerk.put(LOW, NEW)


@pytest.mark.parametrize("gids", cases([[1], [1, 2]], fast=1))
@run_with(simulate)
async def test_only_a_shard_that_a_silent_group_may_have_is_held_back(site, *, gids):
    world = site.world
    survivors = [Survivor(world, gid) for gid in gids]
    await site.change(SPLIT, "move 4 2", "move 4 3")
    await site.write(NEW)
    world.kill(world.of(3)[0])
    await site.recover(*survivors)
    await site.write(b"later", [LOW])
    # The doubt outlasts a change of the members, and binds the new leader too.
    newcomer = world.add_member(1)
    await world.start(newcomer)
    await site.admin(f"member add 1 {newcomer.replica}={newcomer.address}")
    await site.admin("transfer-leader 1")
    await site.write(b"later", [LOW])
    assert site.group(1).leader_tasks.reconciler.status().awaits_map  # It would have to begin again.
    for gid in gids:
        with pytest.raises(RpcFailure):
            await site.grpc(gid, "Get", pb.GetRequest(key=HIGH))
    await world.start_all()
    await world.settle()
    assert (await site.read())[HIGH] == NEW


@simulated
async def test_the_map_is_not_rebuilt_without_a_group_that_may_have_taken_keys(site):
    world = site.world
    await site.change("move 2 3")
    survivors = [Survivor(world, gid) for gid in (CONTROLLER, 1)]
    await site.change("move 1 2")
    world.kill(world.of(2)[0])
    await site.recover(*survivors)
    await asyncio.sleep(2)
    assert "still reporting" in await site.admin("rebuild-map --yes", status=1)
    await asyncio.sleep(10)
    assert "group 2 may have taken keys" in await site.admin("rebuild-map --yes", status=1)


@simulated
async def test_a_silent_group_without_shards_stays_in_a_rebuilt_map(site):
    world = site.world
    await site.change("move 2 3")
    world.kill(world.of(2)[0])
    await site.recover(Survivor(world, CONTROLLER))
    await site.admin("rebuild-map --yes")
    assert "group 2 may still have" in await site.admin("rebuild-map --yes", status=1)
    await world.start_all()
    await asyncio.sleep(2)
    assert "nothing to rebuild" in await site.admin("rebuild-map --yes")
    await site.change("move 1 2")
    await site.assert_one_owner()


@simulated
async def test_a_rebuilt_history_is_whole_although_a_moving_shard_is_merged_away(site):
    world = site.world
    await site.change(SPLIT, "move 1 2")
    survivor = Survivor(world, CONTROLLER)
    await world.controller.admin(ctl.AdminRequest(set_move_rate={"bytes_per_second": 100_000}), 10.0)
    epoch = await world.move(4, 2)
    await world.merge(1, force=True)
    await asyncio.sleep(0.1)
    await site.recover(survivor)
    await site.admin("rebuild-map --yes")
    assert (await world.config(epoch)).lookup(HIGH).id == 4
    await world.settle()
    assert await site.read() == dict.fromkeys(KEYS, OLD)


@pytest.mark.parametrize("has_finished", [False, True])
@run_with(simulate)
async def test_a_loss_waits_for_a_departed_group_only_if_that_may_have_the_keys(site, *, has_finished):
    world = site.world
    if has_finished:
        await site.change("move 1 3", "move 1 2")
    else:
        await site.begin_slow_move()
    await world.leave(1)
    world.kill(world.of(1)[0])
    world.wipe_group(2)
    await asyncio.sleep(1)
    output = await site.admin("leave 2 --data-is-lost", status=0 if has_finished else 1)
    if not has_finished:
        assert "`shardkv admin leave 1 2 --data-is-lost`" in output
        await world.start(world.of(1)[0])
        await asyncio.sleep(2)
        await site.change("leave 2 --data-is-lost --yes")
        assert await site.read() == dict.fromkeys(KEYS, OLD)


# ---- Reassignments


@simulated
async def test_a_range_begins_empty_only_with_consent(site):
    assert "nothing to rebuild" in await site.admin("rebuild-map --data-is-lost --yes")
    survivor = Survivor(site.world, 2)
    await site.change("move 1 2")
    await site.recover(survivor)
    await asyncio.sleep(2)
    assert "--data-is-lost" in await site.admin("rebuild-map --yes", status=1)
    assert "nothing is written yet" in await site.admin("rebuild-map --data-is-lost")
    assert site.shard_at(2).state is State.PULLING and not site.shard_at(2).halted_for


@simulated
async def test_a_reassigned_part_of_a_copy_keeps_its_sessions_and_ttls_and_its_versions_rise(site):
    append = pb.AppendRequest(key=b"1/log", value=b"x", identity=identity(1))
    await site.grpc(1, "Append", append)
    await site.clerk.put("1/ttl", "x", ttl=500)
    survivor = Survivor(site.world, 1)
    await site.change("move 1 2", SPLIT, "move 4 1")
    await site.write(NEW)
    before = await site.clerk.get_entry(HIGH)
    await site.recover(survivor)
    await site.operator.repair()
    await site.grpc(1, "Append", append)
    assert await site.clerk.get("1/log") == b"x"
    assert 400 < await site.clerk.ttl("1/ttl") <= 500
    assert (await site.clerk.get_entry(HIGH)).version > before.version


@simulated
async def test_an_interrupted_reassignment_is_reported_and_can_be_repeated(site):
    survivor = Survivor(site.world, 2)
    await site.change("move 1 2")
    await site.recover(survivor)
    await asyncio.sleep(2)
    halt_groups = loss.halt_groups

    async def halt_and_fail(*arguments):
        await halt_groups(*arguments)
        raise AdminRejection(RejectionCode.UNSAFE, "interrupted")

    with mock.patch.object(loss, "halt_groups", halt_and_fail):
        await site.admin("rebuild-map --data-is-lost --yes", status=1)
    await site.world.move(1, 3)
    await site.world.restart(site.world.of(2)[0])
    await site.operator.repair()
    await site.assert_one_owner()


@pytest.mark.parametrize("level", cases([MIN_LEVEL, LEVEL], fast=1))
def test_a_group_that_is_recovered_from_before_a_reassignment_keeps_its_copy(level):
    async def scenario(site):
        survivors = [Survivor(site.world, 1) for _ in range(2)]
        await site.change("move 1 2", "move 1 1")
        for survivor in survivors:
            await site.recover(survivor)
            await site.operator.repair()
        assert await site.read() == dict.fromkeys(KEYS, OLD)
        await site.assert_one_owner()

    simulate(scenario, level)


@simulated
async def test_a_group_that_missed_the_departure_of_a_returning_shard_loses_its_claim(site):
    survivors = [Survivor(site.world, gid) for gid in (CONTROLLER, 1)]
    await site.change("move 1 2")
    await site.write(NEW)
    site.world.kill(site.world.of(1)[0])
    await site.world.move(1, 1)
    await asyncio.sleep(1)
    await site.recover(*survivors)
    await asyncio.sleep(11)
    assert "Group 1 deletes its older copy" in await site.admin("rebuild-map --yes")
    assert await site.read() == dict.fromkeys(KEYS, NEW)


@pytest.mark.parametrize("gid", cases([1, 2], fast=1))
@run_with(simulate)
async def test_a_group_is_recovered_from_before_a_move_that_a_rebuilt_map_lacks(site, *, gid):
    """The rebuilt history has only the shard's return, which fits neither group's survivor."""
    world = site.world
    controllers, survivor = Survivor(world, CONTROLLER), Survivor(world, gid)
    await site.change("move 1 2")
    await site.write(NEW)
    with mock.patch.object(ShardFetcher, "_fetch_chunk", return_value=False):
        await world.move(1, 1)
        await asyncio.sleep(1)
        await site.recover(controllers)
        await asyncio.sleep(11)
        await site.admin("rebuild-map --yes")
    if gid == 2:
        await world.settle()
    else:
        world.kill(world.of(2)[0])
    await site.recover(survivor)
    await asyncio.sleep(START_SECONDS + 10)
    assert site.group(gid).gate.is_closed == (gid == 1)
    assert "disagree on who owns" in (await site.operator.type("status")).output
    await world.start_all()
    await site.operator.repair()
    assert await site.read() == dict.fromkeys(KEYS, NEW)
    await site.change("move 1 3", f"move 1 {gid}")
    await site.assert_one_owner()


@pytest.mark.parametrize("is_join_lost", [True, False])
@pytest.mark.parametrize("is_down_during_rebuild", [False, True])
@run_with(simulate)
async def test_a_shard_reaches_a_group_that_has_missed_its_second_join(
    site, *, is_join_lost, is_down_during_rebuild
):
    world = site.world
    (target,) = world.of(2)
    await site.change("leave 2")
    before_join = Survivor(world, CONTROLLER)
    world.kill(target)
    await world.join(2)
    await world.move(3, 2)
    await asyncio.sleep(1)
    await site.recover(before_join if is_join_lost else Survivor(world, CONTROLLER))
    if not is_down_during_rebuild:
        await world.start(target)
    await asyncio.sleep(11)
    await site.admin("rebuild-map --yes")
    if is_down_during_rebuild:  # The rebuilt map lacks its first join, by which it identifies itself.
        await world.start(target)
        await asyncio.sleep(5)
        assert "start it on empty ones" in (await site.operator.type("status")).output
        world.wipe_group(2)
        await world.start(world.of(2)[0])
    await site.operator.repair()
    assert site.group(2).machine.ownership.descriptors[3].serves
    assert await site.read() == dict.fromkeys(KEYS, OLD)


@pytest.mark.parametrize("fate", ["lost before", "lost after", "returns", "returns without its second join"])
@run_with(simulate)
async def test_a_rebuilt_map_keeps_both_joins_that_unfinished_moves_name(site, *, fate):
    world = site.world
    (twice_joined,) = world.of(1)
    survivor = Survivor(world, CONTROLLER)
    with mock.patch.dict(site.group(1).handlers, {"shard.pull": lambda payload: asyncio.Event().wait()}):
        await world.leave(1, force=True)
        if fate == "returns without its second join":
            world.kill(twice_joined)
        await world.join(1)
        await world.move(1, 3 if (await world.config()).by_id[1].gid == 2 else 2)
        await asyncio.sleep(1)
        if fate in ("lost before", "returns"):
            world.kill(twice_joined)
        await site.recover(survivor)
        await asyncio.sleep(11)
        await site.admin("rebuild-map --yes")
    if fate.startswith("lost"):
        world.wipe_group(1)
        site.operator = Operator(world, {1})
    else:
        await world.start(twice_joined)
        site.group(1).handlers["shard.pull"] = lambda payload: asyncio.Event().wait()
        await asyncio.sleep(5)
        assert "a replica still has the data" in await site.admin("leave 1 --data-is-lost", status=1)
        await world.restart(twice_joined)
    await site.operator.repair()
    assert await site.read() == ({} if fate.startswith("lost") else dict.fromkeys(KEYS, OLD))


@simulated
async def test_a_replaced_group_can_be_declared_lost_after_a_rebuild(site):
    world = site.world
    world.wipe_group(1)
    await world.leave(1, force=True)
    await world.start(world.of(1)[0])
    await world.join(1)
    await asyncio.sleep(5)
    await site.recover(Survivor(world, CONTROLLER))
    await asyncio.sleep(11)
    await site.admin("rebuild-map --yes")
    await asyncio.sleep(5)
    await site.change("leave 1 --data-is-lost --yes")
    assert await site.read() == {}
    assert 1 in (await world.config()).groups


@simulated
async def test_a_group_that_has_left_does_not_get_the_join_of_its_silent_successor(site):
    world = site.world
    await site.change("leave 2")
    survivor = Survivor(world, CONTROLLER)
    world.kill(world.of(2)[0])
    successor = ctl.Group(gid=2, addresses=["elsewhere:1"])
    await world.controller.admin(ctl.AdminRequest(join={"groups": [successor]}), 10.0)
    await asyncio.sleep(1)
    await site.recover(survivor)
    await world.start(world.of(2)[0])
    await asyncio.sleep(11)
    assert "elsewhere:1 has joined with its number" in await site.admin("rebuild-map --yes", status=1)
    world.kill(world.of(2)[0])
    assert "group 2 at elsewhere:1 (DOES NOT ANSWER)" in await site.admin("rebuild-map --yes")
