"""Starvation avoidance by key reservations: keeps a loop of cross-group transactions from starving reads and
single-group writes.

In such a loop, a clerk sends the commit of one transaction and the prepare of the next in one frame, so their
keys are never unlocked between two log entries. A blocked operation is rejected with `LOCKED` at once, so that
it does not delay the other operations of its frame, and its clerk retries. When it is rejected a second time,
the leader *reserves* its keys: new prepares that conflict with it are aborted until a retry is served or the
reservation expires. Neither prepares nor decisions ever wait.

One rejection reserves nothing. Otherwise distant readers could themselves starve a transaction: each attempt
would lock its keys in one group just long enough to cause the reservation that aborts the next attempt.

Reservations are not replicated, and only affect liveness. The leader aborts a prepare by logging a
query-or-abort (`ResolveAction.QUERY_OR_ABORT`) in its place. That returns the participant's vote if it has
voted before, and otherwise aborts it for good. Every release applies this action in the same way, so it needs
no new feature level. A follower reports its blocked reads to the leader.

Transactions that contend with each other get grants instead, in the order of their tickets (`wait_queue.py`).
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Collection
from dataclasses import dataclass
from itertools import chain
from math import inf
from typing import NamedTuple, Protocol

from shardkv.state.txn.lock_table import LockTable, Range
from shardkv.wire.kv import frames
from shardkv.wire.kv.frames import (
    RANGE_BACK,
    READ,
    SETTLE,
    FrameHeader,
    MalformedFrame,
    Section,
    SectionStatus,
    Status,
)
from shardkv.wire.kv.transactions import (
    KINDS_WITH_BODY,
    PREPARES,
    TWO_PHASE_KINDS,
    Body,
    ParticipantStatus,
    ResolveAction,
    pack_resolve,
    packed_body_of,
    unpack,
    unpack_prepare,
)

MAX_RETRY_SECONDS = 2.0  # An operation that is not retried within this time is forgotten.
MIN_RESERVATION_SECONDS = 0.1  # A reservation outlasts a clerk's longest backoff for a reachable group.
MAX_WAITERS = 4096  # Beyond this limit or the next, blocked operations only retry.
MAX_RESERVED_BYTES = 8 << 20
# The approximate memory cost of a reserved key beyond its bytes.
KEY_OVERHEAD_BYTES = 100

ABORTED = bytes([ParticipantStatus.ABORTED])
VOTE_LOCKED = bytes([ParticipantStatus.NO, Status.LOCKED])

OperationId = tuple[bytes, int, int]  # The session, the kind of the operation, and a hash of its keys.
Position = tuple[int, int]  # The index of a section in a frame, and of an operation in the section.


class Footprint(NamedTuple):
    """The keys and ranges that an operation needs, in the order of the arguments of `LockTable.add`."""

    writes: list[bytes]
    reads: list[bytes]
    ranges: list[Range]

    @classmethod
    def of(cls, body: Body) -> Footprint:
        ranges = [(start, end) for start, end, _ in body.ranges]
        return cls([key for _, key, _ in body.writes], [key for key, _ in body.expected], ranges)

    @property
    def size(self) -> int:
        return sum(len(key) + KEY_OVERHEAD_BYTES for key in chain(self.writes, self.reads, *self.ranges))


def footprint(frame_kind: int, kind: int, key: bytes, value: bytes) -> Footprint:
    """The keys that an operation needs. A range operation is only blocked at its first key, so that is all it
    needs. Raises MalformedFrame.
    """
    if kind in KINDS_WITH_BODY:
        return Footprint.of(unpack(packed_body_of(kind, value)))
    if kind == RANGE_BACK:  # Its key is the exclusive end of the range: the locked key plus a zero byte.
        return Footprint([], [key[:-1]], [])
    if frame_kind == READ:
        return Footprint([], [key], [])
    return Footprint([key], [], [])


class Guard(Protocol):
    """What protects a transaction during its grant (`wait_queue.py`)."""

    def stops(self, prepared: Body) -> bool: ...


@dataclass(slots=True)
class BlockedOperation:
    """A blocked operation, and its reservation if it has one."""

    rejected_at: float
    reserved: Footprint | None = None
    reserved_until: float = 0.0


class Reservations:
    """The operations that transactions have recently blocked at one replica, and their reservations."""

    def __init__(self, report: Callable[[bytes], None]) -> None:
        """`report` sends a payload for `on_report` to the leader, unless this replica is the leader."""
        self._report = report
        self._now = asyncio.get_running_loop().time
        # The least recently rejected one is first.
        self._blocked = OrderedDict[OperationId, BlockedOperation]()
        self._reserved = LockTable()  # The keys of all reservations.
        self.guards: Collection[Guard] = ()  # `WaitQueue` sets this and `on_release`.
        self.on_release: Callable[[], None] = lambda: None  # It is called when a reservation has ended.
        self._reserved_bytes = 0
        self._next_expiry = inf  # No reservation expires before this time.

    def __len__(self) -> int:
        return len(self._blocked)

    # ---- Blocked operations

    def observe(self, frame: bytes, header: FrameHeader, reply: bytes) -> None:
        """Record a frame's blocked operations, and release the reservations of those that were served."""
        self.expire()
        statuses = list(frames.reply_statuses(reply))
        if not self._blocked and not any(Status.LOCKED in each for each in statuses):
            return
        # The values are the reads that a follower reports to the leader, each as a packed section, or b"".
        blocked: dict[OperationId, bytes] = {}
        served: dict[OperationId, bytes] = {}
        for section, results in zip(frames.unpack_sections(frame), statuses, strict=True):
            if section.kinds[0] in TWO_PHASE_KINDS or not results:
                continue
            for kind, key, value, status in zip(
                section.kinds, section.keys, section.values, results, strict=True
            ):
                operation_id = _operation_id(section.session, kind, key, value)
                if status == Status.LOCKED:
                    # Several operations of one frame may share an ID, and count as one rejection.
                    if operation_id not in blocked:
                        is_retry = operation_id in self._blocked
                        self._block(operation_id, is_retry, header.kind, key, value)
                        is_reported = is_retry and header.kind == READ
                        blocked[operation_id] = _pack_read(section, kind, key, value) if is_reported else b""
                elif (
                    status != Status.NOT_ANSWERED
                    and operation_id in self._blocked
                    and operation_id not in blocked
                ):
                    had_reservation = self._forget(operation_id)
                    if had_reservation and header.kind == READ:
                        served[operation_id] = _pack_read(section, kind, key, value)
        for is_blocked, reads in ((False, served), (True, blocked)):
            sections = list(filter(None, reads.values()))
            if sections:
                report = frames.pack_frame(READ, 0, 0, sections[: frames.MAX_SECTIONS], 0, header.version)
                self._report(bytes([is_blocked]) + report)

    def on_report(self, payload: bytes, limits: frames.Limits) -> None:
        """Handle a follower's report. Raises MalformedFrame.

        The payload is 1 if the reads are blocked or 0 if they were served, followed by a frame with the reads.
        """
        frame = payload[1:]
        frames.check_frame(frame, READ, limits)
        self.expire()
        for section in frames.unpack_sections(frame):
            for kind, key, value in zip(section.kinds, section.keys, section.values, strict=True):
                operation_id = _operation_id(section.session, kind, key, value)
                if payload[0]:
                    self._block(operation_id, True, READ, key, value)
                elif operation_id in self._blocked:
                    self._forget(operation_id)

    def _block(
        self, operation_id: OperationId, is_retry: bool, frame_kind: int, key: bytes, value: bytes
    ) -> None:
        """Record a rejection. From the second one on, reserve the keys or extend their reservation."""
        now = self._now()
        operation = self._blocked.get(operation_id)
        if operation is None:
            if len(self._blocked) >= MAX_WAITERS:
                return
            operation = self._blocked[operation_id] = BlockedOperation(now)
        retry_interval = now - operation.rejected_at
        operation.rejected_at = now
        self._blocked.move_to_end(operation_id)
        if not is_retry:
            return
        if operation.reserved is None and self._reserved_bytes < MAX_RESERVED_BYTES:
            _, kind, _ = operation_id
            operation.reserved = footprint(frame_kind, kind, key, value)
            self._reserved.add(*operation.reserved)
            self._reserved_bytes += operation.reserved.size
        # The reservation outlasts the next retry, however far away the client is, but not by much: the client
        # may have given up.
        operation.reserved_until = now + MIN_RESERVATION_SECONDS + 2 * retry_interval
        self._next_expiry = min(self._next_expiry, operation.reserved_until)

    def _forget(self, operation_id: OperationId) -> bool:
        """Returns whether the operation had a reservation."""
        return self._release(self._blocked.pop(operation_id))

    def _release(self, operation: BlockedOperation) -> bool:
        reserved, operation.reserved = operation.reserved, None
        if reserved is not None:
            self._reserved.remove(*reserved)
            self._reserved_bytes -= reserved.size
            self.on_release()
        return reserved is not None

    def allows(self, needs: Footprint) -> bool:
        """Whether no blocked operation has reserved a conflicting key."""
        return self._reserved.allows(*needs)

    def expire(self) -> None:
        now = self._now()
        while self._blocked:
            operation_id, oldest = next(iter(self._blocked.items()))
            if now - oldest.rejected_at < MAX_RETRY_SECONDS:
                break
            self._forget(operation_id)
        if now >= self._next_expiry:
            self._next_expiry = inf
            for operation in self._blocked.values():
                if operation.reserved_until <= now:
                    self._release(operation)
                else:
                    self._next_expiry = min(self._next_expiry, operation.reserved_until)

    # ---- Prepares

    def abort_conflicts(self, frame: bytes, header: FrameHeader) -> tuple[bytes, list[Position]]:
        """Replace prepares that conflict with a reservation. Returns the frame to log and their positions."""
        self.expire()
        if header.plain or not (self._reserved or self.guards):  # A plain frame has no prepares.
            return frame, []
        sections = list(frames.unpack_sections(frame))
        aborted: list[Position] = []
        for index, section in enumerate(sections):
            # A session that has acknowledged nothing is not looping yet. This exempts gRPC transactions with a
            # caller's number, each of which has its own session: an abort would be final for them.
            if section.kinds[0] not in TWO_PHASE_KINDS or section.acked_below <= 1:
                continue
            kinds = bytearray(section.kinds)
            for at, (kind, value) in enumerate(zip(section.kinds, section.values, strict=True)):
                abort = self._abort_for(kind, value) if kind in PREPARES else None
                if abort is not None:
                    kinds[at] = SETTLE
                    section.values[at] = abort
                    aborted.append((index, at))
            section.kinds = bytes(kinds)
        if not aborted:
            return frame, []
        return frames.with_sections(frame, sections), aborted

    def _abort_for(self, kind: int, prepare: bytes) -> bytes | None:
        """The query-or-abort that replaces a prepare, or None if the prepare may vote."""
        try:
            body = unpack(packed_body_of(kind, prepare))
            if self.allows(Footprint.of(body)) and not any(guard.stops(body) for guard in self.guards):
                return None
            return pack_resolve(ResolveAction.QUERY_OR_ABORT, unpack_prepare(prepare).issued_ms)
        except MalformedFrame:
            return None  # The state machine rejects it.


def as_votes(reply: bytes, aborted: list[Position]) -> bytes:
    """Report aborted prepares as having found their keys locked, so that clerks back off and retry."""
    clock_ms, sections = frames.unpack_reply(reply)
    for index, at in aborted:
        section = sections[index]
        if section.statuses and section.statuses[at] == Status.OK and section.values[at] == ABORTED:
            section.values[at] = VOTE_LOCKED
    packed = [
        frames.pack_results(section.statuses, section.values)
        if section.status is SectionStatus.OK
        else frames.pack_section_rejection(section.status, section.gid, section.addresses)
        for section in sections
    ]
    return frames.pack_reply(clock_ms, packed)


def _operation_id(session: bytes, kind: int, key: bytes, value: bytes) -> OperationId:
    """Identifies an operation across its retries. Reads of gRPC callers share a session."""
    return session, kind, hash(value if kind in KINDS_WITH_BODY else key)


def _pack_read(section: Section, kind: int, key: bytes, value: bytes) -> bytes:
    return frames.pack_section(section.shard, section.session, 0, bytes([kind]), (), [key], [value])
