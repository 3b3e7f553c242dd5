"""`bench --compare`: shows saved runs side by side, as a table, as JSON or as a chart."""

from collections.abc import Sequence
from pathlib import Path

from shardkv_addons.benchmark.comparison import (
    GROUP_FIGURES,
    LABELS,
    SavedRun,
    differing_settings,
    explain_differences,
    ratio,
)
from shardkv_addons.benchmark.comparison_plot import draw_comparison
from shardkv_ops.admin.errors import Failed
from shardkv_ops.cli.interface import Invocation
from shardkv_ops.cli.shared.output import print_line, print_table
from shardkv_ops.cli.shared.umask import callers_umask


def compare_runs(invocation: Invocation, files: Sequence[Path], plot_file: Path | None) -> None:
    """Raises Failed if a file is not a saved run."""
    runs = [_read(file) for file in files]
    if invocation.output == "json":
        invocation.report_so_far(
            {"runs": [_as_json(run, runs[0]) for run in runs], "differing_settings": differing_settings(runs)}
        )
    else:
        _print_table(runs)
    warnings = explain_differences(runs)
    for warning in warnings:
        invocation.warn(warning)
    if plot_file is not None:
        with callers_umask():
            draw_comparison(runs, warnings).savefig(plot_file)
        print_line(f"plot written to {plot_file}", err=True)


def _read(file: Path) -> SavedRun:
    try:
        return SavedRun.parse(str(file), file.read_bytes())
    except OSError as error:
        raise Failed(f"cannot read {file}: {error.strerror}") from None
    except ValueError as error:
        raise Failed(f"{file} is not the output of a run of `shardkv bench -o json`: {error}") from None


def _as_json(run: SavedRun, first: SavedRun) -> dict[str, object]:
    ratios = {name: ratio(run.figures[name], first.figures[name]) for name in LABELS}
    return {"file": run.name, **run.figures, "by_group": run.by_group, "ratios": ratios}


def _print_table(runs: Sequence[SavedRun]) -> None:
    rows = [_row("groups", [len(run.by_group) for run in runs])]
    rows += [_row(label, [run.figures[name] for run in runs]) for name, label in LABELS.items()]
    gids = sorted({gid for run in runs for gid in run.by_group})
    for name in GROUP_FIGURES if len(gids) > 1 else ():
        for gid in gids:
            values = [run.by_group.get(gid, {}).get(name) for run in runs]
            rows.append(_row(f"group {gid} {LABELS[name]}", values))
    headers = ["figure", runs[0].name]
    for run in runs[1:]:
        headers += [run.name, "ratio"]
    print_table(headers, rows)


def _row(label: str, values: Sequence[float | None]) -> list[str]:
    """The first run's value, and then each other run's value and ratio."""
    number_format = ",.2f" if label.endswith("ms") else ",.0f"
    cells = [label, _cell(values[0], number_format)]
    for value in values[1:]:
        cells += [_cell(value, number_format), _cell(ratio(value, values[0]), ".2f")]
    return cells


def _cell(value: float | None, number_format: str) -> str:
    return "-" if value is None else format(value, number_format)
