"""Each read of `OPERATIONS` is executed, authorized and forwarded as a read. Any other kind is rejected."""

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.access.payloads import forbids
from shardkv.access.unary import BATCH_READS
from shardkv.gateway.batch import METHODS
from shardkv.server.reads.reader import Reader
from shardkv.server.snapshots import store
from shardkv.server.snapshots.options import DEFAULT_OPTIONS
from shardkv.shardctrler.access.accounts import Role, User
from shardkv.state.txn.lock_table import LockTable
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import COMPARE, GET, PUT, RANGE, RANGE_BACK, SCAN_OP, TTL, Status, Trait
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.transactions import NO_LOG_POSITION, Body, pack, pack_comparison
from tests.server.one_replica import OneReplica, read_frame, read_section, sections_in
from tests.sim.environment.virtual_time import in_virtual_time
from tests.state.one_machine import write

READS = frames.kinds_with(Trait.READS)
KEY, SNAPSHOT = b"app/k", b"i" * 16
LATER_READ = max(frames.OPERATIONS) + 1  # This stands for a read that a later release adds.

# An argument for each kind of read at `KEY`. Unless the kind has a single key, it reaches outside of "app/".
ARGUMENTS = {
    GET: b"",
    TTL: b"",
    SCAN_OP: frames.pack_scan(b"z", 0),
    RANGE: frames.pack_range(b"z", 0),
    RANGE_BACK: frames.pack_range(b"a", 0),
    COMPARE: pack_comparison(NO_LOG_POSITION, pack(Body(((b"z", None),)))),
}


def section_of(kind, key=KEY, session=frames.NO_SESSION):
    """A section with one operation. A kind without a sample gets the argument of a scan."""
    return read_section(kind, [key], ARGUMENTS.get(kind, ARGUMENTS[RANGE]), session)


def statuses_in(reply):
    return [status for section in sections_in(reply) for status in section.statuses]


async def read(replica, *sections):
    return statuses_in(await Reader(replica.machine, replica.guard_read).read(read_frame(*sections)))


async def read_snapshot(kind, key=KEY):
    replica = OneReplica([(KEY, b"v")])
    snapshots = store.SnapshotStore(replica, replica.machine, DEFAULT_OPTIONS)
    replica.machine.on_snapshot_opened(SNAPSHOT, KeyRanges.of([(b"a", b"z")]), 0)
    return statuses_in(await snapshots.read(read_frame(section_of(kind, key, SNAPSHOT))))


def test_every_read_has_a_sample():
    assert set(ARGUMENTS) == set(READS)


def test_a_dispatch_table_must_have_all_reads_and_nothing_else():
    frames.assert_handles_all_reads(READS)
    with pytest.raises(AssertionError, match=rf"the kinds \[{TTL}\] need both a handler and the trait READS"):
        frames.assert_handles_all_reads(set(READS) - {TTL})
    with pytest.raises(AssertionError, match=rf"the kinds \[{PUT}\]"):
        frames.assert_handles_all_reads({*READS, PUT})


@pytest.mark.parametrize("kind", READS)
@in_virtual_time
async def test_a_replica_executes_each_read_and_a_snapshot_those_that_it_supports(kind):
    assert await read(OneReplica([(KEY, b"v")]), section_of(kind)) == [Status.OK]
    assert await read_snapshot(kind) == [Status.OK if store.HANDLERS[kind] else Status.BAD_OPERATION]


@pytest.mark.parametrize("kind", [0, PUT, frames.DELETE_RANGE, LATER_READ])
@in_virtual_time
async def test_another_kind_is_rejected_wherever_its_key_is_and_the_other_reads_are_served(kind, monkeypatch):
    replica, locks = OneReplica([(KEY, b"v")]), LockTable()
    assert await read(replica, section_of(kind), section_of(GET)) == [Status.BAD_OPERATION, Status.OK]

    locks.add([KEY], [], [])
    monkeypatch.setattr(replica.machine.participants, "lock_table", lambda shard: locks)
    assert await read(replica, section_of(kind), section_of(GET)) == [Status.BAD_OPERATION, Status.LOCKED]

    assert await read_snapshot(kind) == await read_snapshot(kind, b"zebra") == [Status.BAD_OPERATION]


@pytest.mark.parametrize("kind", [*READS, LATER_READ])
def test_a_read_in_the_log_is_rejected_as_by_a_replica_that_does_not_know_it(kind):
    """This is why a new read needs no feature level."""
    reply = OneReplica([(KEY, b"v")]).log(write(1, kind, KEY, ARGUMENTS.get(kind, b"")))
    assert statuses_in(reply) == [Status.BAD_OPERATION]


@pytest.mark.parametrize("kind", READS)
def test_a_read_is_authorized_by_all_of_its_keys(kind):
    user = User("ann", Role.READ_ONLY, prefixes=(b"app/",))
    has_more_keys = kind not in frames.kinds_with(Trait.SINGLE_KEY)
    assert forbids(user, kind, KEY, ARGUMENTS[kind]) == has_more_keys


@pytest.mark.parametrize("name", METHODS)
def test_the_gateway_sends_and_authorizes_an_operation_as_a_read_only_if_its_kind_is_one(name):
    request = getattr(pb, name.title().replace("_", "") + "Request")()
    if hasattr(request, "version"):
        request.version = 0
    is_read = METHODS[name].encode(request).kind in READS
    assert METHODS[name].is_write != is_read
    if name in pb.BatchRequest.Operation.DESCRIPTOR.fields_by_name:
        assert (name in BATCH_READS) == is_read


@pytest.mark.parametrize(
    ("end", "status"), [(b"z", Status.OK), (b"z\0", Status.WRONG_SHARD), (b"", Status.WRONG_SHARD)]
)
@in_virtual_time
async def test_a_reverse_scan_must_end_within_its_snapshot(end, status):
    assert await read_snapshot(RANGE_BACK, end) == [status]
