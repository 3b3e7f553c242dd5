"""Log throttling with a token bucket per kind of line, so that a flood of one kind does not hide the others.

It is pure: the caller passes the time, from any clock that does not go back.
"""

from collections import Counter
from collections.abc import Hashable

from shardkv.wire.util.limits import TokenBucket


class LogThrottle:
    """Allows `burst` lines of each kind at once, and then one every `interval` seconds."""

    def __init__(self, interval: float, burst: int = 1) -> None:
        self._interval, self._burst = interval, burst
        self._buckets: dict[Hashable, TokenBucket] = {}
        self._dropped: Counter[Hashable] = Counter()

    def __len__(self) -> int:
        """The number of kinds that have a bucket."""
        return len(self._buckets)

    def allows(self, now: float, kind: Hashable = None) -> bool:
        """Return whether a line of this kind may be logged now. If not, count it as dropped."""
        bucket = self._buckets.get(kind)
        if bucket is None:
            bucket = self._buckets[kind] = TokenBucket(1 / self._interval, self._burst, now)
        if bucket.try_take(now):
            return True
        self._dropped[kind] += 1
        return False

    def take_dropped(self, kind: Hashable = None) -> int:
        """Return the number of lines of this kind that were dropped since the last call."""
        return self._dropped.pop(kind, 0)

    def has_room_for(self, kind: Hashable, max_kinds: int, now: float) -> bool:
        """Return whether the kind fits among `max_kinds`. To make room, forget the kinds with full buckets.

        A caller whose kinds are not a fixed set uses this to bound the memory.
        """
        if kind in self._buckets:
            return True
        if len(self._buckets) >= max_kinds:
            for known, bucket in list(self._buckets.items()):
                if bucket.balance(now) >= self._burst:
                    del self._buckets[known], self._dropped[known]
        return len(self._buckets) < max_kinds

    def reset(self) -> None:
        """Forget all kinds, so that the next line of each is allowed."""
        self._buckets.clear()
        self._dropped.clear()
