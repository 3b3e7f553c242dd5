"""Plots saved runs side by side. Needs the extra `plot` (matplotlib)."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from shardkv.wire.util.text import plural
from shardkv_addons.benchmark.comparison import SavedRun, ratio
from shardkv_addons.benchmark.plot import draw_line, style_panel

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

# The title and the number format of each panel of bars.
BAR_PANELS = {
    "ops_per_s": ("Throughput (ops/s)", ",.0f"),
    "p50_ms": ("p50 latency (ms)", ",.2f"),
    "p99_ms": ("p99 latency (ms)", ",.2f"),
}


def draw_comparison(runs: Sequence[SavedRun], warnings: Sequence[str]) -> Figure:
    """Draw the main figures as bars with their ratios, above the throughput of each run over time."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    with rc_context({"text.parse_math": False}):  # A file's name may contain dollar signs.
        figure = Figure(figsize=(max(9, 3 * len(runs)), 6), layout="constrained")
        figure.suptitle("shardkv bench: saved runs, with their ratios to run 1", fontweight="bold")
        above, below = figure.subfigures(2, 1, squeeze=False).flat
        for axes, name in zip(above.subplots(1, len(BAR_PANELS)), BAR_PANELS, strict=True):
            _draw_bars(axes, runs, name)
        timeline = below.subplots()
        for position, run in enumerate(runs):
            label = f"{position + 1}: {run.name} ({plural(len(run.by_group), 'group')})"
            draw_line(timeline, run.throughput, label, f"C{position}")
        timeline.update_datalim([(0, 0)])  # The margin above the lines then relates to the whole axis.
        timeline.set(xlabel="Time (s)", ylabel="Throughput (ops/s)", xlim=(0, None), ylim=(0, None))
        for axes in figure.axes:
            style_panel(axes)
        if warnings:
            lines = [f"Warning: {warning}" for warning in warnings]
            below.supxlabel("\n".join(lines), x=0.02, ha="left", fontsize="small")
    return figure


def _draw_bars(axes: Axes, runs: Sequence[SavedRun], name: str) -> None:
    title, number_format = BAR_PANELS[name]
    values = [run.figures[name] for run in runs]
    labels = [format(value, number_format) for value in values]
    for position, value in enumerate(values[1:], 1):
        if (times := ratio(value, values[0])) is not None:
            labels[position] += f"\n{times:.2f}x"
    positions = range(len(runs))
    bars = axes.bar([str(each + 1) for each in positions], values, color=[f"C{each}" for each in positions])
    axes.bar_label(bars, labels, padding=2, fontsize="small")
    axes.set(title=title, xlabel="Run", ylim=(0, max(values) * 1.25 or 1), axisbelow=True)
