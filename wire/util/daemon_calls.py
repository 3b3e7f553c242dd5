"""Blocking calls that may never return, such as DNS lookups and reads of a network file system.

Event loops run blocking calls in a small thread pool, and wait for that pool when they close or when the
process exits. Here each call has a daemon thread instead, which nothing waits for. That also works under gevent
and after `fork()`.
"""

import _thread
import asyncio
import sys
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial
from typing import Any


class DaemonCalls[T]:
    """Runs calls on daemon threads. Concurrent calls with one key on one event loop share a thread, so retries
    during an outage do not pile up threads.
    """

    def __init__(self) -> None:
        self._running: dict[tuple[asyncio.AbstractEventLoop, Hashable], asyncio.Future[T]] = {}

    def running(self, key: Hashable = None) -> asyncio.Future[T] | None:
        """The future of the call with this key that is in progress on this loop, if any."""
        return self._running.get((asyncio.get_running_loop(), key))

    def start(self, function: Callable[[], T], key: Hashable = None) -> asyncio.Future[T]:
        """Start a call, unless it is in progress. Its future is shared, so callers must not cancel it."""
        running = self.running(key)
        if running is not None:
            return running
        self._forget_closed_loops()
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()
        self._running[loop, key] = future
        start_daemon(partial(self._call, loop, key, function))
        return future

    def _forget_closed_loops(self) -> None:
        """Drop the calls whose loop has closed, because `_finish` never runs for them."""
        # The loops of other threads may change the dict meanwhile, so use a copy, and tolerate a missing key.
        for loop, key in list(self._running):
            if loop.is_closed():
                self._running.pop((loop, key), None)

    def _call(self, loop: asyncio.AbstractEventLoop, key: Hashable, function: Callable[[], T]) -> None:
        """Block until `function` returns, and pass its result to the loop."""
        result: T | Exception
        try:
            result = function()
        except Exception as error:
            result = error
        with suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(self._finish, loop, key, result)

    def _finish(self, loop: asyncio.AbstractEventLoop, key: Hashable, result: T | Exception) -> None:
        future = self._running.pop((loop, key))
        if isinstance(result, Exception):
            future.set_exception(result)
        else:
            future.set_result(result)


def start_daemon(function: Callable[[], None]) -> None:
    """Call `function` on a new daemon thread, or on this thread if none can start."""
    start_thread = unpatched("_thread", "start_new_thread", _thread.start_new_thread)
    try:
        start_thread(function, ())
    except RuntimeError:  # Python starts no thread once it is finalizing.
        function()


def unpatched(module: str, name: str, current: object) -> Any:
    """A function of the standard library. gevent's replacements do not work on the clerks' native thread."""
    gevent = sys.modules.get("gevent.monkey")
    return current if gevent is None else gevent.get_original(module, name)
