"""Reads and single-group writes are served beside a loop of cross-group transactions, and so is the loop."""

import asyncio

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.client import AsyncShardClerk
from shardkv.server.contention import reservations
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import GET, PREPARE, PUT, READ, SETTLE, WRITE, Limits, Status
from shardkv.wire.kv.transactions import Body, ParticipantList, ParticipantStatus, Prepare, pack, pack_prepare
from tests.gateway.grpc_world import Context, leader, service_at
from tests.helpers.cases import cases
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.workloads.starvation import BLOCKED_CALLS, HIGH, LOW, MAX_COMMITS, TransactionLoop
from tests.sim.world import World, in_world


async def warm_clerk(world: World, timeout: float = 5.0) -> AsyncShardClerk:
    """A clerk that knows the map and the leaders of both counters, which lie in different groups."""
    config = await world.config()
    first, *_, last = config.shards()
    if first.gid == last.gid:
        await world.move(last.id, 3 - first.gid)
        await world.settle()
    clerk = world.clerk(timeout)
    for key in (LOW, HIGH):
        await clerk.put(key + b"/ttl", "x", ttl=3600)  # This also raises the group's level.
        await clerk.get(key)
    return clerk


@pytest.mark.costly
@in_world()
async def test_every_blocked_call_is_served_within_a_few_commits(world: World) -> None:
    looping, other = await warm_clerk(world), await warm_clerk(world)
    async with TransactionLoop(looping) as loop:
        for name, call in BLOCKED_CALLS.items():
            for _ in range(3):
                await loop.wait_for_commits(2)
                assert await loop.commits_during(call(other)) <= MAX_COMMITS, name
        assert await loop.commits_during(looping.get(HIGH)) <= MAX_COMMITS, (
            "the looping clerk's own calls are served too"
        )
    await loop.check_counters(other)


@pytest.mark.costly
@in_world()
async def test_a_range_with_a_locked_key_is_deleted(world: World) -> None:
    looping, other = await warm_clerk(world), await warm_clerk(world)
    async with TransactionLoop(looping) as loop:
        assert await loop.commits_during(other.delete_prefix(HIGH)) <= MAX_COMMITS


@pytest.mark.costly
@in_world()
async def test_a_follower_gets_its_reads_served_by_reporting_them(world: World) -> None:
    looping, other = await warm_clerk(world), await warm_clerk(world)
    leaders = [(await world.leader(gid)).address for gid in (1, 2)]
    world.network.isolate(world.host_of(other).name, leaders)
    await other.get(HIGH, timeout=30)
    async with TransactionLoop(looping) as loop:
        for _ in range(5):
            await loop.wait_for_commits(2)
            assert int(await other.get(HIGH, timeout=30)) > 0
    await loop.check_counters(looping)


@pytest.mark.costly
@in_world()
async def test_a_grpc_call_is_served_without_a_retry_by_its_caller(world: World) -> None:
    looping = await warm_clerk(world)
    service = service_at(world, leader(world, (await world.config()).lookup(HIGH).gid))
    add_nothing = pb.TxnRequest(write=[pb.TxnRequest.Write(key=HIGH, add=0)])
    async with TransactionLoop(looping) as loop:
        for call, request in (
            (service.Get, pb.GetRequest(key=HIGH)),
            (service.Scan, pb.ScanRequest(start=HIGH)),
            (service.Cas, pb.CasRequest(key=HIGH, value=b"0")),
            (service.Txn, add_nothing),
        ):
            await loop.wait_for_commits(2)
            assert await loop.commits_during(call(request, Context())) <= MAX_COMMITS
    await loop.check_counters(looping)


@pytest.mark.costly
@in_world()
async def test_a_blocked_read_does_not_delay_its_frame(world: World) -> None:
    looping, other = await warm_clerk(world), await warm_clerk(world)
    async with TransactionLoop(looping):
        blocked = asyncio.ensure_future(other.get(HIGH))
        assert await asyncio.ensure_future(other.get(HIGH + b"/ttl")) == b"x"
        assert not blocked.done()
        await blocked


