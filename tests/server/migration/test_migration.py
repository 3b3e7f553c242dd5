"""Shard migration: at most one group serves a shard, writes wait while it is closed, and a stuck one is rolled
back.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import pytest

from shardkv import shardkv_pb2
from shardkv.raft.protocol.space import Space
from shardkv.server.migration.options import MigrationOptions
from shardkv.server.migration.service import MigrationService
from shardkv.server.migration.source import FreezePolicy
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.state import commands
from shardkv.state.ownership import JOURNAL, State
from shardkv.wire.calls import Unreachable
from shardkv_ops.observe.collecting.overview import fetch_overview
from shardkv_ops.observe.diagnosing.diagnosis import problems, unserved_reasons
from shardkv_ops.process.cluster_wide.preflight import PreflightChecks
from tests.cluster.sharded_data import KEYS, all_there, fill, rows, shards_of
from tests.helpers.cases import cases
from tests.helpers.waiting import eventually
from tests.server.migration.migrations import freeze, partition, state_at
from tests.sim import world as sim
from tests.sim.cluster.hosts import service_of
from tests.sim.environment.network import SimDialer
from tests.sim.scenarios import take_back
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


SERVED_SECONDS = 8.0  # A shard must be served again within this much virtual time.


async def is_served(world: World, key: bytes) -> None:
    clerk = world.clerk()
    async with asyncio.timeout(SERVED_SECONDS):
        await clerk.put(key, b"served")
        assert await clerk.get(key) == b"served"


@contextmanager
def no_pulls(world: World) -> Iterator[None]:
    """Drop the targets' requests, but not those of the sources."""
    call = world.network.call

    async def lossy(source: str, target: str, method: str, payload: bytes, timeout: float) -> bytes:
        if method == "shard.pull":
            await asyncio.sleep(0.01)
            raise Unreachable(f"{target}: lost")
        return await call(source, target, method, payload, timeout)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(world.network, "call", lossy)
        yield


@in_world()
async def test_a_target_that_runs_out_of_space_lets_the_source_serve_again(world: World) -> None:
    """The target's disks run low while the shard is frozen, when all but the last changes were copied."""
    clerk = world.clerk()
    shard, keys, values = await freeze(world)
    append = asyncio.ensure_future(clerk.append(keys[0], b"+once"))
    for process in world.of(2):
        world.set_space(process, Space.LOW)
    await asyncio.sleep(1.0)
    assert not append.done(), "no group serves the shard"
    world.network.heal()
    async with asyncio.timeout(SERVED_SECONDS):
        await append
    assert state_at(world, 1, shard) & {State.LENDING} and state_at(world, 2, shard) == {State.PULLING}
    assert not any(taken(world, shard)), "the partial copy is deleted, because the disks may need the space"
    values[keys[0]] += b"+once"
    assert await clerk.delete(keys[1]) is True  # The target still has an earlier copy of this key.
    del values[keys[1]]
    await clerk.put(keys[2], b"new")
    values[keys[2]] = b"new"
    await asyncio.sleep(10.0)
    assert State.FROZEN not in state_at(world, 1, shard), (
        "the source freezes the shard only for a target that has space"
    )
    await all_there(world, values)
    for process in world.of(2):
        world.set_space(process, Space.ENOUGH)
    await world.settle()
    assert shard in await shards_of(world, 2)
    await world.converge(20.0)
    assert state_at(world, 2, shard) == {State.SERVING}
    await all_there(world, values)
    world.compare_replicas()
    world.check_leftovers()


@in_world()
async def test_a_closed_shard_takes_no_write_and_keeps_its_data_until_the_target_serves(world: World) -> None:
    """The groups are partitioned before the last chunk, so only the source has all of the data."""
    shard, keys, values = await freeze(world)
    append = asyncio.ensure_future(world.clerk().append(keys[0], b"+once"))
    await asyncio.sleep(0.5)
    assert state_at(world, 1, shard) == {State.FROZEN} and not append.done()
    world.network.heal()
    await append
    values[keys[0]] += b"+once"
    await world.settle()
    await all_there(world, values)


