"""Slow syncs cost latency, but are not mistaken for overload, and overload is not mistaken for them."""

import asyncio
from collections.abc import Iterable
from random import Random
from statistics import mean
from unittest import mock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.client.core.operations import BULK_LANE, WRITE_TRAFFIC
from shardkv.server.writes.backpressure import WriteBacklog
from shardkv.server.writes.base_latency import BaseLatencyMonitor
from shardkv.wire.kv import frames
from tests.gateway.grpc_world import FrontEnd, service_at
from tests.helpers.cases import cases
from tests.server.slow_leaders import work_slowly
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time
from tests.sim.processes import Process
from tests.sim.workloads.mixed import offer
from tests.sim.world import World, in_world

ONE_GROUP = {
    "groups": (1,),
    "controllers": 1,
    "shards": 1,
    "compact_bytes": 64 << 20,
    "segment_bytes": 32 << 20,
}
in_one_group = in_world(**ONE_GROUP)


def set_syncs(processes: Iterable[Process], seconds: float) -> None:
    for process in processes:
        process.disk.faults.sync_seconds = (0.9 * seconds, 1.1 * seconds)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("seconds", "where"),
    cases([(1, "all"), (1, "followers"), (0.1, "all"), (0.2, "followers"), (0.5, "all"), (3, "all")], fast=2),
)
@in_one_group
async def test_a_clerk_keeps_up_with_an_open_loop_when_syncs_become_slow(
    world: World, *, seconds: float, where: str
) -> None:
    leader, clerk, waits = await world.leader(1), world.clerk(timeout=10.0), list[float]()
    await clerk.put("k", "v")
    set_syncs((each for each in world.of(1) if where == "all" or each is not leader), seconds)

    async def put(number: int) -> None:
        began = world_time()
        await clerk.put(b"%d" % number, b"v")
        waits.append(world_time() - began)

    _, errors = await offer(put, 40 / seconds, 10 * seconds, Random(1))
    assert not errors and len(waits) > 280 and max(waits[-100:]) < 3 * seconds
    set_syncs(world.of(1), 0.001)
    await asyncio.sleep(10)
    writes = leader.group._writes
    assert not writes._backlog.base_latency


@pytest.mark.costly
@in_one_group
async def test_a_new_clerk_writes_thousands_of_keys_a_second_with_syncs_of_half_a_second(world: World) -> None:
    world.network.on_messages = lambda *_: None  # The check of durability would read the whole log each time.
    set_syncs(world.of(1), 0.5)
    clerk, began = world.clerk(), world_time()
    await asyncio.gather(*(clerk.put(b"%d" % number, b"v") for number in range(12_000)))
    assert world_time() - began < 6


@pytest.mark.costly
@in_one_group
async def test_no_caller_of_a_closed_loop_waits_for_the_replies_of_the_others(world: World) -> None:
    """The callers return one by one, as at a Redis proxy, whose timeout leaves no time for that wait."""
    set_syncs(world.of(1), 1.0)
    clerk = world.clerk(timeout=3.0)
    await clerk.put("k", "v")

    async def call(number: int) -> None:
        for _ in range(4):
            await asyncio.sleep(number / 1000)
            await clerk.put(b"%d" % number, b"v")

    await asyncio.gather(*map(call, range(100)))


@in_one_group
async def test_a_slow_group_gets_only_a_window_of_writes(world: World) -> None:
    set_syncs(world.of(1), 1.0)
    leader, clerk = await world.leader(1), world.clerk(timeout=8.0)
    await clerk.put("k", bytes(100_000))
    flow = clerk._core.operation_router.batchers[1, WRITE_TRAFFIC | BULK_LANE].flow
    leader.host.pause()
    puts = asyncio.gather(*(clerk.put(f"{n}", bytes(100_000)) for n in range(30)), return_exceptions=True)
    await asyncio.sleep(0.5)
    assert 10 <= flow.operations_in_flight <= 15
    await clerk.close()
    await puts
    leader.host.resume()


