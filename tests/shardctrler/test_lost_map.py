"""Tests rebuilding the shard map from the groups after all controllers' disks are lost. No key may be read as
absent.
"""

import asyncio
from random import Random

import pytest

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import AdminRefused
from shardkv.shardctrler.machine import ControllerMachine, Join
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.wire.security.secrets import Verifier
from tests.cluster.sharded_data import KEYS, all_there, fill, shards_of
from tests.helpers.cases import cases
from tests.shardctrler.sample_messages import plan
from tests.sim.environment.disk import SimDisk
from tests.sim.faults.lost_data import rebuild_map
from tests.sim.workloads.mixed import Workload
from tests.sim.world import World, in_world


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(6), fast=1))
def test_the_map_is_rebuilt_from_the_groups(seed: int) -> None:
    """Moves, splits and merges were made before, and some are in progress."""

    @in_world(groups=(1, 2, 3), seed=seed)
    async def scenario(world: World) -> None:
        rng = Random(seed)
        values = await fill(world)
        work = Workload(seed, is_alone=False)
        work.start(world.clerk(), 2)
        for _ in range(rng.randrange(6)):
            config = await world.config()
            shard = rng.choice(sorted(config.by_id))
            try:
                await world.move(shard, rng.choice([1, 2, 3]))
            except AdminRefused:
                continue
            if rng.random() < 0.3:
                await world.settle()
        before = await world.config()
        await asyncio.sleep(rng.choice([0.0, 0.01, 0.2]))
        await world.lose_group(0)
        await asyncio.sleep(5.0)
        with pytest.raises(AdminRefused, match="rebuild-map"):
            await world.join(1, timeout=5.0)
        await rebuild_map(world)
        after = await world.config()
        assert after.num > before.num and after.groups.keys() == before.groups.keys()
        await world.settle()
        await work.stop()
        await work.read_all(world.clerk())
        assert work.verify() > 0
        clerk = world.clerk()
        assert await clerk.multi_get(values) == values
        await world.move((await shards_of(world, 1) or await shards_of(world, 2))[0], 3)
        await world.leave(1)
        await world.settle()
        assert await clerk.multi_get(values) == values

    scenario()


@pytest.mark.costly
@in_world()
async def test_no_key_is_absent_before_the_map_is_back(world: World) -> None:
    values = await fill(world)
    old = world.clerk()
    assert await old.get(KEYS[0]) == values[KEYS[0]]
    await world.lose_group(0)
    for process in world.of(1):
        await world.restart(process)
    await asyncio.sleep(5.0)
    for key in KEYS:
        assert await old.get(key, timeout=5.0) == values[key], "clients that know the map go on"
    await rebuild_map(world)
    await all_there(world, values)


@pytest.mark.costly
@in_world()
async def test_groups_find_new_controllers_on_the_machines_that_were_given_up(world: World) -> None:
    """After `shardkv recover`, the groups know one controller. Then its machine is lost, too."""
    values = await fill(world)
    survivor, *others = world.of(0)
    await world.recover(survivor)
    await rebuild_map(world)
    await world.settle()
    world.kill(survivor)
    world.invariants.forget(0)
    for process in others:
        await world.start(process)
    await asyncio.sleep(15.0)
    await rebuild_map(world)
    await world.settle()
    await world.move((await shards_of(world, 1))[0], 2)
    await world.settle()
    await all_there(world, values)


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(4), fast=1))
def test_a_group_that_was_down_learns_the_moves_that_it_missed(seed: int) -> None:
    """The other groups have these moves, because they are migrating shards to or from the group."""

    @in_world(groups=(1, 2, 3), seed=seed)
    async def scenario(world: World) -> None:
        values = await fill(world)
        for process in world.of(2):
            await world.crash(process)
        mine, other = (await shards_of(world, 2))[0], (await shards_of(world, 1))[0]
        await world.move(mine, 3)
        if seed % 2:
            await world.move(other, 2)
        await asyncio.sleep(1.0)
        await world.lose_group(0)
        await world.start_all()
        await asyncio.sleep(3.0)
        await rebuild_map(world)
        await world.settle()
        assert mine in await shards_of(world, 3)
        await all_there(world, values)

    scenario()


