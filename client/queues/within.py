"""Lets an async method with `within=` add its write when it is called, as a builder's own methods do.

A coroutine does nothing until it is awaited, so a forgotten `await` would let the rest of a transaction commit
without the write. If the write cannot be added at once, the builder refuses to commit until the call has ended.
"""

from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial, wraps
from inspect import markcoroutinefunction
from typing import Any, cast

from shardkv.client._async.transactions import AsyncTransactions, fetch_limits
from shardkv.client.core.requests import add_unfinished_call, remove_unfinished_call
from shardkv.client.errors import KeyTooLarge, ValueTooLarge
from shardkv.client.namespace.translation import Writer, WriterView, writer_behind

Call = Callable[..., Coroutine[Any, Any, Any]]


def writes_when_called[F: Call](clerk_of: Callable[[Any], AsyncTransactions]) -> Callable[[F], F]:
    """Decorate a queue's method. With `within`, it must never suspend, and must add nothing if it fails."""

    def decorate(method: F) -> F:
        @wraps(method)
        def call(queue: Any, /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
            coroutine, within = method(queue, *args, **kwargs), kwargs.get("within")
            if not isinstance(within, Writer | WriterView):
                return coroutine
            try:
                coroutine.send(None)
            except StopIteration as end:
                return _return(end.value)
            except Exception as error:
                # The `await` raises the error, unless it came from an unknown size limit or the lack of a loop.
                writer = writer_behind(within)
                add_unfinished_call(writer, error)
                learn_limits = partial(fetch_limits, clerk_of(queue), kwargs.get("timeout"))
                on_end = partial(remove_unfinished_call, writer, error)
                return _repeat(partial(method, queue, *args, **kwargs), learn_limits, on_end)
            raise AssertionError("a call with `within` has suspended")

        return cast(F, markcoroutinefunction(call))

    return decorate


async def _return[T](result: T) -> T:
    return result


async def _repeat(call: Call, learn_limits: Call, on_end: Callable[[], None]) -> Any:
    try:
        with suppress(KeyTooLarge, ValueTooLarge):
            return await call()
        await learn_limits()
        return await call()
    finally:
        on_end()
