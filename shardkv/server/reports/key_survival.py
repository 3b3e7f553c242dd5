"""Detects that a shard's ascending keys are deleted or expire again, like the jobs of a queue.

The balancer splits off the tail of a shard with ascending keys, to spread its data. But a size estimate counts
deleted data until it is compacted, so a busy queue that is nearly empty would seem to grow. The leader
therefore checks whether sampled keys still exist. That costs a few reads per window, and nothing per write.
"""

from collections.abc import Callable, Sequence
from statistics import median_low

from shardkv.shardctrler.balance.split_keys import high_quantile

MAX_WITNESSES = 16  # Each of the two checks of a window reads at most this many keys.


class KeySurvival:
    """The sampled keys of one shard that are checked later."""

    def __init__(self) -> None:
        self._previous: list[bytes] = []  # The sorted samples of the previous window.
        # One key from every `_stride`-th window with ascending keys, so that they are spread evenly.
        self._witnesses: list[bytes] = []
        self._stride = 1
        self._windows = 0  # The number of windows with ascending keys.

    def on_window(self, keys: Sequence[bytes], exists: Callable[[bytes], bool]) -> bool:
        """Record a window's samples, and return whether the keys ascend, but most of them are gone.

        The keys of the previous window show a queue at once, whatever the shard held before. The witnesses show
        keys that live longer, as with a TTL or a periodic cleanup.
        """
        previous = self._previous
        self._previous = sorted(keys)
        if not previous or not keys:
            return False
        is_ascending = median_low(keys) > high_quantile(previous)
        if not is_ascending:
            return False
        self._add_witness(median_low(previous))
        step = 1 + len(previous) // MAX_WITNESSES
        recent = previous[::step]
        return _are_most_gone(recent, exists) or _are_most_gone(self._witnesses, exists)

    def _add_witness(self, key: bytes) -> None:
        if self._windows % self._stride == 0:
            self._witnesses.append(key)
        self._windows += 1
        if len(self._witnesses) > MAX_WITNESSES:
            # Keep every second one, and add new ones half as often, so that they still span all windows.
            self._witnesses = self._witnesses[::2]
            self._stride *= 2


def _are_most_gone(keys: Sequence[bytes], exists: Callable[[bytes], bool]) -> bool:
    survivors = [key for key in keys if exists(key)]
    return 2 * len(survivors) < len(keys)
