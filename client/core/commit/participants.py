"""The coordinator's view of two-phase commit's participants: how a body is split, and what the votes decide.

Each part is one operation on one shard, or on several shards of one group. A shard with many of the
transaction's keys gets several parts.

A transaction is committed if and only if all its parts voted yes. A part that has not replied may have voted
yes, or may still do so. So the decision follows only from reported statuses, never from a timeout.

This module does no I/O.
"""

from bisect import bisect_right
from collections import OrderedDict, defaultdict, deque
from collections.abc import Sequence
from enum import Enum
from itertools import batched, chain
from typing import Any

from shardkv.client.core.commit.part_sizes import PART_FILL_BYTES, ValueSizes, kept_bytes
from shardkv.client.core.operations import Session
from shardkv.client.errors import TransactionTooLarge
from shardkv.shardctrler.shard_map import inside, quote_key
from shardkv.wire.kv.frames import FIRST_KEY
from shardkv.wire.kv.transactions import (
    FINAL_STATUSES,
    MAX_PART_DELETES,
    MAX_PART_KEYS,
    Body,
    ParticipantList,
    ParticipantStatus,
    Span,
    pack_write_results,
    unpack,
    unpack_write_results,
)

# A share of a body: its expectations, its ranges and its writes, with the items of `Body`.
Share = tuple[list[Any], list[Any], list[Any]]


