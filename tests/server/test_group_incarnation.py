"""A gid may return without its data. The incarnation distinguishes the old group from the new one.

Without it, a group that has lost all of its disks would return empty and report keys as absent, and a reused
gid would leave shards stuck. The mutants in `tests/mutants/test_mutants.py` reproduce both.
"""

import asyncio

import pytest

from shardkv.client.errors import DeadlineExceeded
from shardkv.shardctrler import planner
from shardkv.shardctrler.client import AdminRefused
from shardkv.shardctrler.machine import JoinRecords
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.shardctrler.shard_map import Change, Config, Group, Move
from shardkv.state.ownership import Ownership, State
from shardkv_ops.observe.diagnosing.diagnosis import problems
from tests.cluster.sharded_data import KEYS, all_there, fill, shards_of
from tests.helpers.cases import cases
from tests.sim.workloads.mixed import Workload
from tests.sim.world import World, in_world


async def keys_of(world: World, gid: int) -> list[bytes]:
    config = await world.config()
    return [key for key in KEYS if config.lookup(key).gid == gid]


async def wait_for(world: World, text: str, seconds: float = 60.0) -> list[str]:
    """Wait until `status` reports a certain problem. Returns all problems that it reports."""
    async with asyncio.timeout(seconds):
        while True:
            found = problems(await world.overview())
            if any(text in line for line in found):
                return found
            await asyncio.sleep(0.2)


# ---- All disks of a group are lost


@pytest.mark.costly
@in_world()
async def test_a_group_that_lost_all_of_its_disks_serves_nothing(world: World) -> None:
    values = await fill(world)
    gone = await keys_of(world, 1)
    await world.lose_group(1)
    found = await wait_for(world, "but the map has")
    assert [line for line in found if line.startswith("group 1: its replicas have incarnation")], found
    clerk = world.clerk()
    for key in KEYS:
        if key in gone:
            for consistency in ("leader", "any", "stale"):
                with pytest.raises(DeadlineExceeded):
                    await clerk.get(key, timeout=0.5, consistency=consistency)
            with pytest.raises(DeadlineExceeded):
                await clerk.put(key, b"new", timeout=0.5)
        else:
            assert await clerk.get(key) == values[key]
    await world.restart(await world.leader(1))  # The next leader must not serve either.
    with pytest.raises(DeadlineExceeded):
        await clerk.get(gone[0], timeout=2.0)
    with pytest.raises(AdminRefused) as refused:
        await world.join(1)
    assert refused.value.kind == "DuplicateGroup"


@pytest.mark.costly
@in_world()
async def test_shards_of_a_lost_group_are_never_mistaken_for_empty_ones(world: World) -> None:
    """The operator removes the group. The new owners pull the shards from its empty replicas, and must not
    trust them.
    """
    values = await fill(world)
    gone = await keys_of(world, 1)
    await world.lose_group(1)
    await world.leave(1)
    found = await wait_for(world, "is another group now")
    assert any("is stuck at group 2 (pulling)" in line and "has lost its disks" in line for line in found)
    clerk = world.clerk()
    for key in KEYS:
        if key in gone:
            with pytest.raises(DeadlineExceeded):
                await clerk.get(key, timeout=0.5)
        else:
            assert await clerk.get(key) == values[key]


@pytest.mark.costly
@in_world()
async def test_a_replica_that_only_missed_the_registration_is_not_mistaken_for_another_group(
    world: World,
) -> None:
    values = await fill(world)
    for process in world.of(1):
        await world.restart(process)
    await world.crash_all()
    await world.start_all()
    await world.settle()
    await all_there(world, values)
    incarnations = {p.raft.machine.incarnation for p in world.of(1)}  # type: ignore[attr-defined]
    assert incarnations == {(await world.config()).incarnations[1]}


# ---- A reused gid


@pytest.mark.costly
@pytest.mark.parametrize("seed", cases(range(6), fast=1))
def test_a_reused_gid_leaves_nothing_stuck(seed: int) -> None:
    """Shards were moved before. The group leaves properly, its disks are wiped, and it joins again, all under
    load.
    """

    @in_world(seed=seed)
    async def scenario(world: World) -> None:
        values = await fill(world)
        work = Workload(seed, is_alone=False)
        for _ in range(2):
            work.start(world.clerk(), 2)
        for shard in await shards_of(world, 1):
            await world.move(shard, 2)
        await world.settle()
        for shard in (await shards_of(world, 2))[:3]:
            await world.move(shard, 1)
        await world.settle()
        for _ in range(2):
            old = (await world.config()).incarnations[1]
            await world.leave(1)
            await world.settle()
            await world.lose_group(1)
            await world.join(1)
            await world.settle()
            assert (await world.config()).incarnations[1] != old
            assert await shards_of(world, 1), "the group has its share of the shards again"
            leader = await world.leader(1)
            machine = leader.group.machine
            assert machine.ownership.joins[0] == (await world.config()).groups[1].joined
        await work.stop()
        await work.read_all(world.clerk())
        assert work.verify() > 100
        clerk = world.clerk()
        for key in values.keys() - set(work.keys):
            assert await clerk.get(key) == values[key]
        # The simulated wall clocks are up to two seconds off, which does not matter here.
        assert not [line for line in problems(await world.overview()) if "wall clock" not in line]

    scenario()


@pytest.mark.costly
@in_world(groups=(1,))
async def test_the_last_group_leaves_is_wiped_and_joins_again(world: World) -> None:
    """When the group left, its shards became unassigned. The new group must not serve them as empty."""
    await fill(world)
    await world.leave(1, force=True)
    await world.lose_group(1)
    await world.join(1)
    found = await wait_for(world, "is another group now")
    assert any("is stuck at group 1 (pulling)" in line for line in found), found
    with pytest.raises(DeadlineExceeded):
        await world.clerk().get(KEYS[0], timeout=0.5)


