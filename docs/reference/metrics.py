"""The metrics reference, from the calls in the source that declare the metrics.

A scrape would not do, because many metrics exist only in certain states. So this module reads the source, in
which a metric's name, help text and labels must be literals. Otherwise it raises ValueError.
"""

import ast
import inspect
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from prometheus_client import gc_collector, process_collector

import shardkv
from shardkv.wire.calls import BUCKETS
from shardkv_ops.observe.symptoms.replica_problems import ProblemKind

from .markdown import inline, paragraph, table

INTRODUCTION = """\
# Metrics reference

This page lists every Prometheus metric, with the help text that a scrape returns.
[Monitoring](monitoring.md) explains how to collect them, and the [alerts reference](alerts-reference.md) lists
the rules that use them.

Each replica, each controller and each proxy serves its own metrics at `/metrics`. Nodes, the archiver and the
web page export none. The controllers report on [the nodes](#the-controllers-leader) and on
[the archive](#controllers) instead. If Prometheus discovers a replica through a node, its metrics also have the
labels `instance` (the replica's address), `host` (the node's address) and `group` (0 for a controller).

A counter starts at 0 with its process, unless its description says otherwise. A name that ends in
`_time_seconds` is a Unix time. A histogram has the series `_bucket`, `_count` and `_sum`."""
LIBRARY_INTRODUCTION = """\
These are the standard metrics of `prometheus_client`. Those of the process exist only on Linux, and a
proxy lacks those of the garbage collector. As the library does, a server adds a gauge `_created`, with the
time at which the series began, to `shardkv_call_seconds` and `shardkv_wal_append_seconds`."""


class Section(NamedTuple):
    title: str
    introduction: str
    functions: list[str]  # The functions that declare its metrics.


SECTIONS = [
    Section(
        "Raft and the disk",
        "Every replica and controller exports these metrics.",
        ["_raft_metrics", "_pace_metrics"],
    ),
    Section("Latency", "Every replica and controller exports these metrics.", ["Metrics.collect"]),
    Section(
        "Connections and quotas",
        "Every replica and controller exports these metrics. They cover only its main port.",
        ["acceptor_metrics", "quota_metrics"],
    ),
    Section(
        "Certificates",
        "Replicas, controllers and proxies export these metrics if they use TLS.",
        ["certificate_metrics"],
    ),
    Section(
        "Groups",
        "The replicas of groups export these metrics. All replicas of a group apply the same writes, so a sum "
        "over them counts each write several times.",
        [
            *("_group_metrics", "resolver_metrics", "batching_metrics"),
            *("throttle_metrics", "watch_metrics", "read_snapshot_metrics"),
        ],
    ),
    Section(
        "Storage",
        "The replicas of groups export these metrics. The *scrub* is the background check of their files.",
        ["_storage_metrics"],
    ),
    Section(
        "Controllers",
        "Every controller exports these metrics.",
        ["_controller_metrics", "backup_metrics"],
    ),
    Section(
        "The controllers' leader",
        "Only the leader exports these metrics, and those of nodes and the planner only in a cluster of nodes. "
        "A scrape returns the problems that were found after an earlier scrape, so the first one has none.",
        ["placement_metrics", "node_metrics", "problem_metrics"],
    ),
    Section("Proxies", "Each HTTP or Redis proxy exports these metrics.", ["Monitoring.collect"]),
    Section("The HTTP proxy", "Each HTTP proxy exports these metrics.", ["ProxyMetrics.collect"]),
]

# These classes of prometheus_client declare a metric. They take its name, its help text and a list of labels.
CLASS_TYPES = {
    "GaugeMetricFamily": "gauge",
    "CounterMetricFamily": "counter",
    "HistogramMetricFamily": "histogram",
}
# These functions of ours do the same, but take the name without its prefix, and at most one label.
HELPER_TYPES = {
    "_gauge": "gauge",
    "_labeled_gauge": "gauge",
    "_counter": "counter",
    "_labeled_counter": "counter",
}


