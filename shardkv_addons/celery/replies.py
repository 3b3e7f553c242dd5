"""The consumer of the result backend `rpc://`, which claims results only while a caller waits for one.

Celery gives each thread a connection for its results, and never closes it. It names the queue after the
thread's id, which a later thread gets again, and a forked child may use that queue too. An ordinary consumer
would outlive its thread, and claim their results for ever.

So this consumer works in *sessions*. A wait begins one, which has its own `TaskQueues` with their threads. The
session ends shortly after the last wait, and gives back what it has not delivered. Between sessions, no thread
refers to the connection, so the garbage collector can free it.
"""

import os
import threading
import time
from collections.abc import Callable

from shardkv_addons.celery.inbox import Inbox
from shardkv_addons.celery.internals import RpcCaller
from shardkv_addons.celery.local_consumers import local_consumers
from shardkv_addons.celery.messages import Envelope
from shardkv_addons.celery.options import TUNING, BrokerOptions
from shardkv_addons.celery.queues import TaskQueues
from shardkv_addons.celery.store import Store

PREFETCH_LIMIT = 2 * TUNING.max_batch  # One batch is claimed while the caller reads the previous one.


class ReplyConsumer:
    """Passes the results in one queue to `callback`. Several threads may wait at once."""

    def __init__(
        self,
        store: Store,
        options: BrokerOptions,
        name: str,
        callback: Callable[[Envelope], None],
        caller: RpcCaller,
    ) -> None:
        self._store, self._options, self._name = store, options, name
        self._callback = callback
        self._caller = caller
        self._session: _Session | None = None

    def deliver_one(self, timeout: float | None) -> bool:
        """Deliver the next result on this thread, and return whether one arrived within `timeout` seconds."""
        session = self._session
        if session is None or not session.begin_wait():
            session = self._session = _Session(self._store, self._options, self._name, self._callback)
        try:
            has_delivered = session.inbox.deliver_one(timeout)
        finally:
            session.end_wait()
        if not has_delivered:
            self._caller.end_idle_drainer()
        return has_delivered

    def stop(self) -> None:
        """End the session in the background."""
        if self._session is not None:
            self._session.hurry.set()


class _Session:
    """One period of claiming. It begins with one wait in progress, and never ends during a wait."""

    def __init__(
        self, store: Store, options: BrokerOptions, name: str, callback: Callable[[Envelope], None]
    ) -> None:
        self.inbox = Inbox()
        self.hurry = threading.Event()  # Setting it ends the session now, unless a wait is in progress.
        self._pid = os.getpid()
        self._lock = threading.Lock()  # It guards the next three fields.
        self._waits = 1
        self._linger_until = 0.0
        self._has_ended = False

        self._local = local_consumers(store, name)
        self._local.superseded.set()
        self._local.superseded = self.hurry
        self._queues = TaskQueues(store, options, self.inbox)
        self._queues.set_prefetch_limit(PREFETCH_LIMIT)
        self._stop_claiming = self._queues.consume(name, callback, no_ack=True)
        threading.Thread(target=self._close_when_idle, name="shardkv-celery-replies", daemon=True).start()

    def begin_wait(self) -> bool:
        """Return False if the session has ended, or belongs to the parent of this forked process."""
        if self._pid != os.getpid():
            return False
        with self._lock:
            if self._has_ended:
                return False
            self._waits += 1
            return True

    def end_wait(self) -> None:
        with self._lock:
            self._waits -= 1
            self._linger_until = time.monotonic() + TUNING.reply_linger_seconds

    def _close_when_idle(self) -> None:
        seconds = TUNING.reply_linger_seconds
        while not self._has_ended:
            is_hurried = self.hurry.wait(seconds)
            self.hurry.clear()
            with self._lock:
                if self._waits:
                    seconds = TUNING.reply_linger_seconds
                else:
                    seconds = self._linger_until - time.monotonic()
                    self._has_ended = is_hurried or seconds <= 0
        self._stop_claiming()
        with self._local.claiming:  # A poll must not miss a result that is on its way back to the queue.
            self._queues.close()
            self.inbox.close()