@in_world()
async def test_a_write_whose_reply_was_lost_is_applied_once_across_a_thaw(world: World) -> None:
    """The source applied the write before it closed the shard. It is retried at the thawed source, and then at
    the target.
    """
    clerk = world.clerk()
    key = KEYS[0]
    shard = (await world.config()).lookup(key)
    source, target = shard.gid, 3 - shard.gid
    await clerk.append(key, b"1;")
    lost = {(process.address, "clerk-0:1") for process in world.of(source)}
    world.network.blocked_links = set(lost)  # The replies are dropped.
    append = asyncio.ensure_future(clerk.append(key, b"2;"))
    await asyncio.sleep(0.2)
    await world.move(shard.id, target)
    await eventually(lambda: State.FROZEN in state_at(world, source, shard.id))
    partition(world, source, target)
    await asyncio.sleep(1.0)
    with no_pulls(world):
        world.network.blocked_links = set(lost)
        await eventually(lambda: state_at(world, source, shard.id) == {State.LENDING})
        assert not append.done()
        world.network.heal()
        await append
        assert state_at(world, source, shard.id) == {State.LENDING}, "the source answered"
        assert await world.clerk().get(key) == b"1;2;"
    await world.settle()
    assert await world.clerk().get(key) == b"1;2;"


@in_world()
async def test_a_source_does_not_close_for_a_target_without_space(world: World) -> None:
    values = await fill(world, 200)
    for process in world.of(2):
        world.set_space(process, Space.LOW)
    await asyncio.sleep(1.0)
    moved = await shards_of(world, 1)
    for shard in moved:
        await world.move(shard, 2)
    await eventually(lambda: all(state_at(world, 1, shard) == {State.LENDING} for shard in moved))
    seen: set[State] = set()
    for _ in range(300):
        await asyncio.sleep(0.05)
        for shard in moved:
            seen |= state_at(world, 1, shard)
    assert seen == {State.LENDING}
    await all_there(world, values)
    assert any("have no space" in line for line in problems(await world.overview()))


@in_world(migration=MigrationOptions(freeze_items=-1))
async def test_a_source_does_not_close_for_a_target_that_runs_out_of_space_at_the_end_of_the_copy(
    world: World,
) -> None:
    """Everything is copied, and the source would close the shard at the next request."""
    values = await fill(world, 200)
    shard = (await shards_of(world, 1))[0]
    await world.move(shard, 2)
    await eventually(
        lambda: any(rows(p)[shard].cursor.phase == JOURNAL for p in world.of(2) if shard in rows(p))
    )
    for process in world.of(2):
        world.set_space(process, Space.LOW)
    await asyncio.sleep(1.0)
    for process in world.of(1):
        service_of(process.group, MigrationService)._freeze_policy = FreezePolicy(MigrationOptions())
    seen: set[State] = set()
    for _ in range(400):
        await asyncio.sleep(0.01)
        seen |= state_at(world, 1, shard)
    assert seen == {State.LENDING}
    for process in world.of(2):
        world.set_space(process, Space.ENOUGH)
    await world.settle()
    await all_there(world, values)


@in_world()
async def test_a_shard_larger_than_the_targets_space_stays_where_it_is(world: World) -> None:
    """No disk is low, but the shard would not fit. The target's other shards keep accepting writes."""
    values = await fill(world, 2000)
    shard = (await shards_of(world, 1))[0]
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sim.FREE_BYTES, Space.ENOUGH, sim.FREE_BYTES[Space.LOW] + 5000)
        await asyncio.sleep(1.0)
        await world.move(shard, 2)
        await asyncio.sleep(15.0)
        assert state_at(world, 1, shard) == {State.LENDING}
        assert not any(row_bytes for row_bytes in taken(world, shard)), "no part of the shard was copied"
        await fill(world, 2000)
        assert any("have no space for the" in line for line in problems(await world.overview()))
    await world.settle()
    await all_there(world, values)


def taken(world: World, shard: int) -> list[int]:
    found = []
    for process in world.of(2):
        descriptor = rows(process)[shard]
        engine = process.group.machine.engine
        found.append(
            sum(
                1
                for _ in engine.scan(b"d" + descriptor.start, b"d" + descriptor.end if descriptor.end else b"e")
            )
        )
    return found


