"""Admission control for a worker's pool: a task starts only while this worker has the right to run it.

Celery passes a task's *request* to its pool once the ETA and the rate limit allow it. Each kind of pool has a
backlog of its own, in which a claim could be lost unnoticed. So requests wait here instead, and the pool gets
only those that it can start at once:

1. A request waits for a free slot, which in the pool `prefork` is a child process that is ready for a task. An
   extra attempt also waits for the other tasks to end (`attempts.py`).
2. The writes that precede its start are committed in the background (`starts.py`), if there are any.
3. The pool gets the request.

A task without `acks_late` has a start record from step 2 until it ends (`start_records.py`).

A request whose claim is no longer valid is dropped, and its job is released. If no other worker has taken the
job, it is then delivered again.

A child can still exit just before it would read a request, for example because of `--max-memory-per-child`.
Such a request is withdrawn from the pool at a shutdown, or by `audit` if no other child can take it.

Requests arrive and end on any thread. All decisions are made on the connection's thread, through its inbox.
"""

import logging
from collections import deque
from functools import cached_property, partial
from typing import Any

from celery.exceptions import TaskRevokedError

from shardkv_addons.celery import internals
from shardkv_addons.celery.attempts import Attempts
from shardkv_addons.celery.internals import Request, Run, is_stopping
from shardkv_addons.celery.options import TUNING
from shardkv_addons.celery.queues import TaskQueues
from shardkv_addons.celery.settlements import Outcome
from shardkv_addons.celery.starts import Start

log = logging.getLogger("shardkv.celery.task_starter")


