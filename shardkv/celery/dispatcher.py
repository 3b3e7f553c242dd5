"""Admission control for a worker's pool: a task starts only while this worker has the right to run it.

Celery passes a task's *request* to its pool once the ETA and the rate limit allow it. Each kind of pool has a
backlog of its own, in which a claim could be lost unnoticed. So requests wait here instead, and the pool gets
only those that it can start at once:

1. A request waits for a free slot. A last attempt also waits for the other tasks to end (`attempts.py`).
2. The writes that precede its start are committed in the background (`starts.py`), if there are any.
3. The pool gets the request.

A request whose claim is no longer valid is dropped, and its job is released. If no other worker has taken the
job, it is then delivered again.

Requests arrive and end on any thread. All decisions are made on the connection's thread, through its inbox.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from functools import partial
from math import inf
from typing import Any

from celery.exceptions import TaskRevokedError
from celery.worker import state as worker_state
from celery.worker.request import Request

from shardkv.celery import pools
from shardkv.celery.attempts import Isolation
from shardkv.celery.options import TUNING
from shardkv.celery.outages import is_stopping
from shardkv.celery.queues import TaskQueues
from shardkv.celery.settlements import Outcome
from shardkv.celery.starts import Start

log = logging.getLogger(__name__)


class Dispatcher:
    """`drain_seconds` is how long a last attempt may keep other tasks waiting, before and after its start."""

    _tasks: TaskQueues

    def __init__(self, pool: Any, drain_seconds: float) -> None:
        self._pool = pool
        self._drain_seconds = drain_seconds
        self._waiting: deque[Request] = deque()  # The prefetch limit bounds their number.
        self._admitted: set[Request] = set()  # Each occupies one slot of the pool.
        self._results: dict[Request, Any] = {}  # The admitted requests that the pool has got, with its results.
        self._alone: Request | None = None  # While this request is admitted, no other one is.
        self._alone_deadline = inf  # From this time on, that request has to share the pool.
        self._drain_deadline = inf
        # Whether a repeated attempt has ended whose outcome may not be stored yet. If the next task killed the
        # worker before that, the attempt would count as failed.
        self._must_flush = False

    def connect(self, tasks: TaskQueues) -> None:
        """Serve a new connection. Closing the previous one has given back the tasks that had not started."""
        self._tasks = tasks
        self._waiting.clear()
        for request in list(self._admitted):
            if request not in worker_state.active_requests:
                self._free_slot(request)
        tasks.count_attempts_by_starts()
        tasks.gather_slots_while(self._has_backlog)

    def stop(self) -> None:
        """Give back the tasks whose start is being committed.

        Their jobs may be deleted already. The channel closes only after the longest running task, and a worker
        that was killed meanwhile would lose them.
        """
        self._waiting.clear()
        for request in list(self._admitted):
            if request in self._results:
                pools.keep_tracking(self._results[request])
            else:
                self._tasks.settle(request.message.delivery_tag, Outcome.RELEASE)
                self._free_slot(request)

    def submit(self, request: Request) -> None:
        self._waiting.append(request)
        self.wake()

    def wake(self) -> None:
        if self._waiting and self._has_free_slot():  # Otherwise, the end of a task admits the next one.
            self._tasks.call_soon(self._admit_waiting)

    def _has_backlog(self) -> bool:
        """Whether the next task to end has a successor."""
        return not is_stopping() and bool(self._waiting)

    # ---- Step 1: waiting for a slot

    def _admit_waiting(self) -> None:
        while self._waiting and not is_stopping() and self._has_free_slot():
            if self._alone is not None:
                self._end_isolation_if_due(self._alone)
                return
            isolation = self._isolation_of(self._waiting[0])
            if self._must_drain(isolation):
                return
            request = self._waiting.popleft()
            if not self._waiting:
                self._tasks.check_backlog()
            if isolation is not Isolation.NONE and not self._admitted:
                self._alone = request
            self._admitted.add(request)
            self._prepare(request)

    def _has_free_slot(self) -> bool:
        return len(self._admitted) < pools.slots_of(self._pool)

    def _isolation_of(self, request: Request) -> Isolation:
        held = self._tasks.held(request.message.delivery_tag)
        if held is None or held.attempts is None or not held.job.held or not request.task.acks_late:
            return Isolation.NONE
        return held.attempts.isolation

    def _must_drain(self, isolation: Isolation) -> bool:
        """Whether the first request has to wait for running tasks. Consecutive ones share a deadline."""
        if isolation is Isolation.NONE or not self._admitted:
            self._drain_deadline = inf
            return False
        now = time.monotonic()
        self._drain_deadline = min(self._drain_deadline, now + self._drain_seconds)
        return isolation is Isolation.REQUIRED or now < self._drain_deadline

    def _end_isolation_if_due(self, request: Request) -> None:
        """Let others join a long last attempt, once its stored count says that a crash does not bury it."""
        tasks = self._tasks
        held = tasks.held(request.message.delivery_tag)
        if held is None or time.monotonic() < self._alone_deadline:
            return
        self._alone_deadline = inf

        def on_counted() -> None:
            self._end_isolation(request)
            self._admit_waiting()

        tasks.start(Start(held, acks_late=True, is_alone=False, on_done=partial(tasks.call_soon, on_counted)))

    def _end_isolation(self, request: Request) -> None:
        if request is self._alone:
            self._alone = None
            self._alone_deadline = inf

    # ---- Step 2: committing

    def _prepare(self, request: Request) -> None:
        tasks = self._tasks
        held = tasks.held(request.message.delivery_tag)
        if held is None:  # A broadcast has no job.
            self._run(request)
            return
        if not held.job.held:
            self._drop(request)
            return
        acks_late = bool(request.task.acks_late)
        if acks_late and held.attempts is None and not self._must_flush:
            self._run(request)
            return

        def on_done() -> None:
            tasks.call_soon(partial(self._on_committed, request, start))

        start = Start(held, acks_late, request is self._alone, on_done)
        # Short tasks end at about the same time, so the successors in all slots can share one commit.
        batch_size = min(pools.slots_of(self._pool), TUNING.max_batch) if self._waiting else 1
        tasks.start(start, int(batch_size))

    def _on_committed(self, request: Request, start: Start) -> None:
        if is_stopping() or request not in self._admitted:
            return  # `stop` gives the task back.
        self._must_flush = False
        if start.is_alone and self._isolation_of(request) is Isolation.PREFERRED:
            self._alone_deadline = time.monotonic() + self._drain_seconds
        if start.is_allowed:
            self._run(request)
        else:
            self._drop(request)
            self._admit_waiting()

    def _drop(self, request: Request) -> None:
        log.warning("task %s is not started now, because this worker's claim on it has expired", request.id)
        self._tasks.settle(request.message.delivery_tag, Outcome.RELEASE)
        worker_state.reserved_requests.discard(request)
        if worker_state.requests.get(request.id) is request:  # The task may have been delivered here again.
            del worker_state.requests[request.id]
        self._free_slot(request)

    # ---- Step 3: running

    def _run(self, request: Request) -> None:
        tag = request.message.delivery_tag
        held = self._tasks.held(tag)
        is_counted = held is not None and held.attempts is not None

        def on_start() -> None:
            if held is not None:
                held.has_started = True

        def on_end() -> None:
            # Celery acknowledges in the next iteration of its loop. The second pass through the inbox lets that
            # acknowledgement precede the next task's start.
            self._tasks.call_soon(partial(self._tasks.call_soon, partial(self._on_ended, request, is_counted)))

        # The call may raise, and in the pool `solo` it lasts as long as the task.
        self._results[request] = None
        try:
            self._results[request] = pools.execute(request, self._pool, on_start, on_end)
        except TaskRevokedError:
            on_end()
        except Exception:
            # The error ends the worker. Unless the attempt counts, this task would end every worker in turn.
            self._tasks.settle(tag, Outcome.RETRY if request.task.acks_late else Outcome.FINISH)
            raise

    def _on_ended(self, request: Request, is_counted: bool) -> None:
        self._must_flush |= is_counted
        self._free_slot(request)
        self._admit_waiting()

    def _free_slot(self, request: Request) -> None:
        self._admitted.discard(request)
        self._results.pop(request, None)
        self._end_isolation(request)