@pytest.mark.costly
@in_one_group
async def test_a_leader_that_is_deposed_with_a_hung_disk_reports_no_base_latency(world: World) -> None:
    leader = await world.leader(1)
    leader.disk.faults.hang = True
    await world.clerk().put("k", "v")
    await asyncio.sleep(10)
    assert not leader.group._writes._backlog.base_latency
    leader.disk.faults.hang = False


@pytest.mark.costly
@in_one_group
async def test_a_lone_put_waits_for_one_sync(world: World) -> None:
    set_syncs(world.of(1), 1.0)
    clerk = world.clerk(timeout=1.5)
    for _ in range(5):
        await clerk.put("k", "v")


@pytest.mark.costly
@in_one_group
async def test_grpc_callers_wait_for_about_two_syncs(world: World) -> None:
    world.network.on_messages = lambda *_: None
    service, waits = service_at(world, (await world.leader(1)).group), list[float]()
    connections = [FrontEnd(service) for _ in range(4)]  # Each has a limit on its open calls.
    set_syncs(world.of(1), 1.0)

    async def put(number: int) -> None:
        await asyncio.sleep(number / 100)
        began = world_time()
        await connections[number % 4].call("Put", pb.PutRequest(key=b"%d" % number, value=b"v"))
        waits.append(world_time() - began)

    await asyncio.gather(*map(put, range(800)))
    assert max(waits[400:]) < 2.4


@pytest.mark.costly
@pytest.mark.parametrize("bottleneck", ["processor", "links"])
@in_one_group
async def test_a_queue_does_not_count_as_base_latency(world: World, *, bottleneck: str) -> None:
    leader, clerk, seen = await world.leader(1), world.clerk(), list[float]()
    if bottleneck == "processor":
        work_slowly(leader, 30)
    else:
        world.network.narrow([each.address for each in world.of(1)], 10_000)

    async def put(number: int) -> None:
        await clerk.put(b"%d" % number, bytes(300))
        seen.append(leader.group._writes._backlog.base_latency)

    await offer(put, 60, 3.0, Random(1))
    assert max(seen) < 0.15


@pytest.mark.costly
@pytest.mark.parametrize(
    ("seconds", "times", "number_of_clerks", "timeout"),
    cases([(0.5, 3, 10, 10), (0.5, 3, 10, 3), (1, 3, 10, 10), (0.5, 3, 1, 10)], fast=2),
)
@in_one_group
async def test_a_sudden_overload_of_a_slow_group_keeps_its_goodput_its_leader_and_its_locks(
    world: World, *, seconds: float, times: int, number_of_clerks: int, timeout: float
) -> None:
    world.network.on_messages = lambda *_: None
    clerks = [world.clerk(timeout=timeout) for _ in range(number_of_clerks)]
    await asyncio.gather(*(clerk.put("k", "v") for clerk in clerks))
    term, capacity = (await world.leader(1)).raft.term, 1000

    async def put(number: int) -> None:
        await clerks[number % len(clerks)].put(b"%d" % number, b"v")

    async with clerks[0].lock("lock", ttl=20 * seconds) as lock:
        set_syncs(world.of(1), seconds)
        for process in world.of(1):
            work_slowly(process, capacity)
        await offer(put, capacity / 5, 3, Random(1))
        answered, errors = await offer(put, times * capacity, 20, Random(1))
        assert min(mean(answered[2:10]), mean(answered[10:])) > capacity / 2, answered
        base_latency = (await world.leader(1)).group._writes._backlog.base_latency
        assert base_latency < 2.5 * seconds, "the load was mistaken for slower syncs"
        assert errors["OutcomeUnknown"] < 0.02 * errors.total()
        assert lock.held and max(process.raft.term for process in world.of(1)) == term
        await asyncio.sleep(timeout + 1)


@pytest.mark.costly
@in_one_group
async def test_a_slow_group_fails_no_call_at_two_thirds_of_its_capacity(world: World) -> None:
    world.network.on_messages = lambda *_: None
    clerks, capacity = [world.clerk(timeout=10.0) for _ in range(10)], 400
    await asyncio.gather(*(clerk.put("k", "v") for clerk in clerks))
    set_syncs(world.of(1), 1.0)
    for process in world.of(1):
        work_slowly(process, capacity)

    async def put(number: int) -> None:
        await clerks[number % len(clerks)].put(b"%d" % number, b"v")

    await offer(put, capacity / 5, 3, Random(1))
    _, errors = await offer(put, 2 / 3 * capacity, 15, Random(1))
    await asyncio.sleep(15)  # The last calls end, and the followers apply them.
    assert not errors


