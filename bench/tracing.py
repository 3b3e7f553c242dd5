"""Measures the CPU time that OpenTelemetry tracing adds to a call: `python -m bench.tracing`.

A lone caller gets one key from a group of one replica: without tracing, traced without an SDK, and traced with
an SDK that batches the spans and then drops them. The three alternate in each round, and each is paired with
the untraced calls of its round. The figures are medians, and count all threads of the caller's process.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from statistics import median, quantiles

from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult

from bench.command import Command, positive
from bench.live import LiveCluster
from shardkv.otel import ShardKVInstrumentor


class DroppingExporter(SpanExporter):
    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        return SpanExportResult.SUCCESS


def compare(name: str, make_calls: Callable[[], object], calls: int, rounds: int) -> None:
    sdk = TracerProvider()
    sdk.add_span_processor(BatchSpanProcessor(DroppingExporter()))
    providers = {"without an SDK": None, "with an SDK": sdk}
    microseconds: dict[str, list[float]] = {mode: [] for mode in ("untraced", *providers)}
    make_calls()  # This opens the connections.
    for number in range(rounds):
        for mode in reversed(microseconds) if number % 2 else microseconds:
            if mode in providers:
                ShardKVInstrumentor().instrument(tracer_provider=providers[mode])
            began = time.process_time()
            make_calls()
            sdk.force_flush()
            microseconds[mode].append((time.process_time() - began) / calls * 1e6)
            if mode in providers:
                ShardKVInstrumentor().uninstrument()
    sdk.shutdown()
    untraced = microseconds["untraced"]
    print(f"{name}, untraced: {median(untraced):.0f} µs of CPU per get")
    for mode in providers:
        added = [traced - plain for traced, plain in zip(microseconds[mode], untraced, strict=True)]
        low, middle, high = quantiles(added)
        print(f"{name}, {mode}: {middle:+.0f} µs (quartiles {low:+.0f} and {high:+.0f})")


def main() -> None:
    command = Command(__doc__)
    command.add_argument("--calls", type=positive, default=1000, help="the calls of one kind in each round")
    command.add_argument("--rounds", type=positive, default=15, help="at least 2")
    options = command.parse()
    if options.rounds < 2:
        command.error("quartiles need at least 2 rounds")

    def blocking_gets() -> None:
        for _ in range(options.calls):
            clerk.get("key")

    async def async_gets() -> None:
        for _ in range(options.calls):
            await async_clerk.get("key")

    with LiveCluster(groups=1, shards=1, controllers=1, replicas=1) as cluster:
        with cluster.clerk() as clerk:
            clerk.put("key", bytes(100))
            compare("blocking", blocking_gets, options.calls, options.rounds)
        with asyncio.Runner() as runner:  # The clerk closes with this loop.
            async_clerk = cluster.async_clerk()
            compare("async", lambda: runner.run(async_gets()), options.calls, options.rounds)


if __name__ == "__main__":
    main()
