"""Tests shard migration between groups, with the scenarios of MIT 6.824 lab 4B and its challenges."""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random

import pytest

from shardkv.client.errors import DeadlineExceeded
from shardkv.shardctrler.client import AdminRefused
from shardkv.state import layout
from shardkv.state.ownership import State
from tests.cluster.sharded_data import KEYS, all_there, fill, rows, shards_of
from tests.helpers.cases import cases
from tests.sim.environment.network import NetworkFaults
from tests.sim.workloads.mixed import Workload
from tests.sim.world import World, in_world


@pytest.mark.costly
@in_world()
async def test_the_keys_of_a_stopped_group_wait_and_the_others_are_served(world: World) -> None:
    values = await fill(world)
    for process in world.of(2):
        await world.crash(process)
    config = await world.config()
    clerk = world.clerk()
    for key in KEYS:
        if config.lookup(key).gid == 1:
            assert await clerk.get(key) == values[key]
        else:
            with pytest.raises(DeadlineExceeded):
                await clerk.get(key, timeout=0.2)
    waiting = asyncio.ensure_future(all_there(world, values))
    await asyncio.sleep(2)
    assert not waiting.done()
    await world.start_all()
    await waiting


@pytest.mark.costly
@in_world(groups=(1,))
async def test_join_then_leave_with_data(world: World) -> None:
    values = await fill(world)
    await world.join(2)
    await world.settle()
    await all_there(world, values)
    await world.leave(1)
    await world.settle()
    await all_there(world, values)
    for process in world.of(1):
        await world.crash(process)
    await all_there(world, values)


@pytest.mark.costly
@in_world(groups=(1,), compact_bytes=1000, segment_bytes=1000)
async def test_snapshots_joins_leaves_and_a_restart_of_everything(world: World) -> None:
    values = await fill(world)
    for change in (world.join(2), world.join(3), world.leave(1)):
        await change
        values |= await fill(world)
        await world.crash_all()
        await world.start_all()
        await world.settle()
        await all_there(world, values)


@pytest.mark.costly
@in_world(groups=(1, 2), compact_bytes=2000)
async def test_replicas_that_missed_changes_catch_up_step_by_step(world: World) -> None:
    values = await fill(world)
    away = [next(p for p in world.of(gid) if not p.raft.is_leader) for gid in (1, 2)]
    for process in away:
        await world.crash(process)
    await world.join(3)
    await world.settle()
    await world.leave(1)
    await world.settle()
    await world.join(1)
    await world.settle()
    values |= await fill(world, 40)
    for process in away:
        await world.start(process)
    latest = (await world.config()).num
    async with asyncio.timeout(30):
        while any(process.group.machine.ownership.config_num < latest for process in away):
            await asyncio.sleep(0.05)
    for process in away:  # Each becomes part of the only remaining quorum.
        other = next(p for p in world.of(process.gid) if p not in away)
        await world.crash(other)
    await all_there(world, values)


async def _confusion(world: World, admin: Callable[[Random], Awaitable[object]], rounds: int) -> None:
    """Run clients while admins change the map and replicas crash, and then check the whole history."""
    rng = world.rng
    work = Workload(rng.randrange(1 << 30))
    for _ in range(3):
        work.start(world.clerk(), 2)
    for _ in range(rounds):
        await asyncio.sleep(rng.uniform(0.05, 0.6))
        if rng.random() < 0.4:
            process = rng.choice(list(world.processes.values()))
            await world.crash(process)
            await asyncio.sleep(rng.uniform(0, 0.5))
            await world.start(process)
        else:
            try:
                await admin(rng)
            except AdminRefused:
                pass  # The request was invalid for this map.
    world.network.heal()
    world.network.faults = NetworkFaults()
    await world.start_all()
    await world.settle()
    async with asyncio.timeout(60):
        while len(work.history) < 400:  # With a bad network the history grows slowly, so wait for it.
            await asyncio.sleep(0.05)
    await work.stop()
    assert work.verify() >= 400


async def _any_change(world: World, rng: Random) -> None:
    config = await world.config()
    shard = rng.choice(list(config.by_id.values()))
    match rng.choice(["join", "leave", "move", "move", "split", "merge"]):
        case "join":
            await world.join(rng.choice([1, 2, 3]))
        case "leave" if len(config.groups) > 1:
            await world.leave(rng.choice(sorted(config.groups)))
        case "split":
            await world.split(shard.id, shard.start + bytes([rng.randrange(40, 120)]))
        case "merge":
            await world.merge(shard.id)
        case _:
            await world.move(shard.id, rng.choice(sorted(config.groups)))


