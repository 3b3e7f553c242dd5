"""*Work* is the intermediate form of a Redis command: its operations, and how their results become its reply.

Most commands are one operation (`Step`), which needs no asyncio task. The others are several operations
(`MultiKeyWork`), a transaction in one step (`AtomicWork`), or a transaction that has to read first
(`ReadModifyWrite`).
"""

from collections.abc import Awaitable, Callable, Container, Sequence
from dataclasses import dataclass
from typing import Protocol

from shardkv.wire.kv.frames import (
    APPEND,
    CAS_OP,
    DELETE,
    EXPIRE,
    GET,
    INCR,
    PUT,
    TTL,
    WITH_TTL,
    Status,
    pack_cas,
    pack_delta,
)
from shardkv.wire.kv.transactions import without_ttl
from shardkv.wire.kv.ttl import NO_EXPIRY, pack_ttl, pack_with_ttl, unpack_remaining_ttl, with_optional_ttl
from shardkv_addons.resp.replies import OK, Reply, SimpleString

NO_TTL, ABSENT = -1, -2  # What PTTL replies for a permanent key, and for a key that does not exist.
IS_READ, IS_WRITE = False, True

# It turns the status and the value of an operation into the reply.
ToReply = Callable[[int, bytes], Reply]
Step = tuple[int, bytes, bytes, bool, ToReply]
"""One operation: its kind, key and argument, whether it writes, and its `ToReply`.

It is a plain tuple, because each command creates one.
"""


@dataclass(frozen=True, slots=True)
class MultiKeyWork:
    """Several gets, several probes for existence, or several deletes. `join` combines their replies."""

    steps: Sequence[Step]
    join: Callable[[list[Reply]], Reply]


@dataclass(frozen=True, slots=True)
class AtomicWork:
    """A one-shot transaction. Its writes are atomic, and happen only if the `expected` keys have those values.

    An expected value of None means that the key is absent. If an expectation fails, the reply is `otherwise`.
    """

    writes: Sequence[Step]
    join: Callable[[list[Reply]], Reply]
    expected: Sequence[tuple[bytes, bytes | None]] = ()
    otherwise: Reply = 0


class TransactionContext(Protocol):
    """What a `ReadModifyWrite` can do in its transaction. `transaction.py` implements it."""

    async def get(self, key: bytes) -> bytes | None: ...

    async def left_ms(self, key: bytes) -> int:
        """The remaining TTL of a key, as PTTL returns it."""

    async def replace_value(self, key: bytes, value: bytes) -> None:
        """Write a value, and leave the key's deadline unchanged."""

    def check_value_size(self, size: int) -> None:
        """Raises ValueTooLarge if the cluster does not store values of this size."""

    async def do(self, step: Step) -> Reply: ...

    async def do_work(self, work: TransactionalWork) -> Reply: ...


@dataclass(frozen=True, slots=True)
class ReadModifyWrite:
    """An optimistic transaction whose writes depend on its reads. It runs again if what it read has changed."""

    keys: Sequence[bytes]  # The keys that it reads.
    run: Callable[[TransactionContext], Awaitable[Reply]]
    reads_ttls: bool = False  # Whether it needs the keys' TTLs as well as their values.
    overwrites: Sequence[bytes] = ()  # The other keys that it may write.
    only_reads: Container[bytes] = ()  # Those of `keys` that it never writes. It joins no queue at these.
    # Builds its only write, if that depends on no read and the reply is the previous value (`Report.PREVIOUS`).
    swap: Callable[[], Step] | None = None


TransactionalWork = Step | MultiKeyWork | AtomicWork | ReadModifyWrite
"""The kinds of work that can be part of a transaction."""


def first(replies: list[Reply]) -> Reply:
    return replies[0]


# ---- Turning results into replies


def value_or_nil(status: int, value: bytes) -> Reply:
    return None if status == Status.NOT_FOUND else value


