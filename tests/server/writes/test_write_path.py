"""The write path of one replica: large frames in flight, and admission."""

import asyncio
import tracemalloc
from functools import partial
from types import SimpleNamespace

import pytest

from shardkv.raft.errors import Busy, NotLeader
from shardkv.server.contention.reservations import Reservations
from shardkv.server.migration.catch_up import CatchUpMeter
from shardkv.server.migration.options import DEFAULT_OPTIONS
from shardkv.server.recovery.gate import RecoveryGate
from shardkv.server.writes import large_writes
from shardkv.server.writes.admission import Admission
from shardkv.server.writes.backpressure import WriteBacklog
from shardkv.server.writes.large_writes import (
    GRACE_FACTOR,
    LARGE_FRAME_BYTES,
    MIN_BYTES_PER_SECOND,
    LargeWrites,
)
from shardkv.server.writes.path import WritePath
from shardkv.wire.kv import frames, transactions
from shardkv.wire.kv.features import MIN_LEVEL
from shardkv.wire.kv.frames import DELETE, IF_VERSION, PUT, TRANSACT, WRITE, Limits, Status
from shardkv.wire.kv.transactions import MAX_PARTS, Body
from shardkv.wire.kv.versions import fingerprint_of_version, pack_if_version
from tests.doubles import cluster_time_double, replica_double
from tests.server.one_replica import OneReplica, sections_in
from tests.server.sample_frames import frame_of
from tests.sim.environment.virtual_time import in_virtual_time

SESSION, OTHER_SESSION = b"s" * 16, b"o" * 16


def put(seq=1, size=LARGE_FRAME_BYTES, session=SESSION, issued_ms=1000):
    """A frame of exactly this size."""

    def with_value(value):
        section = frames.pack_section(1, session, 0, bytes([PUT]), [seq], [b"k"], [value])
        return frames.pack_frame(WRITE, 0, issued_ms, [section])

    return with_value(bytes(size - len(with_value(b""))))


def taking(seconds, reply=b"reply"):
    return partial(asyncio.sleep, seconds, reply)


# ---- Large frames


@in_virtual_time
async def test_a_resent_frame_shares_the_result_of_the_first_only_while_that_is_in_flight():
    writes = LargeWrites()
    first, resent = (
        writes.write(put(), 0, taking(1, b"1")),
        writes.write(put(issued_ms=2000), 0, taking(1, b"2")),
    )
    assert await asyncio.gather(first, resent) == [b"1", b"1"]
    assert await writes.write(put(), 0, taking(1, b"3")) == b"3"


@in_virtual_time
async def test_a_frame_that_only_ends_with_the_sections_of_another_is_not_a_resend():
    writes, first = LargeWrites(), put(seq=2)
    sections = [each[frames.FRAME.size :] for each in (put(seq=1), first)]
    longer = frames.pack_frame(WRITE, 0, 1000, sections)
    replies = await asyncio.gather(
        writes.write(first, 0, taking(1, b"1")), writes.write(longer, 0, taking(1, b"2"))
    )
    assert replies == [b"1", b"2"]


@pytest.mark.parametrize("seconds", [0.5, 1.5], ids=["in flight", "just committed"])
@in_virtual_time
async def test_a_large_frame_shows_only_that_its_own_transaction_is_arriving(seconds):
    writes = LargeWrites()
    writing = asyncio.ensure_future(writes.write(put(seq=1 + MAX_PARTS), 0, taking(1)))
    await asyncio.sleep(seconds)
    assert writes.is_active(SESSION, 2)
    assert not writes.is_active(SESSION, 1), "the frame cannot be a part of that transaction"
    assert not writes.is_active(OTHER_SESSION, 2)
    await writing


