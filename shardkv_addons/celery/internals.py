"""Everything that this package takes from Celery, kombu and billiard beyond their documented interfaces.

Each function says what it assumes. A release that breaks an assumption must not go unnoticed:

- A starting worker checks that the names exist (`check_worker`), and warns of a version that is not tested.
- A running worker compares its records with Celery's (`Run.is_over`, `bypassing_tasks`), and logs a difference.

`tests/check/layout.py` keeps the other modules to the documented interfaces.
"""

import inspect
import logging
import re
import sys
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from operator import attrgetter
from typing import Any

import billiard
import celery
import kombu
from billiard.einfo import ExceptionInfo
from billiard.pool import ApplyResult
from celery import _state as task_state
from celery.app import utils as app_utils
from celery.backends import asynchronous, rpc
from celery.backends.base import DisabledBackend, KeyValueStoreBackend
from celery.concurrency import asynpool, prefork
from celery.exceptions import ImproperlyConfigured
from celery.result import AsyncResult
from celery.utils import functional
from celery.worker import state as worker_state
from celery.worker import strategy
from celery.worker.consumer.mingle import Mingle
from celery.worker.request import Request as CeleryRequest
from kombu.serialization import prepare_accept_content
from kombu.transport import virtual

type Request = CeleryRequest

# The newest release series with which the tests have run.
TESTED_VERSIONS = {"celery": (5, 7), "kombu": (5, 7), "billiard": (4, 3)}
# In earlier series, a pool of greenlets reports no free slot, so its worker would never start a task.
MIN_CELERY = (5, 7)
RETRY_LOOP = "Connection.ensure.<locals>._ensured"

# The names whose absence an import would not reveal. `Channel` and `Backend` override or call those of their
# base classes, as kombu's own transports and Celery's own backends do.
REQUIRED_NAMES = {
    worker_state: "active_requests requests reserved_requests revoked should_stop should_terminate",
    task_state: "get_current_worker_task",
    strategy: "proto1_to_proto2",
    Mingle: "compatible_transports",
    CeleryRequest: "_already_cancelled _context execute_using_pool on_failure on_success",
    celery.Task: "Strategy",
    virtual.Channel: "_inplace_augment_message _lookup _purge _put _size",
}
# A worker can run without these, because only `bypassing_tasks` and the result backend use them.
OPTIONAL_NAMES = {
    worker_state: "total_count",
    functional: "_regen",
    AsyncResult: "_maybe_set_cache",
    KeyValueStoreBackend: "_ensure_not_eager _get_result_meta _store_result",
}
CONSUMER_NAMES = "conninfo on_task_request"
PREFORK_NAMES = (
    "_busy_workers _cache _fileno_to_inq _maxtasksperchild _on_ready_counters _pool _processes "
    "_result_handler.state_handlers on_job_process_down outbound_buffer"
)

log = logging.getLogger("shardkv.celery.internals")

_passed_to_pools: Counter[str] = Counter()  # The requests of this process that `Run` has passed on, by task.


# ---- Checks at a worker's start


def check_worker(consumer: Any) -> None:
    """Log untested versions and missing names. Raises ImproperlyConfigured if the worker cannot run."""
    versions = {"celery": celery.__version__, "kombu": kombu.__version__, "billiard": billiard.__version__}
    for library, tested in TESTED_VERSIONS.items():
        version = versions[library]
        series = tuple(int(number) for number in re.findall(r"\d+", version)[:2])
        if library == "celery" and series < MIN_CELERY:
            lowest = ".".join(map(str, MIN_CELERY))
            raise ImproperlyConfigured(f"shardkv needs Celery {lowest} or later, not {version}: upgrade Celery")
        if series > tested:
            log.warning(
                "shardkv is not tested with %s %s, but only up to %d.%d: upgrade shardkv, or pin that version",
                library,
                version,
                *tested,
            )
    for owner, names in REQUIRED_NAMES.items():
        _require(owner, names)
    _require(consumer, CONSUMER_NAMES)
    for owner, names in OPTIONAL_NAMES.items():
        try:
            _require(owner, names)
        except ImproperlyConfigured as error:
            log.error("%s", error)


