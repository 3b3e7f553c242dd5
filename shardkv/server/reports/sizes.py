"""Measures shard sizes for the status in the background, by scans in steps of about a millisecond.

Only a scan is right for every kind of data: SST files are compressed, and hold old versions and the keys of
other shards. So they serve only for an estimate, until a large shard has been scanned.

While the status is being requested, small shards are scanned again after any change. A large shard is scanned
again once a tenth of it may have changed, and its size counts as an estimate after smaller changes. Without
requests, only shards whose load has just ended are scanned, so that the next status is right at once.

A scan for a missing or outdated size uses the gaps between clients' calls. Other scans repeat for as long as
entries are applied, so they take only a few percent of the event loop's time, however light the load is.

The load reports to the controllers compute their own sizes (`load_reports.py`). Their cost must not depend on
the amount of data, and the balancer needs the space on disk.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from operator import itemgetter
from typing import NamedTuple

from shardkv.state import layout
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import State
from shardkv.state.values import value_in
from shardkv.storage.engine import Range
from shardkv.storage.tombstones import TooManyTombstones
from shardkv.wire.util.tasks import cancel_and_wait
from shardkv.wire.util.time_slice import TimeSlice

STEP_PAIRS, STEP_BYTES = 400, 256 << 10  # One step scans at most this much; more would delay clients.
LARGE_BYTES = 32 << 20  # A shard of this size is scanned between the rounds, so that it delays no other.
SHARD_SLEEP_SECONDS = 0.05  # The sleep between two shards.
QUIET_SLEEP_SECONDS = 0.001  # The sleep between two steps while the group has no clients.
STEP_SLEEP_SECONDS = 0.01  # The shortest sleep between two steps while it has clients.
# The sleep per scanned pair after the first round: 50 to 100 times the time to read it.
SLEEP_SECONDS_PER_PAIR = 1e-4
MIN_SCAN_SECONDS = 1.0  # Between two rounds, a large shard is scanned for as long as a round took, or for this.
IDLE_SECONDS = 15.0  # The status counts as being requested for this long after a request.
SETTLE_SECONDS = 4.0  # A shard's load has ended once it was not changed for this long.
REFRESH_WAIT_SECONDS = 0.3  # A request that restarts the measuring waits this long for fresh sizes.
MAX_CHANGED_FRACTION = 0.1  # A size is outdated once this fraction of its keys or bytes may have changed.


class ShardSize(NamedTuple):
    """The measured or estimated size of a shard."""

    size: int  # The bytes of keys and values.
    keys: int
    is_partial: bool = False  # The scan is still in progress, so the numbers are lower bounds.
    is_estimate: bool = False


class _Changes(NamedTuple):
    """Counters that grow with each change of a shard. Expired keys count too."""

    keys: int
    size: int
    restore_generation: int = 0  # The other two do not count the writes of a restore.


@dataclass(slots=True)
class _Scan:
    """A scan of one shard, in progress or complete."""

    shard: int
    epoch: int
    span: Range
    changes: _Changes  # This and the next field are as of the scan's start.
    sst_bytes: int
    cursor: bytes
    size: int = 0
    keys: int = 0

    @property
    def is_large(self) -> bool:
        return max(self.size, self.sst_bytes) >= LARGE_BYTES

    def is_outdated(self, now: _Changes) -> bool:
        return (
            now.restore_generation != self.changes.restore_generation
            or abs(now.keys - self.changes.keys) > MAX_CHANGED_FRACTION * self.keys
            or abs(now.size - self.changes.size) > MAX_CHANGED_FRACTION * self.size
        )


class ShardSizes:
    """Keeps recent sizes of the shards that this replica serves."""

    def __init__(self, machine: ShardMachine) -> None:
        self._machine = machine
        self._complete: dict[int, _Scan] = {}  # The last complete scan of each shard.
        self._interim: dict[int, ShardSize] = {}  # These stand in for missing or outdated scans.
        self._large: _Scan | None = None  # The scan of a large shard that is in progress.
        self._settled: set[int] = set()  # These shards need a scan even if nobody requests the status.
        self._task: asyncio.Task[None] | None = None
        self._settling: asyncio.Task[None] | None = None
        self._requested_at = -inf
        self._valid_at_index = -1  # No shard needs a scan as long as this is the applied index.
        self._activity = 0  # The applied entries and served reads at the last step.
        self._active_at = -inf  # When a step last found that number changed.
        self._is_recent = asyncio.Event()  # Set once a round has ended since the requests began.
        self._deleted: dict[int, _Changes] = {}  # The engine's reports of deleted keys, by shard.
        self._spans: list[tuple[bytes, bytes, int]] = []  # The served shards with their ranges, in key order.
        machine.engine.on_deleted = self._on_deleted

    def start(self, is_leader: Callable[[], bool]) -> None:
        """Begin to scan shards whose load has ended."""
        self._settling = asyncio.get_running_loop().create_task(self._find_settled(is_leader))

    async def stop(self) -> None:
        await cancel_and_wait(self._settling, self._task)

    def all(self) -> dict[int, ShardSize]:
        """The latest size of each shard that has one. Starts measuring if the sizes may be outdated."""
        if self._machine.applied.index != self._valid_at_index:
            if not self._is_requested or self._task is None or self._task.done():
                self._is_recent.clear()
            self._start_measuring()
        self._requested_at = asyncio.get_running_loop().time()
        self._forget_replaced()
        return {
            shard: ShardSize(scan.size, scan.keys, is_estimate=scan.changes != self._changes(shard))
            for shard, scan in self._complete.items()
        } | self._interim

    def outgoing(self) -> dict[int, ShardSize]:
        """The known sizes of the shards that are moving out, for their progress. Starts no measuring."""
        return {
            shard: ShardSize(scan.size, scan.keys, is_estimate=True)
            for shard, scan in self._complete.items()
            if self._is_outgoing(scan) and not scan.is_outdated(self._changes(shard))
        }

    def scanned_bytes(self, shard: int) -> int | None:
        """The shard's size at its last scan, unless it has changed much since. Starts no measuring."""
        scan = self._complete.get(shard)
        if scan is None or not self._is_current(scan) or scan.is_outdated(self._changes(shard)):
            return None
        return scan.size

    async def refresh(self) -> None:
        """Call this before `all`. After a long time without requests, it waits briefly for fresh sizes, because
        the old ones may be hours old.
        """
        self.all()
        with suppress(TimeoutError):
            async with asyncio.timeout(REFRESH_WAIT_SECONDS):
                await self._is_recent.wait()

    @property
    def _is_requested(self) -> bool:
        return asyncio.get_running_loop().time() - self._requested_at < IDLE_SECONDS

    def _served(self, shard: int) -> tuple[int, Range] | None:
        """The shard's epoch and its range in the engine, or None unless it is open to clients here."""
        descriptor = self._machine.ownership.descriptors.get(shard)
        if descriptor is None or not descriptor.serves or descriptor.restore_lock is not None:
            return None
        return descriptor.epoch, layout.data_range(descriptor.start, descriptor.end)

    def _is_current(self, scan: _Scan) -> bool:
        """Whether the shard has not been moved, split, merged or restored since the scan began."""
        if scan.changes.restore_generation != self._restore_generation(scan.shard):
            return False
        return self._served(scan.shard) == (scan.epoch, scan.span) or self._is_outgoing(scan)

    def _is_outgoing(self, scan: _Scan) -> bool:
        """Whether the scanned shard is moving out, which changes its epoch but not its data."""
        descriptor = self._machine.ownership.descriptors.get(scan.shard)
        return (
            descriptor is not None
            and descriptor.state is State.LENDING
            and descriptor.served_epoch <= scan.epoch
            and layout.data_range(descriptor.start, descriptor.end) == scan.span
        )

    def _forget_replaced(self) -> None:
        self._complete = {shard: scan for shard, scan in self._complete.items() if self._is_current(scan)}
        self._interim = {shard: size for shard, size in self._interim.items() if self._served(shard)}

    def _restore_generation(self, shard: int) -> int:
        descriptor = self._machine.ownership.descriptors.get(shard)
        return 0 if descriptor is None else descriptor.restore_generation

    def _changes(self, shard: int) -> _Changes:
        deleted = self._deleted.get(shard, _Changes(0, 0))
        load = self._machine.loads.get(shard)
        writes, bytes_in = (0, 0) if load is None else (load.writes, load.bytes_in)
        return _Changes(writes + deleted.keys, bytes_in + deleted.size, self._restore_generation(shard))

    def _list_spans(self) -> None:
        shards = self._machine.ownership.descriptors
        self._spans = []
        for shard in shards:
            served = self._served(shard)
            if served is not None:
                _, (start, end) = served
                self._spans.append((start, end, shard))
        self._spans.sort()
        self._deleted = {shard: deleted for shard, deleted in self._deleted.items() if shard in shards}

    def _on_deleted(self, key: bytes, keys: int, size_bytes: int) -> None:
        """Count deletions, because one write may delete a whole range, and expiry needs no write at all."""
        at = bisect_right(self._spans, key, key=itemgetter(0)) - 1
        if at < 0:
            return
        _, end, shard = self._spans[at]  # This is the last shard that starts at or before the key.
        if key < end:
            before = self._deleted.get(shard, _Changes(0, 0))
            self._deleted[shard] = _Changes(before.keys + keys, before.size + size_bytes)

    # ---- Choosing what to scan

    async def _find_settled(self, is_leader: Callable[[], bool]) -> None:
        """Regularly find the shards that have changed much, but not during the last interval."""
        before: dict[int, _Changes] = {}  # The counters one interval ago.
        checked: dict[int, _Changes] = {}  # The counters when each shard was last found settled.
        while True:
            await asyncio.sleep(SETTLE_SECONDS)
            if not is_leader():
                self._settled.clear()
                continue
            self._list_spans()
            now = {shard: self._changes(shard) for shard in self._machine.ownership.descriptors}
            for shard, changes in now.items():
                if changes != before.get(shard):
                    self._settled.discard(shard)
                elif changes != checked.get(shard):
                    checked[shard] = changes
                    if self._has_changed_much(shard, changes):
                        self._settled.add(shard)
            before = now
            checked = {shard: changes for shard, changes in checked.items() if shard in now}
            if self._settled:
                self._start_measuring()

    def _has_changed_much(self, shard: int, changes: _Changes) -> bool:
        """Whether a scan that nobody has requested would cost little compared with the writes before it."""
        scan = self._complete.get(shard)
        if scan is not None:
            return scan.is_outdated(changes)
        served = self._served(shard)
        if served is None or not changes.size:
            return False
        _, span = served
        return changes.size > MAX_CHANGED_FRACTION * self._machine.engine.estimate_bytes(*span)

    def _start_measuring(self) -> None:
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._measure_all())

    async def _measure_all(self) -> None:
        """Scan in rounds: first each small shard, and then the large ones for a limited time."""
        clock = asyncio.get_running_loop().time
        while self._is_requested or self._settled:
            start_index = self._machine.applied.index
            began = clock()
            is_full_round = self._is_requested
            self._forget_replaced()
            self._list_spans()
            shards = list(self._machine.ownership.descriptors) if is_full_round else sorted(self._settled)
            large: list[int] = []
            for shard in shards:
                is_done = await self._measure(shard)
                if not is_done:
                    large.append(shard)
            if is_full_round:
                self._is_recent.set()
            if large:
                await self._continue_large(large, max(MIN_SCAN_SECONDS, clock() - began))
            elif is_full_round and self._machine.applied.index == start_index:
                self._valid_at_index = start_index  # Nothing has changed during the round.
                return
            else:
                await asyncio.sleep(SHARD_SLEEP_SECONDS)

    async def _measure(self, shard: int) -> bool:
        """Scan a shard if it is small. Returns False if it is large and needs a scan, after estimating it."""
        old = self._complete.get(shard)
        if old is not None and old.is_large and not old.is_outdated(self._changes(shard)):
            self._settled.discard(shard)
            return True
        if self._served(shard) is not None:
            await asyncio.sleep(SHARD_SLEEP_SECONDS)
        scan = self._begin(shard)
        if scan is None:
            self._settled.discard(shard)
            return True
        is_known_large = self._large is not None and self._large.shard == shard
        while not self._step(scan):
            if scan.is_large or is_known_large or (old is not None and old.is_large):
                self._interim[shard] = self._estimate(scan, old)
                return False
            if old is None or not self._is_better_than_bound(old, scan):
                self._interim[shard] = ShardSize(scan.size, scan.keys, is_partial=True)
            await self._sleep()
        return True

    def _is_better_than_bound(self, old: _Scan, scan: _Scan) -> bool:
        """Whether to show the last complete scan of a small shard, instead of what a new one has seen so far.

        After the first round, it is only a round old, even if overwrites have made it count as outdated.
        """
        is_recent = self._is_recent.is_set() and scan.size <= old.size and scan.keys <= old.keys
        return is_recent or not old.is_outdated(self._changes(old.shard))

    def _estimate(self, scan: _Scan, old: _Scan | None) -> ShardSize:
        """Estimate a large shard from its SST files, calibrated by its last scan if that is comparable."""
        if old is not None and min(old.sst_bytes, scan.sst_bytes) >= LARGE_BYTES:
            growth = scan.sst_bytes / old.sst_bytes
            return ShardSize(round(growth * old.size), round(growth * old.keys), is_estimate=True)
        # The scan of a large shard that is in progress gives a better lower bound than the one step here.
        seen = self._large if self._large is not None and self._large.shard == scan.shard else scan
        if scan.sst_bytes < max(LARGE_BYTES, seen.size):
            return ShardSize(seen.size, seen.keys, is_partial=True)
        keys = self._machine.engine.estimate_keys(*scan.span)
        return ShardSize(scan.sst_bytes, max(keys, seen.keys), is_estimate=True)

    async def _continue_large(self, shards: list[int], seconds: float) -> None:
        """Spend some time on scanning these shards in turn."""
        clock = asyncio.get_running_loop().time
        scan = self._large
        if scan is None or scan.shard not in shards:
            # Continue with the next shard after the last one, or start over.
            last = scan.shard if scan is not None else 0
            later = [shard for shard in shards if shard > last]
            scan = self._large = self._begin(min(later or shards))
        deadline = clock() + seconds
        while scan is not None and clock() < deadline:
            await self._sleep()
            if self._step(scan):
                later = [shard for shard in shards if shard > scan.shard]
                scan = self._large = self._begin(min(later)) if later else None

    # ---- Scanning

    def _begin(self, shard: int) -> _Scan | None:
        served = self._served(shard)
        if served is None:
            return None
        epoch, span = served
        sst_bytes = self._machine.engine.estimate_bytes(*span)
        return _Scan(shard, epoch, span, self._changes(shard), sst_bytes, cursor=span[0])

    def _step(self, scan: _Scan) -> bool:
        """Scan the next pairs. Returns whether the scan has ended, and then records its result."""
        if not self._is_current(scan):
            self._interim.pop(scan.shard, None)
            return True
        keys, size = scan.keys, scan.size
        max_keys, max_size = keys + STEP_PAIRS, size + STEP_BYTES
        time = TimeSlice(self._machine.now_ms)
        key = None  # It stays None if the step meets only tombstones.
        with suppress(TooManyTombstones):
            for key, value in self._machine.engine.scan(scan.cursor, scan.span[1], in_pieces=True):
                keys += 1
                # The engine's one-byte prefix and the value's header are not the client's bytes.
                size += len(key) - 1 + len(value_in(value, self._machine.has_versions))
                if keys >= max_keys or size >= max_size or time.is_up():
                    break
            else:  # The scan has reached the end of the shard.
                scan.keys, scan.size = keys, size
                self._complete[scan.shard] = scan
                self._interim.pop(scan.shard, None)
                if not scan.is_outdated(self._changes(scan.shard)):
                    self._settled.discard(scan.shard)
                return True
        if key is not None:
            scan.keys, scan.size = keys, size
            scan.cursor = key + b"\0"  # This is the smallest key after it.
        return False

    async def _sleep(self) -> None:
        """Sleep between two steps: briefly if no client needs the time, and an early result is of use."""
        now = asyncio.get_running_loop().time()
        before = self._activity
        self._activity = self._machine.applied.index + sum(load.reads for load in self._machine.loads.values())
        is_busy = self._activity != before
        if is_busy:
            self._active_at = now
        has_load = now - self._active_at < SETTLE_SECONDS
        is_first_round = self._is_requested and not self._is_recent.is_set()
        if is_first_round:
            await asyncio.sleep(STEP_SLEEP_SECONDS if is_busy else QUIET_SLEEP_SECONDS)
        elif is_busy or (has_load and self._has_all_sizes()):
            await asyncio.sleep(max(STEP_SLEEP_SECONDS, SLEEP_SECONDS_PER_PAIR * STEP_PAIRS))
        else:
            await asyncio.sleep(QUIET_SLEEP_SECONDS)

    def _has_all_sizes(self) -> bool:
        """Whether each served shard has a size that is not outdated."""
        served = filter(self._served, self._machine.ownership.descriptors)
        return all(self.scanned_bytes(shard) is not None for shard in served)
