"""Admission control for reservations: only a few of a clerk's transactions poll the leaders for one key.

Each poll costs the clerk and the leader about as much as a read, so thousands of pollers would leave no time
for commits. The other transactions wait inside the clerk, in the order of their arrival, and send nothing.
"""

from __future__ import annotations

import asyncio
from math import inf


class Pollers(asyncio.Semaphore):
    """The slots of the transactions that poll for one key."""

    # When a leader last kept one of them in its line, or gave it the turn. A leader limits each turn, and drops
    # those who wait for a lasting lock. So such a reply shows that the line advances.
    advanced_at = -inf

    async def wait_for_slot(self, stall_seconds: float, deadline: float) -> None:
        """Acquire a slot. Raises TimeoutError at the deadline, or once the line has stalled for that long."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def check_progress() -> None:
            nonlocal timer
            give_up_at = min(self.advanced_at + stall_seconds, deadline)
            if give_up_at > loop.time():
                timer = loop.call_at(give_up_at, check_progress)
            else:
                limit.reschedule(give_up_at)

        async with asyncio.timeout(None) as limit:
            timer = loop.call_at(min(loop.time() + stall_seconds, deadline), check_progress)
            try:
                await self.acquire()
            finally:
                timer.cancel()
