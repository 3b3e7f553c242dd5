"""Reads the clocks for a test: the duration of a call, and a time that separates two writes."""

import asyncio
import time
from collections.abc import Awaitable


def next_millisecond():
    """A time after all earlier writes."""
    time.sleep(0.002)
    return time.time()


async def seconds_of(call: Awaitable[object]) -> float:
    began = asyncio.get_running_loop().time()
    await call
    return asyncio.get_running_loop().time() - began
