"""Finds the header of a CSV table.

After a leading comment, the header is the first row that names the wanted columns. The lines above it are
skipped, and reported. If one of them could be a row of the table, or if another row names the columns too
before the data begins, the file is rejected, and the user must give the header's line. Once the data has begun,
no row is taken for the header.

CSV has no syntax for comments. By custom they begin with `#`, but so do some headers, such as `#,id,name` and
`#CHROM,POS,ID`. So such a line is a comment unless it names the wanted columns.
"""

import csv
import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, dropwhile, takewhile, tee

from shardkv.wire.util.text import plural
from shardkv_addons.load_dump.records import ROW_KEY_HINT, BadRecord, Columns, Report

# The header must be among this many lines, not counting a comment at the top of the file.
MAX_TITLE_LINES = 100
# Names with line breaks may extend a header by this many lines.
MAX_HEADER_LINES = 200
MAX_QUOTED_LINES = 20  # The report quotes this many skipped lines, and counts the others.
SEPARATOR_LINE = re.compile(r"sep=.$")  # Excel reads the separator from such a line.
COMMENT_MARK = re.compile(r' *"?#')  # A spreadsheet quotes a comment that has a separator.
COMMENT_TEXT = re.compile(r' *"?#+(\s|$)')  # Data such as `#fff` has no space after the mark.
DUMP_NAMES = ["key", "value", "ttl", "encoding"]  # The header that `dump` writes.
CHOOSE_COLUMNS_HINT = "choose the columns with --key-column and --value-column"

Lines = Iterator[tuple[int, str]]


@dataclass(frozen=True, slots=True)
class Header:
    first_line: int
    last_line: int  # A quoted name may span lines.
    text: str
    separator: str
    cells: list[str]

    @property
    def names(self) -> list[str]:
        return column_names(self.cells)

    @property
    def width(self) -> int:
        """The number of columns up to the last named one. A spreadsheet may add empty ones after it."""
        return max((at + 1 for at, name in enumerate(self.names) if name), default=0)

    @property
    def labels(self) -> list[str]:
        """The names of the columns, where one without a name is called after its position."""
        return [name or positional_name(at) for at, name in enumerate(self.names[: self.width])]

    @property
    def is_dump(self) -> bool:
        """Whether `dump` has written these names."""
        return self.names[: self.width] == DUMP_NAMES

    @property
    def is_padded(self) -> bool:
        """Whether spaces follow each separator, and belong to no cell."""
        unpadded = next(csv.reader([self.text], delimiter=self.separator), [])
        return self.separator != "\t" and self.cells != unpadded

    def position_of(self, name: str) -> int:
        """The position of a wanted column."""
        return (self.names if name in self.names else self.labels).index(name)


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


def two_headers(first: int, second: int) -> str:
    return (
        f"both line {first} and line {second} could be the header: "
        f"give --header-line {first} or --header-line {second}"
    )


def find_header(
    lines: Lines, columns: Columns, separators: str, number: int | None, report: Report
) -> tuple[Header, Lines]:
    """Return the header, and the lines below it. `number` is its line, if the user has given that.

    `lines` begins with one that is not blank. Raises BadRecord.
    """
    lines, from_start = tee(lines)
    if number is None:
        head = _Head(_skip_comment(lines, columns.wanted, separators), separators)
    else:
        head = _Head(dropwhile(lambda line: line[0] < number, lines), separators)
    if number is not None and (head.line(0) is None or head.number(0) != number):
        raise BadRecord(number, "this line is blank or does not exist: check --header-line")
    places = range(MAX_TITLE_LINES if number is None else 1)
    readings = next(filter(None, (head.headers_at(at, columns.wanted) for at in places)), None)
    if readings is None:
        # Without a name to look for, any later line could be a row with an empty cell.
        has_name = not all(re.fullmatch(r"column [0-9]+", name) for name in columns.wanted)
        by_labels = (
            head.headers_at(at, columns.wanted, by_labels=True) for at in (places if has_name else [0])
        )
        readings = next(filter(None, by_labels), None)
    if readings is None:
        raise BadRecord(head.number(0), _explain_missing_header(head.line(0) or "", columns, number))
    header = _choose_separator(readings)
    try:
        next(csv.reader([header.text], delimiter=header.separator, skipinitialspace=True, strict=True))
    except csv.Error as error:
        raise BadRecord(header.first_line, f"a quotation mark in the header is wrong ({error})") from None
    skipped = list(takewhile(lambda line: line[0] < header.first_line, from_start))
    if number is None:
        _check_lines_above(skipped, header, columns)
        _check_rows_before_data(head, header, columns)
    _report_skipped(skipped, header, report)
    return header, head.lines_after(header.last_line)


