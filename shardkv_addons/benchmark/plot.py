"""Plots throughput and latency over time, in total and by group. Needs the extra `plot` (matplotlib)."""

import textwrap
from collections.abc import Sequence
from math import ceil, nan
from pathlib import Path
from typing import TYPE_CHECKING

from shardkv.wire.util.text import plural
from shardkv_addons.benchmark.results import INTERVAL_SECONDS, Histogram, Interval, RunResults

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

# The label, the quantile and the colour of each latency line.
PERCENTILES = (("max", 1.0, "#9aa3b2"), ("p99", 0.99, "#8e4ec6"), ("p50", 0.5, "#2f6fde"))
CHANGE_COLOUR, END_COLOUR = "#c2570c", "#1a7f37"
LABELS_PER_AXIS = 25  # About this many labels of events fit side by side.
MAX_LISTED_EVENTS = 200  # Each event makes the figure taller.
CAPTION_COLUMNS, CAPTION_LINE_INCHES = 130, 0.15
PANEL_INCHES = 2.7
LEGEND_ROWS = 12  # So many entries fit beside a panel.


def load_matplotlib() -> None:
    """Import what `plot` needs. Raises ImportError."""
    import matplotlib.figure  # noqa: F401


def plot(results: RunResults, title: str, path: Path) -> None:
    """Write the plot to `path`, as PNG or SVG by its suffix. Raises ImportError without matplotlib."""
    draw(results, title).savefig(path)


def throughput(results: RunResults, gid: int | None = None) -> list[tuple[float, float]]:
    """Return (seconds, operations per second) for the middle of each complete interval, of one group or all.

    In the last, partial interval the callers stop one after another, which would look like a drop in
    throughput. After Ctrl-C, some workers may not have reported the last interval. An interval without
    operations is an outage, and stays. A run without a complete interval gives one point, its average.
    """

    def operations(interval: Interval) -> float:
        return interval.operations if gid is None else interval.operations_of(gid)

    complete = int(results.seconds / INTERVAL_SECONDS) - results.interrupted
    points = [
        ((index + 0.5) * INTERVAL_SECONDS, operations(interval) / INTERVAL_SECONDS)
        for index, interval in sorted(results.intervals.items())
        if index < complete
    ]
    if points or not results.seconds:
        return points
    return [(results.seconds / 2, operations(results.total()) / results.seconds)]


def draw(results: RunResults, title: str) -> Figure:
    """Draw throughput above latency, with a common time axis. Several groups add a panel for their latency."""
    from matplotlib.figure import Figure  # Use Figure directly, because pyplot would need a display.

    gids = list(results.group_shares())
    panel_count = 3 if len(gids) > 1 else 2
    caption = _list_events(results)
    height = 0.6 + panel_count * PANEL_INCHES + len(caption) * CAPTION_LINE_INCHES
    figure = Figure(figsize=(9, height), layout="constrained")
    figure.suptitle(title, fontweight="bold", wrap=True)
    panels = list(figure.subplots(panel_count, 1, sharex=True))
    above, below = panels[:2]
    above.set_title(_summary(results), fontsize="medium", color="#555", pad=16)

    points = throughput(results)
    draw_line(above, points, "all groups", "#222")
    above.set_ylabel("Throughput (ops/s)")
    above.set_ylim(0, max([1.0, *(rate for _, rate in points)]) * 1.1)

    # The latencies of the last interval are real however short it is, and may include the longest wait.
    starts = {index * INTERVAL_SECONDS: interval for index, interval in sorted(results.intervals.items())}
    times = [(start + min(start + INTERVAL_SECONDS, results.seconds)) / 2 for start in starts]
    totals = [interval.all() for interval in starts.values()]
    lines = {(name, colour): _milliseconds(totals, fraction) for name, fraction, colour in PERCENTILES}
    _draw_latencies(below, "Latency", times, lines)

    if len(gids) > 1:
        lines = {}
        for position, gid in enumerate(gids):
            label, colour = f"group {gid}", f"C{position}"
            draw_line(above, throughput(results, gid), label, colour)
            lines[label, colour] = _milliseconds([each.latencies_of(gid) for each in starts.values()], 0.99)
        _draw_latencies(panels[2], "p99 by group", times, lines)

    panels[-1].set_xlabel("Time (s)")
    panels[-1].set_xlim(0, results.seconds or INTERVAL_SECONDS)
    for axes in panels:
        style_panel(axes)
    _mark_events(results, panels)
    if caption:
        figure.supxlabel("\n".join(caption), x=0.02, ha="left", fontsize="small", parse_math=False)
    return figure


