"""What a replica knows about the readers of its log, what it keeps for them, and who waits for them."""

import asyncio
import hashlib
from types import SimpleNamespace

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.raft.catch_up.retention import RetentionLeases
from shardkv.server import log_readers
from shardkv.server.reports.group_report import BEYOND_ANY_LOG, ArchiverPosition
from shardkv.server.restore import ARCHIVER_WAIT_SECONDS, restore_chunk
from shardkv.server.state_views import read_log
from shardkv.shardctrler.nodes.constants import ARCHIVER_SECONDS
from shardkv.shardctrler.shard_map import Change
from shardkv.state import commands
from shardkv.state.codec import table_to_pb
from shardkv.state.ownership import Event, QueuedEvent, ShardDescriptor, State
from shardkv.wire.kv.frames import Limits
from tests.server.one_replica import OneReplica
from tests.sim.cluster.engine import pack_table
from tests.sim.environment.virtual_time import in_virtual_time
from tests.sim.loop import world_time
from tests.state.one_machine import entry, learn

INCARNATION = 0  # This is the incarnation of `OneReplica`'s group.


def renewal(archived_index, incarnation=INCARNATION):
    lease = pb.ArchiverLease(archiver=7, incarnation=incarnation, archived_index=archived_index)
    return pb.LogRequest(after=BEYOND_ANY_LOG, lease=lease)


def read_after(index):
    return pb.LogRequest(after=index)


# ---- The position of an archiver


@pytest.mark.parametrize(
    ("requests", "index"),
    [
        ([renewal(5), renewal(3)], 5),
        ([renewal(5, INCARNATION + 1)], 1),
        ([renewal(5), read_after(9)], 5),
        ([read_after(BEYOND_ANY_LOG), read_after(9)], 0),
    ],
    ids=[
        "a lease",
        "a lease for another incarnation",
        "a backup beside a lease",
        "a backup",
    ],
)
@in_virtual_time
async def test_only_the_calls_of_an_archiver_advance_its_position(requests, index):
    archiver = ArchiverPosition(OneReplica().machine)
    for request in requests:
        archiver.record_read(request)
    assert archiver.index == index


@in_virtual_time(limit=1_000_000.0)
async def test_an_archiver_counts_as_gone_after_a_long_silence():
    archiver = ArchiverPosition(OneReplica().machine)
    archiver.record_read(renewal(5))
    for seconds, index in (ARCHIVER_SECONDS - 1, 5), (1, 0):
        await asyncio.sleep(seconds)
        assert archiver.index == index


@pytest.mark.parametrize(
    ("has_archiver", "addresses", "shard", "has_progress"),
    [
        (True, (), ShardDescriptor(1, State.ABSENT), True),
        (False, (), ShardDescriptor(1, State.ABSENT), False),
        (True, ("a:1",), ShardDescriptor(1, State.ABSENT), False),
        (True, (), ShardDescriptor(1, State.FROZEN), False),
        (True, (), ShardDescriptor(1, State.ABSENT, queue=[QueuedEvent(Event.GAINED)]), False),
    ],
    ids=["departed", "no archiver", "in the map", "a shard is leaving", "a shard is expected"],
)
@in_virtual_time
async def test_the_status_has_an_archivers_progress_only_after_the_group_has_departed(
    has_archiver, addresses, shard, has_progress
):
    machine = OneReplica().machine
    machine.ownership.addresses, machine.ownership.descriptors[1] = addresses, shard
    archiver = ArchiverPosition(machine)
    archiver.record_read(renewal(1) if has_archiver else read_after(1))
    assert (archiver.status() is not None) == has_progress


@in_virtual_time
async def test_an_archiver_need_not_read_the_entries_after_the_last_shard_has_gone():
    replica = OneReplica()
    replica.machine.ownership.descriptors.clear()
    archiver, last_index = ArchiverPosition(replica.machine), replica.machine.applied.index
    archiver.record_read(renewal(1))
    for number in (2, 3):
        assert archiver.status().last_index == last_index
        replica.log(learn(Change(number)))


# ---- Leases


