"""The one timer of a clerk that renews whatever it holds: the leases of locks, and the claims on jobs.

The scheduler knows nothing of keys. It calls each holder, and sleeps until the earliest time that one of them
has asked for. It runs only while something is held.
"""

from __future__ import annotations

import asyncio
import traceback
from typing import Protocol

from shardkv.wire.util import platform
from shardkv.wire.util.tasks import cancel

# The longest interval between two checks of the clock, so that a holder soon notices that its machine was
# suspended. It is at most half of the shortest TTL, so something that is acquired meanwhile is renewed in time.
CHECK_SECONDS = 1.0
# The shortest interval, which lets renewals that are due at almost the same time share a frame.
MIN_SLEEP_SECONDS = 0.01


class Renewable(Protocol):
    """Something that holds keys with TTLs. All its methods run on the clerk's event loop."""

    def renew_due(self, now: float) -> float | None:
        """Start the renewals that are due at `now`, which is a `boot_time`.

        Return the time of the next call, or None if nothing is held any more.
        """

    async def close(self, timeout: float) -> None:
        """Give up everything, because the clerk is closing. Wait up to `timeout` seconds for the replies."""


class RenewalScheduler:
    """Calls the holders of one clerk when their renewals are due. It runs on the core's event loop."""

    def __init__(self) -> None:
        self._holders: dict[Renewable, None] = {}  # An ordered set, so that simulations repeat.
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False

    def add(self, holder: Renewable) -> None:
        """Call `holder` from now on, until it reports that it holds nothing."""
        if self._is_closed:
            return
        self._holders[holder] = None
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._renew_forever())

    def stop(self) -> list[Renewable]:
        """Stop renewing for good, and return the holders that may still hold something."""
        self._is_closed = True
        cancel(self._task)
        return list(self._holders)

    async def _renew_forever(self) -> None:
        while self._holders:
            now = platform.boot_time()
            next_call = now + CHECK_SECONDS
            for holder in list(self._holders):
                wanted = _renew_due(holder, now)
                if wanted is None:
                    del self._holders[holder]
                else:
                    next_call = min(next_call, wanted)
            if self._holders:
                await asyncio.sleep(max(MIN_SLEEP_SECONDS, next_call - now))


def _renew_due(holder: Renewable, now: float) -> float | None:
    """Call one holder. Its exception, as from a program's log handler, must not end all renewals."""
    try:
        return holder.renew_due(now)
    except Exception:
        traceback.print_exc()  # Logging it could fail in the same handler. The `logging` module does likewise.
        return now
