"""The keys of a shard that transactions hold between their votes and the decision. Pure.

A key that a transaction writes is held *exclusively*: no other operation may read or write it. A key that it has only read
is held *shared*: others may read it, but not write it. A range that was read also holds its absent keys. Marks are computed
from the parts of transactions (`transaction_parts.py`), and are only in memory. They last for a moment, and nearly every shard has none.

While another group is dead, a hundred thousand keys may stay held. So no call here looks at all of them.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Collection, Iterable

Range = tuple[bytes, bytes]


def deadline_range(key: bytes) -> Range:
    """The read lock that protects a key's deadline: the range that contains only this key.

    An ordinary read lock does not, or `tx.require(lock)` would keep the holder from renewing its lock.
    """
    return key, key + b"\0"


class Keys(dict[bytes, int]):
    """Held keys, each with the number of transactions that hold it."""

    __slots__ = ("_order",)

    def __init__(self) -> None:
        self._order: list[bytes] | None = None  # all keys, sorted; made when a range is asked for

    def hold(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            if key in self:
                self[key] += 1
            else:
                self[key] = 1
                if self._order is not None:
                    insort(self._order, key)

    def let_go(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            if self[key] > 1:
                self[key] -= 1
            else:
                del self[key]
                if self._order is not None:
                    del self._order[bisect_left(self._order, key)]

    def within(self, start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        """The first and the last held key in [start, end)."""
        if self._order is None:
            self._order = sorted(self)
        first = bisect_left(self._order, start)
        after = bisect_left(self._order, end) if end else len(self._order)
        return (self._order[first], self._order[after - 1]) if first < after else None


class Marks:
    __slots__ = ("_borders", "_exclusive", "_ranges", "_shared")

    def __init__(self) -> None:
        self._exclusive, self._shared = Keys(), Keys()
        self._ranges: Counter[Range] = Counter()  # a split can make two ranges of one transaction equal
        # The borders of the union of all ranges: begin, end, begin, …; None: the ranges have changed since.
        self._borders: list[bytes] | None = None

    def __bool__(self) -> bool:
        return bool(self._exclusive or self._shared or self._ranges)

    def add(self, writes: Iterable[bytes], reads: Iterable[bytes], ranges: Collection[Range]) -> None:
        """Hold these keys and ranges for a transaction, after `let_pass` has allowed it."""
        self._exclusive.hold(writes)
        self._shared.hold(reads)
        if ranges:
            self._ranges.update(ranges)
            self._borders = None

    def remove(self, writes: Iterable[bytes], reads: Iterable[bytes], ranges: Collection[Range]) -> None:
        self._exclusive.let_go(writes)
        self._shared.let_go(reads)
        for each in ranges:
            self._ranges[each] -= 1
            if not self._ranges[each]:
                del self._ranges[each]
            self._borders = None

    # ---- whether a transaction is in the way

    def let_write(self, keys: Collection[bytes]) -> bool:
        """Whether all of these keys may be written."""
        if not (self._exclusive.keys().isdisjoint(keys) and self._shared.keys().isdisjoint(keys)):
            return False
        covered = self._covered if self._ranges else None
        return not covered or not any(bisect_right(covered, key) % 2 for key in keys)

    def let_read(self, keys: Collection[bytes]) -> bool:
        """Whether all of these keys may be read."""
        return self._exclusive.keys().isdisjoint(keys)

    def locks_deadline(self, key: bytes) -> bool:
        """Whether a prepared transaction has read the deadline of this key."""
        return deadline_range(key) in self._ranges

    def take(self, writes: Collection[bytes], reads: Collection[bytes]) -> bool:  # hot: runs for each part
        """Hold these few keys for a transaction that reads no range, unless another one is in the way. Returns whether it did."""
        exclusive, shared = self._exclusive, self._shared
        for key in writes:
            if key in exclusive or key in shared:
                return False
        for key in reads:
            if key in exclusive:
                return False
        if self._ranges and any(bisect_right(self._covered, key) % 2 for key in writes):
            return False
        exclusive.hold(writes)
        shared.hold(reads)
        return True

    def let_read_range(self, start: bytes, end: bytes) -> bool:
        return self._exclusive.within(start, end) is None

    def let_pass(self, writes: Collection[bytes], reads: Collection[bytes], ranges: Iterable[Range]) -> bool:
        """Whether a transaction may write and read these keys and ranges now.

        Other parts of the same transaction count too: two parts never have the same key, unless a clerk is faulty.
        """
        return (
            self.let_write(writes)
            and self.let_read(reads)
            and all(self.let_read_range(*each) for each in ranges)
        )

    def first_written(self, start: bytes, end: bytes) -> bytes | None:
        """The first key in [start, end) that no other operation may read now."""
        found = self._exclusive.within(start, end)
        return found[0] if found is not None else None

    def last_written(self, start: bytes, end: bytes) -> bytes | None:
        found = self._exclusive.within(start, end)
        return found[1] if found is not None else None

    def first_held(self, start: bytes, end: bytes) -> bytes | None:
        """The first key in [start, end) that no other operation may write now."""
        held = [found[0] for keys in (self._exclusive, self._shared) if (found := keys.within(start, end))]
        at = bisect_right(self._covered, start)
        if at % 2:
            return start
        if at < len(self._covered) and (not end or self._covered[at] < end):
            held.append(self._covered[at])
        return min(held, default=None)

    @property
    def _covered(self) -> list[bytes]:
        """The sorted borders. A key lies in a range if an odd number of borders is at or below it."""
        if self._borders is None:
            self._borders = []
            for start, end in sorted(self._ranges):
                if len(self._borders) % 2:
                    break  # the range has an open end
                if end and end <= start:
                    continue  # the range is empty
                if self._borders and start <= self._borders[-1]:
                    last = self._borders.pop()
                    end = max(end, last) if end else end
                else:
                    self._borders.append(start)
                if end:
                    self._borders.append(end)
        return self._borders
