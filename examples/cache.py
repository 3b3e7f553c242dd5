"""A cache in front of a slow database, with protection against a stampede.

    python examples/cache.py

When a key is missing, one caller takes a lock and loads the value. The others wait for the value rather than
for the lock, so they all continue as soon as it is there.
"""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from shardkv import Change, DeadlineExceeded, LockTimeout, ShardClerk


def cached(clerk: ShardClerk, key: str, load: Callable[[str], bytes], ttl: float = 60) -> bytes:
    """Return the value of `key`. If it is missing, one caller stores `load(key)` for `ttl` seconds."""
    while (value := clerk.get(key)) is None:
        # Each caller has its own lock object, so it can release only its own acquisition.
        with suppress(LockTimeout), clerk.lock(f"loading/{key}", wait=0):
            if (value := clerk.get(key)) is None:
                value = load(key)
                clerk.put(key, value, ttl=ttl)
            return value
        # Another caller is loading. Check again after a second, because that caller may fail.
        with suppress(DeadlineExceeded), clerk.watch(start=key, end=key + "\0") as events:
            while True:
                event = events.next(timeout=1)
                if isinstance(event, Change) and event.value is not None:
                    return event.value
    return value


def query_database(key: str) -> bytes:
    print(f"loading {key}")
    time.sleep(0.5)
    return b"<h1>Welcome</h1>"


def main() -> None:
    with ShardClerk.from_env() as clerk, ThreadPoolExecutor(20) as pool:
        calls = [pool.submit(cached, clerk, "page/home", query_database) for _ in range(20)]
        pages = [call.result() for call in calls]
    print(f"{len(pages)} callers got {set(pages)}")


if __name__ == "__main__":
    main()