def _require(owner: Any, names: str) -> None:
    for name in names.split():
        try:
            attrgetter(name)(owner)
        except AttributeError:
            kind = owner if inspect.isclass(owner) or inspect.ismodule(owner) else type(owner)
            raise ImproperlyConfigured(
                f"shardkv needs the attribute {name} of {kind!r}, which Celery {celery.__version__} with kombu "
                f"{kombu.__version__} and billiard {billiard.__version__} does not have: upgrade shardkv, or "
                "install earlier versions of these packages"
            ) from None


# ---- The worker and its records


def allow_mingle(driver_type: str) -> None:
    """Assumes that workers synchronize at their start only on the brokers of this list."""
    Mingle.compatible_transports.add(driver_type)


def route_requests(consumer: Any, submit: Callable[[Request], None]) -> None:
    """Assumes that the default strategy passes each request that is due to this attribute, and not to the pool.

    Celery's step `Tasks` copies the attribute when it starts.
    """
    consumer.on_task_request = submit


def broker_of(consumer: Any) -> Any:
    """Return a connection that has the worker's settings. Assumes that it exists before any step starts."""
    return consumer.conninfo


def has_own_strategy(task: Any) -> bool:
    """Assumes that only a task with another `Strategy` can reach the pool without `route_requests`."""
    return bool(task.Strategy != celery.Task.Strategy)


def bypassing_tasks(registry: Mapping[str, Any]) -> set[str]:
    """Return the names of ordinary tasks that have started without a `Run`.

    Assumes that `total_count` counts the starts in this process by task.
    """
    starts = dict(getattr(worker_state, "total_count", {}))
    surplus = Counter(starts) - _passed_to_pools
    return {name for name in surplus if name in registry and not has_own_strategy(registry[name])}


def is_terminating() -> bool:
    """Return whether this process is a worker in a cold shutdown. Assumes that its signal sets this flag."""
    return _is_set(worker_state.should_terminate)


def is_stopping() -> bool:
    """Like `is_terminating`, for a warm or a cold shutdown."""
    return _is_set(worker_state.should_stop) or is_terminating()


def _is_set(flag: bool | int | None) -> bool:
    # A flag that is set holds True or an exit code, which may be 0.
    return flag is not None and flag is not False


def is_in_task() -> bool:
    """Return whether a worker runs a task on this thread. Assumes that a direct call of a task is skipped."""
    task = task_state.get_current_worker_task()
    return task is not None and not task.request.is_eager


def mark_revoked(task_id: str) -> None:
    """Assumes that the worker discards a task of this set, and records its state."""
    worker_state.revoked.add(task_id)


def is_active(request: Request) -> bool:
    """Assumes that a request is in this set from its start to its end."""
    return request in worker_state.active_requests


def forget(request: Request) -> None:
    """Remove a request that will not start. Assumes that only these two collections have it."""
    worker_state.reserved_requests.discard(request)
    if worker_state.requests.get(request.id) is request:  # The task may have been delivered here again.
        del worker_state.requests[request.id]


def fail_task(consumer: Any, message: Any, error: Exception) -> None:
    """Fail the task of a message that no pool has got.

    Assumes that `on_failure` stores the failure, passes it on to the task's chain, chord and error callbacks,
    and sends the signal and the event.
    """
    _request_of(consumer, message).on_failure(_with_traceback(error))


def context_of(consumer: Any, message: Any) -> Any:
    """Return the message's request as a result backend gets it. Assumes that `_context` is that."""
    return _request_of(consumer, message)._context


def options_of(consumer: Any, message: Any) -> dict[str, Any]:
    """Return the message's place in a workflow. Assumes that a signature's options have these names."""
    context = context_of(consumer, message)
    return {"task_id": context.id, "group_id": context.group, "chain": context.chain, "chord": context.chord}


def task_name(app: Any, message: Any) -> str:
    """Assumes that version 1 of Celery's protocol has the name in the body. Decoding may raise any error."""
    message.accept = prepare_accept_content(app.conf.accept_content)
    return str(message.headers["task"] if "task" in message.headers else message.payload["task"])


