"""The workers behind one `Queue` object: one for each process and event loop that takes jobs with it.

A worker (`worker.py`) belongs to one `ClerkCore`, the part of a clerk that runs on one event loop. It is of no
use in a forked child, or after that loop has ended, so the next call creates another one.
"""

import asyncio
from contextlib import suppress
from typing import Any
from weakref import finalize

from shardkv.client.core.runtime import forks
from shardkv.client.extended_core import ExtendedCore
from shardkv.client.queues.keys import QueueKeys
from shardkv.client.queues.options import QueueOptions
from shardkv.client.queues.store import Store
from shardkv.client.queues.worker import Worker, closed_queue_error


class Workers:
    """Creates each worker on first use. Any thread may call it, so it uses only atomic steps, and no lock."""

    def __init__(self, keys: QueueKeys, options: QueueOptions) -> None:
        self._keys, self._options = keys, options
        self._by_core: dict[ExtendedCore, Worker] = {}
        self._is_closed = False
        # Jobs refer to their queue, so the program has none left when this object is collected.
        finalize(self, _stop_watching, self._by_core).atexit = False

    def __reduce__(self) -> tuple[Any, ...]:
        """A pickled copy starts without workers."""
        return Workers, (self._keys, self._options)

    def worker_for(self, store: Store) -> Worker:
        """Return the worker on the store's event loop. Raises ClerkClosed if the queue is closed."""
        worker = self._by_core.get(store.clerk_core)
        if worker is None:
            _drop_unusable(self._by_core)
            worker = self._by_core.setdefault(store.clerk_core, Worker(store, self._keys, self._options))
        # `close` sets the flag before it lists the workers. So it closes this one, or the flag is seen here.
        if self._is_closed:
            raise closed_queue_error(self._keys.name)
        return worker

    def rewind(self) -> None:
        for worker in _usable(self._by_core):
            with suppress(RuntimeError):  # The loop has just been closed.
                worker.loop.call_soon_threadsafe(worker.rewind)

    def mark_closed(self) -> None:
        self._is_closed = True

    async def close(self, store: Store, counts_attempts: bool, timeout: float) -> None:
        """Close all workers, and wait for the one on the store's event loop, on which this runs."""
        own = self._by_core.get(store.clerk_core)
        for worker in _usable(self._by_core):
            if worker is not own:
                asyncio.run_coroutine_threadsafe(worker.close(counts_attempts, timeout), worker.loop)
        if own is not None:
            await own.close(counts_attempts, timeout)


def _stop_watching(by_core: dict[ExtendedCore, Worker]) -> None:
    for worker in _usable(by_core):
        with suppress(RuntimeError):  # The loop has just been closed.
            worker.loop.call_soon_threadsafe(worker.stop_watching)


def _usable(by_core: dict[ExtendedCore, Worker]) -> list[Worker]:
    _drop_unusable(by_core)
    return list(by_core.values())


def _drop_unusable(by_core: dict[ExtendedCore, Worker]) -> None:
    """Remove the workers of the parent process, and those whose event loops have ended."""
    for clerk_core, worker in list(by_core.items()):
        if worker.is_inherited:
            forks.abandon(worker)
        if worker.is_inherited or worker.loop.is_closed():
            by_core.pop(clerk_core, None)
