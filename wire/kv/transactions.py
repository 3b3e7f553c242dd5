"""The wire format of optimistic transactions, and the messages of their two-phase commit.

    body   counts u16: expectations, ranges, writes
           kinds u8: for each expectation 0 (the key is absent) or 1, then for each write
           lengths u32: two for each expectation and write, three for each range
           key, fingerprint …  start, end, fingerprint …  key, value …

A body contains a transaction's read set (its *expectations*) and its writes. Validation usually compares
values. The *fingerprint* of a short value is the value itself; that of a longer one is a digest. An
expectation therefore still holds if a value was changed and changed back (ABA). That is serializable, because
the transaction would read the same value now.

The expectation of a range holds while the range has the same pairs: no key has changed, disappeared or
appeared. This prevents phantoms.

A single-group transaction is sent as the value of one operation (`frames.TRANSACT`) under its primary key. A
cross-group transaction uses two-phase commit: each shard is a *participant*, which prepares its part and later
receives the decision. A read-only transaction is validated by a *comparison*.

An expectation can cover a key's deadline as well as its value (`fingerprint_of_entry`). Such a fingerprint has
a distinct length, so it matches no value at a group that cannot validate deadlines. So has one that
names the key's version instead of its value (`versions.py`).

A *full* body may also contain writes with TTLs (`ttl.py`). The kind of the enclosing operation marks a body as
full. A body may also consist of *separate* writes (`separate_writes.py`).

The high bits of the number of writes request a `Report`, so that the caller need not read the keys first.
"""

import struct
from array import array
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from hashlib import blake2b
from typing import NamedTuple

from shardkv.wire.kv.frames import (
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
    unpack_fields,
    unpack_sections,
)
from shardkv.wire.kv.separate_writes import ALONE, LABELLED, MARKS, strip_marks
from shardkv.wire.kv.ttl import unpack_ttl, unpack_with_ttl

# The numbers of expectations, ranges and writes.
HEADER = struct.Struct("<HHH")
REPORT_SHIFT = 14  # The bits from here on in the number of writes hold the body's `Report`.
WRITES_MASK = (1 << REPORT_SHIFT) - 1
# The kinds of write that any body may contain.
BASIC_WRITE_KINDS = frozenset((PUT, APPEND, DELETE, INCR))
# A put that leaves the key's deadline unchanged. It exists only in bodies, from feature level 3 on.
PUT_KEEP_TTL = 128
# A delete whose participant reports in its vote whether the key was absent, from feature level 15 on. A body
# with such deletes has nothing else.
COUNTED_DELETE = 129
# The kinds of write that only a full body may contain, also with the marks of separate writes.
TTL_WRITE_KINDS = frozenset(
    kind | mark for kind in (WITH_TTL, EXPIRE, PUT_KEEP_TTL) for mark in (0, ALONE, LABELLED)
)
FULL_BODY_KINDS = frozenset((TRANSACT_FULL, PREPARE_FULL))  # The kinds of operation whose body is full.
# The longest value that is its own fingerprint. For longer values, comparing digests is cheaper.
MAX_INLINE_VALUE_BYTES = 256
# A fingerprint that covers a deadline has this length, which no other fingerprint has.
ENTRY_FINGERPRINT_BYTES = MAX_INLINE_VALUE_BYTES + 2

# The maximum number of expectations, ranges and writes in one operation. It is part of the format.
MAX_PART_KEYS = 256
MAX_PART_DELETES = 2048  # The same limit for counted deletes, which cost a replica less.
# The largest value that `Report.PREVIOUS` returns. The reply stays in the session entry, which every frame of
# its clerk rewrites, and this keeps it as small as the key in a rejection. It is part of the format.
MAX_PREVIOUS_BYTES = 4096
MAX_DELETES = 100_000  # The maximum number of counted deletes in a transaction.
# The default size limit of one operation. Servers may be configured with another.
MAX_PART_BYTES = Limits().value_bytes
# The maximum number of expectations, ranges and writes in a transaction. The clerk splits a transaction with
# more than `MAX_PART_KEYS` into several parts.
MAX_KEYS = 8192
MAX_RANGE_PAIRS = 1000  # The maximum number of pairs in one range that a transaction reads.
# The limit for one range in a read set, without its last pair. It is part of the format.
MAX_RANGE_BYTES = 2 << 20
MAX_RANGES_BYTES = 16 << 20  # The maximum total size of the ranges that a transaction reads.

