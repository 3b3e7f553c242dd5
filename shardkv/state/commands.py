"""The commands in a group's Raft log: client frames, and the steps of map changes, migrations and restores.

A command is a kind (u8), followed by:

    FRAME         the leader's limit for values (u32), so that all replicas agree on an append; the frame
    CHECK         its id (16 bytes)
    RAISE_LEVEL   the new feature level (u8); if values need escaping, their number (u32) and their keys
    SKIP_TOKENS   a `Skip` (u8), or nothing below `Feature.CLUSTER_TIME`
    READ_SNAPSHOT a request for a read snapshot (`wire/kv/snapshots.py`)
    TRIM_CHANGES  the size that the change log may keep (u64)
    WITH_TABLE    the size of an SST file (u32); the file; the command that installs it
    all others    a protobuf message

From feature level 3 on, frames and protobuf messages end with the time that has elapsed since the leader's
previous entry. A frame then has the bit `HAS_ELAPSED` in its limit, and is followed by the milliseconds as u16.
A message gets one more field (`pb.Elapsed`). Code that only inspects a log can ignore both.
"""

import struct
from collections.abc import Sequence
from enum import Enum

from shardkv import shardkv_pb2 as pb
from shardkv.wire.kv.transactions import pack_strings, unpack_strings

# These numbers are stored in logs. The function that encodes each kind says what it means.
FRAME, LEARN, INSTALL, FREEZE, RELEASE, BEGIN, REGISTERED, CHECK = 1, 2, 3, 4, 5, 6, 7, 8
ABANDON, THAW, GIVE_UP, TAKE_BACK = 9, 10, 11, 12
RESTORE, RESTORE_CHUNK, COPY_SESSIONS = 13, 14, 15
TAKE_BACK_UNFROZEN, ENDED, EMPTY = 16, 17, 18
RAISE_LEVEL, TICK, SKIP_TOKENS = 19, 20, 21
READ_SNAPSHOT, WITH_TABLE = 22, 23
TRIM_CHANGES, HALT = 24, 25
FRAME_HEADER = struct.Struct("<BI")
TABLE_HEADER = struct.Struct("<BI")
HAS_ELAPSED = 1 << 31
ELAPSED = struct.Struct("<H")
LEVEL_AND_COUNT = struct.Struct("<BI")
PROTOBUF_KINDS = frozenset((*range(LEARN, TICK + 1), WITH_TABLE, HALT)) - {CHECK, RAISE_LEVEL}


class Skip(Enum):
    """The bodies of the command that skips fencing tokens after `shardkv recover`."""

    BY_OWN_CLOCK = b""  # The command `recover` has dated it with its machine's clock.
    PROVISIONAL = b"\1"  # That command has repeated the log's last time, and a FINAL one follows.
    FINAL = b"\2"  # The recovered leader has dated it with the cluster time, and has learned the whole map.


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
            head = command[: FRAME_HEADER.size]
            command = command[FRAME_HEADER.size :]
        _, max_value = FRAME_HEADER.unpack(head)
        return frame_head(max_value | HAS_ELAPSED), command, ELAPSED.pack(elapsed_ms)
    if kind not in PROTOBUF_KINDS:
        return None
    return head, command, pb.Elapsed(elapsed_ms=elapsed_ms).SerializeToString()


def unpack_frame(data: bytes, offset: int) -> tuple[bytes, int, int | None]:  # Hot path.
    """The frame, the limit for values and the elapsed time, if any, of the command at `offset`."""
    _, max_value = FRAME_HEADER.unpack_from(data, offset)
    start = offset + FRAME_HEADER.size
    if max_value < HAS_ELAPSED:
        return data[start:], max_value, None
    end = len(data) - ELAPSED.size
    return data[start:end], max_value - HAS_ELAPSED, ELAPSED.unpack_from(data, end)[0]


def with_table(data: bytes | memoryview, body: bytes) -> bytes:
    """Put the file of a table, if any, before a command or a protobuf message.

    Inside a message, the megabytes of the file would be copied at every step. No message begins with the byte
    `WITH_TABLE`, because that is not a valid tag.
    """
    return b"".join((TABLE_HEADER.pack(WITH_TABLE, len(data)), data, body)) if data else body


def split_table(packed: bytes, offset: int = 0) -> tuple[bytes | memoryview, bytes]:
    """The two arguments of `with_table`, from its result at `offset`."""
    start = offset + TABLE_HEADER.size
    if len(packed) < start or packed[offset] != WITH_TABLE:
        return b"", packed[offset:]
    end = start + TABLE_HEADER.unpack_from(packed, offset)[1]
    return memoryview(packed)[start:end], packed[end:]


def elapsed_in(command: bytes) -> int | None:
    """The elapsed time in a command other than a frame, after `split_table`. None if it has none."""
    if command[0] not in PROTOBUF_KINDS:
        return None
    message = pb.Elapsed.FromString(command[1:])
    return message.elapsed_ms if message.HasField("elapsed_ms") else None


def begin(incarnation: int) -> bytes:
    """Set the group's incarnation, unless it has one."""
    return bytes([BEGIN]) + pb.Begin(incarnation=incarnation).SerializeToString()


def registered(incarnation: int, joined: int, others: int = 0) -> bytes:
    """Record the controllers' reply to the group's registration of a join."""
    message = pb.Claimed(incarnation=incarnation, joined=joined, others=others)
    return bytes([REGISTERED]) + message.SerializeToString()


def learn(changes: list[bytes]) -> bytes:
    """Apply the next changes of the shard map."""
    return bytes([LEARN]) + pb.Learn(changes=changes).SerializeToString()