def is_readable(backend: Any) -> bool:
    """Assumes that a worker can read results from every backend but these."""
    return not isinstance(backend, DisabledBackend | rpc.RPCBackend)


def _request_of(consumer: Any, message: Any) -> Request:
    app = consumer.app
    message.accept = prepare_accept_content(app.conf.accept_content)
    converted = {}
    if "task" not in message.headers:
        body, headers, decoded, utc = strategy.proto1_to_proto2(message, message.payload)
        converted = {"body": body, "headers": headers, "decoded": decoded, "utc": utc}
    eventer = consumer.event_dispatcher
    return CeleryRequest(message, app=app, hostname=consumer.hostname, eventer=eventer, **converted)


def _with_traceback(error: Exception) -> ExceptionInfo:
    try:
        raise error
    except type(error):
        return ExceptionInfo()


# ---- Pools


class Run:
    """A request on its way through a pool. `on_end` is called at least once when it has left its slot."""

    def __init__(self, request: Request, on_end: Callable[[], None]) -> None:
        self.request = request
        self.result: Any = None  # The pool's object for the request, if it has one.
        self.has_reported_end = False
        self._has_succeeded = self._was_killed = False
        self._on_end = on_end

    @property
    def is_interrupted(self) -> bool:
        """Whether a shutdown has ended the request, so that it may have no result. Ask this in `on_end`.

        Assumes that a cold shutdown cancels the running requests, and then records no failures.
        """
        was_cancelled = self._was_killed or self.request._already_cancelled or is_terminating()
        return was_cancelled and not self._has_succeeded

    def begin(self, pool: Any, after_task: Callable[[], None]) -> None:
        """Pass the request to the pool. The call may raise, and in `solo` it lasts as long as the task.

        Celery has no signal for a task's end in the main process. So this assumes that `execute_using_pool`
        reads two callbacks from the request, and returns the pool's result.
        """
        request = self.request

        report_return = request.on_success

        def on_return(outcome: Any, **kwargs: Any) -> Any:
            has_failed, _, runtime = outcome
            # Assumes that only a killed greenlet has this outcome. Celery would acknowledge it as a success.
            if has_failed is False and runtime is None and request.id not in worker_state.revoked:
                self._was_killed = True
                return None
            self._has_succeeded = not has_failed
            return report_return(outcome, **kwargs)

        def on_end(*_: Any) -> None:
            after_task()
            self.end()

        def on_future_done(future: Any) -> None:
            if not future.cancelled():  # Otherwise, the request was withdrawn before its start.
                on_end()

        request.on_success = _followed_by(on_return, on_end)
        request.on_failure = _followed_by(request.on_failure, on_end)
        _passed_to_pools[request.name] += 1
        try:
            result = request.execute_using_pool(pool)
        finally:
            del request.on_success, request.on_failure  # They would form a cycle.
        if not self.has_reported_end:
            self.result = result
        # A thread or a greenlet ends without a callback after a time limit, or after an error in Celery itself.
        if hasattr(result, "f"):
            result.f.add_done_callback(on_future_done)
        elif hasattr(result, "link"):
            result.link(on_end)

    def end(self) -> None:
        self.has_reported_end = True
        self.result = None  # Its callbacks refer to this object.
        self._on_end()

    def is_over(self) -> bool:
        """Whether the request has left the pool, as far as that can be seen without any callback.

        Assumes that a thread's result has its future as `f`, and that a child's and a greenlet's have `ready`.
        Otherwise it assumes that the worker's records drop a request at its end.
        """
        result = self.result
        if hasattr(result, "f"):
            return bool(result.f.done())
        if hasattr(result, "ready"):
            return bool(result.ready())
        return not is_active(self.request) and self.request not in worker_state.reserved_requests


def _followed_by(callback: Callable[..., Any], then: Callable[[], None]) -> Callable[..., Any]:
    def call_both(*args: Any, **kwargs: Any) -> Any:
        try:
            return callback(*args, **kwargs)
        finally:
            then()

    return call_both


