"""The format of transactions: what clerks send to commit one, and what groups answer.

    body   counts u16: expectations, ranges, writes
           kinds u8: for each expectation 0 (the key is absent) or 1, then for each write
           lengths u32: two for each expectation and write, three for each range
           key, fingerprint …  start, end, fingerprint …  key, value …

Expectations compare values. The *fingerprint* of a short value is the value itself; that of a longer one is a digest. So
if a value was changed and changed back, the expectation holds. That is right, because the transaction would read the
same value now.

The expectation of a range holds as long as the range has the same pairs: no key has changed, disappeared or appeared.

A transaction on one group is sent as the value of one operation (`frames.TRANSACT`) under its home key. One over several
groups has a *part* for each shard, which is prepared, and then told the decision. One that only reads is a *comparison*.

An expectation can cover a key's deadline as well as its value (`fingerprint_of_entry`). Such a fingerprint has a
length of its own, so a group that cannot validate deadlines finds that it matches no value.

A *full* body may also have writes of keys that expire (`ttl.py`). The servers know it by the kind of the operation.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from hashlib import blake2b
from typing import NamedTuple

from shardkv.wire.frames import (
    APPEND,
    COMPARE,
    DELETE,
    EXPIRE,
    FIRST_KEY,
    INCR,
    PREPARE,
    PREPARE_FULL,
    PUT,
    SETTLE,
    TRANSACT_FULL,
    TRANSACTIONS,
    WITH_TTL,
    Limits,
    MalformedFrame,
    unpack_sections,
)
from shardkv.wire.ttl import unpack_ttl, unpack_with_ttl

HEADER = struct.Struct("<HHH")
WRITES = frozenset((PUT, APPEND, DELETE, INCR))
PUT_KEEP_TTL = 128  # A put that leaves the key's deadline unchanged. It exists only in bodies, from level 3 on.
OF_TIMES = frozenset((WITH_TTL, EXPIRE, PUT_KEEP_TTL))  # only in a full body
FULL = frozenset((TRANSACT_FULL, PREPARE_FULL))  # operations with a full body
SHORT_BYTES = 256  # for longer values, comparing digests costs less
ENTRY_FINGERPRINT_BYTES = SHORT_BYTES + 2

PART_KEYS = 256  # expectations, ranges and writes in one operation. Part of the format
PART_BYTES = Limits().value_bytes  # of one operation, unless the servers have another limit
MAX_KEYS = (
    8192  # … in a transaction. With more than PART_KEYS, the clerk divides it (`client/transaction_parts.py`)
)
MAX_PAIRS = 1000  # in one range
RANGES_BYTES = 16 << 20  # in all ranges that a transaction has read

# Expected keys, their values, written keys, their new values.
Puts = tuple[list[bytes], list[bytes], list[bytes], list[bytes]]


@dataclass(frozen=True, slots=True)
class Body:
    """The expectations and writes of a transaction. `writes` are done in order, and may have the same key several times."""

    expected: tuple[tuple[bytes, bytes | None], ...] = ()  # key, fingerprint of its value; None: it is absent
    ranges: tuple[tuple[bytes, bytes, bytes], ...] = ()  # start, end (empty: open), fingerprint of its pairs
    writes: tuple[tuple[int, bytes, bytes], ...] = ()  # kind, key, value

    @property
    def keys(self) -> list[bytes]:
        """All keys of the transaction, sorted and without repetitions."""
        return sorted({*[key for key, _ in self.expected], *[key for _, key, _ in self.writes]})

    @property
    def is_full(self) -> bool:
        return not OF_TIMES.isdisjoint([kind for kind, _, _ in self.writes])

    @property
    def keeps_ttls(self) -> bool:
        return any(kind == PUT_KEEP_TTL for kind, _, _ in self.writes)

    @property
    def deadline_keys(self) -> list[bytes]:
        """The keys whose expectations cover their deadlines."""
        return [key for key, seen in self.expected if covers_deadline(seen)]

    @property
    def count(self) -> int:
        """The number of its expectations, ranges and writes."""
        return len(self.expected) + len(self.ranges) + len(self.writes)

    def fits(self, most_bytes: int) -> bool:
        """Whether one operation can have all of it."""
        return self.count <= PART_KEYS and self.size <= most_bytes

    @property
    def size(self) -> int:
        """The size of the packed transaction in bytes."""
        size = HEADER.size + 9 * (len(self.expected) + len(self.writes)) + 12 * len(self.ranges)
        for key, seen in self.expected:
            size += len(key) + len(seen or b"")
        for _, key, value in self.writes:
            size += len(key) + len(value)
        for found in self.ranges:
            size += sum(map(len, found))
        return size

    @property
    def home(self) -> bytes:
        """The smallest key that it writes, or else reads. The shard of that key remembers the outcome."""
        written = [key for _, key, _ in self.writes]
        return min(written or self.keys or [start or FIRST_KEY for start, _, _ in self.ranges])


def fingerprint(value: bytes) -> bytes:  # hot: runs per expectation
    """The value itself, or the padded digest of a long value. The digest is longer than any short value, so they differ."""
    return value if len(value) <= SHORT_BYTES else blake2b(value).digest().ljust(SHORT_BYTES + 1, b"#")


def fingerprint_of_entry(value: bytes, stamp: bytes) -> bytes:
    """The fingerprint of a value together with the stamp of its deadline (`entries.py`)."""
    return blake2b(value, key=stamp).digest().ljust(ENTRY_FINGERPRINT_BYTES, b"#")


def covers_deadline(expected: bytes | None) -> bool:
    return expected is not None and len(expected) == ENTRY_FINGERPRINT_BYTES


def fingerprint_of_pairs(pairs: Sequence[tuple[bytes, bytes]]) -> bytes:
    """The number of pairs, and a digest of their keys and values."""
    digest = blake2b()
    for key, value in pairs:
        digest.update(struct.pack("<II", len(key), len(value)) + key)
        digest.update(value)
    return len(pairs).to_bytes(4, "little") + digest.digest()


def count_of(of_range: bytes) -> int:
    """The number of pairs in a range's fingerprint."""
    return int.from_bytes(of_range[:4], "little")


