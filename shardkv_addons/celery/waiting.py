"""Waiting for the results of tasks, with a watch instead of Celery's polling.

A round watches one pending result until it is ready or the interval has passed, and then reads the others.
That task is an arbitrary one, so on average half of the others finish before it. Thus a group of n tasks needs
only one watch at a time, and about log n rounds beyond those of the interval.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from math import inf
from typing import Any

from celery import exceptions

from shardkv import Change, Reset, ShardClerk, Watch
from shardkv_addons.celery.outages import OUTAGE_ERRORS

Meta = dict[str, Any]  # Celery's record of a task, with the keys "status", "result" and others.

MIN_READ_SECONDS = 1.0  # Even `get(timeout=0)` must have time to read a result that is ready.


class ResultWaiter:
    """One wait. `task_ids` maps keys to tasks, and `on_message` is called with each state that is seen."""

    def __init__(
        self,
        clerk: ShardClerk,
        task_ids: Mapping[bytes, str],
        decode: Callable[[bytes], Meta],
        ready_states: frozenset[str],
        on_message: Callable[[Meta], None] | None,
    ) -> None:
        self._clerk = clerk
        self._pending = dict(task_ids)
        self._decode = decode
        self._ready_states = ready_states
        self._on_message = on_message
        self._last_values: dict[bytes, bytes] = {}
        self._outage: Exception | None = None  # The last failure, unless the cluster has replied since.

    def ready_results(
        self,
        timeout: float | None,
        interval: float,
        on_interval: Callable[[], None] | None,
        max_rounds: int | None,
    ) -> Iterator[tuple[str, Meta]]:
        """Yield each task's id and record once it is ready. Raises Celery's TimeoutError."""
        deadline = inf if timeout is None else time.monotonic() + timeout
        yield from self._read(list(self._pending), deadline)
        if max_rounds == 1 and self._outage is not None:  # The caller wants the states as they are now.
            raise self._outage
        rounds = 1
        while self._pending and rounds != max_rounds:
            key = min(self._pending)  # Task ids are random, so this is unrelated to the order of execution.
            with self._clerk.watch(start=key, end=key + b"\0") as events:
                while key in self._pending and rounds != max_rounds:
                    rounds += 1
                    if on_interval is not None:
                        with suppress(*OUTAGE_ERRORS):  # Celery's callback reads the states of parent tasks.
                            on_interval()
                    now = time.monotonic()
                    if now >= deadline:
                        raise exceptions.TimeoutError("The operation timed out.") from self._outage
                    yield from self._follow(events, key, min(now + interval, deadline))
                    yield from self._read([other for other in self._pending if other != key], deadline)

    def _read(self, keys: list[bytes], deadline: float) -> Iterator[tuple[str, Meta]]:
        seconds = min(max(deadline - time.monotonic(), MIN_READ_SECONDS), self._clerk.timeout)
        try:
            values = self._clerk.multi_get(keys, timeout=seconds)
        except OUTAGE_ERRORS as error:
            self._outage = error
            return
        for key, value in values.items():
            yield from self._observe(key, value)

    def _follow(self, events: Watch[Change | Reset], key: bytes, until: float) -> Iterator[tuple[str, Meta]]:
        """Observe the changes of the key until its task is ready, or until that time."""
        while key in self._pending:
            try:
                event = events.next(timeout=max(until - time.monotonic(), 0))
            except OUTAGE_ERRORS:
                # Either the time is over, or the watch could not start. Its next call then tries again.
                time.sleep(max(until - time.monotonic(), 0))
                return
            self._outage = None
            if isinstance(event, Change):
                yield from self._observe(key, event.value)

    def _observe(self, key: bytes, value: bytes | None) -> Iterator[tuple[str, Meta]]:
        """Report the value if it is new, and yield the task's record if it is ready."""
        if value is None or value == self._last_values.get(key):
            return
        meta = self._decode(value)
        if self._on_message is not None:
            self._on_message(meta)
        if meta["status"] in self._ready_states:
            yield self._pending.pop(key), meta
        else:
            self._last_values[key] = value
