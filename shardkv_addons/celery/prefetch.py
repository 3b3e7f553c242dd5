"""The prefetch limit of a channel: a counting semaphore whose size can change, and whose waiters take turns.

Each queue has a thread that claims tasks. Taking turns keeps a busy queue from starving the others.

A batch of claims would keep tasks from idle workers. So a thread whose queue was empty until just now *shares*:
for a while, it gets only as many slots as the consumer can start tasks. What is left after that, no other
worker has wanted.
"""

import threading
import time
from collections.abc import Callable
from math import inf

from shardkv_addons.celery.options import TUNING


class Prefetch:
    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._limit = TUNING.max_buffered
        self._used = 0  # The slots of unacknowledged tasks, and of claims in progress.
        self._arriving = 0  # Those of the used slots whose tasks have not reached the consumer yet.
        # The waiting threads in the order of their arrival, each with the time until which it shares. A thread
        # is identified by the event that stops it.
        self._waiters: dict[threading.Event, float] = {}
        self._ready = 0  # This many of them have stopped gathering, and take any free slot.
        # Whether the consumer has enough tasks for now. Slots may then gather, because a batch is cheaper.
        self.has_backlog: Callable[[], bool] = lambda: False
        # How many further tasks the consumer could start now.
        self.idle_slots: Callable[[], float] = lambda: inf

    def set_limit(self, count: int) -> None:
        """Set the number of slots. As in AMQP, 0 means that the consumer has no limit of its own."""
        with self._changed:
            self._limit = count or TUNING.max_buffered
            self._changed.notify_all()

    def acquire(self, stopped: threading.Event, share_until: float = -inf) -> int:
        """Wait for free slots, take up to one batch of them, and return their number, or 0 after `stop`.

        `share_until` is a time of the monotonic clock. The caller must report each slot to `arrive`.
        """
        with self._changed:
            self._waiters[stopped] = share_until
            self._changed.wait_for(lambda: stopped.is_set() or self._has_gathered(), TUNING.gather_seconds)
            self._ready += 1
            count = self._wait_for_slots(stopped, share_until)
            self._ready -= 1
            del self._waiters[stopped]
            self._changed.notify_all()
            self._used += count
            self._arriving += count
            return count

    def arrive(self, count: int) -> None:
        """Note that the tasks of acquired slots have reached the consumer, or that none will."""
        with self._changed:
            self._arriving -= count
            self.release(0)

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
        """Notice that `has_backlog` has turned false, or that `idle_slots` has grown."""
        self.release(0)

    def stop(self, stopped: threading.Event) -> None:
        """Set the event, and end the `acquire` that was given it."""
        with self._changed:
            stopped.set()
            self._changed.notify_all()

    def _wait_for_slots(self, stopped: threading.Event, share_until: float) -> int:
        """Wait until this is the first waiter that may have slots, and return their number."""
        while not stopped.is_set():
            now = time.monotonic()
            for waiter, until in self._waiters.items():
                count = self._available(is_sharing=now < until)
                if count > 0 and waiter is stopped:
                    return count
                if count > 0:
                    break
            self._changed.wait(share_until - now if now < share_until else None)
        return 0

    def _available(self, is_sharing: bool) -> int:
        wanted = self.idle_slots() - self._arriving if is_sharing else inf
        return int(min(self._limit - self._used, TUNING.max_batch, wanted))

    def _has_gathered(self) -> bool:
        is_full_batch = self._limit - self._used >= TUNING.max_batch
        return is_full_batch or not self.has_backlog()
