"""Shared backoff: the calls that wait for the same groups together retry about as often as one would alone.

A call's backoff doubles up to a limit, and that limit grows with the number of waiting calls. So a lone call
retries quickly, and thousands cost little CPU. A retry that succeeds wakes the two calls that have slept
longest, so that all follow within a few round trips once the group is back.
"""

import asyncio
from collections import OrderedDict
from itertools import islice
from typing import NamedTuple

from shardkv.wire.util import backoff
from shardkv.wire.util.tasks import resolve


class Obstacle(NamedTuple):
    """What a call waits for."""

    gids: frozenset[int]  # The groups of its last attempt. There is none if it had no route.
    is_outage: bool  # Whether they are unavailable as a whole. Otherwise each key may have its own trouble.


class RetryPacer:
    """The calls of one executor that sleep before their next attempts."""

    def __init__(self, bounds: backoff.BackoffBounds, outage_seconds: float) -> None:
        """`bounds` are those of a lone call. In an outage, the backoff begins at `outage_seconds`, within its
        limit, because any call's attempt then stands for all.
        """
        self._outage_seconds = outage_seconds
        self._bounds = bounds
        self._sleepers: dict[Obstacle, OrderedDict[asyncio.Future[None], None]] = {}

    def delay_after(self, failures: int, obstacle: Obstacle) -> float:
        """Like `backoff.delay_after`, for a call that joins those with this obstacle."""
        initial, limit = self._bounds
        others = len(self._sleepers.get(obstacle, ()))
        if obstacle.is_outage and others:
            initial = self._outage_seconds
        return backoff.delay_after(failures, (initial, limit * (1 + others)))

    async def sleep(self, seconds: float, obstacle: Obstacle) -> None:
        """Sleep for this long, or until the success of other calls shows that a retry is worthwhile."""
        loop = asyncio.get_running_loop()
        woken: asyncio.Future[None] = loop.create_future()
        timer = loop.call_later(seconds, resolve, woken)
        sleepers = self._sleepers.setdefault(obstacle, OrderedDict())
        sleepers[woken] = None
        try:
            await woken
        finally:
            timer.cancel()
            del sleepers[woken]
            if not sleepers:
                del self._sleepers[obstacle]

    def on_success(self, obstacle: Obstacle) -> None:
        """Report that a call has made progress after it had slept because of this obstacle."""
        sleepers = self._sleepers.get(obstacle, OrderedDict())
        for woken in list(islice(sleepers, 2)):
            sleepers.move_to_end(woken)  # The next success may come before this call has run.
            resolve(woken)
