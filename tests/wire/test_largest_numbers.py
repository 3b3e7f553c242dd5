"""The smallest and largest numbers everywhere in a frame: a frame that a leader accepts must not stop its
group.

If applying a frame raised, every replica would stop at that entry, and again at each start.
"""

from random import Random
from typing import Any

import pytest
from google.protobuf.descriptor import FieldDescriptor

from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import (
    ABANDON,
    APPEND,
    CAS_OP,
    DELETE,
    DELETE_RANGE,
    INCR,
    PREPARE,
    PUT,
    SETTLE,
    TRANSACT,
    TRANSACT_OVER_RANGES,
    MalformedFrame,
    Status,
    pack_delta,
    pack_range,
)
from shardkv.wire.kv.transactions import (
    Body,
    ParticipantList,
    Prepare,
    ResolveAction,
    fingerprint_of_pairs,
    pack,
    pack_prepare,
    pack_resolve,
)
from shardkv.wire.sessions import SessionEntry
from tests.client.one_group import NOW_MS, OneGroup
from tests.sim.environment.disk import SimDisk

LARGEST = (1 << 64) - 1
BODY = Body(((b"k", None),), (), ((PUT, b"k", b"1"),))
OVER_RANGES = Body((), ((b"a", b"b", fingerprint_of_pairs([])),), ((PUT, b"k", b"1"),))
WHOLE = ParticipantList(1, ((b"k", b"l"), (b"y", b"z")))
VALUES = {
    PUT: b"1",
    APPEND: b"1",
    DELETE: b"",
    CAS_OP: frames.pack_cas(b"1", b"2"),
    ABANDON: b"",
    INCR: pack_delta(1),
    DELETE_RANGE: pack_range(b"l", 5),
    TRANSACT: pack(BODY),
    TRANSACT_OVER_RANGES: pack(OVER_RANGES),
    PREPARE: pack_prepare(Prepare(NOW_MS, WHOLE, pack(BODY))),
    SETTLE: pack_resolve(ResolveAction.COMMIT, NOW_MS),
}


def frame_of(group: OneGroup, kind: int, seq: int, acked_below: int = 0) -> bytes:
    shard = group.config.lookup(b"k").id
    section = frames.pack_section(shard, b"s" * 16, acked_below, bytes([kind]), [seq], [b"k"], [VALUES[kind]])
    return frames.pack_frame(
        frames.WRITE, 0, NOW_MS, [section], NOW_MS, version=frames.version_for(bytes([kind]))
    )


@pytest.mark.parametrize("kind", [PUT, DELETE, PREPARE])
def test_a_session_may_acknowledge_all_numbers(kind: int) -> None:
    """A low-water mark of 2**63 or more must not stop the replicas."""
    group = OneGroup()
    group.arrive(frame_of(group, kind, 1))
    group.arrive(frame_of(group, kind, 2, acked_below=LARGEST))
    _, (reply,) = frames.unpack_reply(group.arrive(frame_of(group, PUT, 3)))
    assert list(reply.statuses) == [Status.SESSION_EXPIRED], "the session harms only itself"
    record = SessionEntry()
    record.add(LARGEST - 1, b"a reply")
    record.acknowledge(LARGEST)
    assert (record.acked_below, record.count) == (LARGEST, 0)


@pytest.mark.costly
@pytest.mark.parametrize("kind", VALUES)
def test_no_number_in_a_frame_stops_a_group(kind: int) -> None:
    """The test writes the largest number, or one without a sign, at every byte of the frame."""
    group, seq = OneGroup(), 0
    for size in (8, 4):
        for largest in (b"\xff" * size, b"\xff" * (size - 1) + b"\x7f", b"\0" * (size - 1) + b"\x80"):
            for at in range(4, len(frame_of(group, kind, 1)) - size + 1):
                seq += 1
                frame = bytearray(frame_of(group, kind, seq))
                frame[at : at + size] = largest
                try:
                    group.arrive(bytes(frame))
                except MalformedFrame:
                    pass
    group.machine.ownership.check()
    assert group.machine.applied.index > 10


def fill(message: Any) -> Any:
    """Set each number of the message to the largest of its type, and give each list one item."""
    for field in message.DESCRIPTOR.fields:
        if field.cpp_type == FieldDescriptor.CPPTYPE_MESSAGE:
            inner = getattr(message, field.name)
            fill(inner.add() if field.is_repeated else inner)
        elif field.cpp_type == FieldDescriptor.CPPTYPE_UINT64:
            if field.is_repeated:
                getattr(message, field.name).append(LARGEST)
            else:
                setattr(message, field.name, LARGEST)
        elif field.name == "addresses":
            message.addresses.append("a:1")
    return message


# Without plain fields, such as `level`: only the leader proposes one, and an unknown level stops a controller
# on purpose (`shardctrler/test_history.py`).
REQUESTS = [
    field.name for field in ctl.AdminRequest.DESCRIPTOR.oneofs[0].fields if field.message_type is not None
]


@pytest.mark.parametrize("what", REQUESTS)
def test_no_number_in_a_request_stops_the_controllers(what: str) -> None:
    machine = ControllerMachine(SimDisk(Random(1)).open())

    def ask(request: ctl.AdminRequest) -> ctl.AdminReply:
        data = STAMP.pack(NOW_MS, NOW_MS) + request.SerializeToString()
        return ctl.AdminReply.FromString(
            machine.apply([Entry(machine.applied.index + 1, 1, EntryKind.COMMAND, data)])[0]
        )

    ask(ctl.AdminRequest(initialize=ctl.Initialize(shards=2)))
    request = ctl.AdminRequest(session=b"s" * 16, seq=LARGEST, acked_below=LARGEST, issued_ms=LARGEST)
    getattr(request, what).SetInParent()
    fill(getattr(request, what))
    assert ask(request) == ask(request), "a repeated request gets the same reply"
    restored = ControllerMachine(SimDisk(Random(1)).open())
    restored.load(machine.dump())
    assert restored.dump() == machine.dump()
