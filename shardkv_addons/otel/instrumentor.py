"""The instrumentor, which replaces the methods of the client's classes by wrappers, and restores them."""

from collections.abc import Collection
from inspect import iscoroutinefunction
from typing import Any

try:
    from opentelemetry.instrumentation.instrumentor import BaseInstrumentor
    from opentelemetry.trace import get_tracer
except ModuleNotFoundError as error:
    from shardkv.wire.util.extras import install_advice

    message = f"shardkv.otel needs the package {error.name}: {install_advice('otel')}"
    raise ModuleNotFoundError(message, name=error.name) from None

import shardkv
from shardkv_addons.otel.calls import Tracing
from shardkv_addons.otel.methods import make_patches

# The first version of the semantic conventions in which those for database clients are stable.
_SCHEMA_URL = "https://opentelemetry.io/schemas/1.33.0"


class ShardKVInstrumentor(BaseInstrumentor):
    """Gives each call of any clerk a client span, from `instrument()` until `uninstrument()`.

    `instrument` takes these options:

    - `tracer_provider`: the provider to use instead of the global one.
    - `request_hook(span, instance, args, kwargs)`: runs before a call whose span is recorded.
    - `response_hook(span, instance, result)`: runs after such a call, unless it has raised an exception.

    A hook must be a plain function. An `async def` hook never runs, and a warning is logged once.

    There is one instrumentor in a process. While it is on, a further `instrument()` only logs a warning.
    """

    def instrumentation_dependencies(self) -> Collection[str]:
        return ()  # The instrumented library is this very package.

    def _instrument(self, **options: Any) -> None:
        tracer = get_tracer("shardkv.otel", shardkv.__version__, options.get("tracer_provider"), _SCHEMA_URL)
        self._tracing = Tracing(tracer, options.get("request_hook"), options.get("response_hook"))
        for hook in (self._tracing.request_hook, self._tracing.response_hook):
            if iscoroutinefunction(hook):  # Any other async callable is noticed at its first call.
                self._tracing.report_async(hook)
        self._patches = list(make_patches(self._tracing))
        for patch in self._patches:
            setattr(patch.owner, patch.name, patch.wrapper)

    def _uninstrument(self, **options: Any) -> None:
        # A wrapper outlives this call in a bound method, or below another library's wrapper, which must stay.
        self._tracing.is_on = False
        for patch in self._patches:
            if getattr(patch.owner, patch.name) is patch.wrapper:
                setattr(patch.owner, patch.name, patch.original)
