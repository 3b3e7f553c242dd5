"""Clerks that acquire locks as gRPC clients do: without a queue.

They try a key at once, and wait with a watch if it is taken. So they can overtake waiters that have a
ticket, and take a key for which the leader has just given a turn.
"""

import asyncio

from shardkv.client import AsyncShardClerk, LockTimeout
from shardkv.client.coordination import leases
from shardkv.client.coordination.leases import Lease, LeaseKeepAlive, LockRequest, OnLost

POLL_SECONDS = 10.0


class LegacyKeepAlive(LeaseKeepAlive):
    async def acquire(self, request: LockRequest, on_lost: OnLost, caller: object) -> Lease:
        deadline = None if request.wait is None else self.loop.time() + request.wait
        watch, taken = None, set[bytes]()
        try:
            while True:
                try:
                    for key in await self._candidates(request, is_first_try=watch is None):
                        if await self._try_acquire(lease := Lease(request, key, on_lost, caller)):
                            return lease
                except leases.TRANSIENT_ERRORS:
                    if watch is None:
                        raise
                    await asyncio.sleep(leases.OPTIONS.check_seconds)
                left = POLL_SECONDS if deadline is None else deadline - self.loop.time()
                if left <= 0:
                    raise LockTimeout(f"{request.name}: others held it")
                if watch is None:
                    watch = await self._owner.watch((min(request.keys), max(request.keys) + b"\0"), None)
                await leases._wait_until_free(watch, request.keys, taken, min(left, POLL_SECONDS))
        finally:
            if watch is not None:
                watch.close()

    async def _candidates(self, request: LockRequest, is_first_try: bool) -> list[bytes]:
        if is_first_try and len(request.keys) == 1:
            return list(request.keys)
        deadline = self.loop.time() + request.timeout
        free = [key for key in request.keys if await self._get(key, deadline) is None]
        self._rng.shuffle(free)
        return free


def with_legacy_locks(clerk: AsyncShardClerk) -> AsyncShardClerk:
    """Make this clerk ignore the queues of locks."""
    clerk._core.keep_alive.__class__ = LegacyKeepAlive
    return clerk
