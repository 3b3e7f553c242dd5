"""Read-ahead with a sliding window, which hides the latency of a store at a bounded cost in memory."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable
from typing import Any

from shardkv.wire.util.tasks import cancel_and_wait


async def read_ahead[K, T](
    read: Callable[[K], Coroutine[Any, Any, T]], keys: Iterable[K], window: int
) -> AsyncGenerator[T]:
    """Yield `read(key)` for each key in order, with at most `window` reads running or waiting to be yielded.

    The error of a read is raised in its turn, so a caller that stops earlier never sees it. Such a caller must
    close the generator, which cancels the remaining reads.
    """
    reads: deque[asyncio.Task[T]] = deque()
    try:
        for key in keys:
            if len(reads) == window:
                yield await reads.popleft()
            reads.append(asyncio.create_task(read(key)))
        while reads:
            yield await reads.popleft()
    finally:
        await cancel_and_wait(*reads)