@pytest.mark.costly
@pytest.mark.parametrize("earlier_seconds", [0.001, 0.3])
@in_one_group
async def test_no_call_fails_below_the_capacity_when_the_followers_syncs_become_slower(
    world: World, *, earlier_seconds
) -> None:
    world.network.on_messages = lambda *_: None
    clerks, capacity = [world.clerk(timeout=10.0) for _ in range(10)], 100
    await asyncio.gather(*(clerk.put("k", "v") for clerk in clerks))
    leader = await world.leader(1)
    followers = [each for each in world.of(1) if each is not leader]
    for process in world.of(1):
        work_slowly(process, capacity)

    async def put(number: int) -> None:
        await clerks[number % len(clerks)].put(b"%d" % number, b"v")

    set_syncs(followers, earlier_seconds)
    await offer(put, 0.6 * capacity, 3, Random(1))
    set_syncs(followers, 1.0)
    _, errors = await offer(put, 0.6 * capacity, 12, Random(1))
    await asyncio.sleep(15)  # The last calls end, and the followers apply them.
    assert not errors


@pytest.mark.parametrize(
    ("sync_seconds", "work_seconds", "subtracted_seconds"), [(0, 1, 0), (0.25, 0.4, 0.4), (0.25, 0.6, 0.5)]
)
@in_virtual_time
async def test_waiting_work_explains_a_slow_commit_only_up_to_two_of_the_leaders_syncs(
    sync_seconds, work_seconds, subtracted_seconds, monkeypatch
) -> None:
    commit_seconds, replica, backlog = 2.0, mock.Mock(), WriteBacklog()
    waits = replica.waits
    waits.timers.high.return_value = waits.sync.age.return_value = 0
    waits.sync.high.return_value = sync_seconds
    waits.commit.age.return_value = waits.commit.high.return_value = commit_seconds
    monkeypatch.setattr("shardkv.server.writes.base_latency.follower_delay", lambda _: commit_seconds)
    backlog.apply_seconds_per_byte = work_seconds
    backlog.enter(0.0, 1)
    monitor = BaseLatencyMonitor(replica, backlog)
    await asyncio.sleep(commit_seconds)
    monitor.on_tick()
    assert backlog.base_latency == pytest.approx(2 * (commit_seconds - subtracted_seconds))


@pytest.mark.costly
@in_one_group
async def test_busy_replicas_with_fast_disks_apply_few_writes_that_have_timed_out(world: World) -> None:
    """If the wait for busy followers counted as base latency, the leader would admit writes that are late."""
    world.network.on_messages = lambda *_: None
    clerks, capacity = [world.clerk(timeout=0.3) for _ in range(10)], 1000
    await asyncio.gather(*(clerk.put("k", "v", timeout=5.0) for clerk in clerks))
    for process in world.of(1):
        work_slowly(process, capacity)

    async def put(number: int) -> None:
        await clerks[number % len(clerks)].put(b"%d" % number, b"v")

    await offer(put, capacity / 5, 3, Random(1))
    answered, errors = await offer(put, 3 * capacity, 10, Random(1))
    await asyncio.sleep(3)
    assert mean(answered) > 0.4 * capacity and errors["OutcomeUnknown"] < 0.05 * errors.total()