class TaskStarter:
    """`consumer` is the worker's `celery.worker.consumer.Consumer`."""

    _tasks: TaskQueues

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self._waiting: deque[Request] = deque()  # The prefetch limit bounds their number.
        self._admitted: set[Request] = set()  # Each occupies one slot of the pool.
        self._runs: dict[Request, Run] = {}  # The admitted requests that the pool has got.
        self._alone: Request | None = None  # While this request is admitted, no other one is.
        self._can_share = False  # Whether that request is a running last attempt that `_share_pool` may act on.
        # The ids of the latest tasks that `audit` has given back. They keep their turn if they return here.
        self._withdrawn: deque[str] = deque(maxlen=TUNING.max_batch)
        self._is_stopped = False
        self._reported: set[str] = set()  # The signs of an incompatible Celery that have been logged.
        # Whether a repeated attempt has ended whose outcome may not be stored yet. If the next task killed the
        # worker before that, the attempt would count as failed.
        self._must_flush = False

    @cached_property
    def _pool(self) -> internals.Pool:
        """The pool starts after this object is created, and outlasts all connections."""
        return internals.adapt_pool(self._consumer, on_child_up=self.wake, on_unreceived=self._on_unreceived)

    def connect(self, tasks: TaskQueues) -> None:
        """Serve a new connection. Closing the previous one has given back the tasks that had not started."""
        self._tasks = tasks
        self._is_stopped = False
        self._waiting.clear()
        self._end_isolation(self._alone)  # Its job was released, so a crash no longer counts against it.
        for request in list(self._admitted):
            if not internals.is_active(request):
                self._free_slot(request)
        tasks.count_attempts_by_starts()
        tasks.gather_slots_while(self._has_backlog)
        tasks.share_by(partial(self._idle_slots, self._pool))

    def stop(self) -> None:
        """Give back all tasks that neither a thread nor a child process has received.

        Their jobs may be replaced by start records already. The channel closes only after the longest running
        task, and they would be buried if the worker was killed meanwhile.
        """
        if not hasattr(self, "_tasks"):  # The worker has never connected.
            return
        self._is_stopped = True
        self._tasks.stop_claiming()
        for request in list(self._admitted):
            run = self._runs.get(request)
            if run is None or self._withdraw(run):
                self._give_back(request)
            else:
                self._pool.keep_tracking(run)
        while self._waiting:
            self._give_back(self._waiting.popleft())

    def submit(self, request: Request) -> None:
        if request.id in self._withdrawn:
            self._withdrawn.remove(request.id)
            self._waiting.appendleft(request)
        else:
            self._waiting.append(request)
        if self._has_free_slot():  # Otherwise, the end of a task or the start of a child admits the next one.
            self.wake()

    def wake(self) -> None:
        self._tasks.call_soon(self._admit_waiting)

    def audit(self) -> None:
        """Repair what no callback reports. Call this regularly, on the connection's thread."""
        for run in list(self._runs.values()):
            if run.is_over() and not run.has_reported_end:
                self._report("Celery has not reported the end of a task, so its slot was freed late")
                run.end()
        for name in internals.bypassing_tasks(self._consumer.app.tasks):
            self._report(f"Celery has started task {name} without a check of its claim, so it can repeat")
        self._withdraw_surplus()
        self._admit_waiting()  # The pool may have grown.
        self._tasks.delete_ended_records()  # An earlier attempt may have failed.

    def _report(self, problem: str) -> None:
        if problem not in self._reported:
            self._reported.add(problem)
            log.error("%s. This version of Celery or its pool may not be compatible with shardkv", problem)

    def _has_backlog(self) -> bool:
        """Whether the next task to end has a successor."""
        return not is_stopping() and bool(self._waiting)

    def _idle_slots(self, pool: internals.Pool) -> float:
        """Return how many further tasks could start without waiting for others. Any thread may call this."""
        alone = self._alone
        if alone is not None and self._must_run_alone(alone):
            return 0
        # A task with an ETA passes Celery's timer even if it is due, and is in neither collection meanwhile.
        delivered = self._tasks.delivered_tags()
        submitted = {*self._waiting.copy(), *self._admitted.copy()}
        in_transit = delivered - {request.message.delivery_tag for request in submitted}
        return pool.slots() + pool.growth() - len(submitted) - len(in_transit)

    # ---- Step 1: waiting for a slot

    def _admit_waiting(self) -> None:
        while self._waiting and not is_stopping() and self._has_free_slot():
            if self._alone is not None:
                self._share_pool(self._alone)
                return
            request = self._waiting[0]
            if self._admitted and self._must_run_alone(request):
                return
            attempts = self._attempts_of(request)
            if not self._admitted and attempts is not None and attempts.is_last_of_several:
                self._alone = request
            self._admitted.add(request)  # This comes first, so that `_idle_slots` never misses the request.
            self._waiting.popleft()
            if not self._waiting:
                self._tasks.check_backlog()  # In the pool `solo`, the next call may last as long as the task.
            self._prepare(request)
        if not self._waiting and self._has_free_slot():
            self._tasks.check_backlog()

    def _has_free_slot(self) -> bool:
        return len(self._admitted) < self._pool.slots()

    def _attempts_of(self, request: Request) -> Attempts | None:
        """Return the stored count, if the request's start would add to it."""
        held = self._tasks.held(request.message.delivery_tag)
        if held is None or not held.job.held or not request.task.acks_late:
            return None
        return held.attempts

    def _must_run_alone(self, request: Request) -> bool:
        attempts = self._attempts_of(request)
        return attempts is not None and attempts.must_run_alone

    def _share_pool(self, request: Request) -> None:
        """Let other tasks join a last attempt, once its stored count says that a crash does not bury it."""
        tasks = self._tasks
        held = tasks.held(request.message.delivery_tag)
        if held is None or not self._can_share:
            return
        self._can_share = False

        def on_counted() -> None:
            self._end_isolation(request)
            self._admit_waiting()

        tasks.start(Start(held, acks_late=True, is_alone=False, on_done=partial(tasks.call_soon, on_counted)))

    def _end_isolation(self, request: Request | None) -> None:
        if request is self._alone:
            self._alone = None
            self._can_share = False

    # ---- Step 2: committing

    def _prepare(self, request: Request) -> None:
        tasks = self._tasks
        held = tasks.held(request.message.delivery_tag)
        # A broadcast has no job, and a strategy's task may have its record.
        if held is None or held.is_finished:
            self._run(request)
            return
        if not held.job.held:
            self._drop(request)
            return
        acks_late = bool(request.task.acks_late)
        if acks_late and held.attempts is None and not self._must_flush:
            tasks.delete_ended_records()  # In the pool `solo`, the next call lasts as long as the task.
            self._run(request)
            return

        def on_done() -> None:
            tasks.call_soon(partial(self._on_committed, request, start))

        start = Start(held, acks_late, request is self._alone, on_done)
        # Short tasks end at about the same time, so the successors in all slots can share one commit.
        batch_size = min(self._pool.slots(), TUNING.max_batch) if self._waiting else 1
        tasks.start(start, int(batch_size))

    def _on_committed(self, request: Request, start: Start) -> None:
        if is_stopping() or request not in self._admitted:
            return  # `stop` gives the task back.
        self._must_flush = False
        if not start.is_allowed:
            self._drop(request)
            self._admit_waiting()
            return
        if start.is_alone and not self._must_run_alone(request):
            self._can_share = True
            self.wake()
        self._run(request)

    def _drop(self, request: Request) -> None:
        log.warning("task %s is not started now, because this worker's claim on it has expired", request.id)
        self._give_back(request)

    # ---- Step 3: running

    def _run(self, request: Request) -> None:
        tag = request.message.delivery_tag
        held = self._tasks.held(tag)
        is_counted = held is not None and held.attempts is not None
        record = None
        if held is not None:
            record = held.record
            held.is_in_pool = True

        def on_end() -> None:
            # An interrupted task has no result. Its record stays, and is buried once this worker is gone.
            if record is not None and not run.is_interrupted:
                self._tasks.records.end(record)
                if is_stopping():  # The inbox is no longer served.
                    self._tasks.delete_ended_records()
            # Celery acknowledges in the next iteration of its loop. The second pass through the inbox lets that
            # acknowledgement precede the next task's start.
            self._tasks.call_soon(partial(self._tasks.call_soon, partial(self._on_ended, request, is_counted)))

        run = self._runs[request] = Run(request, on_end)
        try:
            self._pool.execute(run)
        except TaskRevokedError:
            run.end()
        except Exception:
            # The error ends the worker. Unless the attempt counts, this task would end every worker in turn.
            self._tasks.settle(tag, Outcome.RETRY if request.task.acks_late else Outcome.FINISH)
            raise

    def _on_ended(self, request: Request, is_counted: bool) -> None:
        self._must_flush |= is_counted
        self._free_slot(request)
        self._admit_waiting()
        self._tasks.delete_ended_records()  # This comes last, so that a successor's start can share the commit.

    # ---- Leaving without a start

    def _withdraw(self, run: Run) -> bool:
        """Take a request back from the pool, and return True, unless it may have started."""
        if not self._pool.withdraw(run):
            return False
        held = self._tasks.held(run.request.message.delivery_tag)
        if held is not None:
            held.is_in_pool = False
        return True

    def _on_unreceived(self) -> None:
        if self._is_stopped:  # No other child will take the request, and `audit` no longer runs.
            self.stop()

    def _withdraw_surplus(self) -> None:
        """Take back the requests for which the pool has no child left. A new one may take long to start."""
        for request, run in reversed(list(self._runs.items())):
            if len(self._admitted) <= self._pool.slots():
                return
            if not self._withdraw(run):
                continue
            held = self._tasks.held(request.message.delivery_tag)
            if held is None or not held.is_finished:
                self._free_slot(request)
                self._waiting.appendleft(request)
            else:  # The job is replaced, so this worker's death would bury the task.
                self._withdrawn.append(request.id)
                self._give_back(request)

    def _give_back(self, request: Request) -> None:
        self._tasks.settle(request.message.delivery_tag, Outcome.RELEASE)
        internals.forget(request)
        self._free_slot(request)

    def _free_slot(self, request: Request) -> None:
        self._admitted.discard(request)
        self._runs.pop(request, None)
        self._end_isolation(request)
