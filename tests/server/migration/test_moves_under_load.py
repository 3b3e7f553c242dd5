"""A move ends whatever the clients write, and slows only the writers of its shard, as far as it must."""

import asyncio
from dataclasses import replace

import pytest

from shardkv.client.core.requests import DEFAULT_TIMEOUT
from shardkv.client.core.transport import replies
from shardkv.raft.protocol.space import Space
from shardkv.server.migration.service import MigrationService
from shardkv.server.migration.source import start_of
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardkv_pb2 import PullRequest, PutRequest
from shardkv.state.ownership import JOURNAL, State
from shardkv.wire.calls import Code, reject
from shardkv_ops.observe.diagnosing.diagnosis import notes, problems
from tests.gateway.grpc_world import FrontEnd, service_at
from tests.helpers.cases import cases
from tests.helpers.runners import run_with
from tests.helpers.waiting import eventually
from tests.sim.cluster.hosts import service_of
from tests.sim.loop import world_time
from tests.sim.scenarios.outrunning import (
    LARGE_VALUE,
    LINK_BYTES_PER_SECOND,
    SCALED,
    WRITERS,
    Load,
    Move,
    Writer,
    cross_group_transaction,
    large_put,
    probe,
    put_batch,
    random_key,
)
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly

FAST = Writer(large_put, callers=4, interval=0.1)  # This writes twice as fast as the link can copy.


def with_move(scenario, replicas=1, migration=SCALED, link=LINK_BYTES_PER_SECOND):
    @in_world(groups=(1,), controllers=1, replicas=replicas, shards=1, migration=migration)
    async def run(world: World):
        await world.join(2)
        await world.settle()
        await scenario(world, await Move.prepare(world, link))

    run()


async def is_catching_up(world: World, move: Move) -> None:
    target = (await world.leader(2)).group.machine.ownership.descriptors
    await eventually(lambda: move.shard in target and target[move.shard].cursor.phase == JOURNAL, 60)


@pytest.mark.parametrize("kind", WRITERS)
@run_with(with_move)
async def test_a_move_ends_with_a_short_freeze_although_the_writers_outrun_its_copy(
    world: World, move: Move, *, kind
):
    await move.begin()
    load = Load(world).start(WRITERS[kind])
    reads = probe(world, lambda clerk: clerk.get(b"a/probe"))
    lone_puts = probe(world, lambda clerk: clerk.put(b"a/probe", b"1"))
    other_shard = probe(world, lambda clerk: clerk.put(b"0/probe", b"1"))
    await move.end(timeout=30)
    for each in load, reads, lone_puts, other_shard:
        await each.stop()
    assert (await world.leader(1)).group.throttle.held_seconds["migration"] > 0, "the writers were faster"
    assert reads.longest_call() < 0.3
    assert lone_puts.longest_call() < 0.5
    assert other_shard.longest_call() < 0.05
    assert move.copied_bytes < 4_000_000


@pytest.mark.parametrize("seed", cases(range(3), fast=1))
@run_with(with_move, replicas=3)
async def test_every_acknowledged_write_arrives_although_leaders_change(world: World, move: Move, *, seed):
    written = {}

    async def write(clerk, caller, call):
        key, value = random_key(seed, caller, call % 30), b"%5000d" % call
        await clerk.put(key, value)
        written[key] = value

    await move.begin()
    load = Load(world).start(Writer(write, callers=8, interval=0.1))
    await asyncio.sleep(0.3 * seed)
    await world.restart(await world.leader(1))
    await eventually(move.is_slowing)
    await world.restart(await world.leader(1 + seed % 2))
    await move.end(timeout=60)
    await load.stop()
    await world.settle()
    assert written.items() <= dict([pair async for pair in world.clerk().scan(prefix=b"a/")]).items()


@run_with(with_move, replicas=3)
async def test_a_follower_leaves_the_catch_up_to_its_leader(world: World, move: Move):
    source_leader = await world.leader(1)
    follower = next(process for process in world.of(1) if process is not source_leader)
    serve = source_leader.group.handlers["shard.pull"]

    async def leave_data_to_follower(payload):
        is_journal = start_of(PullRequest.FromString(payload)).phase == JOURNAL
        return await serve(payload) if is_journal else reject(Code.NOT_LEADER, follower.address)

    source_leader.group.handlers["shard.pull"] = leave_data_to_follower
    await move.begin()
    load = Load(world).start(FAST)
    await eventually(move.is_slowing)
    baselines = service_of(source_leader.group, MigrationService)._baselines
    assert move.shard not in baselines, "followers have sent the data"
    assert source_leader.group._writes._catch_ups.slowed
    await move.end(timeout=30)
    await load.stop()


