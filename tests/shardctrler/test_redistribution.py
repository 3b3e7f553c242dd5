"""Tests which shards a join, a leave and a rebalance move."""

import asyncio
from collections import Counter
from random import Random

import pytest

from shardkv.shardctrler import planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.loads import LoadStatistics, ShardLoad, Window
from shardkv.shardctrler.even_shares import plan, plan_by_load
from shardkv.shardctrler.shard_map import Config, Group
from tests.sim.nodes.node_world import NodeWorld, with_nodes
from tests.sim.world import World, in_world


def group_loads(owners, loads) -> Counter:
    totals = Counter()
    for shard, gid in owners.items():
        totals[gid] += loads[shard]
    return totals


async def owners_in(world: World) -> dict[int, int]:
    return {shard.id: shard.gid for shard in (await world.config()).shards()}


async def read_for_a_while(world: World, shards) -> None:
    """Give these shards the same load, until the controllers know of it."""
    config, clerk = await world.config(), world.clerk()
    keys = [config.by_id[shard].start + b" %d" % number for shard in shards for number in range(60)]
    for _ in range(10):
        await asyncio.gather(clerk.multi_get(keys), asyncio.sleep(0.4))


async def fill_and_slow_down(world: World, empty=()) -> None:
    """Afterwards a move takes several seconds, except for the `empty` shards."""
    clerk = world.clerk()
    for shard in (await world.config()).shards():
        for number in range(0 if shard.id in empty else 12):
            await clerk.put(shard.start + b" %d" % number, bytes(100_000))
    await world.controller.admin(pb.AdminRequest(set_move_rate={"bytes_per_second": 100_000}), 60)
    await asyncio.sleep(1)


def test_a_plan_by_load_has_the_same_shares_and_as_few_moves_as_one_by_id() -> None:
    for seed in range(200):
        rng = Random(seed)
        owners = {shard: rng.randrange(5) for shard in range(1, rng.randrange(2, 30))}
        live = rng.sample(range(1, 7), rng.randrange(5))
        loads = {shard: rng.choice([0.0, rng.expovariate(0.01)]) for shard in owners}
        by_id, by_load = plan(owners, live), plan_by_load(owners, live, loads)
        assert len(by_load) == len(by_id)
        assert Counter((owners | by_load).values()) == Counter((owners | by_id).values())


@pytest.mark.parametrize(
    ("each_group", "busiest"),
    [([0, 0, 0, 90], 90), ([0, 0, 30, 30, 30, 0], 60), ([10, 10, 10], 20), ([5, 10, 15, 20, 40, 0], 60)],
)
def test_a_new_group_gets_no_more_than_its_share_of_the_load(each_group: list[int], busiest: int) -> None:
    loads = dict(enumerate(each_group * 2, 1))
    owners = {shard: 1 + (shard > len(each_group)) for shard in loads}
    moves = plan_by_load(owners, [1, 2, 3], loads)
    assert max(group_loads(owners | moves, loads).values()) == busiest


def test_among_equal_loads_a_group_gives_up_the_same_shards_as_without_any():
    owners = dict.fromkeys(range(1, 7), 1)
    assert plan_by_load(owners, [1, 2], dict.fromkeys(owners, 10.0)) == plan(owners, [1, 2])


