"""The clock and the sleeps of a loop that polls until a timeout."""

import asyncio
from typing import Self

from shardkv.wire.util.backoff import BackoffBounds, delay_after


class Polls:
    """`async for` runs its body at once, and again after each interval, until it ends after the timeout.

    A poll is never cancelled, and only the last can begin after the timeout. Each gets the interval that
    follows it. This is no generator, because a loop that returns early would leave its cleanup to a task.
    """

    def __init__(self, timeout: float, interval: float | BackoffBounds) -> None:
        self._timeout, self._clock = timeout, asyncio.get_running_loop().time
        self._bounds = interval if isinstance(interval, tuple) else (interval, interval)
        self._count = 0
        self.restart_timeout()

    def restart_timeout(self) -> None:
        self._deadline = self._clock() + self._timeout

    @property
    def has_expired(self) -> bool:
        return self._clock() >= self._deadline

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> float:
        if self._count:
            if self.has_expired:
                raise StopAsyncIteration
            await asyncio.sleep(delay_after(self._count - 1, self._bounds))
        self._count += 1
        return delay_after(self._count - 1, self._bounds)
