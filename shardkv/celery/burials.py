"""Turns buried jobs into failed tasks.

A queue buries a job that has no attempts left. Its task would stay PENDING, and its chain or chord would wait
for ever. So each worker checks its queues for buried jobs, records their failure, and then marks them. If it
dies between these steps, another worker repeats the first, so an error callback runs at least once.

A buried job stays until it is put back or discarded. Its mark is a key that is named after its *position*, the
last part of the job's key. Putting a job back changes its position, so a second burial is reported too.
"""

from __future__ import annotations

import logging
import re
import shlex
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Any

from shardkv import LockTimeout
from shardkv.celery import internals, messages
from shardkv.celery.errors import TaskBuried
from shardkv.celery.internals import is_terminating
from shardkv.celery.options import BrokerOptions
from shardkv.celery.outages import OUTAGE_ERRORS, outlast_outage
from shardkv.celery.store import Store

# A check lists all buried jobs of a queue. To keep the cost level, one check is skipped for each this many.
JOBS_PER_CHECK = 1000
_POSITION = re.compile(rb"[0-9a-f]{36}")
_ID_DIGITS = 20  # A position ends with the job's id.

log = logging.getLogger(__name__)


class Burials:
    """`consumer` is the worker's `celery.worker.consumer.Consumer`, and `channel` decodes messages."""

    def __init__(self, store: Store, options: BrokerOptions, consumer: Any, channel: Any) -> None:
        self._store = store
        self._options = options
        self._consumer = consumer
        self._app = consumer.app
        self._channel = channel
        self._checks_to_skip: Counter[str] = Counter()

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
        if marked == buried:
            return
        lock = clerk.lock(self._store.key("burials", name), ttl=self._options.claim_ttl, wait=0)
        with suppress(LockTimeout), lock:
            for position in sorted(buried - marked):
                if is_terminating() or lock.lost.is_set():
                    return
                self._report(jobs + position, marks + position)
            for position in marked - buried:
                clerk.delete(marks + position)

    def _positions_in(self, folder: str) -> set[str]:
        keys = self._store.clerk.scan(prefix=folder, keys_only=True)
        endings = [key.removeprefix(folder.encode()) for key in keys]
        return {ending.decode() for ending in endings if _POSITION.fullmatch(ending)}

    def _report(self, job_key: str, mark_key: str) -> None:
        found = self._store.clerk.multi_get([job_key, mark_key])
        payload = found[job_key]
        if payload is None or found[mark_key] is not None:  # It has changed before this worker got the lock.
            return
        self._fail(job_key, payload)
        if not is_terminating():  # In a cold shutdown, Celery records no failures, so another worker has to.
            outlast_outage(partial(self._store.clerk.put, mark_key, b""))

    def _fail(self, job_key: str, payload: bytes) -> None:
        envelope = messages.decode(payload)
        task_id = None if envelope is None else messages.task_id(envelope)
        if envelope is None or task_id is None:
            log.error("the buried job %s is not a Celery task: %r", job_key, payload[:200])
            return
        error = TaskBuried(
            f"task {task_id} has used up its deliveries (max_attempts is {self._options.max_attempts}): "
            "each time, its worker died or it was rejected with requeue. Its job stays buried, and "
            f"`{_put_back_command(job_key)}` runs it again"
        )
        try:
            message = self._channel.Message(envelope, channel=self._channel)
            internals.fail_task(self._consumer, message, error)
        except OUTAGE_ERRORS:
            raise
        except Exception:  # One such job must not block the others.
            log.exception("the buried task %s fails without its callbacks, which cannot be run", task_id)
            self._app.backend.mark_as_failure(task_id, error)


def _put_back_command(job_key: str) -> str:
    queue_name, _, position = job_key.rpartition("/dead/")
    return shlex.join(["shardkv", "queue", queue_name, "--put-back", position[-_ID_DIGITS:]])