def pack(body: Body) -> bytes:
    return pack_parts(body.expected, body.ranges, body.writes)


def pack_parts(  # hot: runs for each part
    expected: Sequence[tuple[bytes, bytes | None]],
    ranges: Sequence[tuple[bytes, bytes, bytes]],
    writes: Sequence[tuple[int, bytes, bytes]],
) -> bytes:
    """Pack the fields of a `Body`."""
    parts: list[bytes] = []
    kinds: list[int] = []
    for key, seen in expected:
        parts += (key, seen or b"")
        kinds.append(seen is not None)
    for found in ranges:
        parts += found
    for kind, key, value in writes:
        parts += (key, value)
        kinds.append(kind)
    header = HEADER.pack(len(expected), len(ranges), len(writes))
    return b"".join((header, bytes(kinds), array("I", map(len, parts)).tobytes(), *parts))


def unpack(data: bytes, is_full: bool = True) -> Body:
    """Raises MalformedFrame, also if there are too many keys, or if one is empty."""
    if len(data) < HEADER.size:
        raise MalformedFrame("a transaction without a header")
    expectations, ranges, writes = HEADER.unpack_from(data)
    if not 0 < expectations + ranges + writes <= PART_KEYS:
        raise MalformedFrame(f"an operation must have 1 to {PART_KEYS} keys and ranges")
    offset = HEADER.size + expectations + writes
    kinds = data[HEADER.size : offset]
    parts = unpack_strings(data, 2 * expectations + 3 * ranges + 2 * writes, offset, len(data))
    first, last = 2 * expectations, 2 * expectations + 3 * ranges
    kinds, done = kinds[:expectations], kinds[expectations:]
    read, written = parts[:first:2], parts[last::2]
    expected: Iterable[tuple[bytes, bytes | None]] = zip(read, parts[1:first:2], strict=True)
    if 0 in kinds:
        expected = [(key, seen if kind else None) for (key, seen), kind in zip(expected, kinds, strict=True)]
    found = zip(parts[first:last:3], parts[first + 1 : last : 3], parts[first + 2 : last : 3], strict=True)
    arguments = parts[last + 1 :: 2]
    if b"" in read or b"" in written:
        raise MalformedFrame("a transaction with an empty key")
    if not WRITES.issuperset(done):
        for kind, argument in zip(done, arguments, strict=True):
            _check_write(kind, argument, is_full)
    return Body(
        tuple(expected),
        tuple(found) if ranges else (),
        tuple(zip(done, written, arguments, strict=True)),
    )


