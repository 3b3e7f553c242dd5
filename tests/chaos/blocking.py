"""An adapter through which an async workload calls a blocking clerk, on a thread of its own."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from shardkv.client import ShardClerk


class BlockingCaller:
    """A `ShardClerk` with the methods of an `AsyncShardClerk`, like a worker process with one thread."""

    def __init__(self, controllers: Sequence[str], timeout: float) -> None:
        self._clerk, self._thread = ShardClerk(controllers, timeout), ThreadPoolExecutor(1)

    @property
    def direct_results(self) -> int:
        """The number of calls that the background thread had no part in."""
        assert self._clerk._direct is not None
        return self._clerk._direct.completed.total()

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        return lambda *args, **kwargs: self._run(partial(getattr(self._clerk, name), *args, **kwargs))

    async def scan(self, **options: Any) -> AsyncIterator[Any]:
        for found in await self._run(lambda: list(self._clerk.scan(**options))):
            yield found

    def _run(self, call: Callable[[], Any]) -> Awaitable[Any]:
        return asyncio.wrap_future(self._thread.submit(call))
