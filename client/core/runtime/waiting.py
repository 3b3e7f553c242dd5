"""The one way in which a blocking call waits for the clerks' background thread.

The primitives of `threading` and `concurrent.futures` do not suffice:

- gevent replaces them with versions that can lose a wake-up from another operating-system thread. So a greenlet
  waits in its own hub, and is woken through the hub's thread-safe callback.
- A signal that another thread has received does not interrupt the main thread's wait for a lock. So the main
  thread returns to the interpreter periodically, which then runs the signal handlers. Greenlets do the same,
  because gevent raises LoopExit if no timer is active.

The waking side takes no lock, so it can block neither the background thread nor a signal handler.
"""

import asyncio
import sys
import threading
from _thread import allocate_lock
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Self

SLICE_SECONDS = 0.25  # A wait returns to the interpreter at this interval.


class Wakeup:
    """A flag that any thread can set once, and that threads and greenlets can wait for."""

    __slots__ = ("_sleepers", "is_woken")

    def __init__(self) -> None:  # Hot path: runs per operation.
        self.is_woken = False
        self._sleepers: list[Callable[[], object]] = []

    def wake(self) -> None:  # Hot path: runs per operation.
        # The flag is set before the list is read, and a sleeper joins the list before it reads the flag. So at
        # least one of the two sees the other.
        self.is_woken = True
        for notify in self._sleepers[:]:
            try:
                notify()
            except RuntimeError:
                pass  # The sleeper was already awake.

    def block(self, seconds: float = inf) -> bool:  # Hot path: runs per operation.
        """Wait up to `seconds` for `wake`, and return whether it was called."""
        if self.is_woken:
            return True
        notify: Callable[[], object]
        needs_timer = True
        if "gevent.monkey" in sys.modules and _has_greenlets():
            event = sys.modules["gevent.event"].Event()
            notify = partial(sys.modules["gevent"].get_hub().loop.run_callback_threadsafe, event.set)
            sleep = event.wait
        else:
            lock = allocate_lock()
            lock.acquire()
            notify, sleep = lock.release, lock.acquire
            # Only the main thread runs signal handlers, and a wait with a timer costs more CPU.
            needs_timer = seconds < inf or threading.get_ident() == threading.main_thread().ident
        deadline = monotonic() + seconds
        self._sleepers.append(notify)
        try:
            if not needs_timer and not self.is_woken:
                sleep()
            while not self.is_woken and seconds > 0:
                sleep(timeout=seconds if seconds < SLICE_SECONDS else SLICE_SECONDS)
                seconds = deadline - monotonic()
        finally:
            self._sleepers.remove(notify)
        return self.is_woken


def _has_greenlets() -> bool:
    is_patched = sys.modules["gevent.monkey"].is_module_patched
    return bool(is_patched("threading") or is_patched("socket"))


class Event(threading.Event):
    """A `threading.Event` that the background thread can set."""

    def __init__(self) -> None:
        self._wakeup = Wakeup()

    def __repr__(self) -> str:
        return f"<Event: {'set' if self.is_set() else 'unset'}>"

    def is_set(self) -> bool:
        return self._wakeup.is_woken

    def set(self) -> None:
        self._wakeup.wake()

    def clear(self) -> None:
        if self.is_set():
            self._wakeup = Wakeup()

    def wait(self, timeout: float | None = None) -> bool:
        return self._wakeup.block(inf if timeout is None else timeout)


class LoopCall[T]:
    """Runs a coroutine on the event loop of another thread, like `asyncio.run_coroutine_threadsafe`.

    The coroutine is created on that loop, so an early signal causes no "never awaited" warning.
    """

    value: T  # The attribute exists once the coroutine has returned.

    def __init__(self, loop: asyncio.AbstractEventLoop, work: Callable[[], Coroutine[Any, Any, T]]) -> None:
        self._loop, self._work = loop, work
        self._task: asyncio.Task[None] | None = None
        self._error: BaseException | None = None
        self.ended = Wakeup()

    def start(self) -> Self:
        self._loop.call_soon_threadsafe(self._create_task)
        return self

    def result(self) -> T:
        """Wait for the coroutine, and return its result or raise its exception."""
        self.ended.block()
        if self._error is None:
            return self.value
        try:
            raise self._error
        finally:
            self._error = None  # The traceback refers to this object, and a cycle would keep the clerk alive.

    def cancel(self, undo: Callable[[T], object] | None = None) -> None:
        """Cancel the coroutine. If it has already returned, call `undo` with its result, on the loop."""
        self._loop.call_soon_threadsafe(self._cancel, undo)

    def _create_task(self) -> None:
        self._task = self._loop.create_task(self._run())

    async def _run(self) -> None:
        try:
            self.value = await self._work()
        except asyncio.CancelledError:
            self._error = CancelledError()
        except BaseException as error:
            self._error = error
        self._task = None
        self.ended.wake()

    def _cancel(self, undo: Callable[[T], object] | None) -> None:
        if self._task is not None:
            self._task.cancel()
        elif undo is not None and hasattr(self, "value"):
            undo(self.value)
