"""Admission control and backpressure: an overloaded server rejects work, clerks back off, and everything is
done eventually.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from random import Random

import pytest

from shardkv.client import AsyncShardClerk
from shardkv.client.errors import Busy, DeadlineExceeded, OutcomeUnknown
from shardkv.client.transport import dispatcher
from shardkv.client.transport.options import BatcherOptions
from shardkv.raft import errors
from shardkv.raft.protocol.ready import Options
from shardkv.raft.protocol.space import Space
from shardkv.server.reads.operations import FrameRead, ReadOperations
from shardkv.server.writes.backpressure import LATE_SECONDS, Outcome, WriteBacklog
from shardkv.state.ownership import ShardDescriptor
from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.kv import frames
from tests.helpers.cases import cases
from tests.server.slow_leaders import CAPACITY, slow_down, work_slowly
from tests.sim.environment.network import SimDialer
from tests.sim.loop import Host, world_time
from tests.sim.workloads.mixed import offer
from tests.sim.world import World, in_world

KEYS = frames.SLICE_PAIRS + 100


@pytest.mark.costly
@pytest.mark.parametrize("callers", cases([120, 400], fast=1))
def test_a_busy_leader_sheds_load_and_clerks_retry_later(callers: int) -> None:
    @in_world(groups=(1,), core=Options(max_uncommitted_bytes=4_000))
    async def scenario(world: World) -> None:
        leader = await world.leader(1)
        propose, shed = leader.raft.core.propose, 0

        def counted(data: bytes) -> tuple[int, int]:
            nonlocal shed
            try:
                return propose(data)
            except errors.Busy:
                shed += 1
                raise

        leader.raft.core.propose = counted  # type: ignore[method-assign]
        for process in world.of(1):
            process.disk.faults.sync_seconds = (0.02, 0.05)  # The disk is slow enough for work to pile up.
        clerks = [world.clerk(timeout=60.0) for _ in range(40)]

        async def call(number: int) -> None:
            for turn in range(5):
                await clerks[number % len(clerks)].append(b"key-%d" % number, b"%d;" % turn)

        await asyncio.gather(*(call(number) for number in range(callers)))
        assert shed > 0
        values = await clerks[0].multi_get([b"key-%d" % number for number in range(callers)])
        assert list(values.values()) == [b"0;1;2;3;4;"] * callers, "each append was applied once, in order"
        world.check_failures()

    scenario()


@in_world(groups=(1,))
async def test_a_follower_that_cannot_take_more_reads_sends_them_to_its_leader(world: World) -> None:
    """It may lack the disk space to catch up, so a clerk that retried there would never get a reply."""
    leader = await world.leader(1)
    follower = next(process for process in world.of(1) if process is not leader)
    follower.raft.core.options = replace(follower.raft.core.options, max_waiting_reads=0)
    section = frames.pack_section(1, bytes(16), 0, bytes([frames.GET]), [], [b"k"], [b""])
    read = frames.pack_frame(frames.READ, 1, 1, [section])
    answer = await SimDialer(world.network, "reader:1").call(follower.address, "kv.any", read, 5.0)
    assert parse_reply(answer) == (Code.NOT_LEADER, leader.address.encode())


@pytest.mark.costly
@in_world(groups=(1,), compact_bytes=500, segment_bytes=500)
async def test_a_follower_without_the_space_to_catch_up_sends_reads_to_its_leader(world: World) -> None:
    leader, clerk = await world.leader(1), world.clerk()
    follower = next(process for process in world.of(1) if process is not leader)
    await world.crash(follower)
    for number in range(100):
        await clerk.put(f"{number}", "x" * 100)
    world.set_space(follower, Space.LOW)
    await world.start(follower)
    await asyncio.sleep(1.0)
    assert follower.raft.core.log.last_index < leader.raft.core.commit_index, "it needs a snapshot"
    section = frames.pack_section(1, bytes(16), 0, bytes([frames.GET]), [], [b"k"], [b""])
    read = frames.pack_frame(frames.READ, 1, 1, [section])
    answer = await SimDialer(world.network, "reader:1").call(follower.address, "kv.any", read, 5.0)
    assert parse_reply(answer) == (Code.NOT_LEADER, leader.address.encode())
    world.set_space(follower, Space.ENOUGH)
    await world.converge(60.0)
    waiting = follower.raft.reads.requested[0] = asyncio.get_running_loop().create_future()
    follower.raft.on_reads_released([(0, follower.raft.core.log.last_index + 1)])
    assert not waiting.done(), "with enough space, the entry will soon be here"
    await clerk.put("k", "v")
    await waiting


@in_world(groups=(1,))
async def test_the_queue_of_a_clerk_is_bounded(world: World) -> None:
    clerk = world.clerk(timeout=5.0)
    await clerk.put(b"k", b"v")
    clerk._core._overflow.limit = 100
    done = await asyncio.gather(*(clerk.put(b"k%d" % n, b"v") for n in range(300)), return_exceptions=True)
    refused = [error for error in done if isinstance(error, Busy)]
    assert len(refused) == 200 and done.count(None) == 100
    await clerk.put(b"k", b"v")


@pytest.mark.costly
@pytest.mark.parametrize(
    ("times", "number_of_clerks", "frame_bytes"),
    cases([(5, 10, 1 << 20), (10, 1, 40), (2, 10, 1 << 20), (10, 10, 1 << 20)], fast=1),
)
def test_an_overloaded_cluster_keeps_its_goodput(
    monkeypatch: pytest.MonkeyPatch, times: int, number_of_clerks: int, frame_bytes: int
) -> None:
    """Clerks must not resend writes that are still queued, or the servers would do only wasted work.

    With one clerk and ten writes per frame, as with large values, replies are quick, but the head of the queue
    has no time left.
    """
    monkeypatch.setattr(dispatcher, "BATCHER_OPTIONS", BatcherOptions(max_frame_bytes=frame_bytes))

    @in_world(groups=(1,), replicas=1, controllers=1, shards=1)
    async def scenario(world: World) -> None:
        slow_down(world, (await world.leader(1)).address)
        clerks = [world.clerk(timeout=3.0) for _ in range(number_of_clerks)]

        async def put(number: int) -> None:
            await clerks[number % len(clerks)].put(b"%d" % (number % 500), b"v")

        answered, errors = await offer(put, times * CAPACITY, 12.0, Random(times))
        assert min(answered[1:]) >= 0.8 * CAPACITY, answered
        assert errors["OutcomeUnknown"] < 0.02 * sum(errors.values()), (
            "calls that could not finish in time were not sent"
        )
        answered, _ = await offer(put, CAPACITY / 2, 8.0, Random(times))
        assert sum(answered[5:]) > 0.8 * 3.0 * CAPACITY / 2, "the goodput recovers within 5 s"

    scenario()


@pytest.mark.costly
def test_an_overloaded_leader_works_only_for_callers_who_still_wait() -> None:
    """The timeouts are shorter than its queue, so doing every request would finish nearly all of them too
    late.
    """

    @in_world(groups=(1,), replicas=1, controllers=1, shards=1)
    async def scenario(world: World) -> None:
        leader, capacity = await world.leader(1), 10 * CAPACITY
        clerks = [world.clerk(timeout=0.3) for _ in range(10)]
        await asyncio.gather(*(clerk.put("k", "v", timeout=5.0) for clerk in clerks))
        work_slowly(leader, capacity)

        async def put(number: int) -> None:
            await clerks[number % len(clerks)].put(b"%d" % (number % 5000), b"v")

        answered, errors = await offer(put, 3 * capacity, 5.0, Random(1))
        assert sum(answered[1:]) >= 0.8 * 4 * capacity, answered
        assert errors["OutcomeUnknown"] < 0.1 * sum(errors.values()), (
            "the other callers know that their writes were not applied"
        )

    scenario()


@pytest.mark.costly
def test_an_overloaded_replica_counts_only_for_callers_who_still_wait(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A hundred clerks request counts that together take longer than their timeout. Some must still succeed."""
    execute, page_seconds = ReadOperations.execute, 0.006
    host: Host | None = None

    def read_slowly(self: ReadOperations, read: FrameRead, descriptor: ShardDescriptor) -> None:
        execute(self, read, descriptor)
        if read.budget.slice_is_spent and host is not None:
            host.work(page_seconds)

    monkeypatch.setattr(ReadOperations, "execute", read_slowly)

    @in_world(groups=(1,), replicas=1, controllers=1, shards=1)
    async def scenario(world: World) -> None:
        nonlocal host
        clerks = [world.clerk(timeout=0.2) for _ in range(100)]
        await asyncio.gather(*(clerks[0].put(b"%04d" % n, b"v", timeout=5.0) for n in range(KEYS)))
        await asyncio.gather(*(clerk.get("k", timeout=5.0) for clerk in clerks))
        host, ends, counted = (await world.leader(1)).host, world_time() + 3.0, 0

        async def count(clerk: AsyncShardClerk) -> None:
            nonlocal counted
            while world_time() < ends:
                with suppress(Busy, DeadlineExceeded):
                    assert await clerk.count() == KEYS
                    counted += 1

        await asyncio.gather(*map(count, clerks))
        assert counted >= 0.8 * 3.0 / page_seconds

    scenario()


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_replica_that_was_once_slow_counts_again(world: World) -> None:
    """It must admit a long read now and then, because only that can show that it is fast again."""
    clerk = world.clerk(timeout=1.0)
    await asyncio.gather(*(clerk.put(b"%04d" % n, b"v", timeout=5.0) for n in range(KEYS)))
    (
        await world.leader(1)
    ).server._reads._reader._last_turn_seconds = 3600.0  # The process was paused during the last read.
    assert await asyncio.gather(*(clerk.count() for _ in range(5))) == [KEYS] * 5


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_write_that_was_never_sent_reports_that_the_group_is_overloaded(world: World) -> None:
    slow_down(world, (await world.leader(1)).address)
    clerk = world.clerk(timeout=2.0)
    await clerk.put("k", "v")
    done = await asyncio.gather(*(clerk.put(b"%d" % n, b"v") for n in range(1000)), return_exceptions=True)
    errors = [error for error in done if error is not None]
    never_tried = [error for error in errors if not isinstance(error, OutcomeUnknown)]
    assert len(never_tried) > len(errors) / 2
    assert all(isinstance(error, Busy) and "overloaded" in str(error) for error in never_tried)


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_an_old_throughput_estimate_rejects_no_calls(world: World) -> None:
    """One large value over a slow link must not make the clerk reject the calls of a later burst."""
    leader, clerk = await world.leader(1), world.clerk(timeout=10.0)
    await clerk.put("k", "small")
    world.network.bytes_per_second["clerk-0:1", leader.address] = 250_000
    await clerk.put("k", bytes(1_000_000))
    world.network.bytes_per_second.clear()
    await asyncio.sleep(60)
    await asyncio.gather(*(clerk.put(b"%d" % n, b"v", timeout=4 + n / 100) for n in range(64)))