def test_the_busy_shards_of_a_leaving_group_go_to_the_idlest_groups() -> None:
    owners = {shard: (shard + 5) // 6 for shard in range(1, 25)}
    loads = dict.fromkeys(owners, 0.0) | {13: 100.0, 23: 50.0, 24: 50.0}
    moves = plan_by_load(owners, [1, 2, 3], loads)
    assert group_loads(owners | moves, loads) == {1: 50, 2: 50, 3: 100}


def test_peaks_stand_in_for_a_load_that_pauses() -> None:
    statistics = LoadStatistics(0)
    for work, expected in (
        (299.0, {}),
        (400.0, {1: 400, 2: 0}),
        (300.0, {1: 300, 2: 0}),
        (0.0, {1: 400, 2: 0}),
    ):
        statistics.add_report(1, Window(1, 1.0, work, 0, {1: ShardLoad(work, 0), 9: ShardLoad(900.0, 0)}), 0)
        assert statistics.shard_loads({1, 2}) == expected


def test_an_outdated_placement_leaves_no_shard_at_a_leaving_group() -> None:
    config = Config()
    config.apply(planner.initialize(config, 6))
    config.apply(planner.join(config, [Group(gid, (f"g{gid}:1",)) for gid in (1, 2, 3)]))
    change = planner.leave(config, [3], placement={1: 1, 2: 3, 3: 9, 5: 2, 99: 1})
    config.apply(change)
    config.check()
    assert [move.shard for move in change.moves] == [5, 6] and config.by_id[5].gid == 2


@pytest.mark.costly
@in_world(groups=(1, 2, 3), controllers=1, replicas=1, shards=12, auto="dry-run")
async def test_a_join_does_not_gather_the_busy_shards(world: World) -> None:
    machine = world.of(0)[0].controller.machine
    await read_for_a_while(world, [4, 8, 12])
    num = await world.join(4)
    await world.settle()
    owners = await owners_in(world)
    assert [owners[shard] for shard in (4, 8, 12)] == [1, 2, 3]
    assert set(Counter(owners.values()).values()) == {3} and not machine.auto.pinned
    assert machine.config.num == num


@pytest.mark.costly
@in_world(groups=(1, 2, 3), controllers=1, replicas=1, shards=12, auto="dry-run")
async def test_a_leave_divides_the_load_of_its_group(world: World) -> None:
    await read_for_a_while(world, [11, 12])
    await world.leave(3)
    owners = await owners_in(world)
    assert {owners[11], owners[12]} == {1, 2}


@pytest.mark.costly
@pytest.mark.parametrize("is_uneven", [False, True])
@in_world(groups=(1, 2, 3), controllers=1, replicas=1, shards=6, compact_bytes=64 << 20)
async def test_a_join_undoes_an_unfinished_leave(world: World, *, is_uneven: bool) -> None:
    if is_uneven:  # The leave then also moves a shard from group 2 to group 3.
        await world.move(5, 2)
        await world.move(6, 2)
        await world.settle()
    await fill_and_slow_down(world, empty=[1])
    before = await owners_in(world)
    await world.leave(1)
    await asyncio.sleep(1)
    await world.join(1)
    assert await owners_in(world) == before
    await world.settle()


@pytest.mark.costly
@in_world(groups=(1, 2, 3), controllers=1, replicas=1, shards=8, compact_bytes=64 << 20)
async def test_a_new_group_gets_its_share_if_it_joins_together_with_a_returning_one(world: World) -> None:
    await fill_and_slow_down(world)
    await world.leave(1)
    await world.join(1, 4)
    owners = await owners_in(world)
    assert Counter(owners.values()) == {1: 2, 2: 2, 3: 2, 4: 2}
    assert {shard for shard, gid in owners.items() if gid == 1} <= {1, 2, 3}


@in_world(groups=(1, 2), controllers=1, replicas=1, shards=4)
async def test_a_join_after_a_finished_leave_gives_even_shares(world: World) -> None:
    await world.move(1, 2)
    await world.leave(1)
    await world.settle()
    await world.join(1)
    assert (await world.config()).counts() == {1: 2, 2: 2}


@in_world(groups=(1, 2), controllers=1, replicas=1, shards=2)
async def test_only_the_leader_chooses_a_placement(world: World) -> None:
    request = pb.AdminRequest(rebalance={}, placement={"shards": [1], "gids": [2]})
    machine = world.of(0)[0].controller.machine
    assert machine.plan_change(request) is not None
    await world.controller.admin(request, 60)
    assert await owners_in(world) == {1: 1, 2: 2}


@pytest.mark.costly
@with_nodes(slots=(2, 2, 2), shards=6, auto="on")
async def test_a_group_that_the_nodes_create_does_not_gather_the_busy_shards(world: NodeWorld) -> None:
    await world.set_auto("dry-run")
    before = await owners_in(world)
    await world.controller.admin(pb.AdminRequest(pin={"shard": 1, "pinned": True}), 60)
    await read_for_a_while(world, [3, 6])
    for _ in range(3):
        world.add_node(1)
    await world.until(lambda: len(world.of(3)) == 3)
    await world.rest()
    owners = await owners_in(world)
    assert 3 in owners.values() and all(owners[shard] == before[shard] for shard in (1, 3, 6))