# Simple transactions as four columns: expected keys, their values, written keys, and their new values.
PutColumns = tuple[list[bytes], list[bytes], list[bytes], list[bytes]]


class Report(IntEnum):
    """What the reply to a full body must report, from feature level 15 on."""

    NONE = 0
    # A participant's statuses YES and COMMITTED have the result of each write (`pack_write_results`).
    RESULTS = 1
    # A single-group transaction with one write returns the value that its key had before (`pack_previous`). If
    # that exceeds `MAX_PREVIOUS_BYTES`, it fails with VALUE_TOO_LARGE. Deleting an absent key gives NOT_FOUND.
    PREVIOUS = 2
    # In a single-group transaction, the result of each write is the version that its key has afterwards.
    VERSIONS = 3


@dataclass(frozen=True, slots=True)
class Body:
    """The read set and the writes of a transaction. Writes are applied in order, and may repeat a key."""

    # Each item is (key, fingerprint of its value). The fingerprint is None if the key must be absent.
    expected: tuple[tuple[bytes, bytes | None], ...] = ()
    # Each item is (start, end, fingerprint of its pairs). An empty end is unbounded.
    ranges: tuple[tuple[bytes, bytes, bytes], ...] = ()
    writes: tuple[tuple[int, bytes, bytes], ...] = ()  # Each item is (kind, key, value).
    # The label of each write, if they are separate. Only `unpack` sets this: a clerk's writes keep their marks.
    labels: tuple[bytes, ...] = ()
    has_counted_deletes: bool = False  # Likewise, `unpack` turns these into plain deletes, and sets this.
    report: Report = Report.NONE

    @property
    def needs_votes(self) -> bool:
        """Whether a clerk must use two-phase commit even if one group has all keys."""
        return bool(self.writes) and self.writes[0][0] == COUNTED_DELETE

    @property
    def has_marks(self) -> bool:
        """Whether a clerk's body consists of separate writes."""
        return bool(self.writes and self.writes[0][0] & MARKS)

    @property
    def keys(self) -> list[bytes]:
        """All keys of the transaction, sorted and without duplicates."""
        return sorted({*[key for key, _ in self.expected], *[key for _, key, _ in self.writes]})

    @property
    def is_full(self) -> bool:
        """Whether the body has writes that set or keep a TTL."""
        return not TTL_WRITE_KINDS.isdisjoint([kind for kind, _, _ in self.writes])

    @property
    def keeps_ttls(self) -> bool:
        return any(kind == PUT_KEEP_TTL for kind, _, _ in self.writes)

    @property
    def deadline_keys(self) -> list[bytes]:
        """The keys whose expectations cover their deadlines."""
        return [key for key, expected_value in self.expected if covers_deadline(expected_value)]

    @property
    def count(self) -> int:
        """The number of its expectations, ranges and writes."""
        return len(self.expected) + len(self.ranges) + len(self.writes)

    def fits(self, max_bytes: int) -> bool:
        """Whether the body fits into one operation."""
        return self.count <= MAX_PART_KEYS and self.size <= max_bytes

    @property
    def size(self) -> int:
        """The size of the packed transaction in bytes."""
        # An expectation or a write has a kind (1 byte) and two lengths (4 bytes each), a range three lengths.
        size = HEADER.size + 9 * (len(self.expected) + len(self.writes)) + 12 * len(self.ranges)
        for key, expected_value in self.expected:
            size += len(key) + len(expected_value or b"")
        for _, key, value in self.writes:
            size += len(key) + len(value)
        for expected_range in self.ranges:
            size += sum(map(len, expected_range))
        return size

    @property
    def primary_key(self) -> bytes:
        """The primary key: the smallest key written, or else read. Its shard records the outcome."""
        written = [key for _, key, _ in self.writes]
        return min(written or self.keys or [start or FIRST_KEY for start, _, _ in self.ranges])


