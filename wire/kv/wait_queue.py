"""The wire format of `kv.reserve`, the long poll with which a transaction queues for contended keys.

    request    action u8 | waiter id | ticket u64 | footprint, unless the action is COMMIT or LEAVE
    reply      outcome u8 | ticket u64

A *footprint* is a transaction's body without its values. It must fit into one operation, so a wide transaction
names only some of its keys, and adds *covers*: ranges that contain all of them. A cover has a tag in place of
its fingerprint.

In place of a footprint, COMMIT may have the checksums of the transaction's writes, by which the leader
recognizes the commit.

A transaction in the queue is a *waiter*. `shardkv/server/contention/wait_queue.py` has the protocol. This
module is pure.
"""

import struct
from array import array
from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple
from zlib import crc32

from shardkv.wire.kv.frames import EXPIRE, WITH_TTL, MalformedFrame
from shardkv.wire.kv.separate_writes import MARKS, Write, strip_marks
from shardkv.wire.kv.transactions import MAX_PART_KEYS, MAX_PARTS

METHOD = "kv.reserve"
REQUEST = struct.Struct("<B16sQ")
REPLY = struct.Struct("<BQ")
NO_TICKET, MAX_TICKET = 0, 1 << 62
READ_COVER, WRITE_COVER = b"r", b"w"
CHECKSUMS_TAG = bytes(6)  # No footprint begins like this, because it would have no keys.
MAX_CHECKSUMS = MAX_PARTS * MAX_PART_KEYS  # The Redis proxy allows more writes than a clerk does.

# The leader drops a waiter this long after its last reply, so a grant lasts this long at most.
GRANT_SECONDS = 0.5
# The grant of a transaction with covers. Merely reading and sending its keys can take most of a normal grant.
WIDE_GRANT_SECONDS = 0.9
# The length of a poll. A dead waiter delays others by at most the sum of both times.
POLL_SECONDS = 0.25
# This replaces `POLL_SECONDS` for LONG_WAIT while others are ahead, so that a long queue causes few polls.
LONG_POLL_SECONDS = 2.0


class Action(IntEnum):
    JOIN = 0  # Get a ticket, without waiting.
    WAIT = 1  # Wait for the grant.
    GUARD = 2  # Wait for the grant, and hold back other writes to the keys during it.
    COMMIT = 3  # Let transactions pass the guard, because the waiter's own follows.
    LEAVE = 4
    LONG_WAIT = 5  # Like WAIT, with a longer poll.

    @property
    def max_poll_seconds(self) -> float:
        return LONG_POLL_SECONDS if self is Action.LONG_WAIT else POLL_SECONDS


class Outcome(IntEnum):
    WAITING = 0
    GRANTED = 1  # The waiter has the grant, after a wait.
    FREE = 2  # The waiter has the grant, and this poll did not have to wait.
    DROPPED = 3  # The waiter is not in the queue, and must go on without a grant.


class Request(NamedTuple):
    action: Action
    waiter: bytes  # A random id, which lasts for all attempts of one transaction.
    ticket: int = NO_TICKET
    footprint: bytes = b""  # A packed `Body`.


def pack_request(request: Request) -> bytes:
    return REQUEST.pack(request.action, request.waiter, request.ticket) + request.footprint


def unpack_request(data: bytes) -> Request:
    """Unpack the output of `pack_request`, except for the footprint. Raises MalformedFrame."""
    if len(data) < REQUEST.size or data[0] >= len(Action):
        raise MalformedFrame("a request for a grant has an unknown format")
    action, waiter, ticket = REQUEST.unpack_from(data)
    return Request(Action(action), waiter, min(ticket, MAX_TICKET), data[REQUEST.size :])


def write_checksum(kind: int, key: bytes, value: bytes) -> int:
    """The checksum of one write. It leaves out a value with a TTL, which a leader may round."""
    key_checksum = crc32(key)
    if kind in (WITH_TTL, EXPIRE):
        return key_checksum
    return crc32(value, key_checksum)


def pack_checksums(writes: Sequence[Write]) -> bytes:
    if writes and writes[0][0] & MARKS:  # A leader sees separate writes without their marks.
        writes, _ = strip_marks(writes)
    checksums = [write_checksum(kind, key, value) for kind, key, value in writes]
    return CHECKSUMS_TAG + array("I", checksums).tobytes()


def unpack_checksums(data: bytes) -> frozenset[int]:
    """Unpack the output of `pack_checksums`. Raises MalformedFrame."""
    count, rest = divmod(len(data) - len(CHECKSUMS_TAG), 4)
    if not data.startswith(CHECKSUMS_TAG) or rest or count > MAX_CHECKSUMS:
        raise MalformedFrame("the checksums of a transaction's writes have an unknown format")
    return frozenset(array("I", data[len(CHECKSUMS_TAG) :]))


def pack_reply(outcome: Outcome, ticket: int) -> bytes:
    return REPLY.pack(outcome, ticket)


def unpack_reply(data: bytes) -> tuple[Outcome, int]:
    """Return the outcome and the ticket. Raises MalformedFrame."""
    if len(data) != REPLY.size or data[0] >= len(Outcome):
        raise MalformedFrame("the reply to a request for a grant has an unknown format")
    outcome, ticket = REPLY.unpack(data)
    return Outcome(outcome), ticket
