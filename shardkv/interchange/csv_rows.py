"""Reads an ordinary CSV table, and turns each whole row into a JSON object.

    id,name     becomes the key 007
    007,Ada     with the value {"id":"007","name":"Ada"}

Every cell stays text, and no column has a special meaning. `csv_records.py` reads the dialects.
"""

from __future__ import annotations

import csv
import json
import re
from collections import Counter
from collections.abc import Iterator
from itertools import chain, islice

from shardkv.interchange.csv_records import (
    MAX_TITLE_LINES,
    NULL,
    ROW_ABOVE_HEADER,
    SECOND_HEADER,
    SEPARATORS,
    UNQUOTED_SEPARATORS,
    Lines,
    column_names,
    read_below_header,
    unescape,
)
from shardkv.interchange.records import BadRecord, Record, Report
from shardkv.wire.util.text import plural
from shardkv.wire.util.text_files import MAX_BYTES

# Titles with line breaks may extend a header by this many lines.
MAX_HEADER_LINES = 200
TITLE_NAMES_KEY = (
    "this row and an earlier one both name the key's column: if that one is a title, delete it. "
    "If this row is data, move it down"
)
# This gives the same bytes as the client's codec JSON, because the servers compare values by their bytes.
_encode = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), sort_keys=True).encode


def read_csv_rows(
    lines: Lines, key: str, report: Report, separators: str, dialect: str | None
) -> Iterator[Record]:
    """Read a table whose column `key` has the keys. `lines` begins with one that is not blank.

    Raises BadRecord.
    """
    csv.field_size_limit(MAX_BYTES)
    head = list(islice(lines, MAX_TITLE_LINES + MAX_HEADER_LINES))
    table = _find_header(head, key, separators)
    report.note_stored_ttl(table.names)
    rest_of_head = [(number, line) for number, line in head if number > table.line]
    yield from read_below_header(chain(rest_of_head, lines), table, report, dialect)


def _find_header(head: list[tuple[int, str]], key: str, separators: str) -> _RowTable:
    """The header is the first row with a cell that names the key's column. Raises BadRecord."""
    texts = [line for _, line in head]
    for at, (number, _) in enumerate(head[:MAX_TITLE_LINES]):
        for separator in separators:
            cells = next(csv.reader(texts[at:], delimiter=separator, skipinitialspace=True))
            if key in column_names(cells):
                table = _RowTable(number, texts[at:], separator, key)
                if at > 0 and table.looks_like_data(texts[at - 1]):
                    raise BadRecord(number - 1, ROW_ABOVE_HEADER)
                return table
    first_number, first_line = head[0]
    raise BadRecord(
        first_number,
        f"no header with the column {key!r} is in the first {MAX_TITLE_LINES} lines, which begin with "
        f"{first_line.strip()[:80]!r}: check --row-key and the separator",
    )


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
        self._key = self.names.index(key)
        self._titles = {at: title for at, title in enumerate(titles) if title}  # By their positions in a row.
        # The number of columns up to the last named one. A spreadsheet may add empty ones after it.
        self._width = 1 + max(self._titles)
        self._unnamed = [at for at in range(self._width) if at not in self._titles]
        self._is_first_row = True
        self._known_names = {self.names[at] for at in self._titles}

    def looks_like_data(self, line: str) -> bool:
        """Whether a line is a full row with a key and another cell. A blank after a separator means prose."""
        cells = [cell.strip() for cell in next(csv.reader([line], delimiter=self.separator))]
        if len(cells) < self._width or not cells[self._key]:
            return False
        is_prose = not self.is_padded and f"{self.separator} " in line
        return not is_prose and sum(map(bool, cells)) > 1

    def unescaped(self, cells: list[str]) -> list[str]:
        """The cells of a row in the backslash dialect. NULL becomes an empty cell."""
        return ["" if cell == NULL else unescape(cell) for cell in cells]

    def record(self, number: int, cells: list[str]) -> Record | None:
        """The record in a row, or None if the row is blank or a repeated header. Raises ValueError."""
        if not any(map(str.strip, cells)):
            return None
        self._check_shape(cells)
        if self._is_repeated_header(cells):
            return None
        if self._is_first_row and self.names[self._key] in column_names(cells):
            raise ValueError(TITLE_NAMES_KEY)
        self._is_first_row = False
        row = {title: cells[at] for at, title in self._titles.items()}
        return Record(number, cells[self._key].encode(), _encode(row).encode(), None)

    def _check_shape(self, cells: list[str]) -> None:
        """Raise ValueError unless the row has a cell for each named column, and no data in any other."""
        if len(cells) < self._width:
            raise ValueError(
                f"it has {plural(len(cells), 'cell')}, but the header has {self._width}: "
                f"add a {self.separator!r} for each empty cell, or delete the line if it is no row"
            )
        for at in (*self._unnamed, *range(self._width, len(cells))):
            if cells[at].strip():
                raise ValueError(
                    f"cell {at + 1} is under a column without a name: "
                    f"name or delete the column, or quote cells that have a {self.separator!r}"
                )

    def _is_repeated_header(self, cells: list[str]) -> bool:
        """Whether the row repeats the header. Raises ValueError if it seems to be a different header."""
        key_name = self.names[self._key]
        if len(self._titles) == 1:
            # What was taken for the header may be a title, above a table with another separator.
            if key_name in column_names(re.split(f"[{SEPARATORS}]", cells[self._key])):
                raise ValueError(SECOND_HEADER)
            return False
        (key_as_name,) = column_names([cells[self._key]])
        if key_as_name not in self._known_names:  # Most rows end here.
            return False
        names = column_names(cells)
        if names[: self._width] == self.names[: self._width]:
            return True
        if key_name in names and len(self._known_names.intersection(names)) > 1:
            raise ValueError(SECOND_HEADER)
        return False
