"""Request coalescing for scans: the calls of one worker that look for jobs at the same time share one scan.

With a scan each, every call would have to pass the jobs that the others have picked, at a cost that grows with
the square of their number.
"""

import asyncio
from collections.abc import Awaitable, Callable
from copy import copy
from itertools import islice

from shardkv.client.errors import ShardKVError
from shardkv.client.queues.store import ListedJob
from shardkv.wire.util.tasks import resolve

# A call waits for a running scan for this share of its timeout at most. The rest is for its own requests.
MAX_WAIT_SHARE = 0.1


class _Retry:
    """The key of a scan for only the followers of one cancelled leader.

    If they followed newer calls, which may be cancelled too, they might never see a scan end.
    """


# A call gets its jobs, the error of the scan, or the key of another scan.
Share = list[ListedJob] | ShardKVError | _Retry


class SharedScans:
    """As in group commit, calls gather while a scan runs. The first is the *leader* of the next scan, which it
    makes for itself and its *followers*.
    """

    def __init__(self, pick: Callable[[int, float], Awaitable[list[ListedJob]]]) -> None:
        """`pick(count, timeout)` scans for up to `count` free jobs."""
        self._pick = pick
        # For each timeout or retry, the followers of the next scan, with the number of jobs that each wants.
        self._followers: dict[float | _Retry, dict[asyncio.Future[Share], int]] = {}
        self._last_scan: asyncio.Future[None] | None = None  # It is done when the latest scan has ended.

    async def pick(self, count: int, timeout: float) -> list[ListedJob]:
        """Return up to `count` free jobs, which no other call of the same scan gets. Raises ShardKVError."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        key: float | _Retry = timeout
        while key in self._followers:
            future: asyncio.Future[Share] = loop.create_future()
            self._followers[key][future] = count
            share = await future
            if isinstance(share, ShardKVError):
                raise copy(share)  # Each call gets a traceback of its own.
            if isinstance(share, list):
                return share
            key = share
            timeout = max(deadline - loop.time(), 0.0)  # The cancelled leader's scan has used up the rest.
        return await self._lead(key, count, timeout)

    async def _lead(self, key: float | _Retry, count: int, timeout: float) -> list[ListedJob]:
        followers = self._followers[key] = {}
        failure: Share = _Retry()  # If the leader is cancelled, one of its followers takes over.
        ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        try:
            try:
                waited = await self._let_followers_gather(MAX_WAIT_SHARE * timeout)
            finally:
                del self._followers[key]  # A later call must also see the jobs that are put from now on.
            self._last_scan = ended
            jobs = iter(await self._pick(count + sum(_still_waiting(followers).values()), timeout - waited))
            own = list(islice(jobs, count))
            for future, wanted in _still_waiting(followers).items():
                resolve(future, list(islice(jobs, wanted)))
            return own
        except ShardKVError as error:
            failure = error
            raise
        finally:
            resolve(ended)
            for future in followers:
                resolve(future, failure)

    async def _let_followers_gather(self, max_seconds: float) -> float:
        """Wait for the end of the running scan, or else of this loop iteration. Return the seconds waited."""
        now = asyncio.get_running_loop().time
        began = now()
        if self._last_scan is None or self._last_scan.done():
            await asyncio.sleep(0)
        else:
            await asyncio.wait([self._last_scan], timeout=max_seconds)
        return min(now() - began, max_seconds)


def _still_waiting(followers: dict[asyncio.Future[Share], int]) -> dict[asyncio.Future[Share], int]:
    """Leave out the cancelled followers, whose jobs nobody would take."""
    return {future: wanted for future, wanted in followers.items() if not future.done()}
