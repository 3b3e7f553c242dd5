"""Tests of the OpenTelemetry tracing in `shardkv/otel/`."""