def ok(status: int, value: bytes) -> Reply:
    return OK


def ok_or_nil(status: int, value: bytes) -> Reply:
    return OK if status == Status.OK else None


def was_done(status: int, value: bytes) -> Reply:
    return int(status == Status.OK)


def number(status: int, value: bytes) -> Reply:
    return int(value)


def length(status: int, value: bytes) -> Reply:
    return len(value)


def type_of(status: int, value: bytes) -> Reply:
    return SimpleString(b"string" if status == Status.OK else b"none")


def milliseconds_left(status: int, value: bytes) -> int:
    """The reply of PTTL: -1 for a key without a TTL, and -2 for a missing key."""
    if status == Status.NOT_FOUND:
        return ABSENT
    left_ms = unpack_remaining_ttl(value)
    return NO_TTL if left_ms is None else left_ms


def is_blind(step: Step) -> bool:
    """Whether this is a blind write, which a transaction can do without reading the key."""
    return step[3] and without_ttl(step[0], step[2])[0] != CAS_OP


def blind_writes(work: TransactionalWork) -> Sequence[Step] | None:
    """The writes of a work that reads nothing. Returns None for any other work."""
    match work:
        case tuple():
            steps: Sequence[Step] = [work]
        case MultiKeyWork(steps) | AtomicWork(steps, expected=()):
            pass
        case _:
            return None
    return steps if all(map(is_blind, steps)) else None


def join_replies(works: Sequence[TransactionalWork], replies: list[Reply]) -> list[Reply]:
    """The reply of each work, given the replies of all their `blind_writes`."""
    remaining = iter(replies)
    return [
        work.join([next(remaining) for _ in blind_writes(work) or ()])
        if isinstance(work, MultiKeyWork | AtomicWork)
        else next(remaining)
        for work in works
    ]


def reply_of_write(step: Step, result: int) -> Reply:
    """The reply of a write in a transaction, given its result from `wire/kv/effects.py::apply_write`."""
    kind, to_reply = without_ttl(step[0], step[2])[0], step[4]
    if kind in (DELETE, EXPIRE):
        return to_reply(Status.OK if result else Status.NOT_FOUND, b"")
    return to_reply(Status.OK, b"%d" % result)


# ---- Operations


def get(key: bytes, to_reply: ToReply = value_or_nil) -> Step:
    return GET, key, b"", IS_READ, to_reply


def probe(key: bytes, to_reply: ToReply) -> Step:
    """Read whether a key exists and its TTL, without its value."""
    return TTL, key, b"", IS_READ, to_reply


def put(key: bytes, value: bytes, ttl_ms: int = NO_EXPIRY) -> Step:
    if ttl_ms == NO_EXPIRY:
        return PUT, key, value, IS_WRITE, ok
    return WITH_TTL, key, pack_with_ttl(ttl_ms, PUT, value), IS_WRITE, ok


def put_if_absent(key: bytes, value: bytes, ttl_ms: int, to_reply: ToReply) -> Step:
    kind, argument = with_optional_ttl(CAS_OP, pack_cas(None, value), ttl_ms)
    return kind, key, argument, IS_WRITE, to_reply


def append(key: bytes, value: bytes) -> AtomicWork:
    """An append runs as a transaction, because on its own it does not return the new length."""
    return AtomicWork([(APPEND, key, value, IS_WRITE, number)], first)


def increment(key: bytes, by: int, ttl_ms: int = NO_EXPIRY) -> Step:
    """Increment a counter by a 64-bit integer. `ttl_ms` applies only if this creates the key."""
    kind, argument = with_optional_ttl(INCR, pack_delta(by), ttl_ms)
    return kind, key, argument, IS_WRITE, number


def delete(key: bytes) -> Step:
    return DELETE, key, b"", IS_WRITE, was_done


def expire(key: bytes, ttl_ms: int) -> Step:
    return EXPIRE, key, pack_ttl(ttl_ms), IS_WRITE, was_done
