"""Request coalescing, like Go's singleflight: the callers with the same key share one running call.

A lock would let its waiters go on one per iteration of the event loop, so a busy proxy would serve only a few
hundred of them a second. Here they all go on together.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from typing import Any

from shardkv.wire.util.shield import shielded
from shardkv.wire.util.tasks import cancel_and_wait


class SharedCalls[Key, Result]:
    """A call runs only while a caller waits for it, so the callers' timeouts bound the number of calls."""

    def __init__(self) -> None:
        self._latest: dict[Key, asyncio.Task[Result]] = {}
        self._waiters = Counter[asyncio.Task[Result]]()

    async def join(self, key: Key, call: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        """Return the result of the key's running call. If there is none, start `call`."""
        task = self._latest.get(key)
        if task is None or task.done():
            task = self._latest[key] = asyncio.create_task(call())
        self._waiters[task] += 1
        try:
            return await shielded(task)
        finally:
            self._waiters[task] -= 1
            if not self._waiters[task]:
                await self._end(key, task)

    async def _end(self, key: Key, task: asyncio.Task[Result]) -> None:
        del self._waiters[task]
        if self._latest.get(key) is task:
            del self._latest[key]
        if not task.done():
            await cancel_and_wait(task)