def install(message: pb.Install) -> bytes:
    """The target installs one chunk of a migrating shard."""
    return bytes([INSTALL]) + message.SerializeToString()


def freeze(shard: int, epoch: int, attempt: int = 0) -> bytes:
    """The source stops serving a migrating shard, so that the target can copy the last changes."""
    return bytes([FREEZE]) + pb.Step(shard=shard, epoch=epoch, attempt=attempt).SerializeToString()


def abandon(shard: int, epoch: int, attempt: int) -> bytes:
    """The target abandons this attempt to copy the shard, and starts over."""
    return bytes([ABANDON]) + pb.Step(shard=shard, epoch=epoch, attempt=attempt).SerializeToString()


def thaw(shard: int, epoch: int, attempt: int, after_loss: bool = False) -> bytes:
    """The source serves a frozen shard again, because the target has moved on to a later attempt."""
    step = pb.Step(shard=shard, epoch=epoch, attempt=attempt, after_loss=after_loss)
    return bytes([THAW]) + step.SerializeToString()


def give_up(shard: int, epoch: int) -> bytes:
    """The target cancels a migration, because the shard map returns the shard to the source."""
    return bytes([GIVE_UP]) + pb.Step(shard=shard, epoch=epoch).SerializeToString()


def take_back(shard: int, epoch: int, attempt: int = 0, after_loss: bool = False) -> bytes:
    """The source takes a shard back, after the target has confirmed that it cancelled the migration.

    Only a recovery reads the source's `attempt` (`server/recovery/tail.py`).
    """
    step = pb.Step(shard=shard, epoch=epoch, attempt=attempt, after_loss=after_loss)
    return bytes([TAKE_BACK]) + step.SerializeToString()


def ended(shard: int, epoch: int) -> bytes:
    """The target cancels a migration, because the source reports that it has taken the shard back.

    Once the migration has ended, this has no effect. It then proves that the end was committed.
    """
    return bytes([ENDED]) + pb.Step(shard=shard, epoch=epoch).SerializeToString()


def take_back_unfrozen(shard: int, epoch: int, attempt: int = 0) -> bytes:
    """The source takes back a shard that it has not frozen, without consulting the target."""
    return bytes([TAKE_BACK_UNFROZEN]) + pb.Step(shard=shard, epoch=epoch, attempt=attempt).SerializeToString()


def empty(shard: int, epoch: int, is_skip: bool = False) -> bytes:
    """The target starts with an empty shard, because the controllers have declared the source's data lost.

    With `is_skip`, the reason is that a later owner has the data (`ShardDescriptor.skipped_keys`).
    """
    return bytes([EMPTY]) + pb.Step(shard=shard, epoch=epoch, is_skip=is_skip).SerializeToString()


def release(shard: int, epoch: int) -> bytes:
    """The source deletes its copy of a shard, because the target serves it."""
    return bytes([RELEASE]) + pb.Step(shard=shard, epoch=epoch).SerializeToString()


def halt(encoded: bytes) -> bytes:
    """Halt shards for a reassignment (`reassignment.py`): an encoded Halt of the controllers."""
    return bytes([HALT]) + encoded


def copy_sessions(shard: int, start: bytes) -> bytes:
    """Copy the next page of session entries after a split or merge, beginning at the session `start`."""
    message = pb.Inherit(shard=shard)
    setattr(message, "from", start)
    return bytes([COPY_SESSIONS]) + message.SerializeToString()


def restore(encoded: bytes) -> bytes:
    """A step of a restore: an encoded RestoreStep."""
    return bytes([RESTORE]) + encoded


def restore_chunk(encoded: bytes) -> bytes:
    """A chunk of a restore: an encoded RestoreChunk, as it was received."""
    return bytes([RESTORE_CHUNK]) + encoded


def raise_level(level: int, marked_keys: Sequence[bytes] = ()) -> bytes:
    """Raise the group's feature level, and escape the values of these keys (`server/marked_values.py`)."""
    if not marked_keys:
        return bytes([RAISE_LEVEL, level])
    return bytes([RAISE_LEVEL]) + LEVEL_AND_COUNT.pack(level, len(marked_keys)) + pack_strings(marked_keys)


def unpack_rise(body: bytes) -> tuple[int, list[bytes]]:
    """The arguments of `raise_level`, given the command without its kind."""
    if len(body) == 1:
        return body[0], []
    level, count = LEVEL_AND_COUNT.unpack_from(body)
    return level, unpack_strings(body, count, LEVEL_AND_COUNT.size, len(body))


def skip_tokens(skip: Skip = Skip.BY_OWN_CLOCK) -> bytes:
    """Skip the fencing tokens that lost entries may have issued (`locks.py`)."""
    return bytes([SKIP_TOKENS]) + skip.value


def trim_changes(max_bytes: int) -> bytes:
    """Trim the change log to this size once, because disk space is short."""
    return bytes([TRIM_CHANGES]) + max_bytes.to_bytes(8, "big")


def tick(passed_ms: int, max_keys: int, sweep_timers: int = 0) -> bytes:
    """Count time for TTLs, process at most `max_keys` due timers (`expiry.py`), and sweep some others."""
    message = pb.Tick(passed_ms=passed_ms, most_keys=max_keys, sweep_timers=sweep_timers)
    return bytes([TICK]) + message.SerializeToString()


def read_snapshot(request: bytes) -> bytes:
    """Raise or release a write barrier, or open or close a read snapshot (`read_snapshots.py`)."""
    return bytes([READ_SNAPSHOT]) + request


def check(id: bytes) -> bytes:
    """A consistency check. It changes nothing, but each replica opens a view here (`server/state_views.py`)."""
    return bytes([CHECK]) + id
