"""Tests of the OpenTelemetry tracing in `shardkv_addons/otel/`."""