@pytest.mark.smoke
@pytest.mark.parametrize("seed", cases([1, 0, 2, 3], fast=1))
def test_concurrent_clients_through_every_change(seed: int) -> None:
    network_faults = NetworkFaults(loss=0.05, repeat=0.05, long_delay=0.1) if seed % 2 else NetworkFaults()

    @in_world(seed=500 + seed, network_faults=network_faults, compact_bytes=3000, segment_bytes=2000)
    async def scenario(world: World) -> None:
        await _confusion(world, lambda rng: _any_change(world, rng), 25)

    scenario()


@pytest.mark.costly
@in_world(compact_bytes=20_000, segment_bytes=8000)
async def test_moved_shards_are_deleted_and_disks_stay_small(world: World) -> None:
    values = await fill(world, 1000)
    for turn in range(6):
        for shard in await shards_of(world, turn % 2 + 1):
            await world.move(shard, 2 - turn % 2)
        await world.settle()
    await all_there(world, values)
    live = sum(len(key) + 1 + len(value) for key, value in values.items())
    await asyncio.sleep(5.0)
    for replica in range(3):
        held = sum(world.group_bytes(gid)[replica] for gid in (1, 2))
        assert held == live, "all groups together hold one copy of the data"
    for process in world.of(1) + world.of(2):
        # One copy in the state file, and a log of a few compaction thresholds.
        assert process.disk.size < 2 * live + 8 * 20_000


@pytest.mark.costly
@in_world(groups=(1, 2, 3), shards=9)
async def test_unaffected_shards_are_served_without_interruption(world: World) -> None:
    """Group 3 dies while shards leave group 1. A client of the shards that stay in groups 1 and 2 notices
    nothing.
    """
    values = await fill(world)
    config = await world.config()
    for process in world.of(3):
        await world.crash(process)
    moving, *staying = await shards_of(world, 1)
    await world.move(moving, 2)
    clerk, loop = world.clerk(), asyncio.get_running_loop()
    worst = 0.0
    keys = [key for key in KEYS if config.lookup(key).id in staying or config.lookup(key).gid == 2]
    for _ in range(10):
        for key in keys:
            began = loop.time()
            assert await clerk.get(key) == values[key]
            worst = max(worst, loop.time() - began)
    assert worst < 0.1
    await world.start_all()


@pytest.mark.costly
@in_world(groups=(1, 2, 3), shards=6)
async def test_a_shard_that_arrived_is_served_while_the_source_of_another_is_dead(world: World) -> None:
    values = await fill(world)
    from_two, from_three = (await shards_of(world, 2))[0], (await shards_of(world, 3))[0]
    for process in world.of(3):
        await world.crash(process)
    await world.move(from_three, 1)
    await world.move(from_two, 1)
    config, clerk = await world.config(), world.clerk()
    for key in KEYS:
        if config.lookup(key).id == from_two:
            await clerk.put(key, values[key])
            assert await clerk.get(key) == values[key]
    leader = await world.leader(1)
    rows = leader.group.machine.ownership.descriptors
    assert rows[from_two].state is State.SERVING and rows[from_three].state is State.PULLING
    await world.start_all()
    await world.settle()
    await all_there(world, values)


@pytest.mark.costly
@in_world(groups=(1, 2, 3), shards=6)
async def test_a_stuck_shard_blocks_nothing_and_follows_its_chain_of_moves_later(world: World) -> None:
    values = await fill(world)
    stuck = (await shards_of(world, 3))[0]
    others = await shards_of(world, 1)
    for process in world.of(3):
        await world.crash(process)
    await world.move(stuck, 1)
    await world.move(stuck, 2)  # The shard is moved onward before it has arrived.
    await world.move(others[0], 2)
    await world.move(stuck, 1)
    await world.move(others[1], 2)
    config, clerk = await world.config(), world.clerk()
    for key in KEYS:
        if config.lookup(key).id in others:
            assert await clerk.get(key) == values[key], "later changes of the same groups proceed"
    await world.start_all()
    await world.settle()
    await all_there(world, values)


