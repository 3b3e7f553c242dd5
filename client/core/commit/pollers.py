"""Admission control for reservations: only a few of a clerk's transactions poll the leaders for one key.

Each poll costs the clerk and the leader about as much as a read, so thousands of pollers would leave no time
for commits. The other transactions wait inside the clerk, and send nothing.

They wait in the order of their arrival. But a call with a total deadline is *overdue* once it has waited for
half of its time. Overdue calls have slots of their own, which go to the newest first (adaptive LIFO): under
overload, the oldest would always be about to time out, and so would waste its turn.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from math import inf

from shardkv.wire.util.tasks import resolve


class Pollers:
    """A semaphore for the transactions that poll for one key."""

    def __init__(self, slots: int, is_lifo: bool, key: bytes = b"") -> None:
        self.key = key
        self._slots = self._free_slots = slots
        self._is_lifo = is_lifo
        self._waiters = OrderedDict[asyncio.Future[bool], None]()
        # When a leader last kept one of them in its line, or gave it the turn. A leader limits each turn, and
        # drops those who wait for a lasting lock. So such a reply shows that the line advances.
        self.advanced_at = -inf

    @property
    def is_full(self) -> bool:
        return not self._free_slots

    @property
    def is_in_use(self) -> bool:
        return self._free_slots < self._slots

    async def acquire(self, stall_seconds: float, deadline: float) -> None:
        """Wait for a slot. Raises TimeoutError at the deadline, or once the line has stalled for that long."""
        if self._free_slots:
            self._free_slots -= 1
            return
        loop = asyncio.get_running_loop()
        has_slot: asyncio.Future[bool] = loop.create_future()
        timer: asyncio.TimerHandle

        def check_progress() -> None:
            nonlocal timer
            give_up_at = min(self.advanced_at + stall_seconds, deadline)
            if give_up_at > loop.time():
                timer = loop.call_at(give_up_at, check_progress)
            else:
                resolve(has_slot, False)

        self._waiters[has_slot] = None
        timer = loop.call_at(min(loop.time() + stall_seconds, deadline), check_progress)
        try:
            if not await has_slot:
                raise TimeoutError
        except asyncio.CancelledError:
            if not has_slot.cancelled() and has_slot.result():  # The slot came just before the cancellation.
                self.release()
            raise
        finally:
            timer.cancel()
            self._waiters.pop(has_slot, None)

    def release(self) -> None:
        while self._waiters:
            has_slot, _ = self._waiters.popitem(last=self._is_lifo)
            if not has_slot.done():
                has_slot.set_result(True)
                return
        self._free_slots += 1