@pytest.mark.parametrize(("age", "upload_seconds"), [(-5, 0), (0.5, 0.5), (60, 1)])
@in_virtual_time
async def test_the_next_part_has_a_multiple_of_the_time_that_the_last_one_took(age, upload_seconds):
    writes = LargeWrites()
    await writes.write(put(size=MIN_BYTES_PER_SECOND), age, taking(1))
    await writes.write(put(session=OTHER_SESSION), 0, taking(0))
    await writes.write(put(), 0, taking(0))  # A quick retry does not shorten that time.
    await asyncio.sleep(GRACE_FACTOR * (upload_seconds + 1) - 0.25)
    assert writes.is_active(SESSION, 1)
    await asyncio.sleep(0.25)
    assert not writes.is_active(SESSION, 1)


@in_virtual_time
async def test_sessions_whose_large_frames_have_ended_take_no_memory():
    writes, sessions = LargeWrites(), 200
    tracemalloc.start()
    try:
        for number in range(sessions):
            await writes.write(put(size=200, session=b"%016d" % number), 0, taking(1))
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    kept = snapshot.filter_traces([tracemalloc.Filter(True, large_writes.__file__)]).traces
    assert len(kept) < sessions / 2


class Server(OneReplica):
    """A commit takes a second."""

    def __init__(self):
        super().__init__()
        full_quorum, queues = (
            SimpleNamespace(blocks_commits=False),
            SimpleNamespace(queues={}, on_proposal=lambda frame: False),
        )
        reservations = Reservations(lambda payload: None)
        catch_ups = CatchUpMeter(self, self.machine, DEFAULT_OPTIONS)
        self.path = WritePath(
            self,
            self.machine,
            Limits(),
            SimpleNamespace(min_level=MIN_LEVEL),
            full_quorum,
            reservations,
            queues,
            WriteBacklog(),
            catch_ups,
            gate=RecoveryGate(replica_double()),
            time=cluster_time_double(),
        )

    async def propose(self, *arguments):
        await asyncio.sleep(1)
        if not self.is_leader:
            raise NotLeader
        return await super().propose(*arguments)

    async def status_of(self, kind, value):
        return sections_in(await self.path.write(frame_of(WRITE, [(kind, b"k", value)], 1000)))[0].statuses[0]


@pytest.mark.parametrize(("size", "entries"), [(LARGE_FRAME_BYTES, 1), (LARGE_FRAME_BYTES - 1, 2)])
@in_virtual_time
async def test_only_a_large_frame_is_kept_from_entering_the_log_twice(size, entries):
    server = Server()
    before = server.machine.applied.index
    await asyncio.gather(server.path.write(put(size=size)), server.path.write(put(size=size)))
    assert server.machine.applied.index - before == entries


@in_virtual_time
async def test_another_group_cannot_resolve_a_transaction_whose_parts_are_arriving():
    server = Server()
    await server.path.write(put())
    with pytest.raises(Busy, match="still arriving"):
        await server.path.resolve(put(size=200))
    assert (
        sections_in(await server.path.resolve(put(size=200, session=OTHER_SESSION)))[0].statuses[0] == Status.OK
    )


@in_virtual_time
async def test_a_large_frame_that_a_follower_has_rejected_delays_no_recovery():
    server = Server()
    server.is_leader = False
    with pytest.raises(NotLeader):
        await server.path.write(put())
    assert not server.path.large_writes.is_active(SESSION, 1)


# ---- Feature levels

CONDITION = IF_VERSION, pack_if_version(0, PUT, b"v")
CONDITIONAL_TRANSACTION = (
    TRANSACT,
    transactions.pack(Body(((b"k", fingerprint_of_version(0)),), (), ((PUT, b"k", b""),))),
)


@pytest.mark.parametrize(
    ("operation", "conditions", "is_admitted"),
    [
        (CONDITIONAL_TRANSACTION, {}, True),
        (CONDITION, {}, True),
        ((DELETE, b""), {"has_space": False}, True),
        ((PUT, b""), {"has_space": False}, False),
        ((DELETE, b""), {"is_full": True}, False),
    ],
)
def test_admission_depends_on_the_free_space_but_not_on_a_condition(operation, conditions, is_admitted):
    frame = frame_of(WRITE, [(operation[0], b"k", operation[1])])
    header = frames.check_frame(frame, WRITE, Limits())
    assert (
        Admission(frame, header, Limits(), **{"has_space": True} | conditions).frame == frame
    ) == is_admitted
