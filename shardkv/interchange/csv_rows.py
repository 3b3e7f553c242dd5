"""Reads an ordinary CSV table, and turns each whole row into a JSON object.

    id,name     becomes the key 007
    007,Ada     with the value {"id":"007","name":"Ada"}

Every cell stays text, and no column has a special meaning. `csv_records.py` reads the dialects.

A row may lack its last empty cells. Such a row is rejected if it could as well be a footnote, or the end of a
truncated file. A column without a name, such as the index of pandas, is named after its position.

The rules that decide which row is the header are frozen. The same lines can be a table, or a title above
another table, so the rules only guess what the user means, and each change to them has misread or rejected
other files. A doubtful row gets a warning instead of a further rule.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Iterator
from itertools import chain, islice

from shardkv.interchange.csv_header import (
    COMMENT_TEXT,
    MAX_TITLE_LINES,
    Lines,
    column_name,
    column_names,
    positional_name,
    skip_comment,
)
from shardkv.interchange.csv_records import (
    NULL,
    ROW_ABOVE_HEADER,
    SECOND_HEADER,
    SEPARATORS,
    UNQUOTED_SEPARATORS,
    read_below_header,
    unescape,
)
from shardkv.interchange.exact_json import quote
from shardkv.interchange.records import BadRecord, Occurrences, Record, Report, warn_of_spaces
from shardkv.wire.util.text import plural
from shardkv.wire.util.text_files import MAX_BYTES

# Titles with line breaks may extend a header by this many lines.
MAX_HEADER_LINES = 200
# A short line that reads as prose must begin with such a cell. Otherwise it may be a footnote, or a row with
# other separators.
LONE_KEY = re.compile(r"\w([\w.:/@+-]*\w)?")
IDENTIFIER = re.compile(r"[^\s\d@]*[\d@]\S*")  # One word with a digit or an at sign rarely names a column.


def read_csv_rows(
    lines: Lines, key: str, report: Report, separators: str, dialect: str | None
) -> Iterator[Record]:
    """Read a table whose column `key` has the keys. `lines` begins with one that is not blank.

    Raises BadRecord.
    """
    csv.field_size_limit(MAX_BYTES)
    lines = skip_comment(lines, {key}, separators)
    head = list(islice(lines, MAX_TITLE_LINES + MAX_HEADER_LINES))
    table = _find_header(head, key, separators)
    report.note_stored_ttl(table.names)
    rest_of_head = [(number, line) for number, line in head if number > table.line]
    body = table.watch_for_truncation(chain(rest_of_head, lines))
    yield from warn_of_spaces(read_below_header(body, table, report, dialect), report)
    table.add_warnings(report)


def _find_header(head: list[tuple[int, str]], key: str, separators: str) -> _RowTable:
    """The header is the first row with a cell that names the key's column. Raises BadRecord."""
    texts = [line for _, line in head]
    places = ((at, separator) for at, separator, names in _first_rows(texts, separators) if key in names)
    place = next(places, None)
    if place is None and key == positional_name(0):
        place = _find_unnamed_first_column(texts, separators)
    if place is None:
        first_number, first_line = head[0]
        raise BadRecord(
            first_number,
            f"no header with the column {key!r} is in the first {MAX_TITLE_LINES} lines, which begin with "
            f"{first_line.strip()[:80]!r}: check --row-key and the separator, or add a header. "
            f"A `#` before a name is part of it, and an unnamed first column is {positional_name(0)!r}",
        )
    at, separator = place
    number, _ = head[at]
    table = _RowTable(number, texts[at:], separator, key)
    if at > 0 and table.looks_like_data(texts[at - 1]):
        raise BadRecord(number - 1, ROW_ABOVE_HEADER)
    return table


def _first_rows(texts: list[str], separators: str) -> Iterator[tuple[int, str, list[str]]]:
    """Each way to read a header: the position of its first line, its separator, and its names."""
    for at in range(min(len(texts), MAX_TITLE_LINES)):
        for separator in separators:
            cells = next(csv.reader(texts[at:], delimiter=separator, skipinitialspace=True))
            yield at, separator, column_names(cells)


def _find_unnamed_first_column(texts: list[str], separators: str) -> tuple[int, str] | None:
    """The position and the separator of a header that begins with an empty cell.

    It must be the first line, because any later one could be a row whose first cell is empty.
    """
    for at, separator, names in _first_rows(texts[:1], separators):
        if any(names) and not names[0]:
            return at, separator
    return None