def split_to_fit(body: Body, max_bytes: int, value_sizes: ValueSizes | None = None) -> list[Body]:
    """Split a body in key order, so that each piece fits into one operation. Raises TransactionTooLarge.

    `max_bytes` is the size limit of an operation. Half of it is reserved for the participant list.
    With `value_sizes`, a piece also has room for the stored values that it expires or appends to.
    """
    if not value_sizes and body.fits(max_bytes // 2):
        return [body]
    if body.needs_votes:
        return _split_deletes(body, max_bytes // 2)
    pieces, pending, count, size, held = list[Body](), list[Body](), 0, 0, 0
    for unit in _indivisible_units(body):
        if unit.count > MAX_PART_KEYS and not unit.ranges:
            raise TransactionTooLarge(
                f"the transaction has {unit.count} expectations and writes for the key "
                f"{quote_key(unit.primary_key)}: it may have at most {MAX_PART_KEYS} for one key"
            )
        if unit.count > MAX_PART_KEYS:
            raise TransactionTooLarge(
                f"the transaction has read a range with the key {quote_key(unit.primary_key)}, and has "
                f"{unit.count - 1} expectations and writes in this range: it may have at most "
                f"{MAX_PART_KEYS - 1}"
            )
        unit_held = unit.size + kept_bytes(unit, value_sizes) if value_sizes else 0
        is_full = count + unit.count > MAX_PART_KEYS or size + unit.size > max_bytes // 2
        if pending and (is_full or held + unit_held > PART_FILL_BYTES):
            pieces.append(merge_bodies(pending))
            pending, count, size, held = [], 0, 0, 0
        pending.append(unit)
        count, size, held = count + unit.count, size + unit.size, held + unit_held
    return [*pieces, merge_bodies(pending)]


def _split_deletes(body: Body, max_bytes: int) -> list[Body]:
    """Split counted deletes. Their keys are distinct, so this needs no units, which would cost far more."""
    writes = sorted(body.writes)
    longest = Body(writes=(max(writes, key=lambda write: len(write[1])),))
    count = max(1, min(MAX_PART_DELETES, max_bytes // longest.size))
    return [Body(writes=piece) for piece in batched(writes, count, strict=False)]


def span_of(piece: Body) -> tuple[bytes, bytes]:
    """Return the smallest range that contains all keys and ranges of a piece. An empty end is unbounded."""
    keys = piece.keys
    ends = [end for _, end, _ in piece.ranges] + [key + b"\0" for key in keys[-1:]]
    first = min(keys[:1] + [start or FIRST_KEY for start, _, _ in piece.ranges])
    return first, b"" if b"" in ends else max(ends)


def _indivisible_units(body: Body) -> list[Body]:
    """Return the units of a body that must not be split across parts, in key order.

    A unit is everything about one key, or a range together with all keys in it. A shard would treat another
    part that writes there as a conflicting transaction.
    """
    merged_ranges: list[tuple[bytes, bytes]] = []
    for start, end, _ in sorted(body.ranges):
        if merged_ranges and (not merged_ranges[-1][1] or start < merged_ranges[-1][1]):
            previous = merged_ranges.pop()
            start, end = previous[0], b"" if b"" in (end, previous[1]) else max(end, previous[1])
        merged_ranges.append((start, end))
    starts = [start for start, _ in merged_ranges]

    def unit_start(key: bytes) -> bytes:
        index = bisect_right(starts, key) - 1
        return starts[index] if index >= 0 and inside(key, *merged_ranges[index]) else key

    units = defaultdict[bytes, Share](lambda: ([], [], []))
    for expectation in body.expected:
        units[unit_start(expectation[0])][0].append(expectation)
    for expected_range in body.ranges:
        units[unit_start(expected_range[0])][1].append(expected_range)
    for write in body.writes:
        units[unit_start(write[1])][2].append(write)
    return [
        Body(tuple(expected), tuple(ranges), tuple(writes))
        for _, (expected, ranges, writes) in sorted(units.items())
    ]


def merge_bodies(bodies: Sequence[Body]) -> Body:
    """Concatenate several bodies into one."""
    return Body(
        tuple(chain.from_iterable(body.expected for body in bodies)),
        tuple(chain.from_iterable(body.ranges for body in bodies)),
        tuple(chain.from_iterable(body.writes for body in bodies)),
    )


class Decision(Enum):
    """The outcome of an attempt."""

    COMMIT = "commit"
    ABORT = "abort"
    FORGOTTEN = "forgotten"  # The servers no longer have the transaction's status.


class PartSession(Session):
    """The session that numbers a clerk's parts.

    The servers may forget a number once all shards have the decision of its transaction.
    """

    __slots__ = ("_open",)
    is_ordered = False

    def __init__(self, session: bytes) -> None:
        self.id = session
        self.next_seq = self.acked_below = 1
        # The start time of each open transaction, by its first number, oldest first. A plain dict would have to
        # skip its deleted items to find the first one.
        self._open = OrderedDict[int, float]()

    def allocate(self, parts: int, now: float) -> int:
        """Allocate consecutive sequence numbers, one per part, and return the first."""
        first, self.next_seq = self.next_seq, self.next_seq + parts
        self._open[first] = now
        return first

    def finish(self, seqs: Sequence[int]) -> None:
        """Do nothing, because the reply to a part does not mean that its transaction is decided."""

    def acknowledge(self, first: int) -> None:
        """Acknowledge the transaction whose first number is `first`, because all shards have its decision."""
        self._open.pop(first, None)
        self.acked_below = next(iter(self._open), self.next_seq)

    @property
    def unacked_count(self) -> int:
        """The count of sequence numbers from the oldest open one to the next unused one."""
        return self.next_seq - self.acked_below

    def oldest_age(self, now: float) -> float:
        """Return the age of the oldest open transaction, in seconds."""
        return now - next(iter(self._open.values()), now)


class Attempt:
    """One attempt at a transaction: its participants, and the statuses that they have reported."""

    __slots__ = (
        "has_handle",
        "in_doubt",
        "is_shared",
        "issued_ms",
        "participants",
        "session",
        "spans",
        "statuses",
    )

    def __init__(
        self,
        session: PartSession,
        spans: tuple[Span, ...],
        issued_ms: int,
        now: float = 0.0,
        by_shard: tuple[tuple[Span, ...], ...] = (),
    ) -> None:
        """`issued_ms` is the latest time that any group has replied with. All the parts' messages carry it.

        If parts may span several shards, `by_shard` has each part's key ranges.
        """
        self.session, self.issued_ms = session, issued_ms
        self.participants = ParticipantList(session.allocate(len(spans), now), spans)
        # The key ranges of each part: a single one, or one per shard.
        self.spans = by_shard or tuple([(span,) for span in spans])
        self.statuses: dict[int, tuple[ParticipantStatus, bytes]] = {}
        self.has_handle = False  # Whether the caller may query the outcome later.
        self.is_shared = False  # Whether other processes may send the same parts.
        self.in_doubt = False  # Whether a reply had no durable status.

    def record_status(self, seq: int, status: ParticipantStatus, detail: bytes = b"") -> None:
        """Record a part's status. A yes vote never replaces a status that is already known."""
        if status in FINAL_STATUSES or status is ParticipantStatus.EXPIRED:
            self.statuses[seq] = status, detail
        elif status is ParticipantStatus.YES:
            self.statuses.setdefault(seq, (status, detail))
        else:
            self.in_doubt = True

    @property
    def decision(self) -> Decision | None:
        """The decision that follows from the known statuses, or None while there is none."""
        known = {status for status, _ in self.statuses.values()}
        if ParticipantStatus.NO in known or ParticipantStatus.ABORTED in known:
            return Decision.ABORT
        if ParticipantStatus.COMMITTED in known:
            return Decision.COMMIT
        if ParticipantStatus.EXPIRED in known:
            return Decision.FORGOTTEN
        return Decision.COMMIT if len(self.statuses) == self.participants.count else None

    @property
    def has_all_statuses(self) -> bool:
        return len(self.statuses) == self.participants.count

    def voted_no(self, seq: int) -> bool:
        """Return whether the part voted no or was never sent. It then locked nothing, and needs no decision."""
        return seq in self.statuses and self.statuses[seq][0] is ParticipantStatus.NO

    def vote_details(self) -> bytes:
        """Return the joined details of all yes votes, or empty bytes if one has none."""
        details = [detail for _, detail in self.statuses.values()]
        return b"".join(details) if all(details) and len(details) == self.participants.count else b""

    def first_rejection(self) -> bytes:
        """Return the status and key of the first no vote, or empty bytes if there is none."""
        return next(
            (detail for status, detail in self.statuses.values() if status is ParticipantStatus.NO), b""
        )


class VotedResults:
    """Gathers the results of one transaction's writes from its participants' votes (`Report.RESULTS`).

    All writes to one key lie in one part, and keep their order there. So the n-th result for a key belongs to
    the transaction's n-th write to that key, however the transaction was split.
    """

    def __init__(self, body: Body) -> None:
        self._body = body
        self._keys: list[list[bytes]] = []  # For each part of the current attempt, the key of each write.

    def begin(self, packed_parts: Sequence[bytes]) -> list[bool]:
        """Begin an attempt with these parts, and return whether each one has writes."""
        self._keys = [[key for _, key, _ in unpack(packed).writes] for packed in packed_parts]
        return list(map(bool, self._keys))

    def join(self, attempt: Attempt) -> bytes:
        """The packed results of a committed attempt, or empty bytes if those of a part are missing."""
        by_key = defaultdict[bytes, deque[int]](deque)
        for seq, keys in zip(attempt.participants.numbers, self._keys, strict=True):
            results = unpack_write_results(attempt.statuses[seq][1]) if seq in attempt.statuses else []
            if len(results) != len(keys):
                return b""
            for key, result in zip(keys, results, strict=True):
                by_key[key].append(result)
        return pack_write_results([by_key[key].popleft() for _, key, _ in self._body.writes])
