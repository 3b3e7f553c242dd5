"""The public name of the OpenTelemetry tracing, which is in `shardkv_addons/otel/`."""

from shardkv_addons.otel.instrumentor import ShardKVInstrumentor

__all__ = ["ShardKVInstrumentor"]
