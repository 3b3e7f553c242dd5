"""The wrappers that replace the client's methods: one for each way in which a method delivers its result.

Only the application's own calls get a span, and the call stack shows which those are. A flag in the context
would be inherited by callbacks, signal handlers and tasks, and an interruption could leave it set.
"""

import weakref
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from contextlib import aclosing, closing
from contextvars import copy_context
from functools import partial, wraps
from inspect import (
    currentframe,
    isasyncgenfunction,
    iscoroutinefunction,
    isgeneratorfunction,
    markcoroutinefunction,
)
from types import FrameType
from typing import Any

from opentelemetry.context import Context, attach
from opentelemetry.instrumentation.utils import is_instrumentation_enabled

from shardkv.client._async.opening import Opening
from shardkv_addons.otel.calls import Attached, Call, Function, Tracing

MakeCall = Callable[[Any, tuple[Any, ...], dict[str, Any]], Call]  # It takes an instance and the arguments.

_END = object()


def _needs_span(tracing: Tracing, wrapper: FrameType | None) -> bool:
    """Return whether the call of this wrapper is the application's, and tracing is on.

    The first frame outside the client decides. If it is another wrapper, that call has the span. If it is
    another part of shardkv, such as the polling of Celery's broker, the call is background work.
    """
    frame = wrapper
    while frame is not None and (frame := frame.f_back) is not None:
        module = str(frame.f_globals.get("__name__"))
        if not module.startswith(("shardkv.", "shardkv_ops.", "shardkv_addons.")):
            break
        if not module.startswith("shardkv.client."):
            return False
    return tracing.is_on and is_instrumentation_enabled()


def wrap_call(method: Function, tracing: Tracing, make_call: MakeCall) -> Function:
    """Wrap a method whose work is done when it returns."""

    def traced(instance: Any, /, *args: Any, **kwargs: Any) -> Any:
        if not _needs_span(tracing, currentframe()):
            return method(instance, *args, **kwargs)
        with make_call(instance, args, kwargs) as call, Attached(call.clerk_context):
            result = method(instance, *call.args, **call.kwargs)
            call.on_result(result)
            return result

    async def traced_async(instance: Any, /, *args: Any, **kwargs: Any) -> Any:
        if not _needs_span(tracing, currentframe()):
            return await method(instance, *args, **kwargs)
        with make_call(instance, args, kwargs) as call, Attached(call.clerk_context):
            result = await method(instance, *call.args, **call.kwargs)
            call.on_result(result)
            return result

    return wraps(method)(traced_async if iscoroutinefunction(method) else traced)


def wrap_eager(method: Function, tracing: Tracing, make_call: MakeCall) -> Function:
    """Like `wrap_call`, for a method that may add a write when it is called, before its coroutine runs."""
    if not iscoroutinefunction(method):
        return wrap_call(method, tracing, make_call)

    def traced(instance: Any, /, *args: Any, **kwargs: Any) -> Any:
        coroutine = method(instance, *args, **kwargs)
        if not _needs_span(tracing, currentframe()):
            return coroutine
        outer = _await(partial(make_call, instance, args, kwargs), coroutine)
        # If that is cancelled or closed before it starts, Python would warn that `coroutine` was never awaited.
        weakref.finalize(outer, coroutine.close).atexit = False
        return outer

    return markcoroutinefunction(wraps(method)(traced))


async def _await(new_call: Callable[[], Call], coroutine: Coroutine[Any, Any, Any]) -> Any:
    with new_call() as call, Attached(call.clerk_context):
        result = await coroutine
        call.on_result(result)
        return result


def wrap_lazy(method: Function, tracing: Tracing, make_call: MakeCall) -> Function:
    """Wrap a method that returns a generator or an `Opening`. The span begins when that is first used."""

    def start(needs_span: bool, instance: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if not needs_span:
            return method(instance, *args, **kwargs)
        new_call = partial(make_call, instance, args, kwargs)
        try:
            lazy = method(instance, *args, **kwargs)
        except Exception:
            with new_call():  # This records the error.
                raise
        if isinstance(lazy, Opening):
            return Opening(lambda: _open(new_call(), lazy))
        iterate = _iterate_async if isinstance(lazy, AsyncGenerator) else _iterate
        return iterate(new_call(), lazy)

    def traced(instance: Any, /, *args: Any, **kwargs: Any) -> Any:
        return start(_needs_span(tracing, currentframe()), instance, args, kwargs)

    # These two keep the answers of `inspect` about a generator function.
    def traced_generator(instance: Any, /, *args: Any, **kwargs: Any) -> Any:
        yield from start(_needs_span(tracing, currentframe()), instance, args, kwargs)

    async def traced_async_generator(instance: Any, /, *args: Any, **kwargs: Any) -> Any:
        async with aclosing(start(_needs_span(tracing, currentframe()), instance, args, kwargs)) as items:
            async for item in items:
                yield item

    if isasyncgenfunction(method):
        return wraps(method)(traced_async_generator)
    return wraps(method)(traced_generator if isgeneratorfunction(method) else traced)


async def _open(call: Call, opening: Opening[Any]) -> Any:
    with call, Attached(call.clerk_context):
        resource = await opening
        call.on_result(resource)
        return resource


def _iterate(call: Call, items: Generator[Any]) -> Generator[Any]:
    """Yield the items. The span is current only while one is fetched, and never in the caller's code."""
    with call, closing(items):
        while True:
            with Attached(call.clerk_context):
                item = next(items, _END)
            if item is _END:
                break
            yield item
        call.on_result(None)


async def _iterate_async(call: Call, items: AsyncGenerator[Any]) -> AsyncGenerator[Any]:
    with call:
        while True:
            with Attached(call.clerk_context):
                item = await anext(items, _END)
            if item is _END:
                break
            # `aclosing` would also close `items` in the middle of a fetch, which raises RuntimeError.
            try:
                yield item
            except BaseException:
                await items.aclose()
                raise
        call.on_result(None)


def wrap_background(method: Function) -> Function:
    """Wrap a method that starts background work outside any traced call, so that this inherits no span."""

    @wraps(method)
    def detached(*args: Any, **kwargs: Any) -> Any:
        # Finalizers get here too, so the context of the code that they interrupt must not be changed.
        variables = copy_context()
        variables.run(attach, Context())
        return variables.run(method, *args, **kwargs)

    return detached
