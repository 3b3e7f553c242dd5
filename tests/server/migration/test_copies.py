"""The speed of a shard copy: never slower than clients write, and at full speed while they are idle."""

import asyncio
from collections.abc import Awaitable, Sequence
from itertools import count

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.client import AsyncShardClerk
from shardkv.server.migration import source
from shardkv.server.migration.options import MigrationOptions
from shardkv.server.migration.pacing import Pacer
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.state import commands
from shardkv.state.codec import items_of
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import State
from tests.helpers.cases import cases
from tests.sim.loop import CURRENT, world_time
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


KEYS = 30_000
SYNC_SECONDS = 0.1
ITEM_SECONDS = 2e-5  # The work that each group spends on copying one item.


async def keep_writing(clerk: AsyncShardClerk, waits: list[float]) -> None:
    number = 0
    while True:
        began, number = world_time(), number + 1
        async with clerk.batch() as batch:
            for n in range(200):
                batch.put(b"!%05d" % ((number * 7919 + n) % KEYS), b"new")
        waits.append(world_time() - began)


@pytest.mark.parametrize(("is_busy", "max_seconds"), cases([(False, 2.7), (True, 4.5)], fast=1))
@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2, seed=1)
async def test_a_copy_does_not_wait_for_each_chunk(world: World, *, is_busy: bool, max_seconds: float) -> None:
    """Chunks are pipelined. If each waited for the log, the copy would slow down as the groups get busier."""
    clerk, shard = world.clerk(), (await world.config()).lookup(b"!")
    for start in range(0, KEYS, 5000):
        async with clerk.batch() as batch:
            for n in range(start, start + 5000):
                batch.put(b"!%05d" % n, b"old")
    for process in world.processes.values():
        process.disk.faults.sync_seconds = (SYNC_SECONDS, SYNC_SECONDS)
    waits: list[float] = []
    writers = [asyncio.ensure_future(keep_writing(clerk, waits)) for _ in range(4 * is_busy)]
    began = world_time()
    await world.move(shard.id, 3 - shard.gid)
    target = world.of(3 - shard.gid)[0].group.machine.ownership
    while shard.id not in target.descriptors or not target.descriptors[shard.id].serves:
        await asyncio.sleep(0.005)
    took = world_time() - began
    for writer in writers:
        writer.cancel()
    assert took < max_seconds, f"{took:.1f} s"
    assert max(waits, default=0.0) < 2.0
    assert bool(waits) == is_busy
    assert await clerk.count() >= KEYS


@pytest.mark.parametrize("limit", [0, 10**12], ids=["no limit", "a limit that is never reached"])
@pytest.mark.parametrize(
    ("puts_per_second", "latency", "expected"),
    [
        (0, 0.01, 0.0),
        (250, 0.01, 0.005),
        (1000, 0.01, 0.02),
        (1000, 0.02, 0.04),
        (10**5, 0.025, 0.1),
        (10**5, 9, 1 / 6),
    ],
)
@in_world(groups=(), controllers=1)
async def test_chunks_start_less_often_with_more_load_and_slower_commits_down_to_a_minimum_rate(
    world: World, *, puts_per_second: int, latency: float, expected: float, limit: int
) -> None:
    options = MigrationOptions()
    pacer = Pacer(options, lambda: limit)
    # The count drops in between, as it does when a shard leaves the group.
    for work in (10**6, 10**6 + 3 * puts_per_second, 0):
        pacer.observe(1, work)
        await asyncio.sleep(1)
    began = world_time()
    for _ in range(11):
        await pacer.admit(options.chunk_bytes, 1, latency, pacer.client_load(1))
    assert world_time() - began == pytest.approx(10 * expected, rel=0.05, abs=0.01)


