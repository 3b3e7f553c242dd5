"""The stored form of expiry entries and timers, and the incremental sweep for stale timers. Deterministic.

A timer is *stale* unless its key's expiry entry names it (`expiry.py`). Writes delete the two together. But a
shard that is dropped loses its entries to one range tombstone, while its timers are ordered by time, and so lie
among those of all other shards. They would keep their space and their keys' names until their deadlines.

From `Feature.TIMER_SWEEP` on, the timers of a few keys are deleted with their shard. More keys start a *sweep*:
ticks pass over all timers, a page at a time, and delete the stale ones. Only the timers of keys in the dropped
range need a read of their entries. That read makes the sweep safe even if the shard has returned meanwhile.
Usually the range has no entries at all, which one seek shows for a whole page.

The invariant at that level is that every stale timer belongs to a key in the range of the sweep.
"""

import struct
from collections.abc import Callable, Sequence

from shardkv import shardkv_pb2 as pb
from shardkv.state import layout
from shardkv.storage.engine import MIN_RANGE_TOMBSTONE_KEYS, WriteBatch

# An expiry entry: the key's deadline, the time of its timer, and its fencing token (0 unless it is held as a
# lock).
EXPIRY_ENTRY = struct.Struct(">QQQ")
DEFERRED = 1  # The time of a deferred key's timer. All real timers are later.
# A dropped range with at most this many TTLs needs no sweep. Changing this needs a feature level.
MAX_KEYS_WITHOUT_SWEEP = 1000

# Returns at most so many timers from an engine key on, in order, without the deferred ones.
TimerScan = Callable[[bytes, int], list[bytes]]


def timer_key(at_ms: int, key: bytes, token: int) -> bytes:
    """The engine key of a timer. Deferred locks share one range with the other deferred keys."""
    return layout.timer_key(at_ms, key, bool(token) and at_ms != DEFERRED)


def timer_of(key: bytes, entry: bytes) -> bytes:
    """The engine key of the timer that this expiry entry names."""
    _, at_ms, token = EXPIRY_ENTRY.unpack(entry)
    return timer_key(at_ms, key, token)


def delete_adjacent(batch: WriteBatch, timers: Sequence[bytes]) -> None:
    """Delete sorted timers that have no other timer between them."""
    if len(timers) >= MIN_RANGE_TOMBSTONE_KEYS:
        batch.delete_page(timers, sum(map(len, timers)))  # Later scans then skip a single tombstone.
    else:
        batch.changes.update(dict.fromkeys(timers))


class TimerSweep:
    """Deletes the timers of dropped ranges. Its progress is part of the replicated state."""

    def __init__(self, batch: WriteBatch, scan: TimerScan) -> None:
        self._batch, self._scan = batch, scan
        stored = batch.get(layout.TIMER_SWEEP)
        self._state = None if stored is None else pb.TimerSweep.FromString(stored)

    @property
    def is_running(self) -> bool:
        return self._state is not None

    def drop_range(self, start: bytes, end: bytes) -> None:
        """Delete the timers of the keys in [start, end), now or later. Call this while their entries exist."""
        entries = self._batch.first(*layout.expiry_range(start, end), MAX_KEYS_WITHOUT_SWEEP + 1)
        if len(entries) > MAX_KEYS_WITHOUT_SWEEP:
            self.begin(start, end)
            return
        for item, entry in entries:
            self._batch.delete(timer_of(item[1:], entry))

    def begin(self, start: bytes, end: bytes) -> None:
        """Sweep the timers of the keys in [start, end). An empty end is open."""
        low, high = layout.expiry_range(start, end)
        state = self._state
        if state is None:
            self._state = pb.TimerSweep(low=low, high=high)
        else:
            # The current pass goes on. If it started over, frequent moves would keep it from the last timers.
            state.low = min(state.low, low)
            state.high = max(state.high, high)
            state.repeats = bool(state.cursor)
        self._store()

    def next_reads(self, max_timers: int) -> list[bytes]:
        """The expiry entries that `step` would read. This changes nothing."""
        if self._state is None or self._batch.is_known_empty(self._state.low, self._state.high):
            return []
        page = self._scan(self._state.cursor, max_timers)
        return list(_entries_in_range(self._state, page).values())

    def step(self, max_timers: int) -> None:
        """Delete the stale ones among the next timers."""
        state = self._state
        if state is None or not max_timers:
            return
        page = self._scan(state.cursor, max_timers)
        stale = self._stale_among(state, page)
        # The first two bytes are a timer's class. The deferred timers lie between the two classes.
        if page and stale == page and page[0][:2] == page[-1][:2]:
            delete_adjacent(self._batch, stale)
        else:
            self._batch.changes.update(dict.fromkeys(stale))

        if len(page) == max_timers:
            state.cursor = page[-1] + b"\0"
        elif state.repeats:
            state.cursor = b""
            state.repeats = False
        else:
            self._state = None
        self._store()

    def _stale_among(self, state: pb.TimerSweep, page: Sequence[bytes]) -> list[bytes]:  # Hot path.
        items = _entries_in_range(state, page)
        # Replicas may differ in what they know to be empty, but that only saves reads that would find nothing.
        if not items or self._batch.is_known_empty(state.low, state.high):
            return list(items)
        entries = self._batch.get_many(list(items.values()))
        return [
            timer
            for timer, entry in zip(items, entries, strict=True)
            if entry is None or timer != timer_of(timer[10:], entry)
        ]

    def _store(self) -> None:
        if self._state is None:
            self._batch.delete(layout.TIMER_SWEEP)
        else:
            self._batch.put(layout.TIMER_SWEEP, self._state.SerializeToString(deterministic=True))


def _entries_in_range(state: pb.TimerSweep, timers: Sequence[bytes]) -> dict[bytes, bytes]:  # Hot path.
    """For each timer whose key is in the sweep's range, the engine key of the expiry entry."""
    low, high = state.low, state.high
    return {timer: item for timer in timers if low <= (item := b"x" + timer[10:]) < high}
