"""Finalizers that free what the clerk holds for a caller, in case an exception has interrupted the clean-up."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from weakref import finalize

from shardkv.client.core.runtime import forks


def call_when_collected(
    owner: object,
    loop: asyncio.AbstractEventLoop,
    clean_up: Callable[[], object],
    is_needed: Callable[[], bool],
) -> None:
    """Run `clean_up` on the loop once `owner` no longer exists. `is_needed` may be called on any thread."""
    generation = forks.generation

    def on_collected() -> None:
        if generation == forks.generation and is_needed():  # A forked child leaves it to its parent.
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(clean_up)

    finalize(owner, on_collected).atexit = False
