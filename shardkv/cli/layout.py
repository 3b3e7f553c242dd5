"""Lays out tables and advice for a terminal by greedy word wrapping, so that whatever it shows can be copied.

A line breaks only at a space, so addresses, ids and tokens stay whole. A command in backticks counts as one
word.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from itertools import zip_longest

from rich.cells import cell_len

GAP = "  "  # This separates columns, and indents the continuation of a row.
WORD = re.compile(r"(?<! ) *(?:`[^`]*`|[^ ])+")  # The spaces before a word belong to it.


def wrap(text: str, width: int) -> list[str]:
    """Break a text into lines. A word that exceeds the width has a line of its own."""
    return [text] if cell_len(text) <= width else _fill(WORD.findall(text), width)


def _fill(words: Sequence[str], width: int) -> list[str]:
    lines = [""]
    for word in words:
        if lines[-1] and cell_len(lines[-1] + word) > width:
            lines.append(word.lstrip(" "))
        else:
            lines[-1] += word
    return lines


def wrap_advice(text: str, width: int) -> list[str]:
    """Like `wrap`, for a screen that cannot show a longer line: a long command continues after a backslash."""
    lines = []
    for line in wrap(text, width):
        parts = _fill(re.findall(r" *[^ ]+", line), width - 2) if cell_len(line) > width else [line]
        lines += [*(f"{part} \\" for part in parts[:-1]), parts[-1]]
    return lines


def lay_out_table(
    rows: Sequence[Sequence[str]], width: int, right: Collection[int] = (), may_split: bool = True
) -> list[list[str]]:
    """The lines of each row. The columns in `right` are right-aligned.

    If the words of a row do not fit side by side, its last columns continue on an indented line. Without
    `may_split`, the row exceeds the width instead.
    """
    columns = list(zip_longest(*rows, fillvalue=""))
    limit = max(1, width - len(GAP))
    widths = [min(limit, max(map(cell_len, column))) for column in columns]
    min_widths = [
        min(
            limit,
            max((cell_len(word.lstrip(" ")) for cell in column for word in WORD.findall(cell)), default=0),
        )
        for column in columns
    ]
    bands: list[list[int]] = [[]]  # The columns that share a line.
    if _total(min_widths) <= width:
        for _ in range(_total(widths) - width):
            widths[max(range(len(widths)), key=lambda at: widths[at] - min_widths[at])] -= 1
    for at in range(len(columns)):
        room = width if len(bands) == 1 else limit
        if may_split and bands[-1] and _total([widths[each] for each in (*bands[-1], at)]) > room:
            bands.append([])
        bands[-1].append(at)

    def pad(at: int, text: str) -> str:
        space = " " * (widths[at] - cell_len(text))
        return space + text if at in right else text + space

    return [
        [
            (GAP * (band is not bands[0]) + GAP.join(map(pad, band, cells))).rstrip(" ")
            for band in bands
            for cells in zip_longest(*(wrap(row[at], widths[at]) for at in band), fillvalue="")
            if band is bands[0] or any(cells)
        ]
        for row in zip(*columns, strict=True)
    ]


def _total(widths: Sequence[int]) -> int:
    return sum(widths) + len(GAP) * (len(widths) - 1)
