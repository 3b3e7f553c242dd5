"""Reads the rows below a CSV header. A subclass of `Table` only chooses what the value of a row is.

A file may have any of several separators, capitals in the header, blank lines, and repetitions of the header.
A row that could mean two things is an error.

Spreadsheets quote cells, but databases write text with tabs or bars between the cells and no quoting. A
file rarely shows which it is. Unless the user names the dialect, such a file is rejected at the first line that
the dialects would read differently.
"""

import csv
import re
from abc import ABC, abstractmethod
from collections.abc import Iterator

from shardkv_addons.load_dump.csv_header import (
    DUMP_NAMES,
    MAX_TITLE_LINES,
    Header,
    Lines,
    column_name,
    column_names,
    two_headers,
)
from shardkv_addons.load_dump.records import BadRecord, Columns, Occurrences, Record, Report

SEPARATORS = ",;\t|"
DIALECTS = ("quoted", "plain", "backslash")
UNQUOTED_SEPARATORS = "\t|"  # Databases write these without quoting any cell.
DIALECT_HINT = (
    "give --dialect plain to load every cell as it is, --dialect backslash for the output of `mysql -B` or "
    "PostgreSQL's COPY, or --dialect quoted for a spreadsheet's file"
)
QUOTING_HINT = "quote the whole cell and double each mark in it, or give --dialect plain if no cell is quoted"
# MySQL writes the last three escapes and \0. PostgreSQL writes all but \0, and \N for NULL.
BACKSLASH_ESCAPES = {"0": "\0", "b": "\b", "f": "\f", "r": "\r", "v": "\v", "n": "\n", "t": "\t", "\\": "\\"}
NULL = r"\N"
# Databases write only these escapes. They also escape a separator or a line break as it is.
LIKELY_ESCAPE = re.compile(r"\\[\\0bfnrtvN|\t\n]")
SECOND_HEADER = (
    "this row looks like a second header: delete it or split the file. If it is data, use JSON Lines"
)
SPACE_BEFORE_QUOTE = (
    f"a space precedes a cell's quotation marks: delete it. If both are part of the cell, {QUOTING_HINT}"
)
RULE_CELL = re.compile(r"\s*(:?-+:?)?\s*")  # A cell of the line below a Markdown table's header.
SPACED_QUOTE = re.compile(r'[ \t]+"')


class Table(ABC):
    """A header, which turns the rows below it into records."""

    def __init__(self, header: Header, columns: Columns, is_header_certain: bool) -> None:
        """`is_header_certain` means that no other line can be the header, so that none causes a warning."""
        self.line = header.last_line
        self.separator = header.separator
        self.is_padded = header.is_padded
        self.is_dump = header.is_dump and not columns.is_whole_row
        self.has_dump_header = header.is_dump
        self.has_one_cell = len(header.cells) == 1
        # A quoted header shows the dialect, and so does the header of our own dumps.
        is_quoted = _has_quoted_cell(header.text, self.separator) or header.is_dump
        self.may_be_unquoted = self.separator in UNQUOTED_SEPARATORS and not is_quoted
        self.lacks_line_break = False  # Whether the file ends in the middle of the current row's line.
        self._header, self._columns = header, columns
        self._names, self._width = header.names, header.width
        self._key = header.position_of(columns.key)
        self._known_names = {name for at, name in enumerate(self._names) if name or at == self._key}
        if not columns.is_whole_row:
            self._known_names.update(DUMP_NAMES)
        # Up to this line, a row that names the wanted columns is remarked on.
        self._last_doubtful_line = 0 if is_header_certain or self.is_dump else self.line + MAX_TITLE_LINES
        self._rows_like_headers = Occurrences()
        self._rows_like_comments = Occurrences()
        self._repeated_headers = Occurrences()

    @abstractmethod
    def unescaped(self, cells: list[str]) -> list[str]:
        """The cells of a row in the backslash dialect. Raises ValueError."""

    @abstractmethod
    def _record(self, number: int, cells: list[str]) -> Record | None:
        """The record in a row of data, or None if that is a comment. Raises ValueError."""

    @abstractmethod
    def _explain_surplus_cell(self, at: int, cells: list[str]) -> str:
        """The error for data after the last named column, as an unquoted separator causes."""

    def record(self, number: int, cells: list[str]) -> Record | None:
        """The record in a row, or None if it is blank, a comment or a repeated header. Raises ValueError."""
        if not any(map(str.strip, cells)):
            return None
        is_like_header = number <= self._last_doubtful_line and self._columns.wanted <= set(column_names(cells))
        for at in range(self._width, len(cells)):
            if cells[at].strip():
                reason = self._explain_surplus_cell(at, cells)
                if is_like_header:  # A title of several lines is often narrower than its table.
                    reason += f". Otherwise, {two_headers(self._header.first_line, number)}"
                raise ValueError(reason)
        if self._is_repeated_header(cells):
            self._repeated_headers.add(number)
            return None
        is_first_row = number == self._header.last_line + 1
        if is_first_row and self.separator == "|" and all(map(RULE_CELL.fullmatch, cells)):
            raise ValueError("this line may be the rule of a Markdown table: delete it, or move it down")
        record = self._record(number, cells)
        if is_like_header and record is not None:
            self._rows_like_headers.add(number)
        if cells[0].startswith("# ") and record is not None and not self.is_dump:
            self._rows_like_comments.add(number)
        return record

    def add_warnings(self, report: Report) -> None:
        """Report what was assumed about the rows, once all of them are read."""
        advice = f"If line {self._header.first_line} is not the header, give --header-line"
        self._rows_like_headers.warn(report, f"the row names a column, but was loaded as data. {advice}")
        self._rows_like_comments.warn(report, "the line looks like a comment, but was loaded as a row")
        self._repeated_headers.warn(report, "the line repeats the header, and was skipped")

    def _is_repeated_header(self, cells: list[str]) -> bool:
        """Whether the row repeats the header, as in concatenated files.

        Raises ValueError if it may begin a file with other columns, whose rows would be misread.
        """
        if self._key >= len(cells) or column_name(cells[self._key]) not in self._known_names:
            return False  # Most rows end here.
        names = column_names(cells)
        named = [name for name in names if name]
        wanted = self._columns.wanted.intersection(self._names)  # The keys' column may have no name.
        if not wanted.issubset(named):
            return False
        is_same = names[: self._width] == self._names[: self._width]
        if is_same and len(named) > len(wanted):
            return True  # With no further name, the row could also be the key "key" with the value "value".
        if len(named) == 2 and "encoding" in self._names and len(cells) >= self._width > 2:
            return False  # A dump writes that key like this.
        known = self._known_names.intersection(named)
        if is_same or (len(known) > 1 and (self._columns.is_whole_row or known.issuperset(named))):
            raise ValueError(SECOND_HEADER)
        return False


