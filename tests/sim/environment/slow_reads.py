"""Slow reads as a fault: a key that is not in a small cache costs virtual time.

A read on the event loop stops its whole process for that time. A prefetch does not, but it may finish much
later, when its shard has moved, its key is locked, or a snapshot has replaced the database.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from math import ceil

from shardkv.storage.prefetch import THREADS
from tests.sim.loop import CURRENT, world_time


class ReadSpeed:
    """How fast one process's disk reads. Tests change the public attributes at any time."""

    def __init__(self) -> None:
        self.seconds = 0.0  # The time of one read that misses the cache. With 0, every key counts as cached.
        self.cache_keys = 10_000
        self.lateness: Callable[[], float] = lambda: 0.0  # Returns the extra time of a prefetch.
        self.counts = Counter[str]()
        self._busy_until = 0.0

    def now(self) -> float:
        """The world's time, plus the reads and work of the current callback, during which it stands still."""
        host = CURRENT.get()
        return max(world_time(), self._busy_until, host.busy_until if host is not None else 0.0)

    def block(self) -> None:
        self.counts["reads that blocked a replica"] += 1
        self._busy_until = self.now() + self.seconds
        if (host := CURRENT.get()) is not None:  # Otherwise a test is inspecting the engine.
            host.block(self.seconds)


class SimBlockCache:
    """The `prefetch.BlockCache` of one simulated database. It keeps the keys that were used last."""

    def __init__(self, speed: ReadSpeed, get: Callable[[bytes], bytes | None]) -> None:
        self._speed, self._get = speed, get
        self._cached: dict[bytes, None] = {}

    def add(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self._cached.pop(key, None)
            self._cached[key] = None
        while len(self._cached) > self._speed.cache_keys:
            del self._cached[next(iter(self._cached))]

    def cached_bytes(self, key: bytes) -> int | None:
        value = self._get(key)
        # A Bloom filter rules out absent keys.
        return len(value or b"") if value is None or not self._speed.seconds or key in self._cached else None

    def load_now(self, key: bytes) -> int:
        if self.cached_bytes(key) is None:
            self._speed.block()
        if (value := self._get(key)) is not None:
            self.add([key])
        return len(value or b"")

    def load(self, keys: Sequence[bytes], max_bytes: float, is_urgent: bool) -> asyncio.Future[None]:
        loop, speed = asyncio.get_running_loop(), self._speed
        done = loop.create_future()

        def finish() -> None:
            speed.counts["prefetched keys"] += len(keys)
            self.add(keys)
            if not done.done():
                done.set_result(None)

        loop.call_later(speed.seconds * ceil(len(keys) / THREADS) + speed.lateness(), finish)
        return done