def draw_line(axes: Axes, points: Sequence[tuple[float, float]], label: str, colour: str) -> None:
    times, values = [seconds for seconds, _ in points], [value for _, value in points]
    axes.plot(times, values, label=label, color=colour, marker=".", markersize=4)


def style_panel(axes: Axes) -> None:
    """Give a panel plain numbers, a light grid, and a legend beside it."""
    from matplotlib.ticker import FuncFormatter

    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:,.10g}"))
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(alpha=0.3)
    if labels := axes.get_legend_handles_labels()[1]:
        columns = ceil(len(labels) / LEGEND_ROWS)
        axes.legend(loc="upper left", bbox_to_anchor=(1, 1), ncols=columns, frameon=False, fontsize="small")


def _milliseconds(histograms: Sequence[Histogram], fraction: float) -> list[float]:
    """The quantile of each histogram. An empty one leaves a gap in its line."""
    return [each.percentile(fraction) * 1000 or nan for each in histograms]


def _draw_latencies(
    axes: Axes, name: str, times: list[float], lines: dict[tuple[str, str], list[float]]
) -> None:
    """`lines` has the values of each line, by its label and its colour."""
    from matplotlib.ticker import LogLocator, NullFormatter

    for (label, colour), values in lines.items():
        draw_line(axes, list(zip(times, values, strict=True)), label, colour)
    drawn = [value for values in lines.values() for value in values if value > 0]
    low, high = min(drawn, default=1.0) / 2, max(drawn, default=1.0) * 2
    axes.set_ylim(low, high)
    axes.set_yscale("log")
    axes.yaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if high / low < 1000 else (1,), numticks=20))
    axes.yaxis.set_minor_formatter(NullFormatter())
    axes.set_ylabel(f"{name} (ms, log scale)")


def _list_events(results: RunResults) -> list[str]:
    """The lines of the caption, which explains the numbers of `_mark_events`."""
    events = results.measured_events()
    lines = []
    for number, (seconds, event) in enumerate(events[:MAX_LISTED_EVENTS], 1):
        text = f"({number}) At {seconds:,.1f} s, {event.text}"
        lines += textwrap.wrap(text, CAPTION_COLUMNS, subsequent_indent="      ")
    if len(events) > MAX_LISTED_EVENTS:
        lines.append("`shardkv admin history` lists the later changes.")
    return lines


def _mark_events(results: RunResults, panels: Sequence[Axes]) -> None:
    """Draw a numbered line at each change of the map and each end of a move. Close lines share a label."""
    labels: list[tuple[float, list[int]]] = []
    for number, (seconds, event) in enumerate(results.measured_events(), 1):
        colour, style = (END_COLOUR, ":") if event.is_end_of_move else (CHANGE_COLOUR, "--")
        for axes in panels:
            axes.axvline(seconds, color=colour, linestyle=style, linewidth=1.2)
        if not labels or seconds - labels[-1][0] > results.seconds / LABELS_PER_AXIS:
            labels.append((seconds, []))
        labels[-1][1].append(number)
    for seconds, numbers in labels:
        text = f"({numbers[0]})" if len(numbers) == 1 else f"({numbers[0]}-{numbers[-1]})"
        panels[0].text(
            seconds, 1.02, text, transform=panels[0].get_xaxis_transform(), ha="center", size="small"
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
