"""Measures goodput and latency of a group of three replicas under overload: `python -m bench.overload`.

The capacity is measured first, and each load is a multiple of it, in the same run. Goodput counts the calls
that completed while load was being offered. The load generator shares the cores with the servers, so the table
shows how much each used. The chart `build/overload.svg` shows the goodput and the 99th percentile.
"""

from collections.abc import Sequence
from html import escape
from math import ceil, log10
from pathlib import Path
from resource import RUSAGE_CHILDREN, getrusage

from bench.command import Command
from bench.live import LiveCluster
from bench.pair_load import cpu_ns
from shardkv_addons.benchmark.driver import LoadPlan
from shardkv_addons.benchmark.results import INTERVAL_SECONDS
from shardkv_addons.benchmark.workers import Job, measure_capacity, run_at_rate
from shardkv_addons.benchmark.workload import WORKLOADS, Workload

CHART_PATH = Path(__file__).resolve().parent.parent / "build" / "overload.svg"
# The loads, as multiples of the capacity. The last one shows how soon the cluster recovers.
LOAD_FACTORS = (0.5, 1, 2, 5, 10, 0.5)
VALUE_BYTES = 50_000  # Large values make the servers the bottleneck, and not the load generator.
SECONDS = 10.0
TIMEOUT = 5.0


def generator_cpu() -> float:
    """The CPU seconds of all load generators that have ended."""
    used = getrusage(RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def main() -> None:
    Command(__doc__).parse()
    shares, distribution = WORKLOADS["put"]
    with LiveCluster(groups=1, shards=1) as cluster:
        servers = [process.pid for process in cluster.cluster().processes]
        job = Job(
            tuple(cluster.controllers),
            Workload(shares, distribution, 1_000, VALUE_BYTES, "spread", "overload"),
            LoadPlan(1, None, SECONDS, None, 0.0, "leader"),
            False,
            False,
            TIMEOUT,
            1,
        )
        capacity = measure_capacity(job, lambda count: None)
        print(f"capacity: {capacity:,.0f} puts/s of {VALUE_BYTES:,} bytes")
        print(
            "| load | puts/s asked for | goodput, puts/s | of the capacity | p99, s | not done | cores: "
            "servers, clerk |"
        )
        print("| --- | --- | --- | --- | --- | --- | --- |")
        goodputs, delays = [], []
        for factor in LOAD_FACTORS:
            of_servers, of_clerk = cpu_ns(servers), generator_cpu()
            figures = run_at_rate(factor * capacity, job, lambda index, interval: None)
            of_servers, of_clerk = cpu_ns(servers) - of_servers, generator_cpu() - of_clerk
            total = figures.total()
            done = sum(
                each.operations
                for index, each in figures.intervals.items()
                if index * INTERVAL_SECONDS < SECONDS
            )
            goodput, p99 = done / SECONDS, total.all().percentile(0.99)
            print(
                f"| {factor:g} × | {factor * capacity:,.0f} | {goodput:,.0f} | {goodput / capacity:.0%} | "
                f"{p99:.2f} | {total.errors:,} | {of_servers / 1e9 / figures.seconds:.2f}, "
                f"{of_clerk / figures.seconds:.2f} |",
                flush=True,
            )
            goodputs.append((factor, goodput, goodput, goodput))
            delays.append((factor, p99, p99, p99))
    load = "load, as a multiple of the capacity"
    CHART_PATH.parent.mkdir(exist_ok=True)
    CHART_PATH.write_text(
        stack_charts(
            curve("Goodput", load, "puts/s", goodputs[:-1]),
            curve("99th percentile", load, "seconds", delays[:-1]),
        )
    )


# ---- The chart

WIDTH, HEIGHT = 640, 320
LEFT, RIGHT, TOP, BOTTOM = 64, 24, 40, 48
INK, CURVE, SPREAD = "#57606a", "#0969da", "#0969da33"

Point = tuple[float, float, float, float]  # The x value, and the minimum, median and maximum of y.


def _short(value: float) -> str:
    for size, letter in ((1e6, "M"), (1e3, "k")):
        if value >= size:
            return f"{value / size:g}{letter}"
    return f"{value:g}"


def _top(highest: float) -> float:
    """The smallest round number (1, 2, 4, 5 or 8 times a power of ten) that is at least `highest`."""
    power: float = 10 ** ceil(log10(highest))
    return min(power * share for share in (0.1, 0.2, 0.4, 0.5, 0.8, 1) if power * share >= highest)


def curve(title: str, x_label: str, y_label: str, points: Sequence[Point]) -> str:
    """A line chart. The x axis is logarithmic, and the y axis begins at 0, so that a flat cost looks flat."""
    first, last = log10(points[0][0]), log10(points[-1][0])
    top = _top(max(point[3] for point in points))

    def x(value: float) -> float:
        return LEFT + (WIDTH - LEFT - RIGHT) * (log10(value) - first) / ((last - first) or 1)

    def y(value: float) -> float:
        return HEIGHT - BOTTOM - (HEIGHT - TOP - BOTTOM) * value / top

    def text(at_x: float, at_y: float, words: str, anchor: str = "middle", more: str = "") -> str:
        return f'<text x="{at_x:.0f}" y="{at_y:.0f}" text-anchor="{anchor}"{more}>{escape(words)}</text>'

    middle = (TOP + HEIGHT - BOTTOM) / 2
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" font-family="sans-serif" '
        f'font-size="12" fill="{INK}">',
        f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>',
        text(WIDTH / 2, 22, title, more=' font-size="14" font-weight="bold"'),
        text(WIDTH / 2, HEIGHT - 8, x_label),
        text(16, middle, y_label, more=f' transform="rotate(-90 16 {middle:.0f})"'),
    ]
    for part in range(5):
        value = top * part / 4
        lines.append(f'<path d="M{LEFT} {y(value):.1f}H{WIDTH - RIGHT}" stroke="{INK}" stroke-opacity=".25"/>')
        lines.append(text(LEFT - 8, y(value) + 4, _short(value), "end"))
    lines += [text(x(point[0]), HEIGHT - BOTTOM + 18, _short(point[0])) for point in points]
    upper = [f"{x(each[0]):.1f},{y(each[3]):.1f}" for each in points]
    lower = [f"{x(each[0]):.1f},{y(each[1]):.1f}" for each in reversed(points)]
    medians = [(x(each[0]), y(each[2])) for each in points]
    lines.append(f'<polygon points="{" ".join(upper + lower)}" fill="{SPREAD}"/>')
    path = " ".join(f"{at_x:.1f},{at_y:.1f}" for at_x, at_y in medians)
    lines.append(f'<polyline points="{path}" fill="none" stroke="{CURVE}" stroke-width="2"/>')
    lines += [f'<circle cx="{at_x:.1f}" cy="{at_y:.1f}" r="3.5" fill="{CURVE}"/>' for at_x, at_y in medians]
    return "\n".join([*lines, "</svg>", ""])


def stack_charts(*charts: str) -> str:
    """Stack charts vertically in one SVG."""
    parts = [
        each.replace("<svg ", f'<svg y="{number * HEIGHT}" width="{WIDTH}" height="{HEIGHT}" ', 1)
        for number, each in enumerate(charts)
    ]
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT * len(parts)}">'
    return "\n".join([head, *(each.rstrip("\n") for each in parts), "</svg>", ""])


if __name__ == "__main__":
    main()