class Replica(OneReplica):
    """Its log has the entries 11 and 12, and its backlog has the entries 6 to 10."""

    term = 1

    def __init__(self):
        super().__init__()
        self.backlog = SimpleNamespace(
            leases=RetentionLeases(), read=self._read_backlog, oldest_index=5, has_lagging_reader=False
        )

    def log_after(self, after, max_bytes):
        return 10, [entry(index, b"") for index in range(after + 1, 13) if after >= 10]

    async def _read_backlog(self, after):
        return [entry(index, b"") for index in range(after + 1, 11) if after >= 5]

    def check_running(self): ...

    check_leader = check_space = check_running

    async def wait_for_ready(self):
        await asyncio.sleep(1)

    def kept_after(self):
        return list(self.backlog.leases.positions().values())


@pytest.mark.parametrize(
    ("after", "base_index", "indexes"), [(4, 5, []), (8, 8, [9, 10]), (10, 10, [11, 12]), (12, 10, [])]
)
@in_virtual_time
async def test_a_read_gets_its_entries_from_the_backlog_or_the_log_and_keeps_them(after, base_index, indexes):
    replica = Replica()
    reply = await read_log(replica, read_after(after), now_ms=0)
    assert (reply.base_index, [each.index for each in reply.entries]) == (base_index, indexes)
    assert replica.kept_after() == [after]


@in_virtual_time
async def test_the_next_read_of_a_backup_releases_the_entries_that_it_has_stored():
    replica = Replica()
    for after in (8, 10, 12):
        await read_log(replica, read_after(after), now_ms=0)
    assert replica.kept_after() == [12]


@pytest.mark.parametrize(("incarnation", "kept_after"), [(INCARNATION, 8), (INCARNATION + 1, 0)])
@in_virtual_time
async def test_a_lease_keeps_the_whole_log_unless_its_position_is_in_this_group(incarnation, kept_after):
    replica = Replica()
    await read_log(replica, renewal(8, incarnation), now_ms=0)
    assert replica.kept_after() == [kept_after]


@in_virtual_time
async def test_the_whole_log_is_kept_for_an_expected_reader_only_if_none_is_known():
    unknown, known = Replica(), Replica()
    await read_log(known, renewal(1), now_ms=0)
    for replica in (unknown, known):
        log_readers.expect_reader(replica)
    assert (unknown.kept_after(), log_readers.has_readers(unknown)) == ([0], False)
    assert (known.kept_after(), log_readers.has_readers(known)) == ([1], True)


@in_virtual_time
async def test_a_probe_beyond_the_end_of_the_log_does_not_replace_the_expected_reader():
    at_end, beyond = Replica(), Replica()
    last = at_end.machine.applied.index
    for replica, after in ((at_end, last), (beyond, last + 1)):
        log_readers.renew_lease(replica, pb.LogRequest(after=after), INCARNATION)
        log_readers.expect_reader(replica)
    assert (min(at_end.kept_after()), min(beyond.kept_after())) == (last, 0)


# ---- Restores


def chunk_of(kind):
    if kind == "page":
        return pb.RestoreChunk(shard=1, digest=hashlib.sha256(b"").digest()).SerializeToString()
    table = pack_table({b"dk": b"v"})
    return commands.with_table(
        table.data, pb.RestoreChunk(shard=1, table=table_to_pb(table)).SerializeToString()
    )


@pytest.mark.parametrize("kind", ["page", "table"])
@pytest.mark.parametrize(
    ("is_leader", "lag_seconds", "wait_seconds"),
    [(True, 1.5, 2), (True, 60, ARCHIVER_WAIT_SECONDS), (False, 60, 0)],
    ids=["it catches up", "it stays behind", "at a follower"],
)
@in_virtual_time
async def test_a_chunk_of_a_restore_waits_a_while_for_a_lagging_archiver(
    kind, is_leader, lag_seconds, wait_seconds
):
    replica = Replica()
    replica.is_leader, replica.backlog.has_lagging_reader = is_leader, True
    asyncio.get_running_loop().call_later(lag_seconds, setattr, replica.backlog, "has_lagging_reader", False)
    await restore_chunk(replica, replica.machine, chunk_of(kind), Limits(), asyncio.Lock())
    assert world_time() == pytest.approx(wait_seconds, abs=0.1)
