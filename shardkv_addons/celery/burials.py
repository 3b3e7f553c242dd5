"""Turns buried jobs into failed tasks.

A queue buries a job that has no attempts left. Its task would stay PENDING, and its chain or chord would wait
for ever. So each worker checks its queues for buried jobs, records their failure, and then marks them. If it
dies between these steps, another worker repeats the first, so an error callback runs at least once.

A buried job stays until it is put back or discarded. Its mark is a key that is named after its *position*, the
last part of the job's key. Putting a job back changes its position, so a second burial is reported too.

Putting a job back is an operation of the queue, which knows nothing of results. So the task has a key of its
own, too, by which the worker that claims it again knows that it must delete the failures of the burial.

A running task without `acks_late` has a start record instead of a job (`start_records.py`). If its worker's
heartbeat stays missing, the same steps fail the task, and then replace the record by a marked buried job.
"""

import logging
import re
import shlex
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from celery import states

from shardkv import LockTimeout
from shardkv_addons.celery import internals, messages
from shardkv_addons.celery.backend import Backend
from shardkv_addons.celery.errors import TaskBuried
from shardkv_addons.celery.internals import is_terminating
from shardkv_addons.celery.options import TUNING, BrokerOptions
from shardkv_addons.celery.outages import OUTAGE_ERRORS, outlast_outage
from shardkv_addons.celery.start_records import StartRecord, records_without_heartbeat
from shardkv_addons.celery.store import Store

# A check lists all buried jobs of a queue. To keep the cost level, one check is skipped for each this many.
JOBS_PER_CHECK = 1000
_POSITION = re.compile(rb"[0-9a-f]{36}")
_ID_DIGITS = 20  # A position ends with the job's id.

log = logging.getLogger("shardkv.celery.burials")