class Metric(NamedTuple):
    name: str
    type: str
    labels: list[str]
    help_text: str


def read_metric(call: ast.Call) -> Metric:
    """Describe the metric that a call of one of `CLASS_TYPES` or `HELPER_TYPES` declares."""
    callee = ast.unparse(call.func)
    try:
        name, help_text = read_name(call.args[0]), ast.literal_eval(call.args[1])
        labels = read_labels(call)
    except IndexError, ValueError:
        raise ValueError(f"a metric's name, help and labels must be literals: {ast.unparse(call)}") from None
    if callee in HELPER_TYPES:
        name = f"shardkv_{name}"
    metric_type = (CLASS_TYPES | HELPER_TYPES)[callee]
    if metric_type == "counter":
        name = name.removesuffix("_total") + "_total"
    return Metric(name, metric_type, labels, help_text)


def read_name(argument: ast.expr) -> str:
    match argument:
        case ast.BinOp(left=ast.Attribute(attr="_prefix"), right=suffix):  # The library's `ProcessCollector`
            return "process_" + ast.literal_eval(suffix)
    return ast.literal_eval(argument)


def read_labels(call: ast.Call) -> list[str]:
    if ast.unparse(call.func).startswith("_labeled"):
        return [ast.literal_eval(call.args[2])]
    for keyword in call.keywords:
        if keyword.arg == "labels":
            return ast.literal_eval(keyword.value)
    return []


def declared_metrics(source: str) -> Iterator[tuple[str, Metric]]:
    """Yield each metric of a file in order, after the name of the function or method that declares it."""
    for statement in ast.parse(source).body:
        is_class = isinstance(statement, ast.ClassDef)
        prefix = f"{statement.name}." if is_class else ""
        for scope in statement.body if is_class else [statement]:
            function = prefix + getattr(scope, "name", "")
            if function in HELPER_TYPES:
                continue
            calls = [node for node in ast.walk(scope) if isinstance(node, ast.Call)]
            for call in sorted(calls, key=lambda call: call.lineno):
                if ast.unparse(call.func) in CLASS_TYPES | HELPER_TYPES:
                    yield function, read_metric(call)


def metrics_by_function() -> dict[str, list[Metric]]:
    found = defaultdict[str, list[Metric]](list)
    for path in sorted(Path(shardkv.__file__).parent.parent.glob("shardkv*/**/*.py")):
        source = path.read_text(encoding="utf-8")
        if "from prometheus_client" in source:
            for function, metric in declared_metrics(source):
                found[function].append(metric)
    listed = {function for section in SECTIONS for function in section.functions}
    if wrong := sorted(listed ^ found.keys()):
        raise ValueError(f"add these to SECTIONS in docs/reference/metrics.py, or remove them: {wrong}")
    return found


def metrics_table(metrics: list[Metric]) -> str:
    rows = []
    for metric in sorted(metrics):
        labels = ", ".join(f"`{label}`" for label in metric.labels)
        rows.append((f"`{metric.name}`", metric.type, labels, inline(metric.help_text.removesuffix("."))))
    return table(["metric", "type", "labels", "meaning"], rows)


def metrics_page() -> Iterator[str]:
    yield INTRODUCTION
    bounds = ", ".join(f"{bound:g}" for bound in BUCKETS)
    yield paragraph(f"The buckets of every histogram have these upper bounds in seconds: {bounds} and `+Inf`.")
    by_function = metrics_by_function()
    for section in SECTIONS:
        yield from (f"## {section.title}", paragraph(section.introduction))
        yield metrics_table([metric for function in section.functions for metric in by_function[function]])
        if "problem_metrics" in section.functions:
            kinds = ", ".join(f"`{kind}`" for kind in ProblemKind)
            yield paragraph(f"The kinds of problems are {kinds}.")
    yield from ("## The process", LIBRARY_INTRODUCTION)
    sources = [inspect.getsource(module) for module in (process_collector, gc_collector)]
    yield metrics_table([metric for source in sources for _, metric in declared_metrics(source)])