def fingerprint(value: bytes) -> bytes:  # Hot path: runs per expectation.
    """Return a short value itself, or the digest of a long one, padded so that it cannot equal a short one."""
    if len(value) <= MAX_INLINE_VALUE_BYTES:
        return value
    return blake2b(value).digest().ljust(MAX_INLINE_VALUE_BYTES + 1, b"#")


def fingerprint_of_entry(value: bytes, stamp: bytes) -> bytes:
    """The fingerprint of a value together with the stamp of its deadline (`entries.py`)."""
    return blake2b(value, key=stamp).digest().ljust(ENTRY_FINGERPRINT_BYTES, b"#")


def covers_deadline(expected: bytes | None) -> bool:
    return expected is not None and len(expected) == ENTRY_FINGERPRINT_BYTES


def fingerprint_of_pairs(pairs: Sequence[tuple[bytes, bytes]]) -> bytes:
    """Return the fingerprint of a range: the number of its pairs, and a digest of their keys and values."""
    digest = blake2b()
    for key, value in pairs:
        digest.update(struct.pack("<II", len(key), len(value)) + key)
        digest.update(value)
    return len(pairs).to_bytes(4, "little") + digest.digest()


def pair_count_of(range_fingerprint: bytes) -> int:
    """The number of pairs in a range's fingerprint."""
    return int.from_bytes(range_fingerprint[:4], "little")


def pack(body: Body) -> bytes:
    packed = pack_fields(body.expected, body.ranges, body.writes)
    return with_report(packed, body.report) if body.report else packed


def with_report(packed: bytes, report: Report) -> bytes:
    """Let a packed body request a report."""
    expectations, ranges, writes = HEADER.unpack_from(packed)
    return HEADER.pack(expectations, ranges, writes | report << REPORT_SHIFT) + packed[HEADER.size :]


def pack_fields(  # Hot path: runs for each part.
    expected: Sequence[tuple[bytes, bytes | None]],
    ranges: Sequence[tuple[bytes, bytes, bytes]],
    writes: Sequence[tuple[int, bytes, bytes]],
) -> bytes:
    """Pack the fields of a `Body` without constructing one."""
    strings: list[bytes] = []
    kinds: list[int] = []
    for key, expected_value in expected:
        strings += (key, expected_value or b"")
        kinds.append(expected_value is not None)
    for expected_range in ranges:
        strings += expected_range
    for kind, key, value in writes:
        strings += (key, value)
        kinds.append(kind)
    header = HEADER.pack(len(expected), len(ranges), len(writes))
    return b"".join((header, bytes(kinds), array("I", map(len, strings)).tobytes(), *strings))


