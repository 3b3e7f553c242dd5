"""The command `admin heat`, which draws a heat map of the load by key range and time."""

from collections.abc import Sequence

import click

from shardkv.wire.util.key_text import json_bytes
from shardkv.wire.util.text import format_time
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import console, format_bytes, print_json, print_line
from shardkv_ops.cli.shared.session import with_session

# The ten intensities of a cell, from idle to busiest: characters for a pipe, and colours for a terminal.
SHADES = " .:-=+*#%@"
COLOURS = (
    "#101020",
    "#1d2a6b",
    "#3b3fa8",
    "#7a3fb0",
    "#b33c8e",
    "#dd4a5f",
    "#f47a3c",
    "#fbb03b",
    "#fde36b",
    "#ffffff",
)
UNKNOWN = "?"
# The width of the labels on the left, in characters.
KEY_COLUMNS = 28


@click.command()
@cluster_options("columns, rows")
def heat(timeout: float, output: str) -> None:
    """Draw a heat map of the load. Time runs to the right and keys upwards.
    Dense, bright areas have the highest load.

    \b
    Example:
      shardkv admin heat
    """

    reply = with_session(lambda session: session.controller.heat(timeout))
    if output == "json":
        columns = [
            {"at_ms": column.at_ms, "work": list(column.work), "unknown_rows": list(column.unknown_rows)}
            for column in reply.columns
        ]
        print_json({"rows": [json_bytes(row) for row in reply.rows], "columns": columns})
        return
    if not reply.columns:
        print_line("no load has been measured yet: wait for the next reports of the groups, up to 10 s")
        return
    width, rows = console().width - KEY_COLUMNS - 1, range(len(reply.rows))
    works = downsample([column.work for column in reply.columns], width)
    unknown = downsample([[row in column.unknown_rows for row in rows] for column in reply.columns], width)
    peak = max(map(max, works))
    for row in reversed(rows):
        cells = [(shade(work[row], peak), bool(each[row])) for work, each in zip(works, unknown, strict=True)]
        _draw_row(format_bytes(reply.rows[row]) or "-", cells)
    first, last = (format_time(column.at_ms) for column in (reply.columns[0], reply.columns[-1]))
    print_line(f"{'':{KEY_COLUMNS}} {first}{last:>{max(len(works) - len(first), len(last) + 1)}}")
    print_line(
        f"{SHADES[-1]} is {peak:,.0f} units of work a second. A write counts as 3, a read as 1, and each KiB "
        "in or out as 1"
    )
    if any(map(any, unknown)):
        print_line(f"{UNKNOWN} marks keys whose load is unknown, because their group has not reported")


def downsample(works: Sequence[Sequence[float]], width: int) -> list[list[float]]:
    """Reduce the columns to no more than `width` by averaging adjacent ones."""
    stride = -(-len(works) // max(1, width))
    parts = (works[index : index + stride] for index in range(0, len(works), stride))
    return [[sum(row) / len(part) for row in zip(*part, strict=True)] for part in parts]


def shade(work: float, peak: float) -> int:
    """Return an intensity from 0 (idle) to 9, on a square-root scale that keeps a tenth of the peak visible."""
    return min(len(SHADES) - 1, -int(-((work / peak) ** 0.5) * (len(SHADES) - 1) // 1)) if work > 0 else 0


def _draw_row(key: str, cells: Sequence[tuple[int, bool]]) -> None:
    """Each cell has an intensity, and says whether some of its load is unknown."""
    shown = key if len(key) <= KEY_COLUMNS else f"{key[: KEY_COLUMNS // 2 - 1]}…{key[-KEY_COLUMNS // 2 :]}"
    if not console().is_terminal:
        shades = "".join(UNKNOWN if is_unknown else SHADES[intensity] for intensity, is_unknown in cells)
        print_line(f"{shown:{KEY_COLUMNS}} {shades}")
        return
    from rich.text import Text

    line = Text(f"{shown:{KEY_COLUMNS}} ")
    for intensity, is_unknown in cells:
        line.append(UNKNOWN if is_unknown else " ", style=f"grey50 on {COLOURS[intensity]}")
    console().print(line, highlight=False, no_wrap=True)