@pytest.mark.costly
@in_world(**ONE_GROUP, seed=2)
async def test_the_base_latency_lasts_while_admitted_writes_are_applied(world: World) -> None:
    """The leader syncs nothing meanwhile. Clerks would take the loss of the estimate for a long queue."""
    leader, clerks = await world.leader(1), [world.clerk(timeout=10.0) for _ in range(50)]
    await asyncio.gather(*(clerk.put("k", "v") for clerk in clerks))
    set_syncs(world.of(1), 0.5)
    work_slowly(leader, 10)
    leader.raft.applier.prepare = lambda entries: (1, None)  # The leader does not learn what a write costs.
    backlog, puts = leader.group._writes._backlog, []
    for number, clerk in enumerate(clerks):
        puts.append(asyncio.create_task(clerk.put(b"%d" % number, b"v")))
        await asyncio.sleep(0.006)
    await asyncio.sleep(1.0)
    has_outlasted_waits = False
    while backlog.waiting_bytes:
        assert 0.7 < backlog.base_latency <= 1.1
        has_outlasted_waits |= not leader.raft.waits.sync.high(asyncio.get_running_loop().time())
        await asyncio.sleep(0.01)
    assert has_outlasted_waits
    await asyncio.gather(*puts)
    await asyncio.sleep(3.0)
    assert not backlog.base_latency


@pytest.mark.costly
@pytest.mark.parametrize(("size", "is_slow"), [(1000, True), (1_000_000, False)])
@in_one_group
async def test_a_sync_counts_as_base_latency_unless_its_bytes_explain_it(
    world: World, *, size: int, is_slow: bool
) -> None:
    leader, clerk = await world.leader(1), world.clerk()
    await clerk.put("k", "v")
    set_syncs(world.of(1), 0.2)
    await clerk.put("k", bytes(size))
    assert bool(leader.group._writes._backlog.base_latency) == is_slow


@pytest.mark.parametrize(
    ("base_latency", "size", "delay"),
    [(1, 990, 0), (1, 1010, 1.01), (0.2, 490, 0), (0.2, 510, 0.51), (0, 9000, 0)],
)
def test_a_slow_group_admits_as_much_work_as_its_base_latency(base_latency, size, delay) -> None:
    backlog = WriteBacklog()
    backlog.base_latency, backlog.apply_seconds_per_byte = base_latency, 0.001
    backlog.enter(10.0, size)
    assert backlog.sustained_delay(10.0) == pytest.approx(delay)


@pytest.mark.parametrize(("base_latency", "size", "latency"), [(1.0, 600, 1.6), (1.0, 400, 0), (0.0, 600, 0)])
def test_a_slow_group_predicts_a_long_queue_from_the_cost_of_applying(base_latency, size, latency) -> None:
    backlog = WriteBacklog()
    backlog.base_latency, backlog.apply_seconds_per_byte = base_latency, 0.001
    backlog.enter(10.0, size)
    assert backlog.predicted_latency(10.0, 1) == pytest.approx(latency)


def test_large_values_do_not_count_as_much_work() -> None:
    backlog = WriteBacklog()
    backlog.base_latency, backlog.apply_seconds_per_byte = 1.0, 1e-6
    for _ in range(15):
        backlog.enter(10.0, 1 << 20)
    assert backlog.predicted_latency(10.0, 1) == 0
    backlog.enter(10.0, 1 << 20)
    assert backlog.predicted_latency(10.0, 1) == pytest.approx(1.52, abs=0.01)


@pytest.mark.costly
@in_one_group
async def test_many_writes_to_one_key_share_the_syncs_of_a_slow_group(world: World) -> None:
    world.network.on_messages = lambda *_: None
    clerk = world.clerk()
    await clerk.put("k", "v")
    set_syncs(world.of(1), 0.5)
    for _ in range(4):
        await clerk.put("k", "v")
    began = world_time()
    await asyncio.gather(*(clerk.append("k", "x") for _ in range(2000)))
    assert world_time() - began < 4


def test_the_base_latency_changes_no_result_and_no_redirect_in_a_reply() -> None:
    redirect = frames.pack_section_rejection(frames.SectionStatus(1), 7, ["host:1"])
    reply = frames.pack_reply(1, [redirect, frames.pack_results(b"\0", [b"value"])])
    _, sections = frames.unpack_reply(frames.with_base_latency(reply, 1.5))
    assert (sections[0].gid, sections[1].values, frames.base_latency_of(sections)) == (7, [b"value"], 1.5)
    assert frames.base_latency_of(frames.unpack_reply(reply)[1]) == 0
    rejected = frames.pack_reply(1, [redirect])
    assert frames.with_base_latency(rejected, 1.5) == rejected
