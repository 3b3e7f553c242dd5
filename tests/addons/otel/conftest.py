"""The fixture that turns tracing on, and collects the spans."""

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from shardkv.otel import ShardKVInstrumentor


class Traces:
    def __init__(self):
        self._exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))

    def start(self, **options):
        self.stop()
        ShardKVInstrumentor().instrument(tracer_provider=self.provider, **options)

    def stop(self):
        if ShardKVInstrumentor().is_instrumented_by_opentelemetry:
            ShardKVInstrumentor().uninstrument()

    def request(self):
        """Return a `with` block for a span of the application."""
        return self.provider.get_tracer("application").start_as_current_span("request")

    def take(self):
        """Return the spans that have ended since the last call, in the order of their ends."""
        spans = self._exporter.get_finished_spans()
        self._exporter.clear()
        return spans

    def take_names(self):
        return [span.name for span in self.take()]

    def take_tree(self):
        """Like `take_names`, but each name follows that of its parent, as in "request > get"."""
        spans = self.take()
        names = {span.context.span_id: span.name for span in spans}
        return [f"{names[span.parent.span_id]} > {span.name}" if span.parent else span.name for span in spans]


@pytest.fixture
def traces(pytestconfig):
    if pytestconfig.getoption("traced"):
        pytest.skip("not applicable: this test turns tracing on and off itself")
    traces = Traces()
    traces.start()
    yield traces
    traces.stop()
