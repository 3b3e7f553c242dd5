"""Tests the balancer end to end in the simulator: from sampled keys to the log, and back to the clients."""

import asyncio
from collections import Counter
from unittest import mock

import pytest

from shardkv.client import AsyncShardClerk
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.modes import DRY_RUN, OFF, ON
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.state import BALANCER_SESSION
from shardkv.shardctrler.client import AdminRefused
from shardkv.shardctrler.shard_map import Change
from tests.helpers.cases import cases
from tests.sim import loop
from tests.sim.processes import CONTROLLER, Settings
from tests.sim.soaks.soak import small_bounds
from tests.sim.world import World

pytestmark = pytest.mark.costly


async def write(clerk: AsyncShardClerk, seconds: float) -> None:
    """Write keys with a common prefix, as a new user does."""
    end, number = asyncio.get_running_loop().time() + seconds, 0
    while asyncio.get_running_loop().time() < end:
        number += 1
        await clerk.put(f"user/{number * 7919 % 1000:03d}", str(number))
        await asyncio.sleep(0.02)


async def changes(world: World) -> list[Change]:
    return await world.controller.changes(0, 0.0, 60.0)


async def started(auto: str) -> tuple[World, AsyncShardClerk]:
    world = World(3, Settings(controllers=3, replicas=1, shards=2, auto=auto))
    await world.start_all()
    await world.join(1, 2)
    await world.settle()
    return world, world.clerk()


async def a_cluster_splits_by_itself() -> None:
    world, clerk = await started(ON)
    owner = (await world.config()).lookup(b"user/500").gid
    await write(clerk, 6.0)
    own = [change for change in await changes(world) if change.reason]
    assert own and own[0].split is not None and "of the mean load" in own[0].reason
    config = await world.config()
    held = Counter(config.lookup(b"user/%03d" % number).gid for number in range(1000))
    assert 300 <= held[3 - owner] <= 700, held
    # Admins take precedence: what they move stays, and what they switch off does nothing.
    shard = config.lookup(b"user/500")
    await world.move(shard.id, 3 - shard.gid)
    await write(clerk, 4.0)
    assert (await world.config()).by_id[shard.id].gid == 3 - shard.gid
    await world.set_auto(OFF)
    before = (await world.config()).num
    await write(clerk, 4.0)
    assert (await world.config()).num == before
    await world.settle()
    assert len([pair async for pair in clerk.scan("user/", "user0")]) >= 100
    await world.close()


async def keys_that_only_grow_fill_the_groups_in_turn() -> None:
    world, clerk = await started(ON)
    targets, number = list[int](), 0

    async def insert() -> None:
        nonlocal number
        while len(targets) < 3:
            number += 1
            await clerk.put(f"user/{number:08d}", "x" * 100)
            await asyncio.sleep(0.05)

    async def look() -> None:
        while len(targets) < 3:
            tails = [change for change in await changes(world) if change.reason.startswith("sequential keys")]
            targets[:] = [move.target.gid for each in tails for move in each.moves if move.target is not None]
            await asyncio.sleep(0.5)

    async with asyncio.timeout(10.0):
        await asyncio.gather(look(), *(insert() for _ in range(10)))
    assert targets[:3] in ([1, 2, 1], [2, 1, 2])
    await world.close()


async def a_dry_run_only_reports() -> None:
    world, clerk = await started(DRY_RUN)
    await write(clerk, 4.0)
    assert not [change for change in await changes(world) if change.reason]
    notes = [
        note for process in world.of(CONTROLLER) for note in [process.controller.status().auto.would] if note
    ]
    assert len(notes) == 1 and notes[0].startswith("split shard 2 at ")
    await world.close()


# This outlasts the scenario, as half an hour does in a real cluster.
@mock.patch.dict(vars(OPTIONS), return_cooldown_ms=60_000)
async def a_group_that_is_down_blocks_no_other() -> None:
    """The three others share the load. When the fourth returns, it takes its share, and no shard moves back and
    forth.
    """
    world = World(5, Settings(controllers=3, replicas=1, shards=4, auto=ON))
    await world.start_all()
    await world.join(1, 2, 3, 4)
    await world.settle()
    clerk, owner = world.clerk(), (await world.config()).lookup(b"user/").gid
    down = 1 + owner % 4
    own = {shard.id for shard in (await world.config()).by_id.values() if shard.gid == down}
    for process in world.of(down):
        world.kill(process)
    await write(clerk, 30.0)
    config = await world.config()
    held = Counter(config.lookup(b"user/%03d" % number).gid for number in range(1000))
    assert set(held) == {1, 2, 3, 4} - {down} and min(held.values()) >= 150, held
    assert {shard.id for shard in config.by_id.values() if shard.gid == down} == own
    leads = next(process for process in world.of(CONTROLLER) if process.raft.is_leader)
    assert f"group {down} has not reported" in leads.controller.status().auto.notes[0]
    for process in world.of(down):
        await world.start(process)
    await write(clerk, 30.0)
    by_load = [each for each in await changes(world) if each.reason and "will merge" not in each.reason]
    moves = [move for change in by_load for move in change.moves]
    left: set[tuple[int, int]] = set()
    for move in moves:
        assert move.source is not None and move.target is not None
        assert (move.shard, move.target.gid) not in left, moves
        left.add((move.shard, move.source.gid))
    assert len(moves) <= 8, moves
    await world.settle()
    await world.close()


async def only_the_leader_proposes_operations() -> None:
    world, _ = await started(ON)
    request = pb.AdminRequest(act=pb.Act(num=2, split=pb.SplitShard(shard=1, key=b"5"), reason="by a client"))
    with pytest.raises(AdminRefused, match="needs an operation"):
        await world.controller.admin(request, 60.0)
    # A client that used the balancer's session could block all its operations, by acknowledging numbers far
    # ahead.
    leads = next(process for process in world.of(CONTROLLER) if process.raft.is_leader)
    theft = pb.AdminRequest(session=BALANCER_SESSION, seq=2**62, acked_below=2**62, rebalance=pb.Rebalance())
    reply = pb.AdminReply.FromString(await leads.controller.admin(theft))
    assert reply.refusal == "BadRequest"
    # Two leaders decide the same: the second request finds another configuration.
    leader = leads.raft
    request.session, request.issued_ms = BALANCER_SESSION, leader.now_ms()
    refusals = []
    for seq in (1, 1, 2):
        request.seq = seq
        refusals.append(pb.AdminReply.FromString(await leader.propose(request.SerializeToString())).refusal)
    assert refusals == ["", "", "Outdated"] and (await world.config()).num == 3
    await world.close()


@pytest.mark.parametrize(
    "scenario",
    cases(
        [
            a_cluster_splits_by_itself,
            keys_that_only_grow_fill_the_groups_in_turn,
            a_dry_run_only_reports,
            only_the_leader_proposes_operations,
            a_group_that_is_down_blocks_no_other,
        ],
        fast=4,
    ),
)
def test_a_whole_cluster_balances_itself(scenario) -> None:  # type: ignore[no-untyped-def]
    with small_bounds():
        loop.run(scenario(), limit=600.0)
