"""Repeats an attempt until it succeeds. `init`, `health`, `can-stop` and `rebuild-map` wait in this way."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from shardkv.admin.errors import UNREACHABLE, Failed

T = TypeVar("T")
POLL_SECONDS = 0.5


async def retry(
    attempt: Callable[[], Awaitable[T]],
    is_temporary: Callable[[Exception], bool],
    seconds: float,
    on_progress: Callable[[str], None],
    advice: str = "",
) -> T:
    """Repeat an attempt while its error is temporary. After `seconds`, raise Failed with the last reason.

    Each attempt needs a timeout of its own. It is never cancelled, which would lose its reason or its result.
    """
    clock = asyncio.get_running_loop().time
    deadline = clock() + seconds
    while True:
        try:
            return await attempt()
        except Exception as error:
            if not is_temporary(error):
                raise
            if clock() + POLL_SECONDS >= deadline:
                ending = advice or f"The wait has ended after {seconds:g} s"
                raise Failed(f"{error}. {ending}", UNREACHABLE) from None
            on_progress(f"waiting: {error}")
        await asyncio.sleep(POLL_SECONDS)