@pytest.mark.costly
@in_world(groups=(1,))
async def test_the_last_group_leaves_and_comes_back_with_its_disks(world: World) -> None:
    values = await fill(world)
    claimed = (await world.config()).incarnations[1]
    await world.leave(1, force=True)
    for process in world.of(1):
        await world.restart(process)
    await world.join(1)
    await world.settle()
    await all_there(world, values)
    assert (await world.config()).incarnations == {1: claimed}


@pytest.mark.costly
@in_world()
async def test_a_group_that_first_starts_after_its_second_join_migrates_the_shards_of_the_first(
    world: World,
) -> None:
    """The group joined, left and joined again before a replica ran: group 2 waits for the shards of the first
    join.
    """
    values = await fill(world)
    for process in world.of(2):
        await world.crash(process)
    await world.join(3)
    await world.leave(3)
    await world.join(3)
    await world.start_all()
    await world.settle()
    await all_there(world, values)


# ---- Unit tests


def test_a_join_belongs_to_the_first_incarnation_that_registers_it() -> None:
    records = JoinRecords()
    with pytest.raises(AdminRejection):
        records.register(1, 7, 0)
    records.add_join(1, 2)
    assert records.register(1, 7, 0) == 2 and records.register(1, 7, 0) == 2 and records.register(1, 7, 2) == 2
    for num in (0, 2):
        with pytest.raises(AdminRejection) as refused:
            records.register(1, 8, num)
        assert refused.value.kind == "OtherIncarnation"
    with pytest.raises(AdminRejection) as refused:
        records.register(1, 7, 5)
    assert refused.value.kind == "UnknownGroup"
    with pytest.raises(AdminRejection):
        records.register(1, 0, 2)
    records.add_join(1, 9)
    assert records.register(1, 8, 0) == 9 and records.holder(1) == 8
    records.add_join(1, 12)
    with pytest.raises(AdminRejection):
        records.register(1, 7, 12)  # Incarnation 8 came in between.
    assert records.register(1, 7, 2) == 2, "an incarnation keeps the join that it has claimed"
    assert records.register(1, 8, 12) == 12 and records.register(1, 8, 0) == 9


def test_nothing_is_learnt_before_a_registration_nor_before_the_join_that_was_registered() -> None:
    one, two = Group(1, ("a:1",), 5), Group(2, ("b:1",), 2)
    ours = Ownership(1)
    before = Change(1, moves=(Move(1, b"", b"", None, Group(1, ("a:1",), 1)),))
    assert not ours.may_learn(before)
    assert ours.record_registration(5) and not ours.record_registration(5)
    assert ours.config_num == 4 and ours.is_other(1, 1) and not ours.is_us(1, 1)
    # This change concerns the old group with our gid: its shard goes to another group, which does not affect
    # us.
    ours.learn(Change(5, joined=(one,), moves=(Move(1, b"", b"", Group(1, ("a:1",), 1), two),)))
    assert not ours.descriptors
    assert not ours.may_learn(Change(6, joined=(Group(1, ("a:1",), 6),)))
    assert not ours.is_us(1, 6) and not ours.is_other(1, 6), "it may turn out to be ours"
    assert ours.record_rejected_registration(6) and ours.is_other(1, 6) and ours.is_us(1, 5)


def test_a_shard_of_an_old_group_of_our_number_is_gained_like_any_other() -> None:
    old, new = Group(1, ("a:1",), 1), Group(1, ("a:1",), 5)
    ours = Ownership(1, joins=(5, 5), config_num=4)
    ours.learn(Change(5, joined=(new,), moves=(Move(1, b"", b"", old, new),)))
    assert ours.descriptors[1].state is State.PULLING and ours.descriptors[1].peer == old
    same = Ownership(1, joins=(1, 5), config_num=4)
    same.learn(Change(5, joined=(new,), moves=(Move(1, b"", b"", old, new),)))
    assert not same.descriptors, "the holder has returned, so nothing migrates"


def test_a_rejoined_peer_is_tried_at_its_new_addresses_first_and_then_its_old_ones() -> None:
    ours = Ownership(2, joins=(1, 1))
    ours.learn(Change(1, moves=(Move(1, b"", b"", Group(1, ("a:1", "b:1"), 1), Group(2, ("c:1",), 1)),)))
    ours.learn(Change(2, joined=(Group(1, ("x:1", "a:1"), 2),)))
    assert ours.descriptors[1].peer == Group(1, ("x:1", "a:1", "b:1"), 1)


def test_the_map_names_the_join_with_every_move() -> None:
    config = Config()
    config.apply(planner.join(config, [Group(1, ("a:1",)), Group(2, ("b:1",))]))
    assert {group.joined for group in config.groups.values()} == {1}
    config.incarnations[1] = 7
    config.apply(planner.leave(config, [1]))
    assert not config.incarnations
    change = planner.join(config, [Group(1, ("a:1",))])
    config.apply(change)
    assert config.groups[1].joined == 3 and 1 not in config.incarnations
    moved = planner.move(config, 1, 1 if config.by_id[1].gid == 2 else 2)
    assert {moved.moves[0].source.joined, moved.moves[0].target.joined} == {1, 3}  # type: ignore[union-attr]
    assert planner.readdress(config, Group(1, ("a:1",))) is None
    readdressed = planner.readdress(config, Group(1, ("z:1",)))
    assert readdressed is not None and readdressed.readdressed[0].joined == 3