def _check_write(kind: int, argument: bytes, is_full: bool) -> None:
    """Raises MalformedFrame."""
    if kind == WITH_TTL and is_full:
        kind = unpack_with_ttl(argument)[1]
        if kind in (PUT, INCR):
            return
    elif kind == EXPIRE and is_full:
        unpack_ttl(argument)
        return
    elif kind == PUT_KEEP_TTL and is_full:
        return
    if kind not in WRITES:
        raise MalformedFrame(f"a transaction with a write of kind {kind}")


def inner(kind: int, argument: bytes) -> tuple[int, bytes]:
    """The kind and the argument of a write without its ttl."""
    return unpack_with_ttl(argument)[1:] if kind == WITH_TTL else (kind, argument)


def pack_numbers(results: Sequence[int]) -> bytes:
    """The result of each write of a full transaction: the new number of an incr, the new length of an append; of a delete
    and an expire 1 if the key existed, else 0; of a put 0."""
    return array("q", results).tobytes()


def unpack_numbers(answer: bytes) -> list[int]:
    """Raises MalformedFrame."""
    if len(answer) % 8:
        raise MalformedFrame("the results of a transaction are cut short")
    return array("q", answer).tolist()


def unpack_puts(transactions: Sequence[bytes]) -> Puts | None:  # hot: runs per transaction
    """Unpack several simple transactions at once: each expects short values, and puts new ones.

    None if one is not simple or is malformed, or expects a key that an earlier one writes.
    """
    read: list[bytes] = []  # `list[bytes]()` takes ten times as long
    seen: list[bytes] = []
    written: list[bytes] = []
    values: list[bytes] = []
    for data in transactions:
        if len(data) < HEADER.size:
            return None
        expectations, ranges, writes = HEADER.unpack_from(data)
        count = expectations + writes
        offset = HEADER.size + count
        # The kind of an expectation with a value is the same as that of a put: 1.
        if ranges or not 0 < count <= PART_KEYS or data.count(PUT, HEADER.size, offset) != count:
            return None
        try:
            strings = unpack_strings(data, 2 * count, offset, len(data))
        except MalformedFrame:
            return None
        expected = strings[: 2 * expectations : 2]
        if written and not set(written).isdisjoint(expected):
            return None
        read += expected
        seen += strings[1 : 2 * expectations : 2]
        written += strings[2 * expectations :: 2]
        values += strings[2 * expectations + 1 :: 2]
    if b"" in read or b"" in written or (seen and max(map(len, seen)) > SHORT_BYTES):
        return None
    return read, seen, written, values


def unpack_strings(data: bytes, count: int, start: int, end: int) -> list[bytes]:  # hot: runs per transaction
    """Unpack `count` strings from `data` between `start` and `end`. Their lengths come first. Raises MalformedFrame."""
    offset = start + 4 * count
    if offset > end:
        raise MalformedFrame("the strings of a transaction are cut short")
    strings = []
    for length in array("I", data[start:offset]):
        strings.append(data[offset : offset + length])
        offset += length
    if offset != end:
        raise MalformedFrame("the lengths in a transaction do not add up")
    return strings


def longest_key(data: bytes) -> int:  # hot: runs per transaction
    """The length of the longest key in a packed transaction, including the ends of ranges. Raises MalformedFrame."""
    if len(data) < HEADER.size:
        raise MalformedFrame("a transaction without a header")
    expectations, ranges, writes = HEADER.unpack_from(data)
    offset = HEADER.size + expectations + writes
    size = 4 * (2 * expectations + 3 * ranges + 2 * writes)
    if len(data) < offset + size:
        raise MalformedFrame("a transaction that ends among its lengths")
    lengths = array("I", data[offset : offset + size])
    first, last = 2 * expectations, 2 * expectations + 3 * ranges
    return max(
        (*lengths[:first:2], *lengths[first:last:3], *lengths[first + 1 : last : 3], *lengths[last::2]),
        default=0,
    )


# ---- parts
#
#     kind      key; value                                                       answer
#     prepare   the part's first key; time of issue, all parts, its own share    a fact
#     settle    a key of the part; a verb, time of issue                         a fact, or how far it is settled
#
# Both are writes in ordinary frames, in a session that the clerk uses only for transactions. The number of the write is the
# part's number, and the parts of one transaction have consecutive numbers. Every message about a part has the part's time
# of issue, so that no server mistakes an old number for a new one.
#
# An answer is a `Fact` and its details. The first four never change; the others are not facts.

