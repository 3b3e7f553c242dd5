"""The span of one call, as OpenTelemetry's semantic conventions for database clients describe it.

A span records nothing of the arguments or the result, and of an exception only the class, because messages
contain keys. Prefixes and the names of queues and locks are keys too, so `db.namespace` and
`db.collection.name` are absent. So is `network.peer.address`, because one call may reach many servers.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, field
from functools import lru_cache
from inspect import iscoroutine, iscoroutinefunction
from itertools import count
from types import MethodType
from typing import Any, Self, cast

from opentelemetry import context
from opentelemetry.context import Context
from opentelemetry.trace import SpanKind, StatusCode, Tracer, set_span_in_context

from shardkv.client import AsyncLock, Lock, LockLost, Mirror, ShardKVError
from shardkv.client.coordination.holders import Acquisition, Release
from shardkv.client.endpoint import ClerkBase
from shardkv.wire.util.address import split_address

log = logging.getLogger("shardkv.otel.calls")

Function = Callable[..., Any]

ATTEMPTS = "shardkv.transaction.attempts"
CALLBACKS = frozenset({"on_key", "on_progress", "on_start"})  # These arguments are always passed by name.

# A hook's own calls get spans but run no hooks, which would otherwise recurse without end.
_is_in_hook = ContextVar("shardkv_is_in_hook", default=False)


@dataclass
class Tracing:
    """The settings of one `instrument()`."""

    tracer: Tracer
    request_hook: Function | None
    response_hook: Function | None
    is_on: bool = True
    _reported: set[str] = field(default_factory=set)  # The options whose hooks are known to be async.

    def report_async(self, hook: Function | None) -> None:
        """Log once that a hook never runs. Awaiting it would let a cancellation lose the call's result."""
        option = "request_hook" if hook is self.request_hook else "response_hook"
        if option not in self._reported:
            self._reported.add(option)
            log.warning("the tracing %s is async, so it never runs: define it with a plain `def`", option)


def _controllers_of(instance: Any) -> tuple[str, ...]:
    """Return the addresses that were given to the clerk to which a traced object belongs."""
    # Locks and mirrors refer to their clerk only through its bound methods.
    if isinstance(instance, (Lock, AsyncLock)):
        instance = cast(MethodType, instance._check).__self__
    elif isinstance(instance, Mirror):
        instance = cast(MethodType, instance._request.check_caller).__self__
    for owner in ("_tx", "_atomic", "_snapshot", "_clerk"):  # A namespace's view wraps one of the first three.
        if not isinstance(instance, ClerkBase):
            instance = getattr(instance, owner, instance)
    # An application's test may have replaced the clerk with a mock.
    return instance._controllers if isinstance(instance, ClerkBase) else ()


@lru_cache
def _server_attributes(controllers: tuple[str, ...]) -> dict[str, str | int]:
    """Name a cluster as the conventions do: one address as its host and port, and several as a sorted list."""
    if len(controllers) == 1:
        host, port = split_address(controllers[0])
        return {"server.address": host, "server.port": port}
    return {"server.address": ",".join(sorted(controllers))}


class Attached:
    """Makes a context the current one during a `with` block.

    It ends by attaching the previous one, because `context.detach` would swallow a signal handler's exception.
    """

    def __init__(self, attached: Context) -> None:
        self._attached = attached

    def __enter__(self) -> None:
        self._previous = context.get_current()
        context.attach(self._attached)

    def __exit__(self, kind: type[BaseException] | None, *rest: object) -> None:
        # The garbage collector closes an abandoned coroutine in the context of whatever code is running.
        if kind is not GeneratorExit or context.get_current() is self._attached:
            context.attach(self._previous)