@in_world()
async def test_a_target_that_cannot_reach_the_source_lets_it_serve_again(world: World) -> None:
    """Only calls from group 2 to group 1 are lost. Group 1 reports that it waits, so group 2 gives up after
    some time.
    """
    shard, keys, values = await freeze(world)
    with no_pulls(world):
        world.network.heal()
        await is_served(world, keys[0])
        assert state_at(world, 1, shard) >= {State.LENDING}
    await world.settle()
    await all_there(world, values | {keys[0]: b"served"})


@pytest.mark.parametrize("space", cases([Space.ENOUGH, Space.LOW], fast=1))
@in_world()
async def test_a_move_back_cancels_an_unfinished_migration(world: World, *, space: Space) -> None:
    shard, keys, values = await freeze(world)
    for process in world.of(2):
        world.set_space(process, space)
    await world.move(shard, 1)
    await asyncio.sleep(1.0)
    epoch = (await world.config()).by_id[shard].epoch
    world.network.heal()
    await world.settle(10.0)
    descriptor = rows(await world.leader(1))[shard]
    assert descriptor.state is State.SERVING and descriptor.epoch == epoch
    await eventually(lambda: state_at(world, 2, shard) == {State.ABSENT})
    await all_there(world, values)
    await is_served(world, keys[0])
    world.check_leftovers()
    for process in world.of(2):
        world.set_space(process, Space.ENOUGH)
    await world.move(shard, 2)  # The next migration works normally.
    await world.settle()
    await all_there(world, values | {keys[0]: b"served"})
    assert rows(await world.leader(2))[shard].given_up == ()


@in_world()
async def test_moves_back_and_forth_while_the_target_is_down_end_where_the_map_says(world: World) -> None:
    values = await fill(world, 200)
    shard = (await shards_of(world, 1))[0]
    for process in world.of(2):
        await world.crash(process)
    for _ in range(3):
        await world.move(shard, 2)
        await world.move(shard, 1)
    clerk = world.clerk()
    assert await clerk.get(KEYS[0]) == values[KEYS[0]]
    await world.start_all()
    await world.settle()
    await eventually(lambda: state_at(world, 2, shard) == {State.ABSENT})
    await all_there(world, values)


@in_world(groups=(1, 2, 3), shards=6)
async def test_a_move_to_a_dead_group_blocks_no_split_or_merge_and_is_rolled_back_without_it(
    world: World,
) -> None:
    """Other shards can be split at once, and the moved one as soon as the map returns it: the source needs no
    peer.
    """
    values = await fill(world, 200)
    config = await world.config()
    stuck, other = await shards_of(world, 1)
    third = (await shards_of(world, 3))[0]
    moved = [key for key in KEYS if config.by_id[stuck].contains(key)]
    for process in world.of(2):
        await world.crash(process)
    await world.move(stuck, 2)
    for shard in (other, third):
        await world.split(shard, [key for key in KEYS if config.by_id[shard].contains(key)][1])
        await wait_until_caught_up(world, config.by_id[shard].gid)
        await world.merge(shard)
        await wait_until_caught_up(world, config.by_id[shard].gid)
    assert state_at(world, 1, stuck) == {State.LENDING}
    # The dead group does not reply, so the map must show which group had the shard before.
    await is_served(world, moved[0])
    advice = f"undo the move: `shardkv admin move {stuck} 1`"
    assert any(advice in line for line in problems(await world.overview()))
    assert any(advice in line for line in unserved_reasons(await world.overview())), (
        "`--wait` shows this advice"
    )
    await world.move(stuck, 1)
    await eventually(lambda: state_at(world, 1, stuck) == {State.SERVING}, SERVED_SECONDS)
    await world.split(stuck, moved[1])
    for key in moved:
        await is_served(world, key)
        values[key] = b"served"
    await world.start_all()
    await world.settle()
    await all_there(world, values)


async def wait_until_caught_up(world: World, gid: int) -> None:
    """Wait until every replica of a group has caught up with the current map."""
    num = (await world.config()).num
    machines = [process.group.machine.ownership for process in world.of(gid)]
    await eventually(
        lambda: all(
            machine.config_num == num
            and not any(
                descriptor.queue or descriptor.session_source for descriptor in machine.descriptors.values()
            )
            for machine in machines
        ),
        SERVED_SECONDS,
    )


