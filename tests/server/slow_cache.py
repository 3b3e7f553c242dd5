"""A block cache whose reads take as long as the test says, for a state machine's prefetcher."""

import asyncio

from shardkv.storage.prefetch import Prefetcher

SLOW = 0.001  # The seconds of a slow read.


class Cache:
    """A block cache without any key, whose reads each take `seconds`."""

    def __init__(self, seconds):
        self.now, self.seconds, self.loads = 0.0, seconds, 0
        self.timed, self.loaded = [], []

    def cached_bytes(self, key):
        return None

    def load_now(self, key):
        self.now += self.seconds
        self.timed.append(key)
        return 0

    def load(self, keys, max_bytes, is_urgent):
        assert is_urgent, "all later entries wait for these keys"
        self.loads += 1
        self.loaded += keys
        return asyncio.ensure_future(asyncio.sleep(0))


def attach_cache(machine, seconds, is_known_slow=False):
    cache = Cache(seconds)
    prefetcher = machine.engine.prefetcher = Prefetcher(cache, lambda: cache.now)
    if is_known_slow:
        prefetcher.observe(seconds, [b""])
        assert prefetcher.cold_keys([b"one", b"two"])
        cache.timed.clear()
    return cache
