"""Helpers for asyncio tasks and futures."""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Any


def running_loop() -> asyncio.AbstractEventLoop | None:
    """The event loop of this thread, or None if none is running."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def cancel(*pending: asyncio.Future[Any] | asyncio.Handle | None) -> None:
    """Cancel tasks and timers. `None` stands for one that was never started, and is skipped."""
    for each in pending:
        if each is not None:
            each.cancel()


async def cancel_and_wait(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancel the tasks, wait until all have ended, and discard their results and errors."""
    cancel(*tasks)
    await asyncio.gather(*(task for task in tasks if task is not None), return_exceptions=True)


async def run_each[T](items: Collection[T], work: Callable[[T], Awaitable[object]], limit: int) -> None:
    """Run `work` on each item, on at most `limit` at once. The first error cancels the rest, and is raised."""
    waiting = iter(items)

    async def run_worker() -> None:
        for item in waiting:
            await work(item)

    workers = [asyncio.create_task(run_worker()) for _ in range(min(limit, len(items)))]
    try:
        await asyncio.gather(*workers)
    finally:
        await cancel_and_wait(*workers)


def resolve(future: asyncio.Future[Any] | None, result: object = None) -> None:
    """Set the result of a future, unless there is none, or it is already done or cancelled."""
    if future is not None and not future.done():
        future.set_result(result)
