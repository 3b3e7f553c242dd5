"""Lets the WATCH loops of one login queue for a key, so that a crowd does not waste its round trips.

Of all clients that watch a key and then write it, only one can commit. So once a connection's EXEC has failed,
its next WATCH of a key that it has tried to write waits for the EXEC of the connection before it. A connection
that has had no conflict neither waits nor makes others wait, and nor does one that has left its grant unused.

The connection whose WATCH may proceed has the key's *grant*. Grants affect only speed, because each EXEC still
validates its own reads. If a grant does not come in time, the key has usually changed during the wait. The
WATCH then counts as having taken effect on its arrival, so its EXEC fails without a round trip.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from math import inf

from shardkv.wire.util.tasks import cancel, resolve

GRANT_SECONDS = 0.1  # A grant ends after this time, even if its client sends no EXEC.
WAIT_SHARE = 0.75  # A WATCH waits for at most this share of its timeout, which leaves time for its read.
MAX_GRANTS = 8  # A connection queues for no more keys than this.


@dataclass(slots=True)
class WatchQueue:
    """The connections that wait for the grant at one key. It exists only while a connection has that grant."""

    waiters: OrderedDict[asyncio.Future[bool], None] = field(default_factory=OrderedDict)
    # The version that a holder has last read, or None for an absent key, and when that read began.
    version: int | None = None
    read_at: float = -inf
    changed_after: float = -inf  # The key is known to have changed after this time.


WatchQueues = dict[bytes, WatchQueue]


class WatchGrants:
    """The grants of one connection."""

    def __init__(self) -> None:
        self._contended: Collection[bytes] = ()  # The keys for which it queues.
        self._held: dict[bytes, tuple[WatchQueues, asyncio.TimerHandle]] = {}

    async def take(self, queues: WatchQueues, keys: Collection[bytes], seconds: float) -> bool:
        """Wait for the grants at those of the keys that need one. Returns False if one has changed instead."""
        loop = asyncio.get_running_loop()
        arrived_at = loop.time()
        for key in self._contended:  # All connections take them in sorted order.
            if key not in keys or key in self._held:
                continue
            queue = queues.get(key)
            if queue is None:
                queues[key] = WatchQueue()
            elif not await _wait(queues, key, arrived_at + WAIT_SHARE * seconds):
                return queue.changed_after <= arrived_at
            self._held[key] = queues, loop.call_later(GRANT_SECONDS, self._expire, key)
        return True

    def on_read(self, versions: Mapping[bytes, int | None], began_at: float) -> None:
        """Record what WATCH has read. Only the holder of a grant does, so a queue's reads do not overlap."""
        for key, (queues, _) in self._held.items():
            if key in versions:
                queue = queues[key]
                if versions[key] != queue.version:
                    queue.changed_after = queue.read_at
                queue.version, queue.read_at = versions[key], began_at

    @property
    def has_grant(self) -> bool:
        return bool(self._held)

    def on_exec(self, updated: Collection[bytes]) -> None:
        """Follow an EXEC that has failed or has had a grant. It has both watched and written these keys."""
        self._release_all()
        self._contended = sorted(updated)[:MAX_GRANTS]

    def end(self) -> None:
        """Give up the grants that no EXEC has used."""
        if self._held:
            self._contended = ()
            self._release_all()

    def _expire(self, key: bytes) -> None:
        self._contended = [other for other in self._contended if other != key]
        queues, _ = self._held.pop(key)
        _pass_on(queues, key)

    def _release_all(self) -> None:
        while self._held:
            key, (queues, timer) = self._held.popitem()
            cancel(timer)
            _pass_on(queues, key)


async def _wait(queues: WatchQueues, key: bytes, deadline: float) -> bool:
    """Wait in the key's queue, and return whether the grant has come before the deadline."""
    loop, waiters = asyncio.get_running_loop(), queues[key].waiters
    has_grant: asyncio.Future[bool] = loop.create_future()
    waiters[has_grant] = None
    timer = loop.call_at(deadline, resolve, has_grant, False)
    try:
        return await has_grant
    except asyncio.CancelledError:
        if not has_grant.cancelled() and has_grant.result():  # The grant came just before the cancellation.
            _pass_on(queues, key)
        raise
    finally:
        timer.cancel()
        waiters.pop(has_grant, None)


def _pass_on(queues: WatchQueues, key: bytes) -> None:
    waiters = queues[key].waiters
    while waiters:
        has_grant, _ = waiters.popitem(last=False)
        if not has_grant.done():
            has_grant.set_result(True)
            return
    del queues[key]