@pytest.mark.costly
@in_world(groups=(1, 2, 3))
async def test_a_group_that_does_not_come_back_is_named_with_its_keys(world: World) -> None:
    values = await fill(world)
    lost = (await world.config()).by_id[(await shards_of(world, 2))[0]]
    world.wipe_group(2)
    await world.lose_group(0)
    await asyncio.sleep(3.0)
    await asyncio.sleep(10.0)
    shown = await world.controller.rebuild((), False, "", 10.0)
    assert "Start the group that has them" in shown["refused"], shown
    await rebuild_map(world, lost=True)
    await world.settle()
    clerk = world.clerk()
    for key, value in values.items():
        assert await clerk.get(key) == (None if lost.contains(key) else value)


@pytest.mark.costly
@in_world(groups=(1, 2))
async def test_a_rebuild_waits_for_a_source_that_may_have_missed_a_split(world: World) -> None:
    values = await fill(world)
    for process in world.of(1):
        await world.crash(process)
    shards = await shards_of(world, 1)
    config = await world.controller.query(None, 10.0)
    key = config.by_id[shards[0]].start + b"5"
    await world.controller.admin(pb.AdminRequest(split=pb.SplitShard(shard=shards[0], key=key)), 10.0)
    for shard in await shards_of(world, 1):
        await world.move(shard, 2)
    await asyncio.sleep(1.0)
    await world.lose_group(0)
    await asyncio.sleep(15.0)
    shown = await world.controller.rebuild((), False, "", 10.0)
    assert "group 1 has yet to hand over shard" in shown["refused"], shown
    await world.start_all()
    await asyncio.sleep(5.0)
    await rebuild_map(world)
    await world.settle()
    await all_there(world, values)


@pytest.mark.costly
@in_world(groups=(1, 2, 3))
async def test_a_group_that_only_a_migration_names_comes_back_later(world: World) -> None:
    """Its only shard was migrating to it when the controllers and the group itself went down."""
    values = await fill(world)
    for shard in await shards_of(world, 3):
        await world.move(shard, 1)
    await world.settle()
    for process in world.of(3):
        await world.crash(process)
    (shard, *_) = await shards_of(world, 2)
    await world.move(shard, 3)
    await asyncio.sleep(1.0)
    await world.lose_group(0)
    await asyncio.sleep(3.0)
    lines = await rebuild_map(world)
    assert any(line.startswith("group 3") and "DOES NOT ANSWER" in line for line in lines), lines
    clerk = world.clerk()
    assert await clerk.multi_get(values) == values, "the source serves the shard meanwhile"
    await world.start_all()
    await world.settle()
    assert await shards_of(world, 3) == [shard]
    await all_there(world, values)


@pytest.mark.costly
@in_world()
async def test_the_old_controllers_are_rejected_if_they_come_back(world: World) -> None:
    """They were only partitioned, and the map was rebuilt elsewhere, so their history lacks the groups' newest
    joins.
    """
    old = (await world.leader(0)).controller.machine.dump()
    await world.lose_group(0)
    await asyncio.sleep(3.0)
    await rebuild_map(world)
    await world.settle()
    returned = ControllerMachine(SimDisk(Random(1)).open())
    returned.load(old)
    for gid in (1, 2):
        group = (await world.leader(gid)).group
        since = group.machine.ownership.config_num
        assert (await world.leader(0)).controller.machine.is_history_of(group.last_join(), since)
        assert not returned.is_history_of(group.last_join(), 0)


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(4), fast=1))
def test_a_recovered_controller_that_lacks_the_last_changes_gets_them_from_the_groups(seed: int) -> None:
    @in_world(seed=seed)
    async def scenario(world: World) -> None:
        values = await fill(world)
        survivor = next(process for process in world.of(0) if not process.raft.is_leader)
        world.kill(survivor, power=False)  # This controller misses the following changes.
        shard = (await shards_of(world, 1))[0]
        await world.move(shard, 2)
        await world.settle()
        await world.recover(survivor)
        with pytest.raises(AdminRefused, match="rebuild-map"):
            await world.move(shard, 1, timeout=30.0)
        user = pb.SetUser(name="ada", create=True, role="admin")
        # The groups may have a newer list of users, without this one.
        with pytest.raises(AdminRefused, match="rebuild-map"):
            await world.controller.admin(pb.AdminRequest(set_user=user), 5.0)
        await asyncio.sleep(2.0)
        await rebuild_map(world)
        await world.settle()
        assert shard in await shards_of(world, 2)
        await all_there(world, values)

    scenario()