@pytest.mark.costly
@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_brief_slowdown_fails_no_call_that_has_time(world: World) -> None:
    """At the rate of the first second, most of these writes would have taken longer than a minute."""
    leader, clerk = await world.leader(1), world.clerk()
    await clerk.put("k", "v")
    clock = asyncio.get_running_loop().time
    normal_from = clock() + 1.5

    def seconds(method: str, payload: bytes) -> float:
        operations = len(payload) / 40 if method == "kv.write" else 0.0
        return operations / (300 if clock() < normal_from else 30_000)

    world.network.work_seconds[leader.address] = seconds
    await asyncio.gather(*(clerk.put(f"{number}", "v" * 20, timeout=20) for number in range(10_000)))


@pytest.mark.costly
@in_world(groups=(1,), replicas=3, controllers=1, shards=1)
async def test_a_large_value_gets_through_a_narrow_link_once(world: World) -> None:
    """It needs 4 s. Resending it after one second would saturate the link for ever."""
    leader, clerk = await world.leader(1), world.clerk(timeout=10.0)
    await clerk.put("k", "small")
    world.network.bytes_per_second["clerk-0:1", leader.address] = 250_000
    operations = leader.server.machine.operations
    await clerk.put("k", bytes(1_000_000))
    assert leader.server.machine.operations == operations + 1
    assert len(await clerk.get("k")) == 1_000_000


