"""Counts the attempts of tasks that have their own `Strategy`, as those of celery-batches do.

Such a strategy may pass its requests to the pool itself, at any time and in any form, so the dispatcher
(`dispatcher.py`) cannot see them start. Therefore the delivery to the strategy counts as the start
(`attempts.py`), and waits until that count is stored.

A strategy may run many tasks in one call. So that one of them cannot bury the others, the strategies of a
worker get only one last attempt at a time. It still shares the worker with ordinary tasks, so a crash proves
nothing, and the task gets one more attempt.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from functools import partial

from celery import Task

from shardkv.celery.internals import has_own_strategy
from shardkv.celery.messages import Envelope
from shardkv.celery.queues import TaskQueues
from shardkv.celery.starts import Start

Deliver = Callable[[], None]


class OwnStrategies:
    """Serves one connection, on that connection's thread. `registry` has the application's tasks by name."""

    def __init__(self, tasks: TaskQueues, registry: Mapping[str, Task]) -> None:
        self._tasks = tasks
        self._names = {name for name, task in registry.items() if has_own_strategy(task)}
        self._last_attempt = ""  # The delivery tag of the last attempt that was passed on most recently.
        self._waiting: deque[tuple[str, Deliver]] = deque()  # The prefetch limit bounds their number.

    def defer(self, envelope: Envelope, is_last: bool, deliver: Deliver) -> bool:
        """Return whether this attempt must be counted first. If so, `deliver` is called after that."""
        if not self._may_have_own_strategy(envelope):
            return False
        tag = envelope["properties"]["delivery_tag"]
        if not is_last or tag == self._last_attempt:
            self._count(tag, deliver)
        else:
            self._waiting.append((tag, deliver))
            self._pass_on_last_attempt()
        return True

    def wake(self) -> None:
        """Notice that a last attempt has ended. Any thread may call this."""
        if self._waiting:
            self._tasks.call_soon(self._pass_on_last_attempt)

    def _may_have_own_strategy(self, envelope: Envelope) -> bool:
        name = envelope["headers"].get("task")
        if name is None:  # Version 1 of Celery's protocol has the name only in the serialized body.
            return bool(self._names)
        return str(name) in self._names

    def _pass_on_last_attempt(self) -> None:
        if self._waiting and self._tasks.held(self._last_attempt) is None:
            self._last_attempt, deliver = self._waiting.popleft()
            self._count(self._last_attempt, deliver)

    def _count(self, tag: str, deliver: Deliver) -> None:
        held = self._tasks.held(tag)
        if held is None:  # The channel has been closed.
            return
        on_done = partial(self._tasks.call_soon, deliver)
        self._tasks.start(Start(held, acks_late=True, is_alone=False, on_done=on_done))
