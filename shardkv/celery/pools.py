"""An adapter for Celery's pools: what the dispatcher needs of them, and their common interface lacks."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any

from billiard.pool import ApplyResult as PreforkResult
from celery.concurrency.thread import ApplyResult as ThreadResult
from celery.worker.request import Request


def slots_of(pool: Any) -> float:
    # In Celery 5.5, `num_processes` of gevent's pool counts the running tasks, and nothing public has its size.
    slots: int | None = pool._pool.size if pool.is_green else pool.num_processes
    return inf if slots is None else slots


def execute(request: Request, pool: Any, on_start: Callable[[], None], on_end: Callable[[], None]) -> Any:
    """Pass the request to the pool, and return the pool's result object, if it has one.

    `on_end` is called at least once when the request has left its slot.
    """
    # Celery has no signals for these events in the main process, so the pool gets wrapped callbacks.
    request.on_accepted = _followed_by(request.on_accepted, on_start)
    request.on_success = _followed_by(request.on_success, on_end)
    request.on_failure = _followed_by(request.on_failure, on_end)
    try:
        result = request.execute_using_pool(pool)
    finally:
        del request.on_accepted, request.on_success, request.on_failure  # They would form a reference cycle.
    # A thread or a greenlet ends without a callback after a time limit, or after an error in Celery itself.
    if isinstance(result, ThreadResult):
        result.f.add_done_callback(lambda _: on_end())
    elif hasattr(result, "link"):
        result.link(lambda _: on_end())
    return result


def keep_tracking(result: Any) -> None:
    """Let a stopping pool still report the start and the end of a task that it has sent to a child process.

    When its consumer stops, `prefork` forgets the tasks whose start no child has confirmed yet. But a child
    runs what it has been sent, so such a task would both run and return to its queue.
    """
    if isinstance(result, PreforkResult) and result._write_to is not None and not result.ready():
        result._cache[result._job] = result


def _followed_by(callback: Callable[..., Any], then: Callable[[], None]) -> Callable[..., Any]:
    def call_both(*args: Any, **kwargs: Any) -> Any:
        try:
            return callback(*args, **kwargs)
        finally:
            then()

    return call_both
