"""Lays out tables and advice for a terminal by greedy word wrapping, so that whatever it shows can be copied.

A line breaks only at a space, so addresses, ids and tokens stay whole. A command in backticks counts as one
word.
"""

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
        if cell_len(line) <= width:
            lines.append(line)
            continue
        # Here a command breaks at any space. Two cells stay free for the space and the backslash.
        *continued, last = _fill(re.findall(r" *[^ ]+", line), width - 2)
        lines += [f"{part} \\" for part in continued]
        lines.append(last)
    return lines


def lay_out_table(
    rows: Sequence[Sequence[str]], width: int, right: Collection[int] = (), may_split: bool = True
) -> list[list[str]]:
    """The lines of each row. The columns in `right` are right-aligned.

    If the words of a row do not fit side by side, its last columns continue on an indented line. Without
    `may_split`, the row exceeds the width instead.
    """
    columns = list(zip_longest(*rows, fillvalue=""))
    widths = _column_widths(columns, width)
    bands = _split_into_bands(widths, width) if may_split else [list(range(len(columns)))]

    def pad(at: int, text: str) -> str:
        space = " " * (widths[at] - cell_len(text))
        return space + text if at in right else text + space

    def lines_of(row: Sequence[str]) -> list[str]:
        lines = []
        for number, band in enumerate(bands):
            is_continuation = number > 0
            indent = GAP if is_continuation else ""
            wrapped_cells = [wrap(row[at], widths[at]) for at in band]
            for texts in zip_longest(*wrapped_cells, fillvalue=""):
                if is_continuation and not any(texts):
                    continue
                line = indent + GAP.join(map(pad, band, texts))
                lines.append(line.rstrip(" "))
        return lines

    # These rows are those of `rows`, filled up to the same length.
    return [lines_of(row) for row in zip(*columns, strict=True)]


def _indented_width(width: int) -> int:
    return max(1, width - len(GAP))


def _column_widths(columns: Sequence[Sequence[str]], width: int) -> list[int]:
    """Give each column the width of its longest cell, or less if wrapping cells makes the table fit."""
    limit = _indented_width(width)  # Any column may end up on a continuation line.
    widths = [min(limit, max(map(cell_len, column))) for column in columns]
    if _total(widths) <= width:
        return widths
    min_widths = [min(limit, _longest_word(column)) for column in columns]
    if _total(min_widths) <= width:
        excess = _total(widths) - width
        for _ in range(excess):
            loosest = max(range(len(widths)), key=lambda at: widths[at] - min_widths[at])
            widths[loosest] -= 1
    return widths


def _longest_word(column: Sequence[str]) -> int:
    words = [word.lstrip(" ") for cell in column for word in WORD.findall(cell)]
    return max(map(cell_len, words), default=0)


def _split_into_bands(widths: Sequence[int], width: int) -> list[list[int]]:
    """Divide the columns into *bands*, whose columns fit side by side. All but the first are indented."""
    bands: list[list[int]] = [[]]
    for at in range(len(widths)):
        room = width if len(bands) == 1 else _indented_width(width)
        needed = _total([widths[each] for each in (*bands[-1], at)])
        if bands[-1] and needed > room:
            bands.append([])
        bands[-1].append(at)
    return bands


def _total(widths: Sequence[int]) -> int:
    return sum(widths) + len(GAP) * (len(widths) - 1)