@in_world(groups=(1,), controllers=1)
async def test_the_users_of_one_cluster_come_into_another_one(world: World) -> None:
    token = Verifier.of("a token").encode()
    user = pb.SetUser(name="ada", create=True, role="admin", verifier=token)
    await world.controller.admin(pb.AdminRequest(set_user=user), 5.0)
    state = await world.controller.export_state(None, 5.0)
    with pytest.raises(AdminRefused, match="already has users"):
        await world.controller.admin(pb.AdminRequest(import_state=state), 5.0)
    await world.controller.admin(pb.AdminRequest(remove_user=pb.RemoveUser(name="ada")), 5.0)
    await world.controller.admin(pb.AdminRequest(import_state=state), 5.0)
    accounts = world.of(0)[0].controller.machine.accounts
    assert accounts.users["ada"].verifier == Verifier.decode(token) and not accounts.enabled


def holdings(gid: int, incarnation: int, start: bytes, end: bytes) -> pb.Holdings:
    """Build the report of a group that has one shard."""
    claim = pb.Claim(gid=gid, addresses=[f"h{incarnation}:1"], joined=2, incarnation=incarnation)
    return pb.Holdings(group=claim, config_num=2, shards=[pb.Shard(id=gid, start=start, end=end, gid=gid)])


def test_keys_that_two_groups_claim_are_given_to_neither() -> None:
    """One of them may have come back with old disks."""
    low, high = holdings(1, 7, b"", b"m"), holdings(2, 8, b"m", b"")
    assert [shard.gid for shard in plan([low, high], 1, 3).changes[-1].initial] == [1, 2]
    for end in b"m", b"":
        with pytest.raises(AdminRejection, match="the groups disagree on some keys"):
            plan([holdings(1, 7, b"", end), holdings(2, 8, b"k", b"")], 1, 3)
    with pytest.raises(AdminRejection, match="two groups have number 1: at h7:1 and at h9:1"):
        plan([low, holdings(1, 9, b"m", b"")], 1, 3)


def test_a_snapshot_keeps_the_history_marked_as_incomplete() -> None:
    first, second = (ControllerMachine(SimDisk(Random(1)).open()) for _ in range(2))
    first.in_doubt = True
    second.load(first.dump())
    assert second.in_doubt


@in_world(groups=(1,), controllers=1)
async def test_a_corrupt_state_is_rejected_and_the_controllers_keep_running(world: World) -> None:
    """Whatever is in the log is applied again at each start."""
    users = pb.Accounts(users=[pb.User(name="ada", role="king")]).SerializeToString()
    for wrong in (b"\xff", *(pb.ExportedState(accounts=each).SerializeToString() for each in (b"\xff", users))):
        with pytest.raises(AdminRefused, match="not the state of a cluster"):
            await world.controller.admin(pb.AdminRequest(import_state=wrong), 5.0)
    await world.restart(world.of(0)[0])
    await world.leave(1, force=True)


@pytest.mark.costly
@in_world(groups=(1,), controllers=1, compact_bytes=1 << 30)
async def test_no_term_of_a_lost_majority_is_reused(world: World) -> None:
    """An archive identifies an entry's log by its index and term."""
    await fill(world)
    survivor = next(process for process in world.of(1) if not process.raft.is_leader)
    world.kill(survivor, power=False)
    others = [process for process in world.of(1) if process is not survivor]
    for _ in range(3):
        for process in others:
            await world.restart(process)
        await world.clerk().put(KEYS[0], b"x")
    lost = (await world.leader(1)).raft.core.term
    await world.recover(survivor)
    assert (await world.leader(1)).raft.core.term > lost


def test_a_possibly_incomplete_history_rejects_a_group_that_has_all_of_it() -> None:
    """The group may have followed changes that the history has lost. So it is rejected, and the status names
    it.
    """
    machine = ControllerMachine(SimDisk(Random(1)).open())
    machine.config.num = 3
    machine._join_records.joins = {1: [Join(2, incarnation=7)]}
    group = pb.Claim(gid=1, joined=2, incarnation=7)
    assert machine.is_history_of(group, 3)
    machine.in_doubt = True
    assert machine.is_history_of(group, 2) and not machine.is_history_of(group, 3)
