"""Executes the operations of a read frame against the applied state, for as long as its budget lasts.

Nothing here waits, so the state cannot change during one call. `reader.py` decides when the calls are made.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace

from shardkv.server.reads.budget import Budget
from shardkv.server.reads.pages import read_page, wire_entries
from shardkv.server.reads.validation import LogAfter, validate_reads
from shardkv.state import layout
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import ShardDescriptor
from shardkv.state.txn.lock_table import LockTable
from shardkv.state.values import value_in, values_in
from shardkv.wire.kv.entries import FOR_BOTH, FOR_TRANSACTION, pack_entry
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import COMPARE, GET, RANGE_BACK, TTL, MalformedFrame, Section, Status
from shardkv.wire.kv.ttl import pack_ttl
from shardkv.wire.kv.versions import needs_versions
from shardkv.wire.util.time_slice import TimeSlice

# The bounds on the keys of one multi-get. It starts with few keys, and grows while the values average at most
# `SMALL_VALUE_BYTES`.
MIN_MULTI_GET_KEYS, MAX_MULTI_GET_KEYS = 4, 32
SMALL_VALUE_BYTES = 16 << 10
_OK, _NOT_FOUND = Status.OK, Status.NOT_FOUND  # Looking up a member of an enum is slow for the hot path.


class FrameRead:
    """The progress of one read frame. Its sections are executed in order, and so are their operations."""

    __slots__ = ("budget", "is_stale", "multi_get_keys", "replies", "statuses", "unread", "values")

    def __init__(self, sections: Iterable[Section], is_stale: bool) -> None:
        self.is_stale = is_stale  # A stale read ignores the locks of transactions.
        self.budget = Budget()
        self.multi_get_keys = MIN_MULTI_GET_KEYS  # The number of keys in the next multi-get.
        self.replies: list[bytes] = []  # The packed reply of each finished section.
        self.unread = deque(sections)  # The other sections. The first of them is the current one.
        # The results of the current section so far. So `len(statuses)` is the position of its next operation.
        self.statuses = bytearray()
        self.values: list[bytes] = []  # It lacks the operations of `reject_rest_of_section`.

    def reject_rest_of_section(self, status: Status) -> None:
        """Give this status, and no value, to the current section's remaining operations."""
        remaining = len(self.unread[0].keys) - len(self.statuses)
        self.statuses += bytes([status]) * remaining

    def finish_section(self, reply: bytes) -> None:
        self.replies.append(reply)
        self.unread.popleft()
        self.statuses = bytearray()
        self.values = []