def unpack(data: bytes, is_full: bool = True) -> Body:
    """Unpack a body. Raises MalformedFrame, also if it has too many keys or an empty key."""
    if len(data) < HEADER.size:
        raise MalformedFrame("a transaction without a header")
    expectations, ranges, writes = HEADER.unpack_from(data)
    if writes > WRITES_MASK:
        return _unpack_with_report(data, is_full)
    is_counted = 0 < writes == data.count(COUNTED_DELETE, HEADER.size, HEADER.size + writes)
    is_counted = is_counted and not (expectations or ranges)
    if not 0 < expectations + ranges + writes <= (MAX_PART_DELETES if is_counted else MAX_PART_KEYS):
        raise MalformedFrame(f"an operation must have 1 to {MAX_PART_KEYS} keys and ranges")
    offset = HEADER.size + expectations + writes
    has_value = data[HEADER.size : HEADER.size + expectations]  # A byte is 0 if its key must be absent.
    write_kinds = data[HEADER.size + expectations : offset]
    # The strings are a pair for each expectation, a triple for each range, and a pair for each write. Slices
    # with a step pick out each field without a Python loop.
    ranges_at = 2 * expectations
    writes_at = ranges_at + 3 * ranges
    strings = unpack_strings(data, writes_at + 2 * writes, offset, len(data))

    read = strings[:ranges_at:2]
    fingerprints = strings[1:ranges_at:2]
    expected: Iterable[tuple[bytes, bytes | None]] = zip(read, fingerprints, strict=True)
    if 0 in has_value:
        expected = [
            (key, expected_value if is_present else None)
            for (key, expected_value), is_present in zip(expected, has_value, strict=True)
        ]

    starts = strings[ranges_at:writes_at:3]
    ends = strings[ranges_at + 1 : writes_at : 3]
    range_fingerprints = strings[ranges_at + 2 : writes_at : 3]
    expected_ranges = zip(starts, ends, range_fingerprints, strict=True)

    written = strings[writes_at::2]
    arguments = strings[writes_at + 1 :: 2]
    if b"" in read or b"" in written:
        raise MalformedFrame("a transaction with an empty key")
    if is_counted:
        return Body(writes=tuple([(DELETE, key, b"") for key in written]), has_counted_deletes=True)
    all_writes = tuple(zip(write_kinds, written, arguments, strict=True))
    labels: tuple[bytes, ...] = ()
    if not BASIC_WRITE_KINDS.issuperset(write_kinds):
        if write_kinds[0] & MARKS:
            all_writes, labels = strip_marks(all_writes)
        for kind, _, argument in all_writes:
            if kind not in BASIC_WRITE_KINDS:
                _check_write(kind, argument, is_full)
    return Body(tuple(expected), tuple(expected_ranges) if ranges else (), all_writes, labels)


def _unpack_with_report(data: bytes, is_full: bool) -> Body:
    expectations, ranges, flagged = HEADER.unpack_from(data)
    report, writes = flagged >> REPORT_SHIFT, flagged & WRITES_MASK
    is_valid = writes == 1 if report == Report.PREVIOUS else writes > 0
    body = unpack(HEADER.pack(expectations, ranges, writes) + data[HEADER.size :], is_full)
    if not (is_full and is_valid) or body.labels or body.has_counted_deletes:
        raise MalformedFrame(f"this transaction cannot have a report of kind {report}")
    return Body(body.expected, body.ranges, body.writes, report=Report(report))


def _check_write(kind: int, argument: bytes, is_full: bool) -> None:
    """Raise MalformedFrame unless a body may contain this write, which is not of a basic kind."""
    if kind == WITH_TTL and is_full:
        kind = unpack_with_ttl(argument)[1]
        if kind in (PUT, INCR):
            return
    elif kind == EXPIRE and is_full:
        unpack_ttl(argument)
        return
    elif kind == PUT_KEEP_TTL and is_full:
        return
    raise MalformedFrame(f"a transaction with a write of kind {kind}")


def without_ttl(kind: int, argument: bytes) -> tuple[int, bytes]:
    """Return the kind and the argument of a write, without the `WITH_TTL` wrapper if it has one."""
    return unpack_with_ttl(argument)[1:] if kind == WITH_TTL else (kind, argument)


def pack_write_results(results: Sequence[int]) -> bytes:
    """Pack the result of each write of a full transaction (`effects.py`)."""
    return array("q", results).tobytes()


def unpack_write_results(reply: bytes) -> list[int]:
    """Unpack the output of `pack_write_results`. Raises MalformedFrame."""
    if len(reply) % 8:
        raise MalformedFrame("the results of a transaction are truncated")
    return array("q", reply).tolist()


