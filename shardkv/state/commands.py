"""Encodes the commands in a group's log: client frames, and the steps of configurations, hand-overs and restores.

command  kind u8, then:
         a client frame: the leader's limit for values u32 (so that all replicas decide
         alike about an append), the frame
         a check: its id (16 bytes)
         a rise: the new level of the state u8
         a leap: nothing
         all others: a protobuf message

From level 3 on, frames and protobuf messages end with the time that has elapsed since the leader's previous
entry. A frame then has the bit `HAS_ELAPSED` in its limit, and is followed by the milliseconds as u16. A message
gets one more field (`pb.Elapsed`). Code that only inspects a log can ignore both.
"""

from __future__ import annotations

import struct

from shardkv import shardkv_pb2 as pb

FRAME, LEARN, INSTALL, CLOSE, RELEASE, BEGIN, CLAIMED, CHECK = 1, 2, 3, 4, 5, 6, 7, 8
ABANDON, THAW, GIVE_UP, TAKE_BACK = 9, 10, 11, 12
RESTORE, RESTORE_CHUNK, INHERIT = 13, 14, 15
KEEP, ENDED, EMPTY = 16, 17, 18
RISE, TICK, LEAP = 19, 20, 21
FRAME_HEADER = struct.Struct("<BI")
HAS_ELAPSED = 1 << 31
ELAPSED = struct.Struct("<H")
PROTOBUF_KINDS = frozenset(range(LEARN, TICK + 1)) - {CHECK, RISE}


def frame(frame_bytes: bytes, max_value_bytes: int) -> bytes:
    return frame_head(max_value_bytes) + frame_bytes


def frame_head(max_value_bytes: int) -> bytes:
    """The bytes before a client's frame."""
    return FRAME_HEADER.pack(FRAME, max_value_bytes)


def with_elapsed(head: bytes, command: bytes, elapsed_ms: int) -> tuple[bytes, ...] | None:
    """The pieces of the command `head + command` with the elapsed time. None if its kind cannot carry it."""
    kind = (head or command)[0]
    if kind == FRAME:
        if not head:
            head, command = command[: FRAME_HEADER.size], command[FRAME_HEADER.size :]
        return frame_head(FRAME_HEADER.unpack(head)[1] | HAS_ELAPSED), command, ELAPSED.pack(elapsed_ms)
    if kind not in PROTOBUF_KINDS:
        return None
    return head, command, pb.Elapsed(elapsed_ms=elapsed_ms).SerializeToString()


def unpack_frame(data: bytes, offset: int) -> tuple[bytes, int, int | None]:  # hot: runs per frame
    """The frame, the limit for values and the elapsed time, if any, of the command at `offset`."""
    _, max_value = FRAME_HEADER.unpack_from(data, offset)
    start = offset + FRAME_HEADER.size
    if max_value < HAS_ELAPSED:
        return data[start:], max_value, None
    end = len(data) - ELAPSED.size
    return data[start:end], max_value - HAS_ELAPSED, ELAPSED.unpack_from(data, end)[0]


def elapsed_in(command: bytes) -> int | None:
    """The elapsed time in a command other than a frame, or None if it has none."""
    if command[0] not in PROTOBUF_KINDS:
        return None
    message = pb.Elapsed.FromString(command[1:])
    return message.elapsed_ms if message.HasField("elapsed_ms") else None


def begin(incarnation: int) -> bytes:
    return bytes([BEGIN]) + pb.Begin(incarnation=incarnation).SerializeToString()


def claimed(incarnation: int, joined: int, others: int = 0) -> bytes:
    message = pb.Claimed(incarnation=incarnation, joined=joined, others=others)
    return bytes([CLAIMED]) + message.SerializeToString()


def learn(changes: list[bytes]) -> bytes:
    return bytes([LEARN]) + pb.Learn(changes=changes).SerializeToString()


def install(message: pb.Install) -> bytes:
    return bytes([INSTALL]) + message.SerializeToString()


def close(shard: int, epoch: int, attempt: int = 0) -> bytes:
    return bytes([CLOSE]) + pb.Step(shard=shard, epoch=epoch, attempt=attempt).SerializeToString()


def abandon(shard: int, epoch: int, attempt: int) -> bytes:
    return bytes([ABANDON]) + pb.Step(shard=shard, epoch=epoch, attempt=attempt).SerializeToString()


def thaw(shard: int, epoch: int, attempt: int) -> bytes:
    return bytes([THAW]) + pb.Step(shard=shard, epoch=epoch, attempt=attempt).SerializeToString()


def give_up(shard: int, epoch: int) -> bytes:
    return bytes([GIVE_UP]) + pb.Step(shard=shard, epoch=epoch).SerializeToString()


def take_back(shard: int, epoch: int) -> bytes:
    return bytes([TAKE_BACK]) + pb.Step(shard=shard, epoch=epoch).SerializeToString()


def ended(shard: int, epoch: int) -> bytes:
    """The taker gives up a hand-over, because the giver says that it has taken the shard back."""
    return bytes([ENDED]) + pb.Step(shard=shard, epoch=epoch).SerializeToString()


def keep(shard: int, epoch: int) -> bytes:
    """The giver keeps a shard that it has not closed, without asking the taker."""
    return bytes([KEEP]) + pb.Step(shard=shard, epoch=epoch).SerializeToString()


def empty(shard: int, epoch: int) -> bytes:
    """The taker begins with an empty shard, because the controllers know that the giver has lost its data."""
    return bytes([EMPTY]) + pb.Step(shard=shard, epoch=epoch).SerializeToString()


def release(shard: int, epoch: int) -> bytes:
    return bytes([RELEASE]) + pb.Step(shard=shard, epoch=epoch).SerializeToString()


def inherit(shard: int, start: bytes) -> bytes:
    message = pb.Inherit(shard=shard)
    setattr(message, "from", start)
    return bytes([INHERIT]) + message.SerializeToString()


def restore(encoded: bytes) -> bytes:
    """A step of a restore: an encoded RestoreStep."""
    return bytes([RESTORE]) + encoded


def restore_chunk(encoded: bytes) -> bytes:
    """A chunk of a restore: an encoded RestoreChunk, as it was received."""
    return bytes([RESTORE_CHUNK]) + encoded


def rise(level: int) -> bytes:
    """All replicas know this level of the state, so it may begin."""
    return bytes([RISE, level])


def leap() -> bytes:
    """The newest entries may be lost, and fences with them (`locks.py`). `shardkv recover` logs it."""
    return bytes([LEAP])


def tick(passed_ms: int, most_keys: int) -> bytes:
    return bytes([TICK]) + pb.Tick(passed_ms=passed_ms, most_keys=most_keys).SerializeToString()


def check(id: bytes) -> bytes:
    """Changes nothing. Every replica opens a view of its state at this entry (`server/views.py`)."""
    return bytes([CHECK]) + id