@pytest.mark.parametrize(("share_of_link", "is_slowed"), [(0.7, False), (1.0, True)])
@run_with(with_move)
async def test_a_load_that_the_copy_outruns_keeps_its_speed(
    world: World, move: Move, *, share_of_link, is_slowed
):
    await put_batch(world.clerk(), [random_key(n, n) for n in range(1500)])
    await move.begin()
    interval = len(LARGE_VALUE) / (share_of_link * LINK_BYTES_PER_SECOND)
    load = Load(world).start(Writer(large_put, callers=1, interval=interval))
    await is_catching_up(world, move)
    began, target = world_time(), (await world.leader(2)).host
    await asyncio.sleep(0.2)
    target.pause()  # A hiccup is no trend.
    await asyncio.sleep(0.4)
    target.resume()
    await move.end(timeout=30)
    await load.stop()
    assert world_time() - began > SCALED.trend_periods * SCALED.catch_up_period_seconds
    assert bool((await world.leader(1)).group.throttle.held_seconds["migration"]) == is_slowed


@pytest.mark.parametrize(("value_bytes", "seconds"), [(100, (6, 12)), (2000, (2, 4.5))])
@run_with(with_move, migration=replace(SCALED, work_per_second_at_window_1=0.1, min_window=0.01))
async def test_the_copy_of_the_data_is_paced_only_while_its_shard_gets_few_writes(
    world: World, move: Move, *, value_bytes, seconds
):
    await put_batch(world.clerk(), [random_key(n, n) for n in range(1500)])
    await move.begin()
    writer = Writer(lambda clerk, *_: clerk.put(b"a/key", bytes(value_bytes)), callers=1, interval=0.05)
    began, load = world_time(), Load(world).start(writer)
    await is_catching_up(world, move)
    assert seconds[0] < world_time() - began < seconds[1]
    await load.stop()


@run_with(with_move, migration=replace(SCALED, min_bytes_per_second=1 << 20))
async def test_a_low_move_rate_slows_nobody_and_does_not_prolong_the_copy(world: World, move: Move):
    await put_batch(world.clerk(), [random_key(n, n) for n in range(3500)])
    limit = pb.SetMoveRate(bytes_per_second=100_000)
    await world.controller.admin(pb.AdminRequest(set_move_rate=limit), 10)
    await move.begin()
    began, load = world_time(), Load(world).start(FAST)
    await is_catching_up(world, move)
    assert 8 < world_time() - began < 20, "it has copied the original megabyte, and no new key"
    assert load.longest_call() < 0.1
    await load.stop()


@pytest.mark.parametrize("fault", ["dead", "frozen", "low space", "full", "cancelled"])
@run_with(with_move)
async def test_a_target_that_makes_no_progress_slows_nobody(world: World, move: Move, *, fault):
    await move.begin()
    load, target = Load(world).start(FAST), await world.leader(2)
    await eventually(move.is_slowing)
    await asyncio.sleep(1)
    match fault:
        case "dead":
            world.kill(target)
        case "frozen":
            target.host.pause()
        case "low space" | "full":
            world.set_space(target, Space.FULL if fault == "full" else Space.LOW)
        case "cancelled":
            await world.move(move.shard, 1)
    await asyncio.sleep(2.5)
    since = world_time()
    await asyncio.sleep(2)
    assert load.longest_call(since) < 0.05
    if fault == "dead":
        await world.start(target)
        await move.end(timeout=60)
    await load.stop()


@run_with(with_move, link=6000)
async def test_a_move_ends_over_a_link_that_needs_seconds_for_one_value(world: World, move: Move):
    await move.begin()
    await asyncio.sleep(8)
    load = Load(world).start(Writer(large_put, callers=1, interval=1))
    await move.end(timeout=200)
    await load.stop()
    assert (await world.leader(1)).group.throttle.held_seconds["migration"] > 0


@run_with(with_move)
async def test_many_callers_of_large_values_take_turns_within_their_timeout(world: World, move: Move):
    await move.begin()
    load = Load(world).start(Writer(large_put, callers=55, interval=2))
    await move.end(timeout=60)
    await load.stop()
    assert (await world.leader(1)).group.throttle.rejections["migration"] > 0


@run_with(with_move)
async def test_a_clerk_does_not_let_its_slowed_writes_hold_up_those_to_other_shards(world: World, move: Move):
    clerk = world.clerk(DEFAULT_TIMEOUT)
    await move.begin()
    load = Load(world).start(Writer(lambda _, *numbers: large_put(clerk, *numbers), callers=16, interval=0.4))
    other_shard = probe(world, lambda _: clerk.put(b"0/probe", b"1"))
    await eventually(move.is_slowing, poll_seconds=0.01)
    await asyncio.sleep(4)  # The first frames were mixed.
    since = world_time()
    await move.end(timeout=60)
    await load.stop()
    await other_shard.stop()
    assert other_shard.longest_call(since) < 0.05 < 1 < load.longest_call(since)


