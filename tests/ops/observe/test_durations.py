"""The latency histograms of a process export the same series as those of `prometheus_client` would."""

from prometheus_client import CollectorRegistry, Histogram

from shardkv.wire.calls import BUCKETS
from shardkv_ops.observe.exporting.metrics import Metrics

SECONDS = (0.0, BUCKETS[0], 1.5 * BUCKETS[0], BUCKETS[-1], 2 * BUCKETS[-1])


def samples_of(families):
    """The samples, without the value of `_created`, which is a time."""
    return [
        (each.name, each.labels, None if each.name.endswith("_created") else each.value)
        for family in families
        for each in family.samples
    ]


def test_the_histograms_equal_those_of_the_library():
    metrics, registry = Metrics(), CollectorRegistry()
    calls = Histogram("shardkv_call_seconds", "", ["method"], registry=registry, buckets=BUCKETS)
    appends = Histogram("shardkv_wal_append_seconds", "", registry=registry, buckets=BUCKETS)
    for seconds in SECONDS:
        for method in ("kv.write", "kv.read"):
            metrics.call_observer(method)(seconds)
            calls.labels(method).observe(seconds)
        metrics.appends.observe(seconds)
        appends.observe(seconds)
    assert samples_of(metrics.collect()) == samples_of(registry.collect())


def test_the_status_adds_up_the_methods_of_a_kind_and_leaves_out_the_others():
    metrics = Metrics()
    for method, seconds in (("kv.read", 0.0), ("kv.any", 0.0), ("kv.any", SECONDS[-1]), ("kv.status", 0.0)):
        metrics.call_observer(method)(seconds)
    assert metrics.latency() == {"reads": [2, *[0] * (len(BUCKETS) - 1), 1]}
