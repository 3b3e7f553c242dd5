"""Under `pytest --traced`, Python runs this file at the start of each program that a test starts."""


def trace_clerks(_client=None):
    """Record a span for each call, with both hooks, and export none."""
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import TracerProvider

    from shardkv.otel import ShardKVInstrumentor

    ShardKVInstrumentor().instrument(
        tracer_provider=TracerProvider(resource=Resource.get_empty(), shutdown_on_exit=False),
        request_hook=lambda *_: None,
        response_hook=lambda *_: None,
    )


if __name__ == "sitecustomize":
    import concurrent.futures.thread  # noqa: F401  The SDK needs it, and `atexit` is too late to import it.

    import wrapt

    # The program still decides when the client is imported, for example after gevent's patches.
    wrapt.register_post_import_hook(trace_clerks, "shardkv.client")