class Burials:
    """`consumer` is the worker's `celery.worker.consumer.Consumer`, and `channel` decodes messages."""

    def __init__(self, store: Store, options: BrokerOptions, consumer: Any, channel: Any) -> None:
        self._store = store
        self._options = options
        self._consumer = consumer
        self._app = consumer.app
        self._channel = channel
        self._checks_to_skip: Counter[str] = Counter()
        # For each queue, the workers without a heartbeat, and since when every check has found them so.
        self._missing_since: dict[str, dict[str, float]] = {}

    def bury_tasks_of_lost_workers(self, name: str) -> None:
        """Fail and bury the queue's running tasks whose workers have had no heartbeat for long."""
        # If this check fails, the times begin anew, because the same outage may have hit the other workers.
        earlier = self._missing_since.pop(name, {})
        began = time.monotonic()
        records = records_without_heartbeat(self._store, name)
        now = time.monotonic()
        if now - began > TUNING.reconnect_seconds / 2:  # This check has waited for the end of an outage.
            earlier = {}
        since = self._missing_since[name] = {
            each.worker_id: earlier.get(each.worker_id, now) for each in records
        }
        lost = [record for record in records if now - since[record.worker_id] >= TUNING.reconnect_seconds]
        self._run_locked(name, [partial(self._bury, record) for record in lost])

    def fail_buried_tasks(self, name: str) -> None:
        """Fail and mark the newly buried tasks of the queue, unless another worker is doing so."""
        if self._checks_to_skip[name]:
            self._checks_to_skip[name] -= 1
            return
        clerk = self._store.clerk
        marks = self._store.folder("reported", name)
        jobs = self._store.folder("queues", name, "dead")
        # The marks are read first. A job precedes its mark, so a mark without a job is then truly obsolete.
        marked = self._positions_in(marks)
        buried = self._positions_in(jobs)
        self._checks_to_skip[name] = len(buried) // JOBS_PER_CHECK
        reports = [
            partial(self._report, jobs + position, marks + position) for position in sorted(buried - marked)
        ]
        deletions = [partial(clerk.delete, marks + position) for position in marked - buried]
        self._run_locked(name, [*reports, *deletions])

    def _run_locked(self, name: str, steps: list[Callable[[], object]]) -> None:
        """Run the steps, unless another worker is attending to the queue's burials."""
        if not steps:
            return
        lock = self._store.clerk.lock(self._store.key("burials", name), ttl=self._options.claim_ttl, wait=0)
        with suppress(LockTimeout), lock:
            for step in steps:
                if is_terminating() or lock.lost.is_set():
                    return
                step()

    def _positions_in(self, folder: str) -> set[str]:
        keys = self._store.clerk.scan(prefix=folder, keys_only=True)
        endings = [key.removeprefix(folder.encode()) for key in keys]
        return {ending.decode() for ending in endings if _POSITION.fullmatch(ending)}

    def _report(self, job_key: str, mark_key: str) -> None:
        found = self._store.clerk.multi_get([job_key, mark_key])
        payload = found[job_key]
        if payload is None or found[mark_key] is not None:  # It has changed before this worker got the lock.
            return
        reason = (
            f"has used up its deliveries (max_attempts is {self._options.max_attempts}): each time, its worker "
            "died or it was rejected with requeue. Tasks with their own Strategy, as in celery-batches, need "
            "their own workers, or a crash may count against the wrong task"
        )
        self._fail(job_key, payload, reason)
        if not is_terminating():  # In a cold shutdown, Celery records no failures, so another worker has to.
            outlast_outage(partial(self._store.clerk.put, mark_key, b""))

    def _bury(self, record: StartRecord) -> None:
        clerk = self._store.clerk
        key, job_key = record.key(self._store), record.buried_key(self._store)
        entry = clerk.get_entry(key)
        if entry is None or clerk.get(self._store.key("workers", record.worker_id)) is not None:
            return
        has_ended = self._has_ended(entry.value)
        if not has_ended:
            reason = (
                "has lost its worker, and is not started again, because it has no acks_late and may have run. "
                "If the worker was only unreachable, the task's own result will replace this one"
            )
            self._fail(job_key, entry.value, reason)
        if is_terminating():
            return
        atomic = clerk.atomic().expect_version(key, entry.version).delete(key)
        if not has_ended:
            atomic.put(job_key, entry.value)
            atomic.put(self._store.key("reported", record.queue_name, record.position), b"")
        atomic.commit()

    def _has_ended(self, payload: bytes) -> bool:
        """Whether the task has stored its result, but its worker was lost before it deleted the record.

        The worker may not have got to the task's chord either, in which case this fails the chord.
        """
        backend = self._app.backend
        envelope = messages.decode(payload)
        task_id = None if envelope is None else messages.task_id(envelope)
        if task_id is None or not internals.is_readable(backend):
            return False
        try:
            meta = backend.get_task_meta(task_id, cache=False)
        except OUTAGE_ERRORS:
            raise
        except Exception:  # One such task must not block the others.
            log.exception("cannot read the state of task %s, which is therefore buried", task_id)
            return False
        # A TaskBuried is from an earlier burial, or from this one if a worker has died while it was burying.
        if meta["status"] not in states.READY_STATES or isinstance(meta["result"], TaskBuried):
            return False
        if isinstance(backend, Backend) and envelope is not None and envelope["headers"].get("group"):
            error = TaskBuried(
                f"task {task_id} has ended, but its worker was lost before it notified the chord"
            )
            self._fail_chord(envelope, error)
        return True

    def _fail_chord(self, envelope: messages.Envelope, error: TaskBuried) -> None:
        try:
            context = internals.context_of(
                self._consumer, self._channel.Message(envelope, channel=self._channel)
            )
            if context.chord:
                self._app.backend.on_chord_part_return(context, states.FAILURE, error)
        except OUTAGE_ERRORS:
            raise
        except Exception:  # One such task must not block the others.
            log.exception("cannot check the chord of task %s", messages.task_id(envelope))

    def _fail(self, job_key: str, payload: bytes, reason: str) -> None:
        envelope = messages.decode(payload)
        task_id = None if envelope is None else messages.task_id(envelope)
        if envelope is None or task_id is None:
            log.error("the buried job %s is not a Celery task: %r", job_key, payload[:200])
            return
        error = TaskBuried(
            f"task {task_id} {reason}. Its job stays buried, and `{_put_back_command(job_key)}` runs it again"
        )
        self._store.clerk.put(self._store.key("buried", task_id), b"", ttl=TUNING.chord_ttl_seconds)
        try:
            message = self._channel.Message(envelope, channel=self._channel)
            internals.fail_task(self._consumer, message, error)
        except OUTAGE_ERRORS:
            raise
        except Exception:  # One such job must not block the others.
            log.exception("the buried task %s fails without its callbacks, which cannot be run", task_id)
            self._app.backend.mark_as_failure(task_id, error)

    def withdraw_failure(self, task_id: str, envelope: messages.Envelope) -> None:
        """Make a task that was put back PENDING again, and also the tasks that have failed with it."""
        try:
            if internals.is_readable(self._app.backend):
                message = self._channel.Message(envelope, channel=self._channel)
                self._withdraw(internals.options_of(self._consumer, message))
        except Exception:  # The task must run in any case.
            log.exception("task %s was put back, but stays FAILURE until it has run", task_id)
        self._store.clerk.delete(self._store.key("buried", task_id))

    def _withdraw(self, options: Mapping[str, Any]) -> None:
        """`options` are those of a task's signature. This visits the tasks to which Celery passes a failure."""
        backend, task_id = self._app.backend, options.get("task_id")
        if task_id and backend.get_state(task_id) == states.FAILURE:
            backend.forget(task_id)
        successors = list(options.get("chain") or ())
        is_member = options.get("chord") and isinstance(backend, Backend)
        if is_member and backend.on_chord_part_put_back(options["group_id"], str(task_id)):
            successors.append(options["chord"])
        for signature in successors:
            self._withdraw(signature["options"])
            if signature.get("subtask_type") == "chord":
                self._withdraw(signature["kwargs"]["body"]["options"])


def _put_back_command(job_key: str) -> str:
    queue_name, _, position = job_key.rpartition("/dead/")
    return shlex.join(["shardkv", "queue", queue_name, "--put-back", position[-_ID_DIGITS:]])