@pytest.mark.parametrize("side", ["giver", "taker"])
@pytest.mark.parametrize("seed", cases(range(3), fast=1))
def test_leaders_change_while_a_migration_is_rolled_back(side: str, seed: int) -> None:
    @in_world(seed=seed)
    async def scenario(world: World) -> None:
        shard, keys, values = await freeze(world)
        for process in world.of(2):
            world.set_space(process, Space.LOW)
        await asyncio.sleep(0.8)
        world.network.heal()
        for _ in range(4):
            await asyncio.sleep(world.rng.uniform(0, 0.3))
            await world.restart(await world.leader(1 if side == "giver" else 2))
        async with asyncio.timeout(SERVED_SECONDS):
            assert await world.clerk().get(keys[0]) == values[keys[0]]
        if seed % 2:
            await world.move(shard, 1)
        for process in world.of(2):
            world.set_space(process, Space.ENOUGH)
        await world.settle()
        await all_there(world, values)
        world.check_leftovers()

    scenario()


def test_disturbed_moves_along_a_chain_end_where_the_map_says() -> None:
    take_back.run_seed(0)


@in_world(groups=(1, 2, 3))
async def test_no_group_leaves_while_one_that_has_left_serves_a_shard_for_it(world: World) -> None:
    """Otherwise the shard would move on to a third group, which would pull it from the dead group, and its keys
    would wait.
    """
    values = await fill(world)
    for process in world.of(2):
        await world.crash(process)
    shard, *_ = await shards_of(world, 1)
    await world.move(shard, 2)
    for other in await shards_of(world, 1):
        await world.move(other, 3)
    await world.leave(1)
    server, dialer = (await world.leader(0)).controller, SimDialer(world.network, "guard:1")
    guards = PreflightChecks(
        server, dialer, lambda: fetch_overview(world.controller, dialer, world.controllers, 2.0)
    )
    leave = pb.AdminRequest(leave=pb.Leave(gids=[2]))
    with pytest.raises(
        AdminRejection, match=f"group 1 has left, and serves it meanwhile.*admin move {shard} 1"
    ):
        await guards.check(leave)
    await world.join(1)
    await world.move(shard, 1)
    assert (await guards.check(leave)).startswith("group 2 has no leader that replies, so any data")
    await world.leave(2)
    moved = (await world.config()).by_id[shard]
    for key in filter(moved.contains, values):
        assert await world.clerk(5.0).get(key) == values[key]
    await world.start_all()
    await all_there(world, values)


@pytest.mark.parametrize("seed", range(2))
def test_a_shard_that_completes_before_the_reply_arrives_ends_the_fetch(seed: int) -> None:
    """An entry that the previous leader proposed takes effect meanwhile. The task must end without an error."""

    @in_world(groups=(1, 2), controllers=1, seed=seed)
    async def scenario(world: World) -> None:
        clerk = world.clerk()
        await clerk.put(b"k", b"v")
        shard = (await world.config()).lookup(b"k")
        target = (await world.leader(3 - shard.gid)).group
        ask, lost = target.leader_tasks._peers.call, 0

        async def late(gid: int, addresses: Sequence[str], method: str, payload: bytes) -> bytes | None:
            nonlocal lost
            body = await ask(gid, addresses, method, payload)
            reply = shardkv_pb2.PullReply.FromString(body or b"")
            if method != "shard.pull" or not reply.final:
                return body
            request, lost = shardkv_pb2.PullRequest.FromString(payload), lost + 1
            chunk = shardkv_pb2.Install(
                shard=request.shard, epoch=request.epoch, attempt=request.attempt, next=reply.next, final=True
            )
            chunk.page, chunk.gone[:] = reply.page, reply.gone
            getattr(chunk, "from").CopyFrom(getattr(request, "from"))
            await target.replica.propose(commands.install(chunk))
            return None

        target.leader_tasks._peers.call = late  # type: ignore[method-assign]
        await world.move(shard.id, 3 - shard.gid)
        await world.settle()
        world.check_failures()
        assert lost == 1 and await clerk.get(b"k") == b"v"

    scenario()