def read_table(lines: Lines, table: Table, report: Report, dialect: str | None) -> Iterator[Record]:
    """Split the lines below the header into rows, and yield their records. Raises BadRecord."""
    texts = _reject_ambiguity(lines, table) if dialect is None else (line for _, line in lines)
    is_quoted = dialect in (None, "quoted")
    row_lines: list[str] = []  # The lines of the current row, as they are written.
    rows = csv.reader(
        _copy_into(row_lines, texts, keeps_marks=table.has_dump_header),
        delimiter=table.separator,
        skipinitialspace=table.is_padded,
        strict=True,
        quoting=csv.QUOTE_MINIMAL if is_quoted else csv.QUOTE_NONE,
    )
    while True:
        # A quoted cell may span lines. The reader counts only the lines below the header.
        first_line = table.line + 1 + rows.line_num
        row_lines.clear()
        try:
            cells = next(rows, None)
        except csv.Error as error:
            reason = f"a quotation mark is wrong, or has no counterpart ({error})"
            raise BadRecord(first_line, f"{reason}: {QUOTING_HINT}") from None
        if cells is None:
            table.add_warnings(report)
            return
        last_line = table.line + rows.line_num
        try:
            if (
                is_quoted
                and not table.has_dump_header
                and _has_spaced_quote("".join(row_lines), cells, table.separator)
            ):
                raise ValueError(SPACE_BEFORE_QUOTE)
            if dialect == "backslash":
                cells = table.unescaped(cells)
            table.lacks_line_break = not row_lines[-1].endswith("\n")
            record = table.record(last_line, cells)
        except ValueError as error:
            raise BadRecord(first_line, str(error)) from None
        if record is not None:
            yield record


def _copy_into(copies: list[str], texts: Iterator[str], keeps_marks: bool) -> Iterator[str]:
    """Yield the lines, and add each to `copies`, which the caller empties before each row."""
    for text in texts:
        # Concatenated files have a byte order mark where each began. Only in a dump is it part of a key.
        if not copies and not keeps_marks:
            text = text.lstrip("\ufeff")
        copies.append(text)
        yield text


def _has_spaced_quote(row: str, cells: list[str], separator: str) -> bool:
    """Whether a space has kept a cell's quotation marks from quoting it, as in `"a", "b"`."""
    if ' "' not in row and '\t"' not in row:  # Most rows end here.
        return False
    # A properly quoted cell may begin in the same way, but the row then has its marks doubled.
    return any(SPACED_QUOTE.match(cell) and separator + cell in separator + row for cell in cells)


def _has_quoted_cell(line: str, separator: str) -> bool:
    return '"' in line and any(cell.lstrip("\ufeff ").startswith('"') for cell in line.split(separator))


def _reject_ambiguity(lines: Lines, table: Table) -> Iterator[str]:
    """Yield the lines. Raises BadRecord at the first one whose meaning depends on an unknown dialect."""
    for number, line in lines:
        if table.may_be_unquoted and _has_quoted_cell(line, table.separator):
            raise BadRecord(number, f"a quotation mark may quote its cell, or be part of it: {DIALECT_HINT}")
        if table.may_be_unquoted and LIKELY_ESCAPE.search(line):
            raise BadRecord(number, f"a backslash may begin an escape, or be part of its cell: {DIALECT_HINT}")
        # A header with one cell does not show the separator.
        if table.has_one_cell and table.separator != "\t" and "\t" in line.strip():
            advice = "give --format tsv if it separates cells, or --dialect quoted if it is part of one"
            raise BadRecord(number, f"the header has one column, but this row has a tab: {advice}")
        yield line


def unescape(cell: str) -> str:
    """The text of a cell in the backslash dialect."""
    return re.sub(r"\\(.)", _escaped_character, cell)


def _escaped_character(escape: re.Match[str]) -> str:
    """The character for a backslash and a letter. Any other escaped character stands for itself."""
    return BACKSLASH_ESCAPES.get(escape[1], escape[1])