def pack_previous(value: bytes | None) -> bytes:
    return b"" if value is None else b"\1" + value


def unpack_previous(reply: bytes) -> bytes | None:
    return reply[1:] if reply else None


def unpack_puts(transactions: Sequence[bytes]) -> PutColumns | None:  # Hot path: runs per transaction.
    """Fast path: unpack a batch of simple transactions, which only expect short values and put new ones.

    Returns None if a transaction is not simple, is malformed, or expects a key that an earlier one writes.
    """
    read: list[bytes] = []  # This form is ten times faster than `list[bytes]()`.
    expected_value: list[bytes] = []
    written: list[bytes] = []
    values: list[bytes] = []
    for data in transactions:
        if len(data) < HEADER.size:
            return None
        expectations, ranges, writes = HEADER.unpack_from(data)
        count = expectations + writes
        offset = HEADER.size + count
        # An expectation with a value has the same kind byte as a put (1), so one count checks both.
        if ranges or not 0 < count <= MAX_PART_KEYS or data.count(PUT, HEADER.size, offset) != count:
            return None
        try:
            strings = unpack_strings(data, 2 * count, offset, len(data))
        except MalformedFrame:
            return None
        expected = strings[: 2 * expectations : 2]
        if written and not set(written).isdisjoint(expected):
            return None
        read += expected
        expected_value += strings[1 : 2 * expectations : 2]
        written += strings[2 * expectations :: 2]
        values += strings[2 * expectations + 1 :: 2]
    if (
        b"" in read
        or b"" in written
        or (expected_value and max(map(len, expected_value)) > MAX_INLINE_VALUE_BYTES)
    ):
        return None
    return read, expected_value, written, values


def unpack_strings(
    data: bytes, count: int, start: int, end: int
) -> list[bytes]:  # Hot path: runs per transaction.
    """Unpack `count` strings from `data[start:end]`, whose lengths come first. Raises MalformedFrame."""
    offset = start + 4 * count
    if offset > end:
        raise MalformedFrame("the strings of a transaction are truncated")
    strings = []
    for length in array("I", data[start:offset]):
        strings.append(data[offset : offset + length])
        offset += length
    if offset != end:
        raise MalformedFrame("the lengths in a transaction do not add up")
    return strings


def longest_key(data: bytes) -> int:  # Hot path: runs per transaction.
    """The length of the longest key or range bound in a packed transaction. Raises MalformedFrame."""
    if len(data) < HEADER.size:
        raise MalformedFrame("a transaction without a header")
    expectations, ranges, writes = HEADER.unpack_from(data)
    writes &= WRITES_MASK
    offset = HEADER.size + expectations + writes
    size = 4 * (2 * expectations + 3 * ranges + 2 * writes)
    if len(data) < offset + size:
        raise MalformedFrame("the lengths in a transaction are truncated")
    lengths = array("I", data[offset : offset + size])
    # The lengths are in the order of the strings (see `unpack`).
    ranges_at = 2 * expectations
    writes_at = ranges_at + 3 * ranges
    read = lengths[:ranges_at:2]
    starts = lengths[ranges_at:writes_at:3]
    ends = lengths[ranges_at + 1 : writes_at : 3]
    written = lengths[writes_at::2]
    return max((*read, *starts, *ends, *written), default=0)


# ---- Two-phase commit
#
#     kind      key; value                                                       reply
#     prepare   the part's first key; issue time, participant list, its body     a status
#     settle    a key of the part; a resolve action, issue time                  a status, or the progress
#
# Both are writes in ordinary frames, in a session that the clerk uses only for transactions. The sequence
# number of the write identifies the part, and the parts of one transaction have consecutive numbers. Every
# message about a part includes its issue time, so that no server mistakes an old number for a new one.
#
# A reply is a `ParticipantStatus` followed by its details.

