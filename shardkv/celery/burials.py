"""Turns buried jobs into failed tasks.

A queue buries a job that has no attempts left. Its task would stay PENDING, and its chain or chord would wait
for ever. So each worker checks its queues for buried jobs, records their failure, and then deletes them. If it
dies between these steps, another worker repeats the first, so an error callback runs at least once.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Any

from billiard.einfo import ExceptionInfo
from celery.worker.request import Request
from celery.worker.strategy import proto1_to_proto2
from kombu.serialization import prepare_accept_content

from shardkv import BuriedJob, LockTimeout
from shardkv.celery import messages
from shardkv.celery.errors import TaskBuried
from shardkv.celery.messages import Envelope
from shardkv.celery.options import BrokerOptions
from shardkv.celery.outages import OUTAGE_ERRORS, is_terminating
from shardkv.celery.store import Store

log = logging.getLogger(__name__)


class Burials:
    """`consumer` is the worker's `celery.worker.consumer.Consumer`, and `channel` decodes messages."""

    def __init__(self, store: Store, options: BrokerOptions, consumer: Any, channel: Any) -> None:
        self._store = store
        self._options = options
        self._consumer = consumer
        self._app = consumer.app
        self._channel = channel

    def fail_buried_tasks(self, name: str) -> None:
        """Fail and delete the buried tasks of the queue, unless another worker is doing so."""
        with self._store.queue(name, self._options) as queue:
            if next(queue.buried(), None) is None:
                return
            lock = self._store.clerk.lock(self._store.key("burials", name), ttl=self._options.claim_ttl, wait=0)
            with suppress(LockTimeout), lock:
                for job in queue.buried():
                    self._fail(job)
                    if is_terminating():  # Celery then records no failures, so another worker has to.
                        return
                    queue.discard(job)

    def _fail(self, job: BuriedJob[bytes]) -> None:
        envelope = messages.decode(job.payload)
        task_id = None if envelope is None else messages.task_id(envelope)
        if envelope is None or task_id is None:
            log.error("the buried job %s is not a Celery task, and is deleted: %r", job.id, job.payload[:200])
            return
        error = TaskBuried(
            f"task {task_id} has used up its deliveries (max_attempts is {self._options.max_attempts}): "
            "each time, its worker died or it was rejected with requeue"
        )
        try:
            # Celery's own handler stores the failure, passes it on to the task's chain, chord and error
            # callbacks, and sends the signal and the event.
            self._request(envelope).on_failure(_with_traceback(error))
        except OUTAGE_ERRORS:
            raise
        except Exception:  # One such job must not block the others.
            log.exception("the buried task %s fails without its callbacks, which cannot be run", task_id)
            self._app.backend.mark_as_failure(task_id, error)

    def _request(self, envelope: Envelope) -> Request:
        message = self._channel.Message(envelope, channel=self._channel)
        message.accept = prepare_accept_content(self._app.conf.accept_content)
        converted = {}
        if "task" not in message.headers:
            body, headers, decoded, utc = proto1_to_proto2(message, message.payload)
            converted = {"body": body, "headers": headers, "decoded": decoded, "utc": utc}
        return Request(
            message,
            app=self._app,
            hostname=self._consumer.hostname,
            eventer=self._consumer.event_dispatcher,
            **converted,
        )


def _with_traceback(error: TaskBuried) -> ExceptionInfo:
    try:
        raise error
    except TaskBuried:
        return ExceptionInfo()
