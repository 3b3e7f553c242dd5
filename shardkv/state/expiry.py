"""Keys that expire: when each one is due, by time that the group counts in its own log. Deterministic.

While keys may expire, the leader logs a *tick* twice a second, with the time that has passed since the last one
(`server/ticks.py`). So time stands still while the group has no leader, and no wall clock matters. Only a tick expires keys.

Each such key has its time and one *reminder*. A tick looks at the first reminders that are due, in order of time. If the
key was renewed meanwhile, it gets a new one. So a renewal is one small write, and a million keys that are due together take
many ticks, between which clients are served. A reminder that the key's time does not name means nothing: a shard that
moves away leaves its reminders behind. Keys that somebody holds (`locks.py`) have a *fence* beside their time, and their
reminders come first, so that locks become free in time whatever else is due.

The next tick also counts time from before a write, at most `MOST_TICK_MS`. So a key gets that much more than its ttl,
and again whenever it moves to another group.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, repeat

from shardkv import shardkv_pb2 as pb
from shardkv.shardctrler.shard_map import ShardId
from shardkv.state import journal, layout
from shardkv.state.ownership import Ownership, Row, State
from shardkv.storage.deleted import Crowded
from shardkv.storage.engine import WriteBatch
from shardkv.wire.ttl import FOR_EVER

TIME = struct.Struct(">QQQ")  # when the key is due, when its reminder is, and its fence; 0: nobody holds it
NOTHING = bytes(TIME.size)
MOST_TICK_MS = 1000  # that one tick counts
DEADLINE_LEVEL = 3  # From this level on, deadlines are exact and transactions can validate them.
MANY_KEYS = 100  # neighbours that are deleted as a range
REST_MS = 5000  # after a shard was closed to clients, so that they can renew their keys


class Expiry:
    def __init__(self, ownership: Ownership, batch: WriteBatch) -> None:
        self._ownership, self._batch = ownership, batch
        self.level = 0  # The state machine keeps this equal to the group's level.
        self.counted_ms = int.from_bytes(batch.get(layout.COUNTED) or b"", "big")
        # By whether they are of held keys: where the first reminders may lie. A tick has looked at those before, and new ones
        # lie behind what it has counted. It would take long to step over the deleted ones again.
        self._looked = {has_fence: layout.reminder_key(0, b"", has_fence) for has_fence in (True, False)}
        self.is_used = self._has_reminders()  # whether any key here may expire
        self._used: dict[ShardId, bool] = {}  # the same by shard, as far as it is known
        self._has_expired = False  # some keys, since `_used` was true for the last time
        self.expired = 0  # keys since the start, for metrics
        self.late_ms = 0  # how late keys expire now, because many are due

    def has(self, row: Row) -> bool:  # hot: runs per section
        """Whether keys of that shard may expire. If not, plain writes need not look for their times."""
        if not self.is_used:
            return False
        known = self._used.get(row.shard)
        if known is None:
            whole = self._ownership.rows[row.shard]  # a deleted range may know only a part of it
            times = layout.time_range(whole.start, whole.end)
            try:
                known = bool(self._batch.first_keys(*times, 1, in_pieces=True))
            except Crowded:
                return True  # perhaps. So many have just gone that it takes some calls to find out
            self._used[row.shard] = known
        return known

    def forget(self) -> None:
        """Forget which shards have such keys, because the shards have changed."""
        self._used.clear()

    # ---- the time of a key

    def set(  # hot: runs per operation
        self, row: Row, keys: Sequence[bytes], ttls_ms: Iterable[int], fences: Iterable[int] = repeat(0)
    ) -> None:
        """Each key stays for at least its ttl from now on. No key may be there twice."""
        changes, from_ms = self._batch.changes, self.counted_ms + MOST_TICK_MS
        items = [b"x" + key for key in keys]
        before = self._batch.get_many(items)
        for key, item, time, ttl_ms, fence in zip(keys, items, before, ttls_ms, fences, strict=False):
            due = from_ms + ttl_ms
            _, reminder, held = TIME.unpack(time or NOTHING)
            if not 0 < reminder <= due or bool(held) != bool(fence):
                if reminder:
                    changes[layout.reminder_key(reminder, key, bool(held))] = None
                changes[layout.reminder_key(due, key, bool(fence))] = b""
                reminder = due
            changes[item] = TIME.pack(due, reminder, fence)
        self._used[row.shard] = self.is_used = True

    def clear(self, row: Row, keys: Sequence[bytes]) -> None:  # hot: runs per section
        """These keys stay for ever, or are deleted."""
        if not keys or not self.has(row):
            return
        items = [b"x" + key for key in keys]
        for key, item, time in zip(keys, items, self._batch.get_many(items), strict=True):
            if time is not None:
                _, reminder, fence = TIME.unpack(time)
                self._batch.delete(item)
                self._batch.delete(layout.reminder_key(reminder, key, bool(fence)))

    def change(self, row: Row, ttls_ms: Mapping[bytes, int], unchanged: Collection[bytes] = ()) -> None:
        """Each key stays for its ttl from now on, or for ever. `unchanged`: keys with the same value, which their holders keep."""
        self.clear(row, [key for key, ttl_ms in ttls_ms.items() if ttl_ms == FOR_EVER])
        if expiring := {key: ttl_ms for key, ttl_ms in ttls_ms.items() if ttl_ms != FOR_EVER}:
            fences = zip(expiring, self.fences(list(expiring)), strict=True) if unchanged else ()
            held = {key: fence for key, fence in fences if key in unchanged}
            self.set(row, list(expiring), expiring.values(), [held.get(key, 0) for key in expiring])

    def take(self, row: Row, keys: Sequence[bytes]) -> None:
        """These keys have got other values. They keep their time, but nobody holds them any longer."""
        if not keys or not self.has(row):
            return
        items = [layout.time_key(key) for key in keys]
        for key, item, time in zip(keys, items, self._batch.get_many(items), strict=True):
            due, reminder, fence = TIME.unpack(time or NOTHING)
            if fence:
                self._batch.delete(layout.reminder_key(reminder, key, True))
                self._batch.put(layout.reminder_key(reminder, key, False), b"")
                self._batch.put(item, TIME.pack(due, reminder, 0))

    def time_after(self, ttl_ms: int) -> bytes:
        """The entry for a key that gets this ttl now, without a reminder."""
        return TIME.pack(self.counted_ms + MOST_TICK_MS + ttl_ms, 0, 0)

    def left_ms(self, keys: Sequence[bytes]) -> list[int]:
        """The time that is left to each key, as another group has to `set` it. 0: it stays for ever."""
        held = self._batch.get_many([layout.time_key(key) for key in keys])
        return [0 if time is None else max(1, TIME.unpack(time)[0] - self.counted_ms) for time in held]

    def fences(self, keys: Sequence[bytes]) -> list[int]:
        """The fence of each key; 0: nobody holds it."""
        held = self._batch.get_many([layout.time_key(key) for key in keys])
        return [TIME.unpack(time or NOTHING)[2] for time in held]

    def times(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """The stored time (`TIME`) of each key, or None for a key without a TTL."""
        return self._batch.get_many([layout.time_key(key) for key in keys])

    def stamp(self, key: bytes) -> bytes | None:
        """An opaque value that changes with a key's deadline or holder. None below `DEADLINE_LEVEL`.

        It includes the group, because each group counts deadlines on its own clock.
        """
        if self.level < DEADLINE_LEVEL:
            return None
        (time,) = self.times([key])
        if time is None:
            return b""
        due, _, fence = TIME.unpack(time)
        return TIME.pack(due, self._ownership.gid, fence)

    def within(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, int, int]]:
        """The keys in [start, end) that expire, each with the time that is left to it, and its fence."""
        for item, time in self._batch.walk(*layout.time_range(start, end)):
            due, _, fence = TIME.unpack(time)
            yield item[1:], max(1, due - self.counted_ms), fence

    def ttl_ms(self, key: bytes) -> int | None:
        """The time for which the key stays at least. None: for ever."""
        (left,) = self.left_ms([key])
        return max(0, left - MOST_TICK_MS) if left else None

    def ttl_of(self, time: bytes) -> int:
        """The same for a key's entry."""
        return max(0, TIME.unpack(time)[0] - self.counted_ms - MOST_TICK_MS)

    def arrived(
        self, row: Row, items: Sequence[bytes], left_ms: Sequence[int], fences: Sequence[int] = ()
    ) -> None:
        """Engine keys have arrived from another group, each with the time that is left to it, and its fence.

        `left_ms`: empty if all stay for ever; `fences`: empty if nobody holds any of them.
        """
        if not left_ms and not self.has(row):
            return
        keys = [item[1:] if item[:1] == b"d" else b"" for item in items]
        self.clear(row, list(filter(None, keys)))
        times = {
            key: (left, fence)
            for key, left, fence in zip(keys, left_ms, chain(fences, repeat(0)), strict=False)
            if key and left
        }
        if times:
            self.set(row, list(times), *zip(*times.values(), strict=True))

    def dropped(self, start: bytes, end: bytes) -> None:
        """All keys in [start, end) are deleted. Their reminders stay, and mean nothing."""
        if self.is_used:
            self._batch.delete_range(*layout.time_range(start, end))

    # ---- time passes

    @property
    def rest_until(self) -> int:
        """When the keys of a shard that begins to serve now may expire."""
        return self.counted_ms + REST_MS

    def tick(
        self,
        tick: pb.Tick,
        row_of: Callable[[bytes], Row | None],
        held: Callable[[Row, Sequence[bytes]], Collection[bytes]],
    ) -> bool:
        """Count the time, and expire the first keys that are due. Returns whether there may be more.

        `row_of`: returns the shard that has a key, if it is served here. `held`: those of a shard's keys that a transaction holds.
        """
        batch = self._batch
        if any(row.fence is not None for row in self._ownership.rows.values()):
            return False  # keys that are being restored have their time left when the restore ends
        self.counted_ms += min(tick.passed_ms, MOST_TICK_MS)
        now = self.counted_ms.to_bytes(8, "big")
        batch.put(layout.COUNTED, now)
        found = self._first_reminders(tick.most_keys)
        keys = [item[10:] for item in found]
        times = batch.get_many([b"x" + key for key in keys])
        self._forget_reminders(found)
        due, order = dict[bytes, bytes](), list[bytes]()  # a key may have two reminders of the same time
        for item, key, time in zip(found, keys, times, strict=True):  # hot: runs per key
            if time is None or time[8:16] != item[2:10]:
                continue  # the key's time does not name this reminder
            if time[:8] <= now:
                due[key] = time
                order.append(key)
            else:
                self._remind(key, time, TIME.unpack(time)[0])
        gone = dict[bytes, Row]()
        for row, some in _by_row(sorted(due), row_of):
            stay = set(some if row is None or row.rests_until > self.counted_ms else held(row, some))
            for key in sorted(stay):
                self._remind(key, due[key], self.counted_ms + REST_MS)
            if row is not None:
                gone.update((key, row) for key in some if key not in stay)
        if gone:
            self._expire(gone, [key for key in order if key in gone])
        has_more = bool(found) and len(found) == tick.most_keys
        self.late_ms = self.counted_ms - layout.reminder_of(found[-1])[0] if has_more else 0
        if not has_more:
            self.is_used = self._has_reminders()
            if self._has_expired:
                self._has_expired = False
                self.forget()  # the last such key of a shard may have gone
        return has_more

    def _first_reminders(self, most: int) -> list[bytes]:
        """The first reminders that are due; first those of held keys."""
        found: list[bytes] = []
        for has_fence in (True, False):
            end = layout.reminder_key(self.counted_ms + 1, b"", has_fence)
            found += self._batch.first_keys(self._looked[has_fence], end, most - len(found))
        return found

    def _forget_reminders(self, found: Sequence[bytes]) -> None:
        """Delete the first reminders."""
        middle = bisect_left(found, layout.reminder_key(0, b"", False))
        for has_fence, some in ((True, found[:middle]), (False, found[middle:])):
            if len(some) >= MANY_KEYS:
                self._batch.delete_range(some[0], some[-1] + b"\0")  # the engine then has one mark to step over
            else:
                self._batch.changes.update(dict.fromkeys(some))
            if some:
                self._looked[has_fence] = some[-1] + b"\0"

    def _remind(self, key: bytes, time: bytes, at_ms: int) -> None:
        """Look at the key again then. `time`: its entry."""
        due, _, fence = TIME.unpack(time)
        self._batch.put(layout.time_key(key), TIME.pack(due, at_ms, fence))
        self._batch.put(layout.reminder_key(at_ms, key, bool(fence)), b"")

    def _expire(self, gone: Mapping[bytes, Row], order: Sequence[bytes]) -> None:
        """Delete these keys of these shards. `order`: that of their reminders, of which a key may have two.

        Each reminder has its place in the journal and in the notes, because all replicas must have the same, and older versions
        expire key by key.
        """
        self._batch.changes.update(dict.fromkeys(map(layout.data_key, gone)))
        self._batch.changes.update(dict.fromkeys(map(layout.time_key, gone)))
        self._batch.written.append((order, [None] * len(order)))
        for key in order:
            if (row := gone[key]).state is State.LENDING:
                journal.note_items(self._batch, row, [layout.data_key(key)])
                self._ownership.changed.add(row.shard)
        self.expired += len(gone)
        self._has_expired = True

    def _has_reminders(self) -> bool:
        after, end = self._looked.values(), (layout.reminder_key(0, b"", False), b"z")
        return any(map(self._batch.first_keys, after, end, (1, 1)))


def _by_row(
    keys: Sequence[bytes], row_of: Callable[[bytes], Row | None]
) -> Iterator[tuple[Row | None, Sequence[bytes]]]:
    """Sorted keys, with the shard that has them."""
    at = 0
    while at < len(keys):
        row = row_of(keys[at])
        end = at + 1 if row is None else bisect_left(keys, row.end, at) if row.end else len(keys)
        yield row, keys[at:end]
        at = end