Span = tuple[bytes, bytes]  # A key range as (start, end). An empty end is unbounded.
# The fields are issued_ms, the number of the first part, the number of parts, and the bytes of their ranges.
PREPARE_HEADER = struct.Struct("<QQHI")
RESOLVE_REQUEST = struct.Struct("<BQ")  # The fields are the resolve action and issued_ms.
ABSENT_KEYS_HEADER = struct.Struct("<II")  # The fields are the number of keys, and the bytes that follow.
# The maximum number of participants in one transaction.
MAX_PARTS = 64
# The next four decide votes, so they are part of the format.
# Once the participants of one shard exceed this many bytes, new ones vote no. It also limits the new values of
# a single-group transaction.
MAX_SHARD_BYTES = 64 << 20
# Once one transaction's participants in a group exceed this many bytes, no further one may hold stored values.
MAX_GROUP_BYTES = 128 << 20
MAX_PARTICIPANT_BYTES = 8 << 20  # The limit for one participant, including the new values of its keys.
PARTICIPANT_OVERHEAD_BYTES = 1000  # A fixed overhead that is added to the size of each participant.
PREPARES = frozenset((PREPARE, PREPARE_FULL))  # The kinds of operation that prepare a participant.
# All kinds of operation of two-phase commit.
TWO_PHASE_KINDS = PREPARES | {SETTLE}
# The kinds of operation whose value contains a body with further keys (`packed_body_of`).
KINDS_WITH_BODY = TRANSACTIONS | PREPARES | {COMPARE}


class ResolveAction(IntEnum):
    """What a `SETTLE` operation requests from a participant."""

    COMMIT = 1
    ABORT = 2
    # Return the status. A part that is not prepared yet is aborted, so that it can never prepare.
    QUERY_OR_ABORT = 3
    QUERY_UNDECIDED = 4  # Return whether one of the part's keys is still undecided here.
    FORGET = 5  # Delete the part's record, because all participants have the decision.


class ParticipantStatus(IntEnum):
    """A participant's state for one part, sent as the first byte of each reply.

    The first four members are durable votes or decisions. The others only describe why there is no such state
    to report, or how far a request got.
    """

    # The part is prepared, and waits for the decision. In the first vote on counted deletes, the keys that were
    # absent follow (`pack_absent_keys`). With `Report.RESULTS`, those follow here and in COMMITTED.
    YES = 1
    NO = 2  # The part voted no, and will never be applied. The reason (a `Status`) and the key follow.
    ABORTED = 3  # The part was not applied, and never will be.
    COMMITTED = 4
    SPREAD = 5  # The part's keys no longer lie in one shard.
    OVER = 6  # The clerk has acknowledged the part's number, so its status is no longer stored.
    EXPIRED = 7  # The part is too old to prepare, and an earlier status may have been forgotten.
    # The part is resolved for all keys up to the key that follows, or for all keys if none follows.
    SETTLED = 8


# The statuses that never change again.
FINAL_STATUSES = (ParticipantStatus.NO, ParticipantStatus.ABORTED, ParticipantStatus.COMMITTED)


class ParticipantList:
    """A transaction's participants: their part numbers, and for each the smallest range that covers its keys.

    The ranges are packed and unpacked lazily. A clerk packs them once for all parts, and servers rarely need
    them.
    """

    __slots__ = ("_packed", "_spans", "count", "first")

    def __init__(  # Hot path: runs for each part.
        self, first: int, spans: tuple[Span, ...] = (), packed: bytes = b"", count: int = 0
    ) -> None:
        """Pass either `spans`, or already validated `packed` spans with their `count`."""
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
        """The spans in wire format: the lengths of all starts and ends, followed by their bytes."""
        if not self._packed:
            self._packed = pack_strings([key for span in self._spans for key in span])
        return self._packed

    @property
    def numbers(self) -> range:
        return range(self.first, self.first + self.count)

    def span(self, number: int) -> Span:
        return self.spans[number - self.first]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ParticipantList) and (self.first, self.packed) == (other.first, other.packed)

    def __hash__(self) -> int:
        return self.first