@pytest.mark.costly
@in_world()
async def test_a_retry_of_a_write_done_just_before_the_migration(world: World) -> None:
    """The source's reply is lost. The retry reaches the target, which has the session entry."""
    clerk = world.clerk()
    await clerk.get("k")
    config = await world.config()
    shard = config.lookup(b"k")
    target = 3 - shard.gid
    for turn in range(5):
        old = [process.address for process in world.of(shard.gid if turn % 2 == 0 else target)]
        world.network.blocked_links = {(address, "clerk-0:1") for address in old}  # This drops the replies.
        append = asyncio.ensure_future(clerk.append("k", f"{turn};"))
        await asyncio.sleep(0.2)
        assert not append.done()
        await world.move(shard.id, target if turn % 2 == 0 else shard.gid)
        await world.settle()
        if turn == 3:
            await world.crash_all()
            await world.start_all()
        await append
        world.network.heal()
        assert await clerk.get("k") == b"".join(b"%d;" % n for n in range(turn + 1))


STATES = ("PULLING", "LENDING", "FROZEN")


@pytest.mark.costly
@pytest.mark.parametrize("state", cases(reversed(STATES), fast=1))
@pytest.mark.parametrize("side", cases(["giver", "taker"], fast=1))
def test_leaders_change_at_every_step_of_a_migration(state: str, side: str) -> None:
    @in_world(seed=hash_of(state, side))
    async def scenario(world: World) -> None:
        work = Workload(hash_of(state, side))
        for _ in range(2):
            work.start(world.clerk(), 2)
        await fill(world, 2000)
        for _ in range(4):
            shard = world.rng.choice(list((await world.config()).by_id.values()))
            target = 3 - shard.gid
            move = asyncio.ensure_future(world.move(shard.id, target))
            async with asyncio.timeout(20):
                while not _someone_is(world, shard.id, state):
                    if move.done() and (await world.overview()).served_counts()[0] == 4:
                        break  # The step passed between two polls.
                    await asyncio.sleep(0.0005)
            await world.restart(await world.leader(shard.gid if side == "giver" else target))
            await move
            await world.settle()
        async with asyncio.timeout(60):
            while len(work.history) < 200:
                await asyncio.sleep(0.05)
        await work.stop()
        assert work.verify() >= 200

    scenario()


def hash_of(*words: str) -> int:
    return sum(ord(letter) * (n + 1) for n, letter in enumerate("".join(words)))


def _someone_is(world: World, shard: int, state: str) -> bool:
    return any(
        process.gid
        and process.server is not None
        and shard in rows(process)
        and rows(process)[shard].state.name == state
        for process in world.processes.values()
    )


@in_world(groups=(1,), shards=2)
async def test_a_split_keeps_the_session_entries_on_both_halves_and_a_merge_joins_them(world: World) -> None:
    clerk = world.clerk()
    await clerk.append("a", "1")
    await clerk.append("z", "1")
    leader = await world.leader(1)
    machine = leader.group.machine
    shard = (await world.config()).lookup(b"z")
    before = len(list(machine.engine.scan(*layout.session_range(shard.id))))
    await world.split(shard.id, b"m" if shard.contains(b"m") else b"x")
    await world.settle()
    config = await world.config()
    new = config.lookup(b"z").id
    assert new != shard.id
    assert len(list(machine.engine.scan(*layout.session_range(new)))) == before
    await clerk.append("z", "2")
    await world.merge(shard.id)
    await world.settle()
    assert list(machine.engine.scan(*layout.session_range(new))) == []
    await clerk.append("z", "3")
    assert await clerk.get("z") == b"123"


@pytest.mark.costly
@in_world(groups=(1, 2))
async def test_a_shard_migrates_back_while_its_old_copy_is_still_frozen(world: World) -> None:
    """The shard is split during the move: the half that returns must not meet the old copy of the whole."""
    values = await fill(world, 200)
    shard = next(s for s in (await world.config()).shards() if s.gid == 1)
    targets = [process.address for process in world.of(2)]
    sources = [process.address for process in world.of(1)]
    await world.move(shard.id, 2)
    middle = next(key for key in sorted(KEYS) if shard.contains(key) and key > shard.start)
    await asyncio.sleep(0.02)
    world.network.blocked_links = {(source, target) for source in sources for target in targets}
    await world.split(shard.id, middle, force=True)
    await world.move((await world.config()).lookup(middle).id, 1)
    await asyncio.sleep(1.0)
    world.network.heal()
    await world.settle()
    await all_there(world, values)
