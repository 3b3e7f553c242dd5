"""Predicts from its key whether a read will have a large result, so that it can take a bulk lane (`lanes.py`).

This is a condensed nearest-neighbour classifier: it stores only the keys for which it was wrong. Two adjacent
keys with large results stand for all keys with their common prefix, up to the next key with a small result.
"""

from bisect import bisect_left, insort
from collections.abc import Sequence
from os.path import commonprefix

MAX_SAMPLES = 1024  # With more stored keys than this, the classifier starts afresh.


class ResultSizes:
    """The prediction for one kind of read."""

    def __init__(self) -> None:
        self._keys: list[bytes] = []  # The stored keys, in order.
        # For each of them, the prefix of the keys that it predicts to be large, or None if it was small.
        self._prefixes: dict[bytes, bytes | None] = {}
        self._last_any: tuple[Sequence[bytes], bool] = (), False  # The cache of `is_any_large`.

    def is_large(self, key: bytes) -> bool:
        if key in self._prefixes:
            return self._prefixes[key] is not None
        for neighbour in self._neighbours(key):
            prefix = self._prefixes[neighbour]
            if prefix and key.startswith(prefix):
                return True
        return False

    def is_any_large(self, keys: Sequence[bytes]) -> bool:
        """The last result is cached, because each read of a batch asks about the same keys."""
        if keys is not self._last_any[0]:
            self._last_any = keys, any(map(self.is_large, keys))
        return self._last_any[1]

    def record(self, key: bytes, is_large: bool) -> None:
        """Store a key for which the prediction was wrong."""
        self._last_any = (), False
        if key in self._prefixes:
            self._keys.remove(key)
        elif len(self._keys) >= MAX_SAMPLES:
            self._keys.clear()
            self._prefixes.clear()
        large = [each for each in self._neighbours(key) if self._prefixes[each] is not None]
        insort(self._keys, key)
        if is_large:
            # An empty prefix would match every key.
            shared = {each: prefix for each in large if (prefix := commonprefix([key, each]))}  # noqa: RUF071
            nearest = max(shared, key=lambda each: len(shared[each]), default=key)
            self._prefixes[key] = self._prefixes[nearest] = shared.get(nearest, key)
        else:
            self._prefixes[key] = None
            for each in large:  # Their prefixes were too short.
                self._prefixes[each] = each

    def _neighbours(self, key: bytes) -> list[bytes]:
        at = bisect_left(self._keys, key)
        return self._keys[max(0, at - 1) : at + 1]