@pytest.mark.parametrize(("callers", "is_rejected"), [(16, False), (48, True)])
@run_with(with_move)
async def test_slowed_transactions_keep_no_key_of_another_shard_locked(
    world: World, move: Move, *, callers, is_rejected
):
    await move.begin()
    load = Load(world).start(Writer(cross_group_transaction, callers, interval=callers / 60))
    reads = probe(world, lambda clerk: clerk.multi_get([b"z/%d" % n for n in range(callers)]))
    await eventually(move.is_slowing)
    await asyncio.sleep(4)
    await load.stop()
    await reads.stop()
    assert reads.longest_call() < 0.25 < 1 < load.longest_call()
    assert bool((await world.leader(1)).group.throttle.rejections["migration"]) == is_rejected


def test_a_move_ends_although_clerks_ignore_the_holds_of_their_transactions(monkeypatch):
    """The clerks of 0.18 do that."""
    monkeypatch.setattr(replies.frames, "hold_seconds_of", lambda reply: 0.0)
    monkeypatch.setattr(replies, "is_slowed_by_move", lambda rejection: False)

    async def scenario(world: World, move: Move):
        await move.begin()
        load = Load(world).start(WRITERS["cross-group transactions"])
        await move.end(timeout=30)
        await load.stop()

    with_move(scenario)


@run_with(with_move)
async def test_a_held_write_gets_its_result_before_its_deadline_and_when_its_clerk_closes(
    world: World, move: Move
):
    await move.begin()
    load = Load(world).start(Writer(large_put, callers=16, interval=0.4))
    await eventually(move.is_slowing)
    await asyncio.sleep(2)
    for write in cross_group_transaction, large_put:
        began = world_time()
        await write(world.clerk(timeout=0.4), 0, 0)  # A new clerk is redirected first.
        assert world_time() - began > 0.1, "it was slowed"
    clerk, reader = world.clerk(), world.clerk()
    commit = asyncio.ensure_future(cross_group_transaction(clerk, 1, 0))
    while not await reader.get(b"z/1"):
        await asyncio.sleep(0.02)
    await asyncio.sleep(0.1)
    assert not commit.done()
    await clerk.close()
    await asyncio.wait_for(commit, 0.01)
    await load.stop()


@run_with(with_move)
async def test_a_slowed_grpc_write_gets_its_result_before_a_short_deadline(world: World, move: Move):
    await move.begin()
    load = Load(world).start(Writer(large_put, callers=16, interval=0.4))
    await eventually(move.is_slowing)
    await asyncio.sleep(2)
    for gid in 1, 2:  # The second one forwards the call.
        service, began = service_at(world, (await world.leader(gid)).group), world_time()
        await FrontEnd(service).call("Put", PutRequest(key=b"a/grpc", value=LARGE_VALUE), seconds=0.3)
        assert world_time() - began > 0.1, "it was slowed"
    await load.stop()


@run_with(with_move)
async def test_locks_and_claims_outlast_a_slowed_load_of_their_own_clerk_and_the_status_explains_it(
    world: World, move: Move
):
    clerk = world.clerk()
    queue = clerk.queue("a/jobs", ttl=2)
    await queue.put("job")
    (job,) = await queue.take()
    async with clerk.lock("a/lock", ttl=2) as lock:
        await move.begin()
        writer = Writer(lambda _, caller, call: large_put(clerk, caller, call), callers=16, interval=0.3)
        load = Load(world).start(writer)
        await eventually(move.is_slowing)
        await asyncio.sleep(1)
        overview = await world.overview()
        assert f"group 1: writes to shard {move.shard} are slowed" in "\n".join(notes(overview))
        assert not problems(overview)
        while not move.has_ended():
            assert job.held and lock.held
            await asyncio.sleep(0.02)
        await load.stop()
        assert load.longest_call() > 1
    await queue.finish(job)


@run_with(with_move, replicas=3, migration=replace(SCALED, backoff_seconds=(0.005, 0.01)))
async def test_a_source_does_not_freeze_behind_a_burst_of_writes_in_its_log(world: World, move: Move):
    clerks = [world.clerk() for _ in range(30)]
    await asyncio.gather(*(clerk.put(b"a/first", b"") for clerk in clerks))
    leader = await world.leader(1)
    policy = service_of(leader.group, MigrationService)._freeze_policy
    policy._options = replace(SCALED, freeze_items=-1)
    for follower in world.of(1):
        if follower is not leader:
            world.network.slow[leader.address, follower.address] = 0.1
    await move.begin()
    await is_catching_up(world, move)
    await asyncio.sleep(1)
    puts = asyncio.gather(*(large_put(clerk, n, 0) for n, clerk in enumerate(clerks)))
    await eventually(lambda: leader.raft.core.log.last_index > leader.raft.core.commit_index + 1)
    policy._options = SCALED  # The journal is empty, but a freeze would be applied after these writes.
    descriptor = leader.group.machine.ownership.find(move.shard)
    await eventually(lambda: descriptor.state is State.FROZEN)
    frozen_at = world_time()
    await move.end(timeout=30)
    assert world_time() - frozen_at < 0.3
    await puts
