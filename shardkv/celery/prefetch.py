"""The prefetch limit of a channel: a counting semaphore whose size can change, and whose waiters take turns.

Each queue has a thread that claims tasks. Taking turns keeps a busy queue from starving the others.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable

from shardkv.celery.options import TUNING


class Prefetch:
    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._limit = TUNING.max_buffered
        self._used = 0  # The slots of unacknowledged tasks, and of claims in progress.
        # The waiting threads in the order of their arrival. Each is identified by the event that stops it.
        self._waiters: deque[threading.Event] = deque()
        self._ready = 0  # This many of them have stopped gathering, and take any free slot.
        # Whether the consumer has enough tasks for now. Slots may then gather, because a batch is cheaper.
        self.has_backlog: Callable[[], bool] = lambda: False

    def set_limit(self, count: int) -> None:
        """Set the number of slots. As in AMQP, 0 means that the consumer has no limit of its own."""
        with self._changed:
            self._limit = count or TUNING.max_buffered
            self._changed.notify_all()

    def acquire(self, stopped: threading.Event) -> int:
        """Wait for free slots, take up to one batch of them, and return their number, or 0 after `stop`."""

        def may_proceed() -> bool:
            is_first = self._waiters[0] is stopped
            return stopped.is_set() or (is_first and self._used < self._limit)

        with self._changed:
            self._waiters.append(stopped)
            self._changed.wait_for(lambda: stopped.is_set() or self._has_gathered(), TUNING.gather_seconds)
            self._ready += 1
            self._changed.wait_for(may_proceed)
            self._ready -= 1
            self._waiters.remove(stopped)
            self._changed.notify_all()
            count = 0 if stopped.is_set() else min(self._limit - self._used, TUNING.max_batch)
            self._used += count
            return count

    def overdraw(self) -> None:
        """Take one slot at once, even if none is free."""
        with self._changed:
            self._used += 1

    def release(self, count: int) -> None:
        with self._changed:
            self._used -= count
            if self._ready or self._has_gathered():  # Otherwise, the waiters would only go back to sleep.
                self._changed.notify_all()

    def check_backlog(self) -> None:
        """End the gathering if `has_backlog` has turned false."""
        self.release(0)

    def stop(self, stopped: threading.Event) -> None:
        """Set the event, and end the `acquire` that was given it."""
        with self._changed:
            stopped.set()
            self._changed.notify_all()

    def _has_gathered(self) -> bool:
        is_full_batch = self._limit - self._used >= TUNING.max_batch
        return is_full_batch or not self.has_backlog()