class Prepare(NamedTuple):
    """The prepare request for one participant."""

    issued_ms: int
    participants: ParticipantList
    packed_body: bytes  # The reads and writes of this part, as a packed `Body`.


def pack_prepare(prepare: Prepare) -> bytes:
    participants = prepare.participants
    spans = participants.packed
    return (
        PREPARE_HEADER.pack(prepare.issued_ms, participants.first, participants.count, len(spans))
        + spans
        + prepare.packed_body
    )


def unpack_prepare(value: bytes) -> Prepare:  # Hot path: runs for each part.
    """Raises MalformedFrame."""
    if len(value) < PREPARE_HEADER.size:
        raise MalformedFrame("a part without its header")
    issued_ms, first, count, size = PREPARE_HEADER.unpack_from(value)
    end = PREPARE_HEADER.size + size
    if not 0 < count <= MAX_PARTS or first >> 63 or end > len(value):
        raise MalformedFrame(f"a transaction cannot have {count} parts from number {first} on")
    packed = value[PREPARE_HEADER.size : end]
    lengths_bytes = 8 * count  # The list begins with two lengths for each participant.
    if size < lengths_bytes or sum(array("I", packed[:lengths_bytes])) != size - lengths_bytes:
        raise MalformedFrame("the lengths in a transaction do not add up")
    return Prepare(issued_ms, ParticipantList(first, (), packed, count), value[end:])


def packed_body_of(kind: int, value: bytes) -> bytes:
    """Return the packed body of an operation whose kind is in `KINDS_WITH_BODY`. Raises MalformedFrame."""
    if kind == COMPARE:
        return unpack_comparison(value)[1]
    if kind not in PREPARES:
        return value
    if len(value) < PREPARE_HEADER.size:
        raise MalformedFrame("a part without its header")
    # The participant list is skipped unchecked, because a server does not need it before the part is in the
    # log.
    return value[PREPARE_HEADER.size + PREPARE_HEADER.unpack_from(value)[3] :]


def largest_value(kind: int, value: bytes) -> int:
    """Return the size of the largest value that an operation's body writes. Raises MalformedFrame."""
    writes = unpack(packed_body_of(kind, value)).writes
    return max((len(without_ttl(write, argument)[1]) for write, _, argument in writes), default=0)


def keys_in_body(kind: int, value: bytes) -> list[bytes]:
    """Return the keys in an operation's body. A malformed body yields none, and is rejected when applied."""
    try:
        return unpack(packed_body_of(kind, value)).keys
    except MalformedFrame:
        return []


def pack_resolve(action: ResolveAction, issued_ms: int) -> bytes:
    return RESOLVE_REQUEST.pack(action, issued_ms)


def unpack_resolve(value: bytes) -> tuple[ResolveAction, int]:
    """Return (resolve action, issued_ms). Raises MalformedFrame."""
    if len(value) != RESOLVE_REQUEST.size:
        raise MalformedFrame("a decision has a wrong length")
    action, issued_ms = RESOLVE_REQUEST.unpack(value)
    if not ResolveAction.COMMIT <= action <= ResolveAction.FORGET:
        raise MalformedFrame(f"a decision has the unknown kind {action}")
    return ResolveAction(action), issued_ms


def unpack_participant_reply(value: bytes) -> tuple[ParticipantStatus, bytes]:
    """Return (participant status, details). Raises MalformedFrame."""
    if not value or not ParticipantStatus.YES <= value[0] <= ParticipantStatus.SETTLED:
        raise MalformedFrame("the bytes are not a participant's reply")
    return ParticipantStatus(value[0]), value[1:]


def pack_absent_keys(keys: Sequence[bytes]) -> bytes:
    """The result is never empty, and those of several votes can be joined."""
    strings = pack_strings(keys)
    return ABSENT_KEYS_HEADER.pack(len(keys), len(strings)) + strings


