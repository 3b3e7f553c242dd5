"""Reads the names in a CSV header, and skips the comment above it.

CSV has no syntax for comments. By custom they begin with `#`, but so do some headers, such as `#,id,name` and
`#CHROM,POS,ID`. A comment may also list the columns. The first line below it shows which is the case.

These rules are frozen, as are the others that find the header. `csv_rows.py` gives the reason.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator
from itertools import chain

# The header must be among this many lines, not counting a comment at the top of the file.
MAX_TITLE_LINES = 100
MAX_COMMENT_LINES = 10_000  # They are kept in memory, because they may turn out to be a header and its rows.
COMMENT_MARK = re.compile(r' *"?#')  # A spreadsheet quotes a comment that has a separator.
COMMENT_TEXT = re.compile(r" *#+(\s|$)")  # Data such as `#fff` has no space after the mark.

Lines = Iterator[tuple[int, str]]


def split_line(line: str, separator: str) -> list[str]:
    return next(csv.reader([line], delimiter=separator, skipinitialspace=True), [])


def column_name(cell: str) -> str:
    """A cell of a header in the form in which names are compared."""
    # Where files were concatenated, a header in the middle may still have its byte order mark.
    return cell.removeprefix("\ufeff").strip().strip('"').lower()


def column_names(cells: list[str]) -> list[str]:
    return [column_name(cell) for cell in cells]


def positional_name(at: int) -> str:
    """What a column without a name is called."""
    return f"column {at + 1}"


def skip_comment(lines: Lines, wanted: set[str], separators: str) -> Lines:
    """The lines from the first one that is no comment. The header is a line with all `wanted` names.

    A file that has only a comment is returned whole, so that the caller can report the missing header.
    """
    head: list[tuple[int, str]] = []
    marked: list[int] = []  # The positions in `head` of the lines that begin with `#`.
    below = ""
    for at, (number, line) in enumerate(lines):
        head.append((number, line))
        is_marked = COMMENT_MARK.match(line)
        if at == MAX_COMMENT_LINES or (line.strip() and not is_marked):
            below = line
            break
        if is_marked:
            marked.append(at)
    header = _find_marked_header([head[at][1] for at in marked], below, wanted, separators)
    if header is not None:
        return chain(head[marked[header] :], lines)
    return chain(head[-1:], lines) if below else iter(head)


def _find_marked_header(marked: list[str], below: str, wanted: set[str], separators: str) -> int | None:
    """The position of the first line that may be the header although it begins with `#`, if there is one."""
    if not marked:
        return None
    last = len(marked) - 1
    last_spans_lines = any(_ends_inside_quotes(marked[last], separator) for separator in separators)
    if last_spans_lines:
        below = ""  # That line may be the rest of a quoted cell, so it shows nothing.
    is_header_below = any(_has_names(below, wanted, separator) for separator in separators)
    for at, line in enumerate(marked):
        if is_header_below and at != last and COMMENT_TEXT.match(line):
            continue
        for separator in separators:
            if _has_names(line, wanted, separator) and not _is_prose(line, below, separator, is_header_below):
                return at
    return last if last_spans_lines else None


def _has_names(line: str, wanted: set[str], separator: str) -> bool:
    return wanted.issubset(column_names(split_line(line, separator)))


def _ends_inside_quotes(line: str, separator: str) -> bool:
    return split_line(line, separator)[-1].endswith("\n")


def _is_prose(line: str, below: str, separator: str, is_header_below: bool) -> bool:
    """Whether a line with the wanted names only mentions them, because the line `below` does not fit it."""
    if not below or _ends_inside_quotes(below, separator):
        return is_header_below
    cells = split_line(line, separator)
    width_below = len(split_line(below, separator))
    has_other_spacing = f"{separator} " in line and f"{separator} " not in below
    if is_header_below:
        return has_other_spacing or len(cells) != width_below
    named = [cell for cell in cells if cell.strip()]
    return has_other_spacing and len(named) > width_below