class Call:
    """A traced call. Its `with` block is the duration of the span.

    The clerk starts timers and tasks on demand, and each inherits the context of the call that needed it first.
    So the clerk's code runs in `clerk_context`, which is emptied when the call ends. The application's
    functions run in a context that stays intact, because the tasks that they start belong to the trace.
    """

    def __init__(
        self, tracing: Tracing, operation: str, instance: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        self._tracing, self._operation, self._instance = tracing, operation, instance
        self.args, self.kwargs = args, kwargs
        self._parent = context.get_current()

    def __enter__(self) -> Self:
        server = _server_attributes(_controllers_of(self._instance))
        attributes = {"db.system.name": "shardkv", "db.operation.name": self._operation, **server}
        self._span = self._tracing.tracer.start_span(self._operation, self._parent, SpanKind.CLIENT, attributes)
        self.clerk_context = set_span_in_context(self._span, self._parent)
        try:
            self._begin()
        except BaseException as error:  # A signal has interrupted the request hook.
            self.__exit__(type(error), error, None)
            raise
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if context.get_current() is self.clerk_context:  # A signal has interrupted `Attached`.
            context.attach(self._parent)
        if error is not None and not isinstance(error, GeneratorExit):  # A caller may leave a scan early.
            self._on_error(error)
        self._span.end()
        dict.clear(self.clerk_context)  # A `Context` rejects changes through its own methods.

    def on_result(self, result: object) -> None:
        self._run_hook(self._tracing.response_hook, result)

    def _begin(self) -> None:
        self._run_hook(self._tracing.request_hook, self.args, dict(self.kwargs))
        for name in CALLBACKS.intersection(self.kwargs):
            if callable(self.kwargs[name]):
                self.kwargs[name] = self._in_application_context(self.kwargs[name])

    def _on_error(self, error: BaseException) -> None:
        self._fail(type(error))

    def _fail(self, kind: type[BaseException]) -> None:
        self._span.set_attribute("error.type", kind.__qualname__)
        self._span.set_status(StatusCode.ERROR)

    def _in_application_context(self, function: Function) -> Function:
        # The closure must not refer to `self`. That cycle would delay the finalizers of the call's arguments.
        lasting = set_span_in_context(self._span, self._parent)

        def run(*args: object) -> object:
            with Attached(lasting):
                return function(*args)

        return run

    def _run_hook(self, hook: Function | None, *details: object) -> None:
        if hook is None or not self._span.is_recording() or _is_in_hook.get():
            return
        hook_context = copy_context()
        hook_context.run(_is_in_hook.set, True)
        hook_context.run(context.attach, set_span_in_context(self._span, self._parent))
        try:
            returned = hook_context.run(hook, self._span, self._instance, *details)
            if iscoroutine(returned):
                returned.close()  # Otherwise Python would warn that it was never awaited.
                self._tracing.report_async(hook)
        except Exception:
            log.exception("a tracing hook has failed, which does not affect the call %s", self._operation)


class BatchCall(Call):
    def _begin(self) -> None:
        size = len(self._instance._writes)
        if size > 1:  # The conventions do not count a single operation as a batch.
            self._span.set_attribute("db.operation.batch.size", size)
        super()._begin()


class PrivateCall(Call):
    """A call that is traced at a private method, whose arguments the request hook must not see."""

    def _begin(self) -> None:
        self._run_hook(self._tracing.request_hook, (), {})


class CommitCall(PrivateCall):
    """The end of a transaction's `with` block, which is never run again."""

    def _begin(self) -> None:
        self._span.set_attribute(ATTEMPTS, 1)
        super()._begin()


class TransactionCall(PrivateCall):
    """All attempts of a transaction's function, which is the first argument of the clerk's `_retry`."""

    def _begin(self) -> None:
        super()._begin()
        function, *options = self.args
        span, attempts = self._span, count(1)
        lasting = set_span_in_context(span, self._parent)

        def attempt(tx: object) -> object:
            span.set_attribute(ATTEMPTS, next(attempts))
            with Attached(lasting):
                return function(tx)

        async def async_attempt(tx: object) -> object:
            span.set_attribute(ATTEMPTS, next(attempts))
            with Attached(lasting):
                return await function(tx)

        self.args = (async_attempt if iscoroutinefunction(self._instance._retry) else attempt, *options)


class LockCall(Call):
    """A call of a lock's private method. The request hook gets the lock's name as the only argument."""

    def _begin(self) -> None:
        self._run_hook(self._tracing.request_hook, (self._instance._request.raw_name,), {})


class AcquireCall(LockCall):
    """The wait for a lock. The response hook and the span's end run with the lock held, and may be slow.

    If a signal or gevent interrupts them, the caller never learns that it has the lock, so this releases it.
    They contain no `await`, so the cancellation of a task cannot arrive there.
    """

    _holder: Acquisition | None = None  # What this call has acquired, if the lock is a blocking one.

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            super().__exit__(kind, error, trace)
        except BaseException:
            self._undo()
            raise
        if error is not None:
            self._undo()

    def on_result(self, result: object) -> None:
        if isinstance(self._instance, Lock):
            self._holder = cast(Acquisition | None, result)
        super().on_result(result is not None)

    def _undo(self) -> None:
        lock, holder = self._instance, self._holder
        if holder is None:
            return
        with suppress(ShardKVError):  # The caller must get the interruption.
            # `release` might choose another slot of a semaphore.
            lock._release(holder.keep_alive, lambda: Release(lock._holders.remove(holder)), None)


class ReleaseCall(LockCall):
    def on_result(self, was_lost: object) -> None:
        if was_lost:
            self._fail(LockLost)
        else:
            super().on_result(None)
