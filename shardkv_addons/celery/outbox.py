"""Write-behind batching: whatever gathers while one batch is sent, or shortly after, becomes the next batch.

So a worker's event loop never waits for the cluster when it acknowledges a task or sends an event.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from shardkv_addons.celery.options import TUNING

log = logging.getLogger("shardkv.celery.outbox")


class Outbox[T]:
    """Calls `send` with batches of items, on a thread of its own. `send` returns the items to try again.

    With `max_items`, a full outbox drops its oldest item.
    """

    def __init__(self, send: Callable[[list[T]], list[T]], max_items: int | None = None) -> None:
        self._send = send
        self._items: deque[T] = deque(maxlen=max_items)
        self._lock = threading.RLock()  # Celery's signal handlers may add an item while their thread adds one.
        self._is_scheduled = False  # Whether a flush is queued that has not yet taken the items.
        self._closed = threading.Event()
        self._is_awaited = threading.Event()  # It shortens the pause between two batches.
        self._is_complete = threading.Event()  # It ends the shortened pause.
        # An executor starts its thread on first use, and finishes its queued work before the program exits.
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="shardkv-celery-outbox")

    def add(self, *items: T) -> None:
        with self._lock:
            self._items.extend(items)
        is_scheduled = self._schedule()
        if not is_scheduled and not self._closed.is_set():
            self._send_items()  # Executors accept no work once the main thread has ended.

    def hurry(self, batch_size: int = 0) -> None:
        """Shorten the pause between batches, because something waits for the items.

        The pause ends once there are `batch_size` items. It waits for missing ones at most as long as the last
        batch took, which is about how long those would otherwise wait behind this batch.
        """
        if len(self._items) >= batch_size:
            self._is_complete.set()
        self._is_awaited.set()

    def close(self) -> None:
        """Wait until each item has been tried at least once."""
        self._closed.set()
        self.hurry()
        self._executor.shutdown()
        if self._is_scheduled:  # An exception from a signal handler has interrupted `_schedule`.
            self._send_items()

    def _schedule(self) -> bool:
        """Make sure that a flush is queued. Return False if the outbox is closed, or the program is exiting."""
        with self._lock:
            if self._is_scheduled:
                return True
            self._is_scheduled = True
        try:
            self._executor.submit(self._flush)
        except RuntimeError:
            self._is_scheduled = False
            return False
        return True

    def _flush(self) -> None:
        self._is_awaited.clear()
        self._is_complete.clear()
        began = time.monotonic()
        has_unsent = self._send_items()
        if has_unsent:
            self._closed.wait(TUNING.retry_seconds)
            self._schedule()
        elif not self._closed.is_set():
            # The pause follows a batch instead of preceding it, so that a single item is never delayed.
            self._pause(send_seconds=time.monotonic() - began)

    def _pause(self, send_seconds: float) -> None:
        deadline = time.monotonic() + TUNING.batch_pause_seconds
        if self._is_awaited.wait(TUNING.batch_pause_seconds):
            self._is_complete.wait(min(send_seconds, deadline - time.monotonic()))

    def _send_items(self) -> bool:
        """Send all items once. Keep those to try again, and return whether there are any."""
        with self._lock:
            items = list(self._items)
            self._items.clear()
            self._is_scheduled = False
        try:
            unsent = self._send(items)
        except Exception:  # The executor would hide the error.
            log.exception("a background write has failed unexpectedly")
            return False
        with self._lock:
            self._items.extend(unsent)
        return bool(unsent)