Span = tuple[bytes, bytes]  # a range: its start, and its end, which may be open
HEAD = struct.Struct("<QQHI")  # issued_ms, number of the first part, parts, bytes of their ranges
DECISION = struct.Struct("<BQ")  # verb, issued_ms
MAX_PARTS = 64
PREPARES = frozenset((PREPARE, PREPARE_FULL))  # kinds of operations
PARTS = PREPARES | {SETTLE}
NAMES_KEYS = TRANSACTIONS | PREPARES | {COMPARE}  # kinds with keys in the value (`share_in`)


class Verb(IntEnum):
    """What to do with a part."""

    COMMIT = 1
    ABORT = 2
    DEMAND = 3  # return the fact; if there is none yet, it becomes ABORTED
    ASK = 4  # return whether one of its keys is still undecided here
    FORGET = 5  # forget it, because it is decided everywhere


class Fact(IntEnum):
    """What a shard knows about a part. The first byte of each answer."""

    YES = 1  # prepared: it waits for the decision
    NO = 2  # not done, and never will be; followed by the reason (a status) and the key
    ABORTED = 3  # not done, and never will be
    COMMITTED = 4
    SPREAD = 5  # not a fact: the part's keys no longer lie in one shard
    OVER = 6  # not a fact: the part's clerk has acknowledged it
    EXPIRED = 7  # not a fact: the part is too old to begin, and an earlier fact may be forgotten
    SETTLED = 8  # the part is decided for all keys up to the one that follows; if none follows, for all keys


FOR_GOOD = (Fact.NO, Fact.ABORTED, Fact.COMMITTED)


class Whole:
    """All parts of a transaction: their numbers, and for each the smallest range with all of its keys.

    A clerk packs the ranges once for all parts, and servers hardly ever unpack them.
    """

    __slots__ = ("_packed", "_spans", "count", "first")

    def __init__(  # hot: runs for each part
        self, first: int, spans: tuple[Span, ...] = (), packed: bytes = b"", count: int = 0
    ) -> None:
        """Either `spans`, or the `packed` ones, already checked, and their `count`."""
        self.first, self._spans, self._packed = first, spans, packed
        self.count = count or len(spans)

    @property
    def spans(self) -> tuple[Span, ...]:
        if not self._spans:
            keys = unpack_strings(self._packed, 2 * self.count, 0, len(self._packed))
            self._spans = tuple(zip(keys[::2], keys[1::2], strict=True))
        return self._spans

    @property
    def packed(self) -> bytes:
        """The lengths of all starts and ends, then these."""
        if not self._packed:
            self._packed = pack_strings([key for span in self._spans for key in span])
        return self._packed

    @property
    def numbers(self) -> range:
        return range(self.first, self.first + self.count)

    def span(self, number: int) -> Span:
        return self.spans[number - self.first]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Whole) and (self.first, self.packed) == (other.first, other.packed)

    def __hash__(self) -> int:
        return self.first


class Prepare(NamedTuple):
    issued_ms: int
    whole: Whole
    share: bytes  # the reads and writes of this part: a packed `Body`


def pack_prepare(prepare: Prepare) -> bytes:
    whole = prepare.whole
    spans = whole.packed
    return HEAD.pack(prepare.issued_ms, whole.first, whole.count, len(spans)) + spans + prepare.share


def unpack_prepare(value: bytes) -> Prepare:  # hot: runs for each part
    """Raises MalformedFrame."""
    if len(value) < HEAD.size:
        raise MalformedFrame("a part without its header")
    issued_ms, first, count, size = HEAD.unpack_from(value)
    end = HEAD.size + size
    if not 0 < count <= MAX_PARTS or first >> 63 or end > len(value):
        raise MalformedFrame(f"a transaction cannot have {count} parts from number {first} on")
    packed = value[HEAD.size : end]
    if size < 8 * count or sum(array("I", packed[: 8 * count])) != size - 8 * count:
        raise MalformedFrame("the lengths in a transaction do not add up")
    return Prepare(issued_ms, Whole(first, (), packed, count), value[end:])