def test_a_server_rejects_writes_when_the_queueing_delay_stays_too_long() -> None:
    backlog = WriteBacklog()
    first = backlog.enter(0.0)
    assert backlog.sustained_delay(2 * LATE_SECONDS) == 0.0, "this may be a single pause"
    backlog.leave(first, 2 * LATE_SECONDS)
    second = backlog.enter(2 * LATE_SECONDS)
    assert backlog.sustained_delay(2.1 * LATE_SECONDS) == 0.0
    assert backlog.sustained_delay(4 * LATE_SECONDS) == 0.0
    assert backlog.sustained_delay(6 * LATE_SECONDS) == 4 * LATE_SECONDS
    backlog.leave(second, 6 * LATE_SECONDS)
    assert backlog.sustained_delay(6 * LATE_SECONDS) == 0.0, "nothing waits"


def test_a_server_predicts_the_duration_of_a_write_from_the_last_one() -> None:
    backlog = WriteBacklog()
    backlog.leave(backlog.enter(0.0, 100), 0.01)
    first, second, third = (backlog.enter(1.0, 100) for _ in range(3))
    assert backlog.predicted_latency(1.0, 100) == 0.0, "nothing was late yet"
    backlog.leave(first, 1.11)
    backlog.leave(second, 1.21)
    assert 0.2 < backlog.predicted_latency(1.25, 100) < 0.6
    assert backlog.predicted_latency(1.25, 10_000) < 2.0, "writes that share a sync take hardly longer"
    assert backlog.predicted_latency(9.0, 100) == 0.0, "a single pause does not predict later latency"
    backlog.leave(third, 1.25, Outcome.FAILED)
    assert backlog.predicted_latency(1.25, 100) == 0.0, "nothing waits"


