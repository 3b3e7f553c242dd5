"""Fair queueing of replies against a thundering herd.

One change wakes all long polls at once, and one read barrier releases all queries. If each built and sent its
reply in that iteration of the event loop, Raft's heartbeats would wait for all of them.
"""

import asyncio
from collections import deque
from typing import NamedTuple

from shardkv.wire.rpc.fairness import OWNER
from shardkv.wire.util.steps import BYTES_PER_STEP

REPLY_COST_BYTES = 32 << 10  # Even an empty reply takes as long as copying and sending this many bytes.


class _Waiter(NamedTuple):
    admitted: asyncio.Future[None]
    size_bytes: int


class ReplyPacer:
    """Admits about `BYTES_PER_STEP` of replies in each loop iteration, for one user after the other."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._spent_bytes = 0  # Unless this is 0, `_begin_iteration` is scheduled.
        # The owner that is next comes first. There are waiters only while the budget is spent.
        self._waiting: dict[str, deque[_Waiter]] = {}

    async def admit(self, size_bytes: int) -> None:
        """Wait until a reply of about this size may be built and sent."""
        if self._spent_bytes < BYTES_PER_STEP:
            self._spend(size_bytes)
            return
        waiter = _Waiter(self._loop.create_future(), size_bytes)
        self._waiting.setdefault(OWNER.get(), deque()).append(waiter)
        await waiter.admitted

    def _spend(self, size_bytes: int) -> None:
        if not self._spent_bytes:
            self._loop.call_soon(self._begin_iteration)
        self._spent_bytes += REPLY_COST_BYTES + size_bytes

    def _begin_iteration(self) -> None:
        self._spent_bytes = 0
        while self._waiting and self._spent_bytes < BYTES_PER_STEP:
            owner = next(iter(self._waiting))
            waiters = self._waiting.pop(owner)
            waiter = waiters.popleft()
            if waiters:
                self._waiting[owner] = waiters  # Move the owner behind the others.
            if not waiter.admitted.cancelled():
                self._spend(waiter.size_bytes)
                waiter.admitted.set_result(None)
