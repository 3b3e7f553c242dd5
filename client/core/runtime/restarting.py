"""A supervisor for one background task, which restarts it if the program cancels it.

A program that shuts down often cancels everything in `asyncio.all_tasks()`, and then goes on using its clerk.
So the clerk never relies on a plain task for work that no caller would start again. It uses a timer, which the
program cannot see, or a `RestartingTask`.

A call whose work needs further tasks awaits that work as a `RestartingTask` too. Otherwise their cancellation
would reach a caller that nobody has cancelled. The caller's own cancellation stops the work for good.

The cancelled task does end, so the program can await it, and `asyncio.run` can exit. A timer starts the next.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

T = TypeVar("T")

# The delay before a restart. It lets a program cancel tasks until none is left, and then close its loop.
RESTART_SECONDS = 0.05
# The delay doubles up to this value while the cancellations continue. Otherwise a program that sleeps between
# its rounds of cancelling would always find a new task, and never end.
MAX_RESTART_SECONDS = 2.0


class RestartingTask(asyncio.Future[T]):
    """The result of `work()`, which must be safe to start again from its beginning at any `await`.

    Only this future's own `cancel` stops the work. Its owner must call that when the clerk closes.
    """

    def __init__(self, work: Callable[[], Coroutine[Any, Any, T]]) -> None:
        super().__init__(loop=asyncio.get_running_loop())
        self._work = work
        self._is_stopping = False
        self._restart_seconds = RESTART_SECONDS
        self._pending: asyncio.Task[T] | asyncio.TimerHandle  # The running task, or the timer of the next.
        self._start()

    def cancel(self, msg: Any = None) -> bool:
        """Stop the work for good. Like a task, this future is done only once the work has cleaned up."""
        self._is_stopping = True
        if isinstance(self._pending, asyncio.Future):
            return self._pending.cancel(msg)
        self._pending.cancel()
        return super().cancel(msg)

    def _start(self) -> None:
        self._started_at = self.get_loop().time()
        self._pending = self.get_loop().create_task(self._work())
        self._pending.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[T]) -> None:
        if task.cancelled() and self._is_stopping:
            super().cancel()
        elif task.cancelled():
            self._restart_later()
        elif (error := task.exception()) is not None:
            self.set_exception(error)
        else:
            self.set_result(task.result())

    def _restart_later(self) -> None:
        loop = self.get_loop()
        if loop.time() - self._started_at >= MAX_RESTART_SECONDS:
            self._restart_seconds = RESTART_SECONDS
        self._pending = loop.call_later(self._restart_seconds, self._start)
        self._restart_seconds = min(2 * self._restart_seconds, MAX_RESTART_SECONDS)
