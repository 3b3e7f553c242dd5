"""The wire format of `kv.read_fence`, with which reads in several groups see one instant. This module is pure.

    request  header (action, priority, with_deadlines, hold_ms, id, counts of keys and ranges) | position |
             the keys, and then the bounds of the ranges
    reply    header (outcome, wait_ms, count of values) | position | the values

`client/txn/read_fences.py` explains the protocol. Nothing here enters the log.
"""

import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

from shardkv.wire.kv.frames import MalformedFrame
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.transactions import Span, pack_strings, unpack_strings

METHOD = "kv.read_fence"
ID_BYTES = 16
MAX_HOLD_SECONDS = 1.0  # No read fence holds back writes for longer.
# The limits of one request, which a leader serves without a pause. The first counts keys and ranges.
MAX_KEYS = 16_384
MAX_REQUEST_BYTES = 1 << 20
# Beyond these limits, an opening returns no values, and the clerk makes ordinary reads.
MAX_READ_KEYS = 256
MAX_READ_BYTES = 256 << 10

REQUEST = struct.Struct(f"<BB?I{ID_BYTES}sII")
REPLY = struct.Struct("<BII")
# A point in a group's history: its incarnation, an entry's index and term, and the position of its touches.
POSITION = struct.Struct("<QQQ16s")
NO_POSITION = bytes(POSITION.size)


class Action(IntEnum):
    OPEN = 1
    READ = 2  # Like OPEN, but the reply also has the values of the keys, if they are small.
    READ_ALONE = 3  # Like READ, if no other group takes part. The reply may be UNCHANGED, and needs no CLOSE.
    CLOSE = 4
    # Like CLOSE, but it only confirms that the hold has stood since the opening. So no transaction has been
    # prepared on the keys, not even one that changes only TTLs, although keys may have expired.
    CLOSE_HOLD = 5


CLOSES = frozenset((Action.CLOSE, Action.CLOSE_HOLD))


class Priority(IntEnum):
    """The claim of an opening to a hold, which grows with the failed attempts of its reader."""

    NONE = 0
    RETRY = 1
    URGENT = 2


class Outcome(IntEnum):
    NOT_SERVED = 0  # The group does not serve all of the keys, or some are blocked for long.
    OPENED = 1  # The read fence is open, but its keys may be written.
    HELD = 2  # The read fence is open, the leader holds back writes to its keys, and earlier ones have ended.
    UNCHANGED = 3
    CHANGED = 4  # A key may have changed since the opening.


class FenceRequest(NamedTuple):
    action: Action
    id: bytes
    keys: Sequence[bytes]
    spans: Sequence[Span] = ()
    with_deadlines: bool = False  # Whether a new TTL of one of `keys` counts as a change.
    priority: Priority = Priority.NONE
    hold_ms: int = 0
    position: bytes = NO_POSITION  # A CLOSE returns that of the opening.

    def ranges(self) -> KeyRanges:
        """All that the read fence covers."""
        return KeyRanges.of([*self.spans, *[(key, key + b"\0") for key in self.keys]])

    def pack(self) -> bytes:
        counts = len(self.keys), len(self.spans)
        header = REQUEST.pack(self.action, self.priority, self.with_deadlines, self.hold_ms, self.id, *counts)
        bounds = [bound for span in self.spans for bound in span]
        return header + self.position + pack_strings([*self.keys, *bounds])

    @classmethod
    def unpack(cls, data: bytes) -> FenceRequest:
        """Raises MalformedFrame."""
        strings_at = REQUEST.size + POSITION.size
        if not strings_at <= len(data) <= MAX_REQUEST_BYTES:
            raise MalformedFrame(f"a read fence of {len(data)} bytes")
        action, priority, with_deadlines, hold_ms, id, key_count, span_count = REQUEST.unpack_from(data)
        if action not in Action or priority not in Priority:
            raise MalformedFrame(f"a read fence with action {action} and priority {priority}")
        if not 0 < key_count + span_count <= MAX_KEYS:
            raise MalformedFrame(f"a read fence must have 1 to {MAX_KEYS} keys and ranges")
        strings = unpack_strings(data, key_count + 2 * span_count, strings_at, len(data))
        keys, bounds = strings[:key_count], strings[key_count:]
        if b"" in keys:
            raise MalformedFrame("a read fence with an empty key")
        spans = list(zip(bounds[::2], bounds[1::2], strict=True))
        position = data[REQUEST.size : strings_at]
        return cls(Action(action), id, keys, spans, with_deadlines, Priority(priority), hold_ms, position)


class FenceReply(NamedTuple):
    outcome: Outcome
    wait_ms: int = 0  # The time after which the next attempt can expect a hold.
    position: bytes = NO_POSITION
    values: Sequence[bytes | None] = ()  # Those of all keys of the request, or none.

    def pack(self) -> bytes:
        marked = [b"" if value is None else b"=" + value for value in self.values]
        return REPLY.pack(self.outcome, self.wait_ms, len(marked)) + self.position + pack_strings(marked)

    @classmethod
    def unpack(cls, data: bytes) -> FenceReply:
        """Raises MalformedFrame."""
        strings_at = REPLY.size + POSITION.size
        if len(data) < strings_at or data[0] not in Outcome:
            raise MalformedFrame("the reply for a read fence has no valid header")
        outcome, wait_ms, count = REPLY.unpack_from(data)
        values = [each[1:] if each else None for each in unpack_strings(data, count, strings_at, len(data))]
        return cls(Outcome(outcome), wait_ms, data[REPLY.size : strings_at], values)