class _Head:
    """The first lines of a file, by their positions from 0. They are read only as needed, and then kept."""

    def __init__(self, lines: Lines, separators: str) -> None:
        self._unread = lines
        self._separators = separators
        self._lines: list[tuple[int, str]] = []

    def line(self, at: int) -> str | None:
        while len(self._lines) <= at and (line := next(self._unread, None)):
            self._lines.append(line)
        return self._lines[at][1] if 0 <= at < len(self._lines) else None

    def number(self, at: int) -> int:
        return self._lines[0][0] + at

    def position(self, number: int) -> int:
        return number - self.number(0)

    def lines_after(self, number: int) -> Lines:
        return chain(self._lines[self.position(number) + 1 :], self._unread)

    def row_at(self, at: int, separator: str) -> Header:
        """The row that begins in this line. It has no cells at the end of the file."""
        texts: list[str] = []

        def read_lines() -> Iterator[str]:
            while len(texts) < MAX_HEADER_LINES and (text := self.line(at + len(texts))) is not None:
                texts.append(text)
                yield text

        cells = next(csv.reader(read_lines(), delimiter=separator, skipinitialspace=True), [])
        return Header(self.number(at), self.number(at + len(texts) - 1), "".join(texts), separator, cells)

    def headers_at(self, at: int, wanted: set[str], by_labels: bool = False) -> list[Header]:
        """The row that begins in this line, once for each separator that gives it the wanted names."""
        rows = (self.row_at(at, separator) for separator in self._separators)
        return [row for row in rows if wanted.issubset(row.labels if by_labels else row.names)]


def _choose_separator(readings: list[Header]) -> Header:
    """The reading of a header that has the most names, and then the most cells. Raises BadRecord for a tie."""
    best, *others = sorted(readings, key=lambda row: (_count_filled(row.cells), len(row.cells)), reverse=True)
    if others and _count_filled(others[0].cells) == _count_filled(best.cells) > 1:
        reason = f"the separator may be {best.separator!r} or {others[0].separator!r}"
        raise BadRecord(best.first_line, f"{reason}: rename the column that has the other one in its name")
    return best


def _skip_comment(lines: Lines, wanted: set[str], separators: str) -> Lines:
    """The lines from the first one that is no comment. A file that has only a comment keeps its last line."""
    filled = (each for each in lines if each[1].strip())
    current = next(filled)
    while COMMENT_MARK.match(current[1]) and (below := next(filled, None)):
        if _may_begin_header(current[1], below[1], wanted, separators):
            blank_lines = [(number, "\n") for number in range(current[0] + 1, below[0])]
            return chain([current], blank_lines, [below], lines)
        current = below
    return chain([current], lines)


def _may_begin_header(line: str, below: str, wanted: set[str], separators: str) -> bool:
    """Whether a line that begins with `#` may be the header. `below` is the next line that is not blank."""
    if COMMENT_TEXT.match(below):
        return False
    is_text = COMMENT_TEXT.match(line) is not None
    if not is_text and line.count('"') % 2:  # A quoted name continues below.
        return True
    for separator in separators:
        cells = split_line(line, separator)
        # A sentence may mention the columns, but it does not have the shape of the row below it.
        has_same_spacing = (f"{separator} " in line) == (f"{separator} " in below)
        has_same_shape = has_same_spacing and len(cells) == len(split_line(below, separator))
        if wanted.issubset(column_names(cells)) and (has_same_shape or not is_text):
            return True
    return False


