"""Formats the results of `make bench-vs-etcd` as tables of medians, with their range over the rounds."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from bench.vs_etcd.stores import OTHERS

Round = dict[str, dict[str, dict[str, float]]]  # The figures of one round, by store, workload and name.

SHARDKV = "shardkv"
GUARANTEES = {SHARDKV: ("yes: synced on a majority", "yes")} | {
    store.name: (store.durable, store.linearizable) for store in OTHERS
}


@dataclass(frozen=True, slots=True)
class Column:
    """One figure of one workload, as a column of the table of stores."""

    load: str
    figure: str
    title: str


COLUMNS = (
    Column("put 1000", "ops_per_s", "puts/s, 1,000 callers"),
    Column("put 1000", "p99_ms", "… p99, ms"),
    Column("put 64", "ops_per_s", "puts/s, 64 callers"),
    Column("put 1", "p50_ms", "one caller's put, p50, ms"),
    Column("get 1000", "ops_per_s", "gets/s, 1,000 callers"),
)


@dataclass(frozen=True, slots=True)
class Goal:
    """A target for the ratio of a shardkv figure to a baseline. The baseline is etcd's, unless its name begins
    with "our ".
    """

    title: str
    workload: str
    baseline: str
    figure: str
    wanted: str


GOALS = (
    Goal("put, 1,000 callers, ops/s", "put 1000", "put 1000", "ops_per_s", "≥ 8"),
    Goal("put, 1,000 callers, p99", "put 1000", "put 1000", "p99_ms", "< 1"),
    Goal("put, 64 callers, ops/s", "put 64", "put 64", "ops_per_s", "≥ 6"),
    Goal("put, one caller, p50", "put 1", "put 1", "p50_ms", "≤ 0.9"),
    Goal("put, 64 threads of the blocking clerk, ops/s", "threads 64", "put 64", "ops_per_s", "≥ 4"),
    Goal("linearizable get, 1,000 callers, ops/s", "get 1000", "get 1000", "ops_per_s", "≥ 30"),
    Goal("get from any replica (etcd: may be stale)", "any 1000", "stale 1000", "ops_per_s", ""),
    Goal("… of our gets from the leader", "any 1000", "our get 1000", "ops_per_s", "≥ 1"),
)


def format_number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def format_spread(values: Sequence[float]) -> str:
    """Format values as `median (min – max)`."""
    if len(values) == 1:
        return format_number(values[0])
    return f"{format_number(median(values))} ({format_number(min(values))} – {format_number(max(values))})"


def format_ratio(ours: Sequence[float], baseline: Sequence[float]) -> str:
    """Format the quotient of two medians, and the range of the single rounds' quotients.

    The tables print both medians, so a reader can recompute the ratio. It is empty if the baseline is 0.
    """
    if not median(baseline):
        return ""
    ratio = f"{median(ours) / median(baseline):.2f}"
    by_round = [mine / other for mine, other in zip(ours, baseline, strict=True) if other]
    return ratio if len(ours) == 1 else f"{ratio} ({min(by_round):.2f} – {max(by_round):.2f})"


def stores_table(rounds: Sequence[Round]) -> list[str]:
    """A Markdown table of every store's guarantees and figures."""
    rows = [("store", "durable", "linearizable", *(column.title for column in COLUMNS))]
    for name in dict.fromkeys(name for results in rounds for name in results):
        cells = [
            format_spread([results[name][column.load][column.figure] for results in rounds if name in results])
            for column in COLUMNS
        ]
        rows.append((name, *GUARANTEES[name], *cells))
    return markdown(rows)


def goals_table(rounds: Sequence[Round]) -> list[str]:
    """A Markdown table of shardkv against etcd."""
    rows = [("load", "etcd", SHARDKV, "ratio", "wanted")]
    both = [results for results in rounds if SHARDKV in results and "etcd" in results]
    for goal in GOALS:
        others = SHARDKV if goal.baseline.startswith("our ") else "etcd"
        theirs = [results[others][goal.baseline.removeprefix("our ")][goal.figure] for results in both]
        ours = [results[SHARDKV][goal.workload][goal.figure] for results in both]
        if both:
            cells = (format_number(median(theirs)), format_number(median(ours)), format_ratio(ours, theirs))
            rows.append((goal.title, *cells, goal.wanted))
    return markdown(rows) if both else []


def markdown(rows: Sequence[Sequence[str]]) -> list[str]:
    lines = ["| " + " | ".join(row) + " |" for row in rows]
    return [lines[0], "| " + " | ".join("---" for _ in rows[0]) + " |", *lines[1:]]
