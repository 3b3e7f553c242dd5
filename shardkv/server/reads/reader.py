"""Executes read frames against applied state, with cooperative time slicing. The caller makes
sure that the state is recent enough.

A reply is limited in bytes and in pairs. Operations that do not fit get the status `NOT_ANSWERED`, and the
clerk sends them again at once. The first operation of a frame is always executed, so that each attempt makes
progress.

A long frame is executed in slices, and other tasks run in between. A page of a scan also ends after a few
milliseconds, because counting keys is slow if their values are large. Each get and each page reads the state at
one instant between the request and its reply. The shard may migrate away between two slices, so each slice
checks the ownership again. Clerks know which frames need only one slice (`client/transport/replies.py`).

Long frames run one at a time, so that a short read waits for one slice, and not for a slice of every long
frame. They wait in a fair queue by user, so that one user with many long frames does not delay the others. As
load shedding, a frame that would finish after its callers' deadline is rejected; otherwise an overloaded
replica would only produce replies that arrive too late.

While the disk is slow, a frame waits before each slice until its keys are cached (`storage/prefetch.py`). It
never waits within a slice, so a slice still reads at one instant. A small cache may drop the first keys while
the last are loading, so a slice also ends after a time, and the frame's next slices are then shorter.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, replace
from math import inf

from shardkv.raft.errors import Busy
from shardkv.server.reads.pages import read_page, wire_entries
from shardkv.server.reads.validation import LogAfter, validate_reads
from shardkv.state import layout
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import ShardDescriptor
from shardkv.state.read_sets import items_of_section, sample_of_reads
from shardkv.state.txn.lock_table import LockTable
from shardkv.state.values import value_in, values_in
from shardkv.storage.prefetch import TRIAL_KEYS
from shardkv.storage.tombstones import TooManyTombstones
from shardkv.wire.calls import busy_text
from shardkv.wire.kv import frames
from shardkv.wire.kv.entries import FOR_BOTH, FOR_TRANSACTION, pack_entry
from shardkv.wire.kv.features import Feature
from shardkv.wire.kv.frames import (
    COMPARE,
    GET,
    RANGE_BACK,
    SLICE_BYTES,
    SLICE_PAIRS,
    TTL,
    MalformedFrame,
    Section,
    Status,
)
from shardkv.wire.kv.small_frames import pack_single_result
from shardkv.wire.kv.ttl import pack_ttl
from shardkv.wire.kv.versions import needs_versions
from shardkv.wire.rpc.fairness import OWNER, FairLock
from shardkv.wire.util.time_slice import TimeSlice

# The limits of the reply to one frame. Both single values and the pairs of pages count as pairs.
REPLY_BYTES = 4 << 20
REPLY_PAIRS = 65_536
# The bounds on the keys of one multi-get. It starts with few keys, and grows while the values average at most
# `SMALL_VALUE_BYTES`.
MIN_MULTI_GET_KEYS, MAX_MULTI_GET_KEYS = 4, 32
SMALL_VALUE_BYTES = 16 << 10
DISK_BUSY_SECONDS = 0.1  # The retry-after of a frame whose keys were not loaded by its deadline.
_OK, _NOT_FOUND = Status.OK, Status.NOT_FOUND  # Looking up a member of an enum is slow for the hot path.


@dataclass(slots=True)
class _Budget:
    """The state of one frame's execution: how much it may still return, in total and in the current slice."""

    reply_bytes: int = REPLY_BYTES
    reply_pairs: int = REPLY_PAIRS
    slice_bytes: int = SLICE_BYTES
    slice_pairs: int = SLICE_PAIRS
    max_slice_pairs: int = SLICE_PAIRS
    slice_time: TimeSlice | None = None  # Only a slice that was prefetched has one.
    multi_get_keys: int = MIN_MULTI_GET_KEYS  # The number of keys in the next multi-get.
    is_long: bool = False  # The frame has yielded once, and now holds the turn for long frames.
    is_first: bool = True  # No operation of the frame has been executed yet.
    is_slice_new: bool = True  # The keys of the current slice have not been prefetched yet.
    is_stale: bool = False  # A stale read ignores the locks of transactions.
    deadline: float = inf  # The callers' deadline, by the event loop's clock.
    started_at: float = 0.0  # When the frame started its turn, or 0 if it has not.
    range_time: Callable[[], TimeSlice] = TimeSlice  # See `Reader._range_time`.
    log_after: LogAfter = lambda index: None
    upgrade_is_imminent: Callable[[], bool] = lambda: False  # See `LevelUpgrader.will_upgrade_soon`.
    extra_read_bytes: int = 0  # Bytes that the current operation has read, but that are not in its result.

    @property
    def is_spent(self) -> bool:
        return self.reply_bytes <= 0 or self.reply_pairs <= 0

    @property
    def slice_is_spent(self) -> bool:
        return self.slice_bytes <= 0 or self.slice_pairs <= 0

    def fits(self, size: int) -> bool:
        return size <= self.reply_bytes or self.is_first

    def spend(self, size: int, pairs: int) -> None:
        self.is_first = False
        size, self.extra_read_bytes = size + self.extra_read_bytes, 0
        self.reply_bytes -= size
        self.slice_bytes -= size
        self.spend_pairs(pairs)

    def spend_pairs(self, pairs: int) -> None:
        self.reply_pairs -= pairs
        self.slice_pairs -= pairs
        if self.slice_time is not None and self.slice_time.has_elapsed():
            self.slice_pairs, self.max_slice_pairs = 0, max(MAX_MULTI_GET_KEYS, self.max_slice_pairs // 4)

    def begin_slice(self) -> None:
        self.slice_bytes, self.slice_pairs, self.is_slice_new = SLICE_BYTES, self.max_slice_pairs, True
        self.slice_time = None


class Reader:
    """Executes the read frames of one replica."""

    def __init__(
        self,
        machine: ShardMachine,
        engine_guard: Callable[[], AbstractContextManager[None]],
        now_ms: Callable[[], int] = lambda: 0,
        log_after: LogAfter = lambda index: None,
        upgrade_is_imminent: Callable[[], bool] = lambda: False,
    ) -> None:
        """`engine_guard` (`Replica.guard_read`) wraps every engine read. `now_ms` is this machine's clock."""
        self._machine, self._engine_guard, self._now_ms = machine, engine_guard, now_ms
        self._log_after, self._upgrade_is_imminent = log_after, upgrade_is_imminent
        self._long_frames = FairLock()  # Only one long frame runs at a time.
        self._last_turn_seconds = 0.0  # How long the last long frame ran.
        self._ran_full_slice = False  # Whether a full slice has run in this iteration of the event loop.
        self._ranges: TimeSlice | None = None

    async def read(self, frame: bytes, is_stale: bool = False, deadline: float = inf) -> bytes:
        """The reply to a plain read frame (see `check_frame`), including rejections. Raises Busy if it would be
        ready only after `deadline`.
        """
        budget = _Budget(
            is_stale=is_stale,
            range_time=self._range_time,
            log_after=self._log_after,
            upgrade_is_imminent=self._upgrade_is_imminent,
            deadline=deadline,
        )
        unread, replies = deque(frames.unpack_sections(frame)), list[bytes]()
        try:
            while unread:
                replies.append(await self._read_section(unread, budget))
                unread.popleft()
        finally:
            if budget.is_long:
                if budget.started_at:
                    self._last_turn_seconds = asyncio.get_running_loop().time() - budget.started_at
                self._long_frames.release()
        return frames.pack_reply(self._machine.clock_ms, replies)

    def get(self, shard: int, key: bytes) -> bytes:  # Hot path: runs per frame.
        """The reply that `read` gives to a frame with only this get. Call it inside the engine guard."""
        machine = self._machine
        descriptor = machine.ownership.descriptors.get(shard)
        if descriptor is None or not descriptor.serves:
            return frames.pack_reply(machine.clock_ms, [machine.wrong_group_reply(descriptor)])
        lock_table, value = machine.participants.lock_table(shard), None
        if descriptor.restore_lock is not None:
            status = Status.RESTORING
        elif lock_table is not None and not lock_table.allows_read([key]):
            status = Status.LOCKED
        elif not descriptor.contains(key):
            status = Status.WRONG_SHARD
        else:
            value = value_in(machine.engine.get(b"d" + key), machine.has_versions)
            status = _NOT_FOUND if value is None else _OK
        reply = pack_single_result(machine.clock.now_ms, status, value or b"")
        machine.loads[shard].count_get(key, len(reply))
        return reply

    async def _read_section(self, unread: Sequence[Section], budget: _Budget) -> bytes:
        """Execute the first of the frame's remaining sections."""
        section = unread[0]
        machine, count = self._machine, len(section.keys)
        statuses, values = bytearray(), list[bytes]()
        while True:
            if self._ran_full_slice and section.kinds.count(GET) < count:
                await self._yield(budget)  # A page may take as long as a slice.
            if budget.is_slice_new:
                budget.is_slice_new = False
                if not machine.engine.prefetcher.is_active and (count > TRIAL_KEYS or len(unread) > 1):
                    sample = sample_of_reads(unread, machine.expiry.any_ttls, len(statuses), SLICE_PAIRS)
                    machine.engine.prefetcher.sample(sample)
                if machine.engine.prefetcher.is_active and not budget.is_spent:
                    await self._prefetch(unread, len(statuses), budget)
                    budget.slice_time = TimeSlice(self._now_ms)
            descriptor = machine.ownership.descriptors.get(section.shard)
            if descriptor is None or not descriptor.serves:
                if not statuses:
                    return machine.wrong_group_reply(descriptor)
                # The shard migrated away between two slices. Reply as after a split, so the clerk reroutes.
                statuses += bytes([Status.WRONG_SHARD]) * (count - len(statuses))
            elif descriptor.restore_lock is not None:
                statuses += bytes([Status.RESTORING]) * (count - len(statuses))
            else:
                # After too many tombstones, the scan yields and then resumes where it was.
                with self._engine_guard(), suppress(TooManyTombstones):
                    _read_slice(machine, descriptor, section, budget, statuses, values, self._now_ms)
                if budget.slice_is_spent:
                    self._ran_full_slice = True
                    asyncio.get_running_loop().call_soon(self._on_next_iteration)
            if budget.is_spent:
                statuses += bytes([Status.NOT_ANSWERED]) * (count - len(statuses))
            if len(statuses) == count:
                break
            await self._yield(budget)
        packed = frames.pack_results(bytes(statuses), values + [b""] * (count - len(values)))
        machine.loads[section.shard].count_reads(section, values, len(packed))
        return packed

    async def _prefetch(self, unread: Sequence[Section], start: int, budget: _Budget) -> None:
        """Wait until the slice that begins at operation `start` is cached. Raises Busy at the deadline."""
        machine, items, pairs = self._machine, list[bytes](), budget.slice_pairs + MAX_MULTI_GET_KEYS
        for section in unread:
            items += items_of_section(section, machine.expiry.any_ttls, start, start + pairs)
            pairs, start = pairs - len(section.keys) + start, 0
            if pairs <= 0:
                break
        try:
            async with asyncio.timeout_at(budget.deadline if budget.deadline < inf else None):
                await machine.engine.prefetcher.prefetch(items, SLICE_BYTES)
        except TimeoutError:
            raise Busy(busy_text("overloaded: reads wait too long for the disk", DISK_BUSY_SECONDS)) from None

    async def _yield(self, budget: _Budget) -> None:
        """Yield to other tasks, after queueing for the turn if this is the first time. If the replica stops
        meanwhile, the next read of the engine raises.
        """
        if not budget.is_long:
            has_waited = await self._long_frames.acquire(OWNER.get())
            budget.is_long = True
            now = asyncio.get_running_loop().time()
            # Shed the frame if it would miss its deadline, assuming that it takes as long as the last one. A
            # frame that did not have to queue always runs, which measures whether the replica is still that
            # slow.
            if has_waited and now + self._last_turn_seconds > budget.deadline:
                raise Busy(busy_text("overloaded: the reply would arrive too late", self._last_turn_seconds))
            budget.started_at = now
        await asyncio.sleep(0)
        budget.begin_slice()

    def _range_time(self) -> TimeSlice:
        """The time for all range reads in this iteration of the event loop. Each may have to seek on disk."""
        if self._ranges is None:
            self._ranges = TimeSlice(self._now_ms)
            asyncio.get_running_loop().call_soon(setattr, self, "_ranges", None)
        return self._ranges

    def _on_next_iteration(self) -> None:
        self._ran_full_slice = False


def _read_slice(  # Hot path: runs per operation.
    machine: ShardMachine,
    descriptor: ShardDescriptor,
    section: Section,
    budget: _Budget,
    statuses: bytearray,
    values: list[bytes],
    now_ms: Callable[[], int],
) -> None:
    """Execute the section's operations that have no status yet, until the slice or the budget is spent."""
    count = len(section.keys)
    lock_table = machine.participants.lock_table(descriptor.shard) if not budget.is_stale else None
    only_gets = (
        section.kinds.count(GET) == count
        and descriptor.contains_all(section.keys)
        and (lock_table is None or lock_table.allows_read(section.keys))
    )
    while len(statuses) < count and not budget.slice_is_spent and not budget.is_spent:
        at = len(statuses)
        if only_gets:
            items = [b"d" + key for key in section.keys[at : at + budget.multi_get_keys]]
            found = values_in(machine.engine.multi_get(items), machine.has_versions)
            present = list(filter(None, found))
            size = sum(map(len, present))
            # After small values, the next multi-get takes more keys. Otherwise it takes few, to bound memory.
            budget.multi_get_keys = (
                min(4 * budget.multi_get_keys, MAX_MULTI_GET_KEYS)
                if size <= SMALL_VALUE_BYTES * len(found)
                else MIN_MULTI_GET_KEYS
            )
            if size <= budget.reply_bytes:
                if len(present) == len(found):  # The common case needs no Python loop.
                    statuses += bytes([_OK]) * len(found)
                    values += present
                else:
                    statuses += bytes([_NOT_FOUND if value is None else _OK for value in found])
                    values += [value or b"" for value in found]
                budget.spend(size, len(found))
                continue
            results: list[tuple[int, bytes]]
            results = [(Status.NOT_FOUND, b"") if value is None else (Status.OK, value) for value in found]
        else:
            kind, key, value = section.kinds[at], section.keys[at], section.values[at]
            unlocked = (
                descriptor
                if lock_table is None or kind == COMPARE
                else _unlocked_range(descriptor, lock_table, kind, key)
            )
            results = [
                _read_one(machine, unlocked, kind, key, value, budget, now_ms)
                if unlocked
                else (Status.LOCKED, b"")
            ]
        for status, value in results:
            if not budget.fits(len(value)):
                budget.reply_bytes = 0
                return
            statuses.append(status)
            values.append(value)
            budget.spend(len(value), 1)


def _read_one(
    machine: ShardMachine,
    descriptor: ShardDescriptor,
    kind: int,
    key: bytes,
    value: bytes,
    budget: _Budget,
    now_ms: Callable[[], int],
) -> tuple[int, bytes]:
    """Execute one read operation, and return its status and result."""
    # The key of a reverse scan is the exclusive end of its range.
    if not (descriptor.ends_in(key) if kind == RANGE_BACK else descriptor.contains(key)):
        return Status.WRONG_SHARD, b""
    if kind == GET:
        found = value_in(machine.engine.get(layout.data_key(key)), machine.has_versions)
        return (Status.NOT_FOUND, b"") if found is None else (Status.OK, found)
    if kind == TTL:
        wants_stamp = value in (FOR_TRANSACTION, FOR_BOTH)
        if wants_stamp and machine.level < Feature.EXACT_DEADLINES.level and budget.upgrade_is_imminent():
            return Status.NOT_YET, b""
        found = machine.engine.get(layout.data_key(key))
        if found is None:
            return Status.NOT_FOUND, b""
        if value:
            (entry,) = wire_entries(machine, descriptor, [(key, found)])
            stamp = machine.expiry.deadline_version(key) if wants_stamp else None
            version = None if value == FOR_TRANSACTION else entry.version
            return Status.OK, pack_entry(entry._replace(stamp=stamp, version=version))
        remaining_ms = machine.expiry.ttl_ms(key)
        return Status.OK, b"" if remaining_ms is None else pack_ttl(remaining_ms)
    if kind == COMPARE and not machine.has_versions and needs_versions(kind, value):
        is_new_group = not machine.level and budget.upgrade_is_imminent()
        return Status.NOT_YET if is_new_group else Status.NO_VERSIONS, b""
    time, shared_time = TimeSlice(now_ms), budget.range_time()
    try:
        if kind == COMPARE:
            status, result, budget.extra_read_bytes = validate_reads(machine, value, budget.log_after)
            budget.spend_pairs(budget.slice_pairs if shared_time.has_elapsed() else 0)
            return status, result
        page, scanned = read_page(machine, descriptor, kind, key, value, budget.reply_bytes, time)
    except MalformedFrame:
        return Status.BAD_OPERATION, b""
    budget.spend_pairs(budget.slice_pairs if shared_time.has_elapsed() else scanned)
    return Status.OK, page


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