def _check_lines_above(skipped: list[tuple[int, str]], header: Header, columns: Columns) -> None:
    """Raise BadRecord if a skipped line could be a row, as after a file was sorted with its header."""
    above = _Head(iter(skipped), header.separator)
    key = header.position_of(columns.key)
    # A line without the separator is a title, unless the table has only one column.
    min_cells = max(min(2, header.width), *(1 + header.position_of(name) for name in columns.wanted))
    for at, (number, line) in enumerate(skipped):
        if COMMENT_TEXT.match(line) or SEPARATOR_LINE.match(line):
            continue
        cells = above.row_at(at, header.separator).cells
        if len(cells) >= min_cells and _cell(cells, key):
            advice = f"move it down, or give --header-line {header.first_line} if all lines above are a title"
            raise BadRecord(number, f"this row is above the header, and could be data: {advice}")


def _report_skipped(skipped: list[tuple[int, str]], header: Header, report: Report) -> None:
    filled = [(number, line.strip()) for number, line in skipped if line.replace(header.separator, "").strip()]
    for number, text in filled[:MAX_QUOTED_LINES]:
        report.note(f"line {number} is above the header, and was skipped: {text[:80]!r}")
    if rest := filled[MAX_QUOTED_LINES:]:
        report.note(
            f"{plural(len(rest), 'further line was', 'further lines were')} skipped, up to line {rest[-1][0]}"
        )


def _check_rows_before_data(head: _Head, header: Header, columns: Columns) -> None:
    """Raise BadRecord if a different header follows before the first row of data."""
    if header.is_dump:  # A dump may begin with the key "key" and the value "value".
        return
    key = header.position_of(columns.key)
    at = head.position(header.last_line) + 1
    while at < MAX_TITLE_LINES and head.line(at) is not None:
        others = head.headers_at(at, columns.wanted)
        if others and all(other.names != header.names for other in others):
            raise BadRecord(head.number(at), two_headers(header.first_line, head.number(at)))
        row = head.row_at(at, header.separator)
        # A further line of a title may have one cell, or be prose with too few, like "May 1, 2024".
        is_short_prose = len(row.cells) < header.width and f"{header.separator} " in row.text
        may_be_title = _count_filled(row.cells) <= 1 or is_short_prose
        is_data = _cell(row.cells, key) and not may_be_title and not COMMENT_TEXT.match(row.text)
        if is_data and not others:
            return
        at = head.position(row.last_line) + 1


def _cell(cells: list[str], at: int) -> str:
    return cells[at].strip() if at < len(cells) else ""


def _count_filled(cells: list[str]) -> int:
    return sum(bool(cell.strip()) for cell in cells)


def _explain_missing_header(first_line: str, columns: Columns, number: int | None) -> str:
    shown = repr(first_line.strip()[:80])
    if number is not None:
        names = " and ".join(map(repr, sorted(columns.wanted)))
        return f"--header-line gives the line {shown}, which does not name {names}"
    if columns.is_whole_row:
        return (
            f"no header with the column {columns.key!r} is in the first {MAX_TITLE_LINES} lines, which begin "
            f"with {shown}: check --row-key and the separator, add a header, or give --header-line. "
            f"A `#` before a name is part of it, and an unnamed first column is {positional_name(0)!r}"
        )
    hint = f"If they have other names, {CHOOSE_COLUMNS_HINT}. If there is no such line, give --no-header"
    if columns.are_chosen:
        hint = "Check --key-column and --value-column against the header"
    example = f"{columns.key},{columns.value}"
    reason = f"expected JSON objects, or a line with the names of the columns, like {example}"
    return f"{reason}. {hint}. {ROW_KEY_HINT}"
