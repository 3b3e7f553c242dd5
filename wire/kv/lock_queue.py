"""The wire format of `kv.queue`, the long poll for waiting in a lock's FIFO queue. This module is pure.

    request    action u8 | waiter id | slots u16 | wait in ms u32 | ticket | the lock's name
    reply      outcome u8 | slot u16 | ticket
    ticket     epoch u64 | term u64 | number u64

A lock waiter may try to acquire a key when it has its turn. `shardkv/server/contention/lock_queues.py` has the
protocol.
"""

import struct
from enum import IntEnum
from typing import NamedTuple

from shardkv.wire.kv.frames import MalformedFrame

WAITER_BYTES = 16
MAX_SEMAPHORE_SLOTS = 1000
REQUEST = struct.Struct(f"<B{WAITER_BYTES}sHIQQQ")
REPLY = struct.Struct("<BHQQQ")


class Ticket(NamedTuple):
    """A place in a queue. Tickets compare in the order in which they were issued, also by different leaders."""

    epoch: int  # It grows whenever the lock's shard migrates.
    term: int  # The Raft term of the leader that issued the ticket.
    number: int


NO_TICKET = Ticket(0, 0, 0)


class Action(IntEnum):
    WAIT = 0  # Join the queue or stay in it. If the waiter had a turn, it has failed to get the key.
    TRY = 1  # Join the queue only if that gives a turn at once.
    LEAVE = 2


class Outcome(IntEnum):
    WAITING = 0  # It is not the waiter's turn yet.
    TURN = 1  # The key of `slot` is free or about to be, and no other waiter has a turn for it.
    FIRST = 2  # The waiter is first, but must find a free slot itself, because other groups serve some slots.
    NOT_A_LOCK = 3  # The key of `slot` has an ordinary value.
    NOT_SERVED = 4  # This group does not serve the lock's first key.


class QueueRequest(NamedTuple):
    action: Action
    waiter: bytes  # A random id, which lasts for one acquisition.
    name: bytes
    slots: int  # The number of a semaphore's slots, or 0 for a lock.
    wait_ms: int = 0  # How long the server may delay the outcome WAITING.
    ticket: Ticket = NO_TICKET


class QueueReply(NamedTuple):
    outcome: Outcome
    # With WAITING, it is 1 if other groups serve some slots, and so few are ahead that one may be left free.
    slot: int = 0
    ticket: Ticket = NO_TICKET  # A TURN without a ticket ends by itself once the key is taken.


def lock_keys(name: bytes, slots: int) -> tuple[bytes, ...]:
    """Return the key of a lock if `slots` is 0, and otherwise the keys of a semaphore's slots."""
    return tuple([b"%s/%d" % (name, slot) for slot in range(slots)]) or (name,)


def pack_request(request: QueueRequest) -> bytes:
    action, waiter, name, slots, wait_ms, ticket = request
    return REQUEST.pack(action, waiter, slots, wait_ms, *ticket) + name


def unpack_request(data: bytes, max_key_bytes: int) -> QueueRequest:
    """Unpack the output of `pack_request`. Raises MalformedFrame."""
    if not 0 < len(data) - REQUEST.size <= max_key_bytes:
        raise MalformedFrame(f"the name of a lock must have 1 to {max_key_bytes} bytes")
    action, waiter, slots, wait_ms, *ticket = REQUEST.unpack_from(data)
    if action >= len(Action):
        raise MalformedFrame(f"a request for a lock queue has the unknown action {action}")
    if slots > MAX_SEMAPHORE_SLOTS:
        raise MalformedFrame(f"a semaphore has at most {MAX_SEMAPHORE_SLOTS} slots, not {slots}")
    return QueueRequest(Action(action), waiter, data[REQUEST.size :], slots, wait_ms, Ticket(*ticket))


def pack_reply(reply: QueueReply) -> bytes:
    return REPLY.pack(reply.outcome, reply.slot, *reply.ticket)


def unpack_reply(data: bytes) -> QueueReply:
    """Unpack the output of `pack_reply`. Raises MalformedFrame."""
    if len(data) != REPLY.size or data[0] >= len(Outcome):
        raise MalformedFrame("the reply of a lock queue has an unknown format")
    outcome, slot, *ticket = REPLY.unpack(data)
    return QueueReply(Outcome(outcome), slot, Ticket(*ticket))
