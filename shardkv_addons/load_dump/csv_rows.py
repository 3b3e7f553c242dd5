"""Reads an ordinary CSV table, and turns each whole row into a JSON object.

    id,name     becomes the key 007
    007,Ada     with the value {"id":"007","name":"Ada"}

Every cell stays text, and no column has a special meaning. `csv_table.py` splits the rows.

A row may lack its last empty cells. Such a row is rejected if it could as well be a footnote, or the end of a
truncated file. A column without a name, such as the index of pandas, is named after its position.
"""

import re
from collections import Counter

from shardkv.wire.util.text import plural
from shardkv_addons.load_dump.csv_header import COMMENT_TEXT, Header, positional_name
from shardkv_addons.load_dump.csv_table import NULL, Table, unescape
from shardkv_addons.load_dump.exact_json import quote
from shardkv_addons.load_dump.records import BadRecord, Columns, Occurrences, Record, Report

# A short line that reads as prose must begin with such a cell. Otherwise it may be a footnote, or a row with
# other separators.
LONE_KEY = re.compile(r"\w([\w.:/@+-]*\w)?")


class RowTable(Table):
    """A table whose value is the whole row, as a JSON object."""

    def __init__(self, header: Header, columns: Columns, is_header_certain: bool) -> None:
        """Raises BadRecord."""
        super().__init__(header, columns, is_header_certain)
        titles = [cell.removeprefix("\ufeff").strip() for cell in header.cells]
        repeated = [title for title, count in Counter(titles).items() if title and count > 1]
        if self._names.count(columns.key) > 1:
            repeated.append(columns.key)
        if repeated:
            raise BadRecord(header.first_line, f"two columns have the name {repeated[0][:40]!r}: rename one")
        if columns.key not in self._names:
            titles[self._key] = columns.key
        self._titles = {at: title for at, title in enumerate(titles) if title}  # By their positions in a row.
        self._unnamed = [at for at in range(self._width) if at not in self._titles]
        # The client's codec JSON sorts the names too, and the servers compare values by their bytes.
        by_name = sorted((titles[at] or positional_name(at), at) for at in range(self._width))
        self._members = [(at, f"{quote(name)}:") for name, at in by_name]  # Each has the text before its value.
        self._short_rows = Occurrences()
        self._comments = Occurrences()
        self._first_positional_name = ""

    def add_warnings(self, report: Report) -> None:
        super().add_warnings(report)
        report.note_stored_ttl(self._names)
        self._short_rows.warn(report, "the row has too few cells, so its last columns were left empty")
        self._comments.warn(report, "the line was skipped as a comment")
        if name := self._first_positional_name:
            report.note(f"cells in a column without a name were stored under its position, as in {name!r}")

    def unescaped(self, cells: list[str]) -> list[str]:
        """The cells of a row in the backslash dialect. NULL becomes an empty cell. Raises ValueError."""
        if 0 < len(cells) < self._width and cells[-1].endswith("\\"):
            raise ValueError(r"the row seems to continue in the next line: write a line break in a cell as \n")
        return ["" if cell == NULL else unescape(cell) for cell in cells]

    def _record(self, number: int, cells: list[str]) -> Record | None:
        if len(cells) < self._width:
            if self._is_comment(cells):
                self._comments.add(number)
                return None
            self._check_short_row(cells)
            self._short_rows.add(number)
            cells = cells + [""] * (self._width - len(cells))
        return Record(number, cells[self._key].encode(), self._as_json(cells).encode(), None)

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
        if self.lacks_line_break:
            return False  # The rest of the row may have been cut off.
        if len(cells) <= self._key:
            return cells[0].startswith("#")
        return len(cells) == 1 and bool(COMMENT_TEXT.match(cells[0]))

    def _check_short_row(self, cells: list[str]) -> None:
        """Raise ValueError unless the row seems to lack only empty cells."""
        shape = f"it has {plural(len(cells), 'cell')}, but the header has {self._width}"
        if self.lacks_line_break:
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

    def _explain_surplus_cell(self, at: int, cells: list[str]) -> str:
        return (
            f"cell {at + 1} is under a column without a name: "
            f"name or delete the column, or quote cells that have a {self.separator!r}. "
            f"If each row begins with a label, as in R, begin the header with a {self.separator!r}"
        )
