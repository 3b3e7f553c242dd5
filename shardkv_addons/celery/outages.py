"""Waiting out an outage of the cluster, where an error would lose work.

Celery records a task as failed, and acknowledges it, if the task cannot store its result, send its retry or
start the next task of its chain. So in a worker, these calls are repeated until they succeed. Other callers get
the error after the clerk's timeout.
"""

import logging
import time
from collections.abc import Callable
from math import inf

from shardkv import BeingRestored, Busy, DeadlineExceeded, OutOfSpace, Unavailable
from shardkv_addons.celery.internals import is_in_task, is_terminating
from shardkv_addons.celery.options import TUNING

# These errors end without any change to the application or its settings.
OUTAGE_ERRORS = (Unavailable, DeadlineExceeded, Busy, OutOfSpace, BeingRestored)

log = logging.getLogger("shardkv.celery.outages")


def outlast_outage[T](call: Callable[[], T], max_retries: float = inf) -> T:
    """Repeat `call` until it succeeds, or the worker begins a cold shutdown. It must be safe to repeat."""
    retries = 0
    while True:
        try:
            return call()
        except OUTAGE_ERRORS as error:
            if retries >= max_retries or is_terminating():
                raise
            log.warning("the cluster cannot serve a request, so it will be repeated: %s", error)
        retries += 1
        time.sleep(TUNING.retry_seconds)


def outlast_outage_in_task[T](call: Callable[[], T]) -> T:
    """Like `outlast_outage` while a worker runs a task on this thread. Elsewhere, call `call` once."""
    return outlast_outage(call) if is_in_task() else call()
