"""Shared backoff: the calls that wait for the same groups together retry about as often as one would alone.

A call's backoff doubles up to a limit, and that limit grows with the number of waiting calls. So a lone call
and a young one retry quickly, and thousands cost little CPU. A retry that succeeds wakes the two calls that
have slept longest, so that all follow within a few round trips once the group is back.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from itertools import islice

from shardkv.wire.util import backoff
from shardkv.wire.util.tasks import resolve

Groups = frozenset[int]  # The groups of a call's last attempt. There is none if it had no route.


class RetryPacer:
    """The calls of one dispatcher that sleep before their next attempts."""

    def __init__(self, bounds: backoff.BackoffBounds) -> None:
        """`bounds` are those of a lone call."""
        self._bounds = bounds
        self._sleepers: dict[Groups, OrderedDict[asyncio.Future[None], None]] = {}

    def delay_after(self, failures: int, groups: Groups) -> float:
        """Like `backoff.delay_after`, for a call that joins those that wait for these groups."""
        initial, limit = self._bounds
        return backoff.delay_after(failures, (initial, limit * (1 + len(self._sleepers.get(groups, ())))))

    async def sleep(self, seconds: float, groups: Groups) -> None:
        """Sleep for this long, or until the success of other calls shows that a retry is worthwhile."""
        loop = asyncio.get_running_loop()
        woken: asyncio.Future[None] = loop.create_future()
        timer = loop.call_later(seconds, resolve, woken)
        sleepers = self._sleepers.setdefault(groups, OrderedDict())
        sleepers[woken] = None
        try:
            await woken
        finally:
            timer.cancel()
            del sleepers[woken]
            if not sleepers:
                del self._sleepers[groups]

    def on_success(self, groups: Groups) -> None:
        """Report that a call has made progress after it had slept for these groups."""
        sleepers = self._sleepers.get(groups, OrderedDict())
        for woken in list(islice(sleepers, 2)):
            sleepers.move_to_end(woken)  # The next success may come before this call has run.
            resolve(woken)