@pytest.mark.costly
@pytest.mark.parametrize("delay", cases([0.0, 0.075], fast=1))
@in_world()
async def test_busy_readers_do_not_starve_the_transactions(world: World, *, delay: float) -> None:
    looping, readers = await warm_clerk(world), [await warm_clerk(world) for _ in range(4)]
    far = {world.host_of(reader).name for reader in readers}
    world.network.distance = lambda source, target: delay if {source, target} & far else 0.0
    reads = dict.fromkeys(range(8), 0)

    async def read(number: int) -> None:
        while True:
            await readers[number // 2].get((LOW, HIGH)[number % 2])
            reads[number] += 1

    async with TransactionLoop(looping) as loop:
        tasks = [asyncio.ensure_future(read(number)) for number in reads]
        while min(reads.values()) < 5:
            await loop.wait_for_commits(5, seconds=3.0)
            assert not any(task.done() for task in tasks)
        for task in tasks:
            task.cancel()
    await loop.check_counters(looping)


@pytest.mark.costly
@in_world()
async def test_transactions_stay_exactly_once_when_messages_are_lost_and_repeated(world: World) -> None:
    looping, other = await warm_clerk(world, 60), await warm_clerk(world, 60)
    world.network.faults.loss, world.network.faults.repeat = 0.02, 0.3
    async with TransactionLoop(looping) as loop:
        for grant in range(30):
            await other.incr(HIGH, 0)
            if grant == 15:
                await world.restart(await world.leader(1))
    await loop.check_counters(other)


# ---- The reservations of one replica


def frame_of(frame_kind: int, kind: int, key: bytes, value: bytes = b"", session: bytes = b"r", acked: int = 9):
    seqs = [9] if frame_kind == WRITE else []
    section = frames.pack_section(1, session * 16, acked, bytes([kind]), seqs, [key], [value])
    frame = frames.pack_frame(frame_kind, 0, 0, [section], version=3)
    return frame, frames.check_frame(frame, frame_kind, Limits())


def reply_of(status: Status) -> bytes:
    return frames.pack_reply(0, [frames.pack_results(bytes([status]), None)])


def is_aborted(replica: reservations.Reservations, body: Body, acked: int = 9) -> bool:
    value = pack_prepare(Prepare(1, ParticipantList(9, ((b"k", b"l"),)), pack(body)))
    logged, aborted = replica.abort_conflicts(*frame_of(WRITE, PREPARE, b"k", value, b"t", acked))
    (section,) = frames.unpack_sections(logged)
    assert section.kinds == bytes([SETTLE if aborted else PREPARE])
    return bool(aborted)


WRITES_K, READS_K = Body(writes=((PUT, b"k", b""),)), Body(expected=((b"k", None),))


@in_virtual_time
async def test_the_second_rejection_reserves_a_key_until_that_client_is_served() -> None:
    replica, get = reservations.Reservations(lambda report: None), frame_of(READ, GET, b"k")
    replica.observe(*get, reply_of(Status.LOCKED))
    assert not is_aborted(replica, WRITES_K)
    replica.observe(*get, reply_of(Status.LOCKED))
    assert is_aborted(replica, WRITES_K)
    assert not is_aborted(replica, READS_K)
    assert not is_aborted(replica, Body(writes=((PUT, b"k2", b""),)))
    assert not is_aborted(replica, WRITES_K, acked=1), "an abort is final for a gRPC caller's transaction"
    replica.observe(*frame_of(READ, GET, b"k", session=b"o"), reply_of(Status.OK))
    assert is_aborted(replica, WRITES_K)
    replica.observe(*get, reply_of(Status.OK))
    assert not is_aborted(replica, WRITES_K) and not replica


@in_virtual_time
async def test_the_reservation_of_a_client_that_gave_up_expires() -> None:
    replica, put = reservations.Reservations(lambda report: None), frame_of(WRITE, PUT, b"k")
    for _ in range(2):
        replica.observe(*put, reply_of(Status.LOCKED))
    assert is_aborted(replica, READS_K)
    await asyncio.sleep(2 * reservations.MIN_RESERVATION_SECONDS)
    assert not is_aborted(replica, WRITES_K)
    await asyncio.sleep(reservations.MAX_RETRY_SECONDS)
    assert not is_aborted(replica, WRITES_K) and not replica


@pytest.mark.costly
@in_virtual_time
async def test_waiters_are_bounded_and_malformed_reports_are_rejected() -> None:
    reports = list[bytes]()
    follower, leader = reservations.Reservations(reports.append), reservations.Reservations(lambda report: None)
    for number in [0, *range(reservations.MAX_WAITERS + 10)]:
        follower.observe(*frame_of(READ, GET, b"%d" % number), reply_of(Status.LOCKED))
    assert len(follower) == reservations.MAX_WAITERS
    (report,) = reports
    for length in range(len(report)):
        with pytest.raises(frames.MalformedFrame):
            leader.on_report(report[:length], Limits())
    assert not leader


@in_virtual_time
async def test_a_served_read_frees_its_reservation_at_the_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reservations, "MAX_RESERVED_BYTES", 1)  # Only one reservation fits.

    leader, get = reservations.Reservations(lambda report: None), frame_of(READ, GET, b"k")
    follower = reservations.Reservations(lambda report: leader.on_report(report, Limits()))
    for _ in range(3):
        follower.observe(*get, reply_of(Status.LOCKED))
        follower.observe(*get, reply_of(Status.LOCKED))
        assert is_aborted(leader, WRITES_K)
        follower.observe(*get, reply_of(Status.OK))
        assert not is_aborted(leader, WRITES_K)


@pytest.mark.parametrize(
    "status", [ParticipantStatus.YES, ParticipantStatus.COMMITTED, ParticipantStatus.ABORTED]
)
def test_a_repeated_prepare_keeps_its_earlier_vote(status: ParticipantStatus) -> None:
    """Otherwise the clerk would abort a transaction that the groups may commit."""
    reply = frames.pack_reply(0, [frames.pack_results(bytes([Status.OK]), [bytes([status])])])
    (section,) = frames.unpack_reply(reservations.as_votes(reply, [(0, 0)]))[1]
    assert section.values[0] == (
        reservations.VOTE_LOCKED if status is ParticipantStatus.ABORTED else bytes([status])
    )