class ReadOperations:
    """The read operations of one replica. The arguments are those of `Reader`."""

    def __init__(
        self,
        machine: ShardMachine,
        now_ms: Callable[[], int],
        log_after: LogAfter,
        upgrade_is_imminent: Callable[[], bool],
    ) -> None:
        self._machine = machine
        self._now_ms = now_ms
        self._log_after = log_after
        self._upgrade_is_imminent = upgrade_is_imminent
        self._iteration_time: TimeSlice | None = None  # See `_shared_time`.

    def execute(self, read: FrameRead, descriptor: ShardDescriptor) -> None:  # Hot path: runs per section.
        """Continue the current section, until it has all results, or the slice or the reply is spent.

        The caller has checked that the shard is served. Raises TooManyTombstones.
        """
        section, budget, statuses = read.unread[0], read.budget, read.statuses
        count = len(section.keys)
        lock_table = None if read.is_stale else self._machine.participants.lock_table(descriptor.shard)
        can_multi_get = (
            section.kinds.count(GET) == count
            and descriptor.contains_all(section.keys)
            and (lock_table is None or lock_table.allows_read(section.keys))
        )
        while len(statuses) < count and not budget.slice_is_spent and not budget.is_spent:
            at = len(statuses)
            if can_multi_get:
                self._multi_get(read, section.keys[at : at + read.multi_get_keys])
                continue
            kind, key, argument = section.kinds[at], section.keys[at], section.values[at]
            if kind == COMPARE:  # It has many keys, and checks their locks itself.
                status, value, validated_bytes = self._compare(descriptor, key, argument, budget)
                _add_result(read, status, value, validated_bytes)
                continue
            unlocked = descriptor if lock_table is None else _unlocked_range(descriptor, lock_table, kind, key)
            if unlocked is None:
                status, value = Status.LOCKED, b""
            else:
                status, value = self._read_one(unlocked, kind, key, argument, budget)
            _add_result(read, status, value)

    def _multi_get(self, read: FrameRead, keys: list[bytes]) -> None:  # Hot path: runs per multi-get.
        """Execute several gets with one call of the engine."""
        machine = self._machine
        stored = machine.engine.multi_get([b"d" + key for key in keys])  # This inlines `layout.data_key`.
        found = values_in(stored, machine.has_versions)
        nonempty = list(filter(None, found))
        size = sum(map(len, nonempty))

        # After small values, the next multi-get takes more keys. Otherwise it takes few, to bound memory.
        if size <= SMALL_VALUE_BYTES * len(found):
            read.multi_get_keys = min(4 * read.multi_get_keys, MAX_MULTI_GET_KEYS)
        else:
            read.multi_get_keys = MIN_MULTI_GET_KEYS

        if size > read.budget.reply_bytes:  # The reply takes as many of the values as fit.
            for value in found:
                if not _add_result(read, _NOT_FOUND if value is None else _OK, value or b""):
                    break
            return
        if len(nonempty) == len(found):  # The common case needs no Python loop.
            read.statuses += bytes([_OK]) * len(found)
            read.values += nonempty
        else:
            read.statuses += bytes([_NOT_FOUND if value is None else _OK for value in found])
            read.values += [value or b"" for value in found]
        read.budget.spend(size, len(found))

    def _read_one(
        self, descriptor: ShardDescriptor, kind: int, key: bytes, argument: bytes, budget: Budget
    ) -> tuple[int, bytes]:
        """Execute a get, a TTL read or a page of a scan, and return its status and its result."""
        # The key of a reverse scan is the exclusive end of its range.
        is_in_shard = descriptor.ends_in(key) if kind == RANGE_BACK else descriptor.contains(key)
        if not is_in_shard:
            return Status.WRONG_SHARD, b""
        if kind == GET:
            machine = self._machine
            value = value_in(machine.engine.get(layout.data_key(key)), machine.has_versions)
            return (Status.NOT_FOUND, b"") if value is None else (Status.OK, value)
        if kind == TTL:
            return self._read_ttl(descriptor, key, argument)
        return self._read_page(descriptor, kind, key, argument, budget)

    def _read_ttl(self, descriptor: ShardDescriptor, key: bytes, argument: bytes) -> tuple[int, bytes]:
        """Read a key's TTL. With an argument, read its whole entry (`wire/kv/entries.py`)."""
        machine = self._machine
        wants_stamp = argument in (FOR_TRANSACTION, FOR_BOTH)
        if wants_stamp and machine.level < Feature.EXACT_DEADLINES.level and self._upgrade_is_imminent():
            return Status.NOT_YET, b""
        stored = machine.engine.get(layout.data_key(key))
        if stored is None:
            return Status.NOT_FOUND, b""
        if argument:
            (entry,) = wire_entries(machine, descriptor, [(key, stored)])
            stamp = machine.expiry.deadline_version(key) if wants_stamp else None
            version = None if argument == FOR_TRANSACTION else entry.version
            return Status.OK, pack_entry(entry._replace(stamp=stamp, version=version))
        remaining_ms = machine.expiry.ttl_ms(key)
        return Status.OK, b"" if remaining_ms is None else pack_ttl(remaining_ms)

    def _read_page(
        self, descriptor: ShardDescriptor, kind: int, key: bytes, argument: bytes, budget: Budget
    ) -> tuple[int, bytes]:
        # A page has a time limit of its own, because counting keys is slow if their values are large.
        page_time = TimeSlice(self._now_ms)
        shared_time = self._shared_time()
        try:
            page, scanned_pairs = read_page(
                self._machine, descriptor, kind, key, argument, budget.reply_bytes, page_time
            )
        except MalformedFrame:
            return Status.BAD_OPERATION, b""
        if shared_time.has_elapsed():
            budget.spend_rest_of_slice()
        else:
            budget.spend_pairs(scanned_pairs)
        return Status.OK, page

    def _compare(
        self, descriptor: ShardDescriptor, key: bytes, argument: bytes, budget: Budget
    ) -> tuple[int, bytes, int]:
        """Validate a transaction's reads. Returns the status, the result, and the bytes that were read."""
        machine = self._machine
        if not descriptor.contains(key):
            return Status.WRONG_SHARD, b"", 0
        if not machine.has_versions and needs_versions(COMPARE, argument):
            is_new_group = not machine.level and self._upgrade_is_imminent()
            status = Status.NOT_YET if is_new_group else Status.NO_VERSIONS
            return status, b"", 0
        shared_time = self._shared_time()
        try:
            validation = validate_reads(machine, argument, self._log_after)
        except MalformedFrame:
            return Status.BAD_OPERATION, b"", 0
        if shared_time.has_elapsed():
            budget.spend_rest_of_slice()
        else:
            budget.spend_pairs(0)  # This checks the time of a prefetched slice.
        return validation

    def _shared_time(self) -> TimeSlice:
        """The time for the pages and validations of all frames in this iteration of the event loop.

        Each of them may have to seek on disk, so even many short ones could block the loop for long.
        """
        if self._iteration_time is None:
            self._iteration_time = TimeSlice(self._now_ms)
            asyncio.get_running_loop().call_soon(self._on_next_iteration)
        return self._iteration_time

    def _on_next_iteration(self) -> None:
        self._iteration_time = None


def _add_result(read: FrameRead, status: int, value: bytes, other_read_bytes: int = 0) -> bool:  # Hot path.
    """Add an operation's result and charge it. If it does not fit, end the reply instead, and return False."""
    budget = read.budget
    if not budget.fits(len(value)):
        budget.end_reply()
        return False
    read.statuses.append(status)
    read.values.append(value)
    budget.spend(len(value) + other_read_bytes, 1)
    return True


def _unlocked_range(
    descriptor: ShardDescriptor, lock_table: LockTable, kind: int, key: bytes
) -> ShardDescriptor | None:
    """The descriptor, narrowed to the unlocked range in which a read that starts at `key` may work. None if a
    transaction has a write lock on `key`.
    """
    if kind in (GET, TTL):
        return descriptor if lock_table.allows_read([key]) else None
    if kind == RANGE_BACK:  # A reverse scan reads from its end downwards.
        locked_key = lock_table.last_exclusive(descriptor.start, key)
        if locked_key is None:
            return descriptor
        above = locked_key + b"\0"
        return replace(descriptor, start=above) if above != key else None
    locked_key = lock_table.first_exclusive(key, descriptor.end)
    if locked_key is None:
        return descriptor
    return replace(descriptor, end=locked_key) if locked_key > key else None