class Pool:
    """A started pool that begins a request at once if it has a free slot: `threads`, `solo` or `gevent`."""

    def __init__(self, pool: Any, autoscaler: Any) -> None:
        self._outer = pool
        self._autoscaler = autoscaler

    def size(self) -> float:
        """Assumes that `num_processes` is the limit, also in a pool of threads or greenlets."""
        size: int | None = self._outer.num_processes
        return inf if size is None else size

    def slots(self) -> float:
        """Return the number of tasks that can run now, including those that do."""
        return self.size()

    def growth(self) -> float:
        """Return how many slots `--autoscale` may add. Assumes that it does so only for claimed tasks."""
        return 0 if self._autoscaler is None else max(self._autoscaler.max_concurrency - self.size(), 0)

    def execute(self, run: Run) -> None:
        run.begin(self._outer, after_task=lambda: None)

    def withdraw(self, run: Run) -> bool:
        """If the request waits in the pool for a thread or a child process, remove it, and return True."""
        return hasattr(run.result, "f") and bool(run.result.f.cancel())

    def keep_tracking(self, run: Run) -> None:
        """Let a stopping pool still report the start and the end of a request that cannot be withdrawn."""


class PreforkPool(Pool):
    """The pool `prefork`, whose children take time to start, and may exit after any task.

    `on_child_up` is called when a child can take tasks. `on_unreceived` is called when a child has exited
    without reading the request that it was sent.
    """

    def __init__(
        self, pool: Any, autoscaler: Any, on_child_up: Callable[[], None], on_unreceived: Callable[[], None]
    ) -> None:
        super().__init__(pool, autoscaler)
        inner = self._inner = pool._pool
        _require(inner, PREFORK_NAMES)
        _require(asynpool, "WORKER_UP")
        _require(ApplyResult, "_scheduled_for _write_to accepted discard ready")
        # Assumes that a child sends WORKER_UP after `worker_process_init`, and that this table stays in use.
        handlers = inner._result_handler.state_handlers
        handlers[asynpool.WORKER_UP] = _followed_by(handlers[asynpool.WORKER_UP], on_child_up)
        inner.on_job_process_down = partial(self._on_child_down, inner.on_job_process_down, on_unreceived)

    def slots(self) -> float:
        """Assumes that `_fileno_to_inq` has each child from its WORKER_UP until its exit."""
        ready = len(self._inner._fileno_to_inq) - len(self._spent_children())
        return min(ready, self.size())

    def size(self) -> float:
        return int(self._inner._processes)  # A cold shutdown detaches the inner pool from the outer one.

    def execute(self, run: Run) -> None:
        run.begin(self._outer, after_task=self._avoid_spent_children)

    def withdraw(self, run: Run) -> bool:
        """Assumes that `_write_to` is set before the first byte is sent, and that `_pool` lists the children.

        A child leaves that list only after its messages are read, so its confirmation cannot be on the way.
        """
        result = run.result
        if result is None or result.accepted() or result.ready() or result._write_to in self._inner._pool:
            return False
        result.discard()
        if result in self._inner.outbound_buffer:
            self._inner.outbound_buffer.remove(result)
        return True

    def keep_tracking(self, run: Run) -> None:
        """Assumes that a stopping consumer removes the unconfirmed requests from `_cache`.

        But a child runs what it has been sent, so such a task would both run and return to its queue.
        """
        if run.result is not None and not run.result.ready():
            self._inner._cache[run.result._job] = run.result

    def _spent_children(self) -> list[int]:
        """Return the pipes of the children that are about to exit because of `--max-tasks-per-child`.

        Assumes that a child's counter in `_on_ready_counters` includes a task before that task's callback runs.
        """
        limit = self._inner._maxtasksperchild
        if not limit:
            return []
        spent = []
        for pipe, child in list(self._inner._fileno_to_inq.items()):
            counter = self._inner._on_ready_counters.get(child.pid)
            # A killed child may have left the counter's lock acquired, so the value is read without it.
            if counter is None or counter.get_obj().value >= limit:
                spent.append(pipe)
        return spent

    def _avoid_spent_children(self) -> None:
        """Assumes that the pool sends nothing to a pipe in `_busy_workers`, until its child has exited."""
        self._inner._busy_workers.update(self._spent_children())

    def _on_child_down(
        self, handle: Callable[[Any, int], None], on_unreceived: Callable[[], None], result: Any, pid: int
    ) -> None:
        """Assumes that the pool's handler returns an unconfirmed request to `outbound_buffer`."""
        handle(result, pid)
        if result in self._inner.outbound_buffer:
            # The pool would point these at the child's successor, as if that had been sent the request.
            result._write_to = result._scheduled_for = None
            on_unreceived()


