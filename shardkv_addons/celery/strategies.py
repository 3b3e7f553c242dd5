"""Records the starts of tasks that have their own `Strategy`, as those of celery-batches do.

Such a strategy may pass its requests to the pool itself, at any time and in any form, so the task starter
(`task_starter.py`) cannot see them start. Therefore the delivery to the strategy counts as the start, and waits
for the writes that precede one (`starts.py`). The strategy's acknowledgement counts as the task's end.

A strategy may run many tasks in one call. So that one of them cannot bury the others, the strategies of a
worker get only one last attempt at a time. It still shares the worker with ordinary tasks, so a crash proves
nothing, and the task gets one more attempt.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from shardkv_addons.celery.internals import has_own_strategy, task_name
from shardkv_addons.celery.messages import Envelope
from shardkv_addons.celery.queues import TaskQueues
from shardkv_addons.celery.settlements import HeldJob, Outcome
from shardkv_addons.celery.starts import Start

Deliver = Callable[[], None]


class OwnStrategies:
    """Serves one channel, on its connection's thread. `app` is the Celery application."""

    def __init__(self, channel: Any, app: Any) -> None:
        self._channel = channel
        self._tasks: TaskQueues = channel.task_queues
        self._app = app
        self._by_name = {name: task for name, task in app.tasks.items() if has_own_strategy(task)}
        self._last_attempt = ""  # The delivery tag of the last attempt that was passed on most recently.
        self._waiting: deque[tuple[str, Deliver]] = deque()  # The prefetch limit bounds their number.

    def defer(self, envelope: Envelope, held: HeldJob, deliver: Deliver) -> bool:
        """Return whether this start must be committed first. If so, `deliver` is called after that."""
        task = self._task_with_strategy(envelope)
        if task is None or held.is_finished:
            return False
        tag = envelope["properties"]["delivery_tag"]
        if not task.acks_late:
            self._record_start(tag, held, deliver)
        elif held.attempts is None or held.attempts.is_counted:
            return False
        elif not held.attempts.is_last_of_several or tag == self._last_attempt:
            self._count(tag, deliver)
        else:
            self._waiting.append((tag, deliver))
            self._pass_on_last_attempt()
        return True

    def wake(self) -> None:
        """Notice that a last attempt has ended. Any thread may call this."""
        if self._waiting:
            self._tasks.call_soon(self._pass_on_last_attempt)

    def _task_with_strategy(self, envelope: Envelope) -> Any:
        """Return the message's task if that has its own strategy, and otherwise None."""
        if not self._by_name:
            return None
        try:
            name = task_name(self._app, self._channel.Message(envelope, channel=self._channel))
        except Exception:  # Celery fails to decode the message too, and reports that.
            return None
        return self._by_name.get(name)

    def _record_start(self, tag: str, held: HeldJob, deliver: Deliver) -> None:
        def on_committed() -> None:
            if held.is_finished:
                deliver()
            else:  # Another worker has the job.
                self._tasks.settle(tag, Outcome.RELEASE)

        on_done = partial(self._tasks.call_soon, on_committed)
        self._tasks.start(Start(held, acks_late=False, is_alone=False, on_done=on_done))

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