def test_a_long_stall_that_has_ended_rejects_no_write_with_the_default_timeout() -> None:
    backlog = WriteBacklog()
    backlog.leave(backlog.enter(0.0, 100), 0.01)
    backlog.leave(backlog.enter(1.0, 100), 65.0)
    backlog.enter(65.0, 100)
    assert 1.0 < backlog.predicted_latency(65.0, 10_000) < 5.0
    assert backlog.predicted_latency(66.1, 10_000) == 0.0


@pytest.mark.costly
@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_an_overloaded_leader_takes_no_lock_away(world: World) -> None:
    clerks = [world.clerk(timeout=3.0) for _ in range(20)]

    async def put(number: int) -> None:
        await clerks[number % len(clerks)].put(b"%d" % (number % 500), b"v")

    # When the overload begins, this slow leader blocks for up to 2.5 s in one apply. No lease of less than
    # three times that survives it reliably, whatever the leader admits.
    async with clerks[0].lock("lock", ttl=9) as lock:
        work_slowly(await world.leader(1), CAPACITY)
        _, errors = await offer(put, 10 * CAPACITY, 18.0, Random(1))
        assert errors.total() and lock.held


@in_world(groups=(1,), replicas=1, controllers=1, shards=1)
async def test_a_leader_that_rejects_all_other_writes_still_renews_locks(world: World) -> None:
    clerk, leader = world.clerk(timeout=3.0), await world.leader(1)
    async with clerk.lock("lock", ttl=2) as lock:
        leader.group._writes._backlog.sustained_delay = lambda now: 1.0
        with pytest.raises(TimeoutError, match="overloaded"):
            await clerk.put("k", "v")
        await asyncio.sleep(10)
        assert lock.held