def unpack_absent_keys(data: bytes) -> set[bytes]:
    """The keys in joined results of `pack_absent_keys`. Raises MalformedFrame."""
    keys: set[bytes] = set()
    while data:
        count, size = unpack_fields(ABSENT_KEYS_HEADER, data, "a vote without its header", has_tail=True)
        end = ABSENT_KEYS_HEADER.size + size
        keys.update(unpack_strings(data, count, ABSENT_KEYS_HEADER.size, min(end, len(data))))
        data = data[end:]
    return keys


def unresolved_start(resolved_up_to: bytes, end: bytes) -> bytes | None:
    """Return where the unresolved remainder of a range that ends at `end` begins, or None if there is none."""
    return None if not resolved_up_to or (end and resolved_up_to >= end) else resolved_up_to


def pack_strings(strings: Sequence[bytes]) -> bytes:
    """Pack byte strings as a column of u32 lengths followed by their bytes."""
    return array("I", map(len, strings)).tobytes() + b"".join(strings)


def only_queries_status(frame: bytes) -> bool:
    """Whether a write frame only queries participants' statuses. `check_frame` must have accepted the frame."""
    return all(
        section.kinds == bytes([SETTLE]) * len(section.kinds)
        and all(
            value[:1] in (bytes([ResolveAction.QUERY_OR_ABORT]), bytes([ResolveAction.QUERY_UNDECIDED]))
            for value in section.values
        )
        for section in unpack_sections(frame)
    )


# ---- Read validation
#
# A comparison is a read that checks whether a transaction's read set is still valid (`frames.COMPARE`).
#
#     request   a log position, the expectations (a `Body` without writes)
#     reply     AS_EXPECTED       the log position of the comparison; the indexes (u16) of the expectations
#                                 that this group does not serve, counting keys first, then ranges
#               NOT_AS_EXPECTED   the key that is not as expected
#               RETRY_COMPARISON  the group cannot decide now
#
# A log position is the group's incarnation and an index in its log. It includes the incarnation because the
# keys may have moved to another group by the next request. With any position but `NO_LOG_POSITION`, the group
# checks whether the keys were written after it. That lets a clerk verify that the keys of several groups had
# their values at one instant: it queries all groups, then queries all of them again, and the instant lies
# between the two rounds.

LOG_POSITION = struct.Struct("<QQ")
LogPosition = tuple[int, int]
NO_LOG_POSITION: LogPosition = (0, 0)
AS_EXPECTED, NOT_AS_EXPECTED, RETRY_COMPARISON = range(3)


def pack_comparison(since: LogPosition, packed: bytes) -> bytes:
    return LOG_POSITION.pack(*since) + packed


def unpack_comparison(value: bytes) -> tuple[LogPosition, bytes]:
    """Return (log position, packed expectations). Raises MalformedFrame."""
    incarnation, index = unpack_fields(LOG_POSITION, value, "a comparison without its point", has_tail=True)
    return (incarnation, index), value[LOG_POSITION.size :]


def pack_as_expected(position: LogPosition, not_served: list[int]) -> bytes:
    return bytes([AS_EXPECTED]) + LOG_POSITION.pack(*position) + array("H", not_served).tobytes()


def unpack_as_expected(reply: bytes) -> tuple[LogPosition, list[int]]:
    """Return (log position, indexes of the expectations that are not served there). Raises MalformedFrame."""
    indexes_at = 1 + LOG_POSITION.size  # The indexes follow the tag and the position, and have 2 bytes each.
    if len(reply) < indexes_at or (len(reply) - indexes_at) % 2:
        raise MalformedFrame("the reply to a comparison has the wrong length")
    incarnation, index = LOG_POSITION.unpack_from(reply, 1)
    return (incarnation, index), array("H", reply[indexes_at:]).tolist()
