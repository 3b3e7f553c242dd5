"""Polls a condition: `until` blocks on the real clock, and `eventually` uses the event loop's clock.

Both return the condition's first true result.
"""

import asyncio
import time

MAX_COST_PAUSE_SECONDS = 0.2


def until(condition, seconds=60, *, poll_seconds=0.01, describe=lambda: "the condition was not met in time"):
    """Block until `condition()` is true. After `seconds`, fail with the message `describe()`."""
    deadline = time.monotonic() + seconds
    while True:
        started = time.monotonic()
        if result := condition():
            return result
        now = time.monotonic()
        assert now < deadline, describe()
        # A costly condition, such as a command, must leave most of the CPU to the processes that it waits for.
        cost_pause = min(3 * (now - started), MAX_COST_PAUSE_SECONDS)
        time.sleep(max(poll_seconds, cost_pause))


async def eventually(condition, seconds=20, *, poll_seconds=0.0005):
    """Wait until `condition()` is true. After `seconds`, unless that is None, raise `TimeoutError`.

    In a simulation, the times are virtual. The default interval is short, because some states are brief.
    """
    async with asyncio.timeout(seconds):
        while not (result := condition()):
            await asyncio.sleep(poll_seconds)
    return result
