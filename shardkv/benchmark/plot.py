"""Plots throughput and latency of a run over time. Needs the extra `plot` (matplotlib)."""

from __future__ import annotations

from math import nan
from pathlib import Path
from typing import TYPE_CHECKING

from shardkv.benchmark.results import INTERVAL_SECONDS, RunResults
from shardkv.wire.util.text import plural

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

# The label, the quantile and the colour of each latency line.
PERCENTILES = (("max", 1.0, "#9aa3b2"), ("p99", 0.99, "#8e4ec6"), ("p50", 0.5, "#2f6fde"))
CHANGE_COLOUR = "#c2570c"
LABELS_PER_AXIS = 40  # About this many upright labels fit side by side.


def load_matplotlib() -> None:
    """Import what `plot` needs. Raises ImportError."""
    import matplotlib.figure  # noqa: F401


def plot(results: RunResults, title: str, path: Path) -> None:
    """Write the plot to `path`, as PNG or SVG by its suffix. Raises ImportError without matplotlib."""
    draw(results, title).savefig(path)


def throughput(results: RunResults) -> list[tuple[float, float]]:
    """Return (seconds, operations per second) for the middle of each complete interval.

    In the last, partial interval the callers stop one after another, which would look like a drop in
    throughput. After Ctrl-C, some workers may not have reported the last interval. An interval without
    operations is an outage, and stays. A run without a complete interval gives one point, its average.
    """
    complete = int(results.seconds / INTERVAL_SECONDS) - results.interrupted
    points = [
        ((index + 0.5) * INTERVAL_SECONDS, interval.operations / INTERVAL_SECONDS)
        for index, interval in sorted(results.intervals.items())
        if index < complete
    ]
    if points or not results.seconds:
        return points
    return [(results.seconds / 2, results.total().operations / results.seconds)]


def draw(results: RunResults, title: str) -> Figure:
    """Draw throughput above latency, with a common time axis."""
    from matplotlib.figure import Figure  # Use Figure directly, because pyplot would need a display.
    from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter

    figure = Figure(figsize=(9, 6), layout="constrained")
    figure.suptitle(title, fontweight="bold", wrap=True)
    above, below = figure.subplots(2, 1, sharex=True)
    above.set_title(_summary(results), fontsize="medium", color="#555")

    points = throughput(results)
    rates = [rate for _, rate in points]
    above.plot([seconds for seconds, _ in points], rates, color="#2f6fde", marker=".", markersize=4)
    above.set_ylabel("Throughput (ops/s)")
    above.set_ylim(0, max([1.0, *rates]) * 1.1)

    # The latencies of the last interval are real however short it is, and may include the longest wait.
    starts = {index * INTERVAL_SECONDS: interval.all() for index, interval in sorted(results.intervals.items())}
    times = [(start + min(start + INTERVAL_SECONDS, results.seconds)) / 2 for start in starts]
    drawn: list[float] = []
    for name, fraction, colour in PERCENTILES:
        values = [each.percentile(fraction) * 1000 or nan for each in starts.values()]
        below.plot(times, values, label=name, color=colour, marker=".", markersize=4)
        drawn += [value for value in values if value > 0]
    low, high = min(drawn, default=1.0) / 2, max(drawn, default=1.0) * 2
    below.set_ylim(low, high)
    below.set_yscale("log")
    below.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if high / low < 1000 else (1,), numticks=20))
    below.yaxis.set_minor_formatter(NullFormatter())
    below.set_ylabel("Latency (ms, log scale)")
    below.set_xlabel("Time (s)")
    below.set_xlim(0, results.seconds or INTERVAL_SECONDS)
    below.legend(loc="lower right", bbox_to_anchor=(1, 1), ncols=len(PERCENTILES), frameon=False)
    for axes in (above, below):
        axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.10g}"))
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.3)
    _mark_changes(results, above, below)
    return figure


def _mark_changes(results: RunResults, above: Axes, below: Axes) -> None:
    """Draw a line at each change of the shard map. Changes that are close together share a label."""
    started_at = results.started_at
    labels: list[tuple[float, list[int]]] = []
    for seen_at, num in results.configs:
        seconds = seen_at - started_at
        if not 0 < seconds <= results.seconds:
            continue
        for axes in (above, below):
            axes.axvline(seconds, color=CHANGE_COLOUR, linestyle="--", linewidth=1)
        if not labels or seconds - labels[-1][0] > results.seconds / LABELS_PER_AXIS:
            labels.append((seconds, []))
        labels[-1][1].append(num)
    for seconds, nums in labels:
        text = f"configuration {nums[0]}" if len(nums) == 1 else f"configurations {nums[0]} to {nums[-1]}"
        above.annotate(
            text,
            (seconds, 0),
            xytext=(-2, 4),
            textcoords="offset points",
            rotation=90,
            horizontalalignment="right",
            fontsize="small",
            color=CHANGE_COLOUR,
        )


def _summary(results: RunResults) -> str:
    total = results.total()
    if not total.operations or not results.seconds:
        return "No operation succeeded"
    p50, p99 = (total.all().percentile(fraction) * 1000 for fraction in (0.5, 0.99))
    errors = f", {plural(total.errors, 'error')}" if total.errors else ""
    misses = f", {plural(total.work.misses, 'miss', 'misses')}" if total.work.misses else ""
    return (
        f"{total.operations / results.seconds:,.0f} ops/s over {results.seconds:,.1f} s, "
        f"p50 {p50:,.2f} ms, p99 {p99:,.2f} ms{errors}{misses}"
    )