class _RowTable:
    """A header, which turns each row below it into a record with a JSON object."""

    def __init__(self, first_line: int, texts: list[str], separator: str, key: str) -> None:
        """`texts` are the lines from the beginning of the header on. Raises BadRecord."""
        reader = csv.reader(texts, delimiter=separator, skipinitialspace=True, strict=True)
        try:
            cells = next(reader)
        except csv.Error as error:
            raise BadRecord(first_line, f"a quotation mark in the header is wrong ({error})") from None
        header = "".join(texts[: reader.line_num])
        self._title_advice = (
            f"this row and an earlier one both name the key's column. See line {first_line}: "
            "if that one is a title, delete it. If this row is data, rename the key's column there"
        )
        self.line = first_line + reader.line_num - 1
        self.separator = separator
        self.is_padded = cells != next(csv.reader(texts, delimiter=separator))
        self.may_be_unquoted = separator in UNQUOTED_SEPARATORS and '"' not in header
        self.names = column_names(cells)
        titles = [cell.removeprefix("\ufeff").strip() for cell in cells]
        repeated = [title for title, count in Counter(titles).items() if title and count > 1]
        if self.names.count(key) > 1:
            repeated.append(key)
        if repeated:
            raise BadRecord(first_line, f"two columns have the name {repeated[0][:40]!r}: rename one")
        if key not in self.names:
            assert key == positional_name(0) and not self.names[0]
            titles[0] = key
        self._key_name = key
        self._key = self.names.index(key) if key in self.names else 0
        self._titles = {at: title for at, title in enumerate(titles) if title}  # By their positions in a row.
        # The number of columns up to the last named one. A spreadsheet may add empty ones after it.
        self._width = 1 + max(self._titles)
        self._unnamed = [at for at in range(self._width) if at not in self._titles]
        # The client's codec JSON sorts the names too, and the servers compare values by their bytes.
        by_name = sorted((titles[at] or positional_name(at), at) for at in range(self._width))
        self._members = [(at, f"{quote(name)}:") for name, at in by_name]  # Each has the text before its value.
        self._may_be_title = True  # The real header may still follow, until a row has confirmed this one.
        self._known_names = {self.names[at] for at in self._titles}
        self._lacks_line_break = False  # This describes the line that was read last.
        self._short_rows = Occurrences()
        self._comments = Occurrences()
        self._rows_like_comments = Occurrences()
        self._rows_like_headers = Occurrences()
        self._first_positional_name = ""

    def watch_for_truncation(self, lines: Lines) -> Lines:
        """Yield the lines, and notice if the file ends in the middle of one."""
        for number, line in lines:
            self._lacks_line_break = not line.endswith("\n")
            yield number, line

    def add_warnings(self, report: Report) -> None:
        """Report what was assumed about the rows, once all of them are read."""
        self._short_rows.warn(report, "the row has too few cells, so its last columns were left empty")
        self._comments.warn(report, "the line was skipped as a comment")
        self._rows_like_comments.warn(report, "the line looks like a comment, but was loaded as a row")
        self._rows_like_headers.warn(report, f"loaded as data, although {self._title_advice}")
        if name := self._first_positional_name:
            report.note(f"cells in a column without a name were stored under its position, as in {name!r}")

    def looks_like_data(self, line: str) -> bool:
        """Whether a line is a full row with a key and another cell. A blank after a separator means prose."""
        cells = [cell.strip() for cell in next(csv.reader([line], delimiter=self.separator))]
        if len(cells) < self._width or not cells[self._key]:
            return False
        is_prose = not self.is_padded and f"{self.separator} " in line
        return not is_prose and sum(map(bool, cells)) > 1

    def unescaped(self, cells: list[str]) -> list[str]:
        """The cells of a row in the backslash dialect. NULL becomes an empty cell. Raises ValueError."""
        if 0 < len(cells) < self._width and cells[-1].endswith("\\"):
            raise ValueError(r"the row seems to continue in the next line: write a line break in a cell as \n")
        return ["" if cell == NULL else unescape(cell) for cell in cells]

    def record(self, number: int, cells: list[str]) -> Record | None:
        """The record in a row, or None if it is blank, a comment or a repeated header. Raises ValueError."""
        if not any(map(str.strip, cells)):
            return None
        is_short = len(cells) < self._width
        if is_short:
            if self._is_comment(cells):
                self._comments.add(number)
                return None
            self._check_short_row(cells)
            self._short_rows.add(number)
            cells = cells + [""] * (self._width - len(cells))
        elif len(cells) > self._width:
            self._check_surplus_cells(cells)
        if self._is_repeated_header(cells):
            return None
        self._check_for_real_header(number, cells)
        if cells[0].startswith("# "):
            self._rows_like_comments.add(number)
        # A short row near the top confirms nothing, because it could be another line of a title.
        if not is_short or number > self.line + MAX_TITLE_LINES:
            self._may_be_title = False
        return Record(number, cells[self._key].encode(), self._as_json(cells).encode(), None)

    def _check_for_real_header(self, number: int, cells: list[str]) -> None:
        """Warn of a row that may be the header, if a title such as `Sorted by,ID` was taken for that.

        Raises ValueError instead if it is the first row, and nothing suggests that it is data.
        """
        is_near_top = self._may_be_title or number <= self.line + MAX_TITLE_LINES
        if not is_near_top or self._key_name not in column_names(cells):
            return
        if self._may_be_title and not self._may_be_data(number, cells):
            raise ValueError(self._title_advice)
        self._rows_like_headers.add(number)

    def _may_be_data(self, number: int, cells: list[str]) -> bool:
        """Whether a first row that names the key's column may be data, as `7,Ada,ID` below `id,name,state`.

        Released versions have loaded each of these cases, so none may be dropped.
        """
        key = column_name(cells[self._key])
        label = "".join(self.names[: self._key])  # In a title, this is a text such as "Sorted by:".
        if IDENTIFIER.fullmatch(key) and not label.endswith(":"):
            return True
        if label or key == self._key_name:
            return False
        is_directly_below = number == self.line + 1
        has_digit_in_first_column = self._key == 0 and any(map(str.isdigit, key))
        return is_directly_below or has_digit_in_first_column

    def _as_json(self, cells: list[str]) -> str:
        """A row as a JSON object. Raises ValueError."""
        members = self._members
        if self._unnamed:
            self._check_unnamed(cells)
            members = [(at, start) for at, start in members if at in self._titles or cells[at].strip()]
        return "{" + ",".join([start + quote(cells[at]) for at, start in members]) + "}"

    def _check_unnamed(self, cells: list[str]) -> None:
        """Note the first cell that is stored under its position. Raises ValueError if such a name is taken."""
        for at in self._unnamed:
            if not cells[at].strip():
                continue  # Spreadsheets have empty columns as margins.
            name = positional_name(at)
            if name in self._titles.values():
                raise ValueError(
                    f"cell {at + 1} is under a column without a name, and {name!r} is taken: name it"
                )
            self._first_positional_name = self._first_positional_name or name

    def _is_comment(self, cells: list[str]) -> bool:
        """Whether a short row begins with `#`, and has nothing that could be its key."""
        if self._lacks_line_break:
            return False  # The rest of the row may have been cut off.
        if len(cells) <= self._key:
            return cells[0].startswith("#")
        return len(cells) == 1 and bool(COMMENT_TEXT.match(cells[0]))

    def _check_short_row(self, cells: list[str]) -> None:
        """Raise ValueError unless the row seems to lack only empty cells."""
        shape = f"it has {plural(len(cells), 'cell')}, but the header has {self._width}"
        if self._lacks_line_break:
            raise ValueError(
                f"{shape}, and the file may be truncated: if it is complete, end it with a line break"
            )
        if len(cells) <= self._key:
            raise ValueError(f"{shape}, so it lacks its key: add that, or delete the line if it is no row")
        reads_as_prose = all(cell.startswith(" ") for cell in cells[1:])  # A space follows each separator.
        is_text = reads_as_prose and not LONE_KEY.fullmatch(cells[0].strip())
        if is_text or COMMENT_TEXT.match(cells[0]):
            raise ValueError(
                f"{shape}: add a {self.separator!r} for each empty cell, or delete the line if it is no row"
            )

    def _check_surplus_cells(self, cells: list[str]) -> None:
        """Raise ValueError if there is data after the last named column, as an unquoted separator causes."""
        for at in range(self._width, len(cells)):
            if cells[at].strip():
                if self._may_be_title and self._key_name in column_names(cells):
                    raise ValueError(self._title_advice)  # A title is often narrower than its table.
                raise ValueError(
                    f"cell {at + 1} is under a column without a name: "
                    f"name or delete the column, or quote cells that have a {self.separator!r}. "
                    f"If each row begins with a label, as in R, begin the header with a {self.separator!r}"
                )

    def _is_repeated_header(self, cells: list[str]) -> bool:
        """Whether the row repeats the header. Raises ValueError if it seems to be a different header."""
        key_name = self._key_name
        if len(self._titles) == 1:
            # What was taken for the header may be a title, above a table with another separator.
            if key_name in column_names(re.split(f"[{SEPARATORS}]", cells[self._key])):
                raise ValueError(SECOND_HEADER)
            return False
        key_as_name = column_name(cells[self._key])
        if key_as_name not in self._known_names:  # Most rows end here.
            return False
        names = column_names(cells)
        if names[: self._width] == self.names[: self._width]:
            return True
        if key_name in names and len(self._known_names.intersection(names)) > 1:
            raise ValueError(SECOND_HEADER)
        return False