def share_in(kind: int, value: bytes) -> bytes:
    """The packed reads and writes of an operation whose kind is in `NAMES_KEYS`. Raises MalformedFrame."""
    if kind == COMPARE:
        return unpack_comparison(value)[1]
    if kind not in PREPARES:
        return value
    if len(value) < HEAD.size:
        raise MalformedFrame("a part without its header")
    # Before a part is in the log, a server needs nothing else of it.
    return value[HEAD.size + HEAD.unpack_from(value)[3] :]


def named(kind: int, value: bytes) -> list[bytes]:
    """The keys of such an operation. Empty if it is malformed; then it is refused when it is applied."""
    try:
        return unpack(share_in(kind, value)).keys
    except MalformedFrame:
        return []


def pack_settle(verb: Verb, issued_ms: int) -> bytes:
    return DECISION.pack(verb, issued_ms)


def unpack_settle(value: bytes) -> tuple[Verb, int]:
    """(verb, issued_ms). Raises MalformedFrame."""
    if len(value) != DECISION.size:
        raise MalformedFrame("a decision has a wrong length")
    verb, issued_ms = DECISION.unpack(value)
    if not Verb.COMMIT <= verb <= Verb.FORGET:
        raise MalformedFrame(f"a decision has the unknown kind {verb}")
    return Verb(verb), issued_ms


def unpack_answer(value: bytes) -> tuple[Fact, bytes]:
    """(fact, details). Raises MalformedFrame."""
    if not value or not Fact.YES <= value[0] <= Fact.SETTLED:
        raise MalformedFrame("the bytes are not an answer about a part")
    return Fact(value[0]), value[1:]


def rest_of(settled: bytes, end: bytes) -> bytes | None:
    """Where the unsettled rest of a range begins, if the range ends at `end`. None if all of it is settled."""
    return None if not settled or (end and settled >= end) else settled


def pack_strings(strings: Sequence[bytes]) -> bytes:
    return array("I", map(len, strings)).tobytes() + b"".join(strings)


def only_asks(frame: bytes) -> bool:
    """Whether a write frame only asks for facts. `check_frame` must have accepted the frame."""
    return all(
        section.kinds == bytes([SETTLE]) * len(section.kinds)
        and all(value[:1] in (bytes([Verb.DEMAND]), bytes([Verb.ASK])) for value in section.values)
        for section in unpack_sections(frame)
    )


# ---- comparisons
#
# A comparison is a read that checks whether a transaction's reads are still true (`frames.COMPARE`).
#
#     question   a point, the expectations (a `Body` without writes)
#     answer     AS_EXPECTED   the point of the comparison; the positions (u16) of expectations that this group does
#                              not serve, with those of keys first, then ranges
#                NOT           the key that is not as expected
#                ASK_AGAIN     there is no answer now
#
# A point is an entry in a group's log: its index, and the group's incarnation, because the keys may have moved to another
# group by the next question. With any point but `NOWHERE`, the question is whether the keys were written after it. So a
# clerk can find out whether the keys of several groups had their values at one moment: it asks all groups, then asks all
# of them again, and the moment lies between the two rounds.

POINT = struct.Struct("<QQ")
Point = tuple[int, int]
NOWHERE: Point = (0, 0)
AS_EXPECTED, NOT, ASK_AGAIN = range(3)


def pack_comparison(since: Point, packed: bytes) -> bytes:
    return POINT.pack(*since) + packed


def unpack_comparison(value: bytes) -> tuple[Point, bytes]:
    """(since, packed expectations). Raises MalformedFrame."""
    if len(value) < POINT.size:
        raise MalformedFrame("a comparison without its point")
    incarnation, index = POINT.unpack_from(value)
    return (incarnation, index), value[POINT.size :]


def pack_as_expected(at: Point, elsewhere: list[int]) -> bytes:
    return bytes([AS_EXPECTED]) + POINT.pack(*at) + array("H", elsewhere).tobytes()


def unpack_as_expected(answer: bytes) -> tuple[Point, list[int]]:
    """(point of the comparison, positions of expectations that the group does not serve). Raises MalformedFrame."""
    if len(answer) < 1 + POINT.size or (len(answer) - 1 - POINT.size) % 2:
        raise MalformedFrame("the answer to a comparison has a wrong length")
    incarnation, index = POINT.unpack_from(answer, 1)
    return (incarnation, index), array("H", answer[1 + POINT.size :]).tolist()