def adapt_pool(consumer: Any, on_child_up: Callable[[], None], on_unreceived: Callable[[], None]) -> Pool:
    """Call this once, after the pool has started. Assumes that `prefork` keeps its `AsynPool` in `_pool`."""
    pool = consumer.pool
    autoscaler = getattr(consumer.controller, "autoscaler", None)
    if isinstance(pool, prefork.TaskPool) and consumer.hub is not None:
        _require(pool, "_pool")
        return PreforkPool(pool, autoscaler, on_child_up, on_unreceived)
    _require(pool, "num_processes")
    return Pool(pool, autoscaler)


# ---- Producers, results and settings


def retry_arguments() -> Mapping[str, Any] | None:
    """Return the arguments of the `Connection.ensure` that would repeat the current call, if there is one.

    kombu does not pass them to a channel, so this assumes that they are variables of a function on the stack.
    If they are not, a publication fails sooner, but still adds at most one job.
    """
    return _variables_of_caller(RETRY_LOOP)


def rpc_result_expires() -> float | None:
    """Return `result_expires` if the backend `rpc://` is publishing a result that should expire.

    The message does not carry it, so this assumes that the backend's method is on the stack.
    """
    variables = _variables_of_caller("RPCBackend.store_result")
    seconds = None if variables is None else variables["self"].expires
    return float(seconds) if seconds else None


def _variables_of_caller(qualified_name: str) -> Mapping[str, Any] | None:
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_qualname != qualified_name:
        frame = frame.f_back
    return None if frame is None else frame.f_locals


class RpcCaller:
    """The `ResultConsumer` with which one thread or greenlet waits for results of the backend `rpc://`."""

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        # Under gevent, a *drainer* greenlet goes on receiving after the caller's greenlet has ended. The queue
        # is named after the latter's address, which this reference keeps a new greenlet from getting.
        self._greenlet = None
        if isinstance(consumer.drainer, asynchronous.greenletDrainer):
            self._greenlet = sys.modules["greenlet"].getcurrent()

    @classmethod
    def behind(cls, callback: Callable[[Any], None]) -> RpcCaller | None:
        """Assumes that `basic_consume` gets a method of a kombu consumer, which calls one of Celery's."""
        kombu_consumer = getattr(callback, "__self__", None)
        for receiver in getattr(kombu_consumer, "callbacks", None) or ():
            owner = getattr(receiver, "__self__", None)
            if isinstance(owner, rpc.ResultConsumer):
                return cls(owner)
        return None

    def end_idle_drainer(self) -> None:
        """End the drainer greenlet unless a result is awaited. Celery itself would let it run for ever.

        Assumes that each wait starts the consumer's current drainer, and that a drainer cannot start twice.
        """
        if self._greenlet is None or any(self._consumer._pending_results):
            return
        drainer = self._consumer.drainer
        self._consumer.drainer = type(drainer)(self._consumer)
        # A caller that has its result, but has not woken yet, must not take this for a failure.
        drainer._ensure_not_shut_down = lambda: None
        drainer._stopped.set()


def is_lazy(members: Any) -> bool:
    """Assumes that Celery wraps a chord's header in `_regen` if a generator yields it."""
    return isinstance(members, functional._regen)


def cache_meta(result: Any, meta: dict[str, Any]) -> None:
    """Assumes that a backend passes a ready task's record to this method, as each of Celery's own does."""
    result._maybe_set_cache(meta)


def hide_settings(pattern: str) -> None:
    """Assumes that `inspect conf` and `report` mask the settings whose names match `HIDDEN_SETTINGS`."""
    hidden = app_utils.HIDDEN_SETTINGS
    app_utils.HIDDEN_SETTINGS = re.compile(f"{hidden.pattern}|{pattern}", hidden.flags)