@pytest.mark.costly
def test_a_leaving_group_at_most_doubles_the_latencies_of_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """If both targets copied their first chunks at full speed, all other clients would wait for 50 ms."""
    pull, install = source.pull, ShardMachine._install_chunk

    def work(items: Sequence[object]) -> None:
        host = CURRENT.get()
        assert host is not None
        host.work(ITEM_SECONDS * len(items))

    def pull_slowly(machine: ShardMachine, request: pb.PullRequest, *arguments) -> pb.PullReply:
        reply = pull(machine, request, *arguments)
        work(items_of(reply))
        return reply

    def install_slowly(machine: ShardMachine, chunk: pb.Install, index: int) -> object:
        work(items_of(chunk))
        return install(machine, chunk, index)

    monkeypatch.setattr(source, "pull", pull_slowly)
    monkeypatch.setattr(ShardMachine, "_install_chunk", install_slowly)

    before: list[float] = []
    during: list[float] = []

    async def scenario(world: World) -> None:
        clerk, shards = world.clerk(), list((await world.config()).shards())
        keys = [max(shard.start, b"!") + b"%04d" % n for shard in shards for n in range(1000)]
        stays = [shard.gid != 3 for shard in shards for _ in range(1000)]
        async with clerk.batch() as batch:
            for key in keys:
                batch.put(key, bytes(500))
        waits: list[float] = []

        async def call(caller: int) -> None:
            for n in count(caller * 7919):
                began, key = world_time(), n * 104729 % len(keys)
                await clerk.put(keys[key], bytes(500))
                if stays[key]:
                    waits.append(world_time() - began)

        callers = [asyncio.ensure_future(call(caller)) for caller in range(20)]
        await asyncio.sleep(0.5)
        before.extend(waits)
        waits.clear()
        await world.leave(3)
        await world.settle()
        during.extend(waits)
        for caller in callers:
            caller.cancel()

    # The callers share their replies, so a single slow one decides the p99 of a run, which varies by a fifth
    # either way. It takes the samples of twelve runs to steady it.
    for seed in range(12):
        in_world(seed=seed, groups=(1, 2, 3), replicas=1, controllers=1, shards=12)(scenario)()
    assert sorted(during)[-len(during) // 100] <= 2 * sorted(before)[-len(before) // 100]


async def fill(world: World, gid: int, megabytes: int) -> None:
    """Spread that much data over the shards of a group."""
    starts = [max(shard.start, b"!") for shard in (await world.config()).shards() if shard.gid == gid]
    async with world.clerk().batch() as batch:
        for n in range(megabytes * 50):
            batch.put(starts[n % len(starts)] + b"%05d" % n, bytes(20_000))


async def seconds_of(world: World, change: Awaitable[object]) -> float:
    began = world_time()
    await change
    await world.settle()
    return world_time() - began


async def set_move_rate(world: World, bytes_per_second: int) -> None:
    limit = ctl.SetMoveRate(bytes_per_second=bytes_per_second)
    await world.controller.admin(ctl.AdminRequest(set_move_rate=limit), 60.0)


@pytest.mark.costly
@in_world(groups=(1, 2), replicas=1, controllers=1, shards=4)
async def test_a_light_load_leaves_a_leave_and_a_join_several_times_the_minimum_rate(world: World) -> None:
    await fill(world, 1, 8)
    await fill(world, 2, 8)

    async def write() -> None:
        clerk = world.clerk()
        while True:
            await asyncio.gather(clerk.put(b"!", b""), asyncio.sleep(0.01))

    writer = asyncio.ensure_future(write())
    took = [await seconds_of(world, world.leave(1)), await seconds_of(world, world.join(1))]
    writer.cancel()
    assert max(took) < 8e6 / MigrationOptions().min_bytes_per_second / 3, took


@pytest.mark.parametrize("shards", cases([2, 40], fast=1))
def test_the_operators_limit_applies_to_all_copies_together_and_to_running_ones(shards: int) -> None:
    @in_world(groups=(1, 2), replicas=1, controllers=1, shards=shards)
    async def scenario(world: World) -> None:
        await fill(world, 1, 5)
        await set_move_rate(world, 250_000)
        assert 17 < await seconds_of(world, world.leave(1)) < 22
        await world.join(1)
        await world.leave(2)
        await asyncio.sleep(3)
        assert any(
            each.state is State.PULLING for each in world.of(1)[0].group.machine.ownership.descriptors.values()
        )
        assert await seconds_of(world, set_move_rate(world, 0)) < 2
        assert await world.clerk().count() == 250

    scenario()


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_a_frozen_shard_does_not_wait_for_the_operators_limit(world: World) -> None:
    """A new leader of the target may lack the last chunks before the journal, and find a frozen source."""
    await fill(world, 1, 3)
    await set_move_rate(world, 100_000)
    await world.leave(1)
    await asyncio.sleep(1)
    group = world.of(1)[0].group
    (lending,) = (each for each in group.machine.ownership.descriptors.values() if each.state is State.LENDING)
    await world.of(1)[0].raft.propose(commands.freeze(lending.shard, lending.epoch, lending.attempt))
    assert await seconds_of(world, world.restart(world.of(2)[0])) < 8


@in_world(groups=(1, 2), replicas=1, controllers=1, shards=2)
async def test_a_ttl_keeps_running_while_its_chunk_waits_for_its_turn(world: World) -> None:
    await fill(world, 1, 1)
    (start,) = (max(shard.start, b"!") for shard in (await world.config()).shards() if shard.gid == 1)
    clerk, last_key = world.clerk(), start + b"99999"
    await set_move_rate(world, 100_000)
    await clerk.put(last_key, b"", ttl=60)
    took = await seconds_of(world, world.leave(1))
    assert took > 3 and await clerk.ttl(last_key) == pytest.approx(60 - took, abs=0.5)


@in_world(groups=(1, 2, 3), controllers=1, shards=6, migration=MigrationOptions(max_copies_per_source=1))
async def test_shards_of_a_dead_group_delay_no_copies_from_other_groups(world: World) -> None:
    """Each request to the dead group lasts until its timeout, and the arriving shards are copied in turn."""
    shards = (await world.config()).by_id.values()
    dead, alive = (
        [each.id for each in shards if each.gid == 1],
        next(each.id for each in shards if each.gid == 2),
    )
    sides = [(one.address, other.address) for one in world.of(1) for other in world.of(3)]
    world.network.blocked_links = {*sides, *((other, one) for one, other in sides)}
    for shard in dead:
        await world.move(shard, 3)
    await asyncio.sleep(5)
    began = world_time()
    await world.move(alive, 3)
    target = (await world.leader(3)).group.machine.ownership
    while not (alive in target.descriptors and target.descriptors[alive].serves):
        await asyncio.sleep(0.01)
    assert world_time() - began < 1.0
    assert not any(target.descriptors[shard].serves for shard in dead)
    world.network.blocked_links = set()
    await world.settle()
