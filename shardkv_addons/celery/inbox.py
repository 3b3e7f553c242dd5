"""The inbox of a connection: background threads put deliveries in, and the consumers' thread runs them.

A worker's event loop waits for file descriptors, so the inbox uses the self-pipe trick to wake it.
"""

import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable

from shardkv_addons.celery.internals import is_stopping
from shardkv_addons.celery.options import TUNING

# A delivery passes one message to its consumer. It returns False if nobody waits for that message any more.
Delivery = Callable[[], bool | None]


class Inbox:
    def __init__(self) -> None:
        self._changed = threading.Condition()
        # Broadcasts overtake tasks, so that a revocation does not wait behind the task that it revokes.
        self._broadcasts: deque[Delivery] = deque()
        self._tasks: deque[Delivery] = deque()  # The prefetch limit bounds their number.
        # The reading and the writing socket. They hold one byte exactly while a delivery waits.
        self._sockets: tuple[socket.socket, socket.socket] | None = None
        self._is_signalled = False

    def put_tasks(self, deliveries: Iterable[Delivery]) -> None:
        with self._changed:
            self._tasks.extend(deliveries)
            self._announce()

    def withdraw_task(self, delivery: Delivery) -> bool:
        """Remove the delivery and return True, or return False if it has already been taken."""
        with self._changed:
            if delivery not in self._tasks:
                return False
            self._tasks.remove(delivery)
            self._announce()
            return True

    def put_broadcast(self, delivery: Delivery, timeout: float) -> bool:
        """Add the delivery and return True, or return False if the inbox stays full for `timeout` seconds."""
        with self._changed:
            if not self._changed.wait_for(lambda: len(self._broadcasts) < TUNING.max_buffered, timeout):
                return False
            self._broadcasts.append(delivery)
            self._announce()
            return True

    def deliver_one(self, timeout: float | None) -> bool:
        """Run the next delivery on this thread, and return whether one arrived within `timeout` seconds.

        A message that nobody waits for does not count, because `ping(limit=1)` makes only one call.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        while delivery := self._take(deadline):
            if delivery() is not False:
                return True
        return False

    def deliver_waiting(self) -> None:
        """Run a batch of the deliveries that wait now. Those that they add are left for the next call.

        In the pool `solo`, a delivery may run a whole task. The event loop must then get its turn, in which it
        sends the acknowledgement, or notices a shutdown.
        """
        deadline = time.monotonic() + TUNING.batch_pause_seconds
        for _ in range(min(len(self._broadcasts) + len(self._tasks), TUNING.max_batch)):
            delivery = self._take(deadline=0)
            if delivery is None:
                return
            delivery()
            if is_stopping() or time.monotonic() >= deadline:
                return

    def _take(self, deadline: float | None) -> Delivery | None:
        timeout = None if deadline is None else max(deadline - time.monotonic(), 0)
        with self._changed:
            if not self._changed.wait_for(self._has_deliveries, timeout):
                return None
            delivery = (self._broadcasts or self._tasks).popleft()
            self._announce()
            return delivery

    def readable_socket(self) -> socket.socket:
        """Return a socket that is readable while a delivery waits."""
        with self._changed:
            if self._sockets is None:
                self._sockets = socket.socketpair()
                self._announce()
            return self._sockets[0]

    def close(self) -> None:
        with self._changed:
            for each in self._sockets or ():
                each.close()
            self._sockets, self._is_signalled = None, False
            self._broadcasts.clear()
            self._tasks.clear()

    def _has_deliveries(self) -> bool:
        return bool(self._broadcasts or self._tasks)

    def _announce(self) -> None:
        """Wake the waiting threads, and make the socket readable exactly if a delivery waits."""
        self._changed.notify_all()
        if self._sockets is None or self._is_signalled == self._has_deliveries():
            return
        reader, writer = self._sockets
        if self._is_signalled:
            reader.recv(1)
        else:
            writer.send(b"!")
        self._is_signalled = not self._is_signalled
