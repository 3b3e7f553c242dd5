"""OpenTelemetry tracing of the clerk's calls. It needs the extra `otel`.

    ShardKVInstrumentor().instrument()

The clerk knows nothing of this package, which replaces methods of the client's classes by wrappers:

    instrumentor.py    switches the tracing on and off; applications import it from `shardkv.otel`
    methods.py         says how each public method is traced, or why it is not
    wrappers.py        has the wrappers, which decide whether a call gets a span
    calls.py           fills in that span, and runs the hooks
"""
