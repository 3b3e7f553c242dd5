"""No accepted call makes a leader log an entry that a replica cannot receive or apply."""

from unittest import mock

import pytest

from shardkv.raft import node
from shardkv.raft.errors import EntryTooLarge
from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import AppendEntries, Entry, EntryKind, Envelope
from shardkv.raft.service import reply_for_error
from shardkv.raft.transport import encode_batch
from shardkv.server.snapshots import service
from shardkv.state import commands
from shardkv.state.read_snapshots import SnapshotSteps
from shardkv.wire.calls import Code, reject
from shardkv.wire.kv.frames import MalformedFrame
from shardkv.wire.kv.key_ranges import EVERY_KEY, KeyRanges
from shardkv.wire.kv.snapshots import MAX_REQUEST_BYTES, Action, SnapshotReply, SnapshotRequest
from shardkv.wire.rpc.handshake import MAX_TEXT_BYTES
from shardkv.wire.rpc.stream import MAX_PAYLOAD_BYTES
from shardkv.wire.security.sealing import seal
from shardkv.wire.security.secrets import Secrets
from tests.server.snapshots.barriers import KEYS, before_release, fill
from tests.sim.world import in_world
from tests.state.driven_machine import SNAPSHOT_ID, DrivenMachine


def open_request(ranges):
    return SnapshotRequest(Action.OPEN, SNAPSHOT_ID, ranges)


def open_request_of_size(size):
    empty_bytes = len(open_request(EVERY_KEY).pack())
    return open_request(KeyRanges.of([(b"", b"b" * (size - empty_bytes))]))


def test_a_clerks_snapshot_request_has_a_size_limit():
    largest = open_request_of_size(MAX_REQUEST_BYTES)
    assert SnapshotRequest.unpack(largest.pack()) == largest
    with pytest.raises(MalformedFrame, match="cannot have"):
        SnapshotRequest.unpack(open_request_of_size(MAX_REQUEST_BYTES + 1).pack())


def test_a_larger_snapshot_entry_of_an_earlier_leader_is_applied():
    request = open_request_of_size(MAX_REQUEST_BYTES + 1)
    reply = DrivenMachine().log(commands.read_snapshot(request.pack()))
    assert SnapshotReply.unpack(reply).ranges == request.ranges


@in_world(controllers=1, replicas=1)
async def test_a_leader_logs_the_barriers_ranges_if_its_own_would_stop_an_earlier_release(world):
    clerk, _ = await fill(world)

    async def opened_ranges(max_bytes):
        with (
            mock.patch.object(service, "MAX_REQUEST_BYTES", max_bytes),
            mock.patch.object(SnapshotSteps, "apply", autospec=True, side_effect=SnapshotSteps.apply) as apply,
        ):
            async with clerk.snapshot() as snapshot:
                assert [key async for key, _ in snapshot.scan()] == KEYS
                assert [key async for key, _ in snapshot.scan(reverse=True)] == KEYS[::-1]
        requests = [call.args[1] for call in apply.call_args_list]
        return {request.ranges for request in requests if request.action is Action.OPEN}

    served = await opened_ranges(MAX_REQUEST_BYTES)
    largest_bytes = max(len(open_request(ranges).pack()) for ranges in served)
    assert EVERY_KEY not in served
    assert await opened_ranges(largest_bytes) == served
    assert EVERY_KEY in await opened_ranges(largest_bytes - 1)


@pytest.mark.costly
@in_world(controllers=1, replicas=1, shards=2)
async def test_a_shard_that_arrives_under_such_a_barrier_is_read_at_its_source(world):
    clerk, keys = await fill(world)
    config, writer = await world.config(), world.clerk()

    async def open_source_and_move():
        source, target = [(await world.leader(gid)).group.snapshots for gid in (1, 2)]
        ((id, held),) = source._held.items()
        target._held[id].timer.cancel()
        request = SnapshotRequest(Action.OPEN, id, barrier=held.report.index)
        opened = await source.handle(request)
        source._open = mock.AsyncMock(return_value=opened)
        await writer.put(keys[1], "later")
        await world.move(config.lookup(keys[1]).id, 2)
        await world.settle()

    with mock.patch.object(service, "MAX_REQUEST_BYTES", 0), before_release(open_source_and_move):
        async with clerk.snapshot() as snapshot:
            assert [pair async for pair in snapshot.scan()] == [(key, b"0") for key in KEYS]
            assert await snapshot.count() == len(KEYS)
    assert await clerk.get(keys[1]) == b"later"


def test_the_largest_entry_fits_into_a_message():
    longest, number = "x" * MAX_TEXT_BYTES, 1 << 31
    append = AppendEntries(number, number, (Entry(number + 1, number, EntryKind.COMMAND, b""),), number, number)
    batch = encode_batch(longest, number, longest, [Envelope(1, 2, number, append)], number, number)
    header_bytes = len(seal(Secrets(["ab" * 32]), "test", batch))
    assert header_bytes + node.MAX_ENTRY_BYTES <= MAX_PAYLOAD_BYTES


@in_world(groups=(1,), controllers=1)
async def test_a_larger_entry_is_rejected_and_blocks_nothing(world):
    replica = (await world.leader(1)).raft
    command = commands.check(bytes(16))
    entry_bytes = STAMP.size + len(command)
    last_index = replica.core.log.last_index
    with mock.patch.object(node, "MAX_ENTRY_BYTES", entry_bytes - 1), pytest.raises(EntryTooLarge) as raised:
        await replica.propose(command)
    assert replica.core.log.last_index == last_index
    assert reply_for_error(raised.value, replica) == reject(Code.BAD_REQUEST, str(raised.value))
    with mock.patch.object(node, "MAX_ENTRY_BYTES", entry_bytes):
        assert await replica.propose(command) == b"1"
