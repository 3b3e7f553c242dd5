"""Helpers for asyncio tasks and futures."""

from __future__ import annotations

import asyncio
from typing import Any


def cancel(*pending: asyncio.Future[Any] | asyncio.Handle | None) -> None:
    """Cancel tasks and timers. `None` stands for one that was never started, and is skipped."""
    for each in pending:
        if each is not None:
            each.cancel()


async def cancel_and_wait(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancel the tasks, wait until all have ended, and discard their results and errors."""
    cancel(*tasks)
    await asyncio.gather(*(task for task in tasks if task is not None), return_exceptions=True)


def resolve(future: asyncio.Future[Any] | None, result: object = None) -> None:
    """Set the result of a future, unless there is none, or it is already done or cancelled."""
    if future is not None and not future.done():
        future.set_result(result)
