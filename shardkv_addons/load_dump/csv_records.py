"""Records as CSV, with one column for the keys and one for the values. `csv_table.py` splits the rows.

    key,value,ttl,encoding
    user/1,Ada,60,
    Y2VsbC8x,PTErMQ==,,base64
    cell/2,'=1+1,,escaped

`ttl` is in seconds, and empty if the key does not expire. `encoding` applies to both key and value:

    base64          both are in base64
    escaped         a leading apostrophe is not part of the data: it keeps a spreadsheet from running a formula
    escaped-base64  both of these, because base64 can begin with a plus sign
"""

import re
from collections.abc import Iterator
from itertools import chain, islice

from shardkv_addons.load_dump.csv_header import (
    CHOOSE_COLUMNS_HINT,
    DUMP_NAMES,
    MAX_TITLE_LINES,
    Header,
    Lines,
    column_names,
    split_line,
)
from shardkv_addons.load_dump.csv_table import NULL, Table, read_table, unescape
from shardkv_addons.load_dump.records import (
    ROW_KEY_HINT,
    BadRecord,
    Columns,
    Record,
    Report,
    expiry_advice,
    from_base64,
    parse_ttl,
    to_base64,
    warn_of_spaces,
)

ENCODINGS = ("text", "base64", "escaped", "escaped-base64")
ENCODING_HINT = f"if so, give the file all columns of a dump, {','.join(DUMP_NAMES)}. If not, rename `encoding`"
# Spreadsheets evaluate a cell that begins with one of these signs, some also in their full-width forms or after
# white space. They drop a leading apostrophe.
NEEDS_ESCAPE = re.compile(r"\s*[-=+@－＝＋＠]|['\t]")
NEGATIVE_NUMBER = re.compile(r"-(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?")
QUOTED_TEXT = re.compile(r'"[^"]*"?')  # The last quotation mark may lie beyond the lines that are examined.
# This matches a comment, Excel's `sep=;`, or a line of a .env file. Each may have a separator by chance.
NO_ROW = re.compile(r"#+\s|sep=.$|(export )?[A-Z_][A-Z0-9_]*=[^=]")


def read_headerless_csv(lines: Lines, report: Report, separators: str, dialect: str | None) -> Iterator[Record]:
    """Read rows that each have a key and a value. `lines` begins with one of them. Raises BadRecord."""
    head = list(islice(lines, MAX_TITLE_LINES))
    number, line = head[0]
    if NO_ROW.match(line):
        raise BadRecord(number, "this looks like a comment or a setting: delete it, or quote its key")
    separator = _find_separator(head, separators)
    if dialect is None and f"{separator} " in QUOTED_TEXT.sub("", line):
        advice = f"give --dialect quoted to keep such spaces, or add the header `key{separator} value` instead"
        raise BadRecord(number, f"a space follows the {separator!r}: {advice} of --no-header to drop them")
    if not any(split_line(line, separator)[1:]):  # A spreadsheet saves a title like this.
        report.note(f"warning: line {number} may be a title, and was loaded as a key with an empty value")
    header = Header(number - 1, number - 1, f"key{separator}value", separator, ["key", "value"])
    table = _HeaderlessTable(header, Columns(), is_header_certain=True)
    yield from warn_of_spaces(read_table(chain(head, lines), table, report, dialect), report)


def _find_separator(head: list[tuple[int, str]], separators: str) -> str:
    """The separator that most of these rows have outside of quotation marks. Raises BadRecord for a tie."""
    rows = QUOTED_TEXT.sub("", "".join(line for _, line in head)).split("\n")
    counts = {separator: sum(separator in row for row in rows) for separator in separators}
    best, *ties = (separator for separator in separators if counts[separator] == max(counts.values()))
    if ties and counts[best]:
        advice = "add a header such as `key;value` instead of --no-header, or give --format tsv for tabs"
        raise BadRecord(head[0][0], f"the separator may be {best!r} or {ties[0]!r}: {advice}")
    return best


class PairTable(Table):
    """A table with one column for the keys and one for the values."""

    def __init__(self, header: Header, columns: Columns, is_header_certain: bool) -> None:
        """Raises BadRecord."""
        super().__init__(header, columns, is_header_certain)
        ttl = columns.ttl_name(self.is_dump)
        used = {columns.key, columns.value, *filter(None, [ttl])}
        # In a table that was not made for `load`, a column `encoding` may mean anything.
        may_be_ours = (
            "encoding" in self._names and "encoding" not in used and columns.wanted <= {"key", "value"}
        )
        self._is_encoding_certain = not columns.are_chosen or set(DUMP_NAMES).issubset(self._names)
        if may_be_ours and self._is_encoding_certain:
            used.add("encoding")
        self._check_names(used)
        # These are the positions of the columns in a row.
        self._value = header.position_of(columns.value)
        self._ttl = self._names.index(ttl) if ttl in self._names else None
        self._encoding = self._names.index("encoding") if may_be_ours else None
        self._ignored: list[str] = []  # The names of the columns that the user has not chosen.
        # The columns without a name must be empty, unless the user has chosen others.
        self._unnamed: list[int] = []
        for at, label in enumerate(header.labels):
            if columns.are_chosen and label not in used:
                self._ignored.append(label)
            elif not columns.are_chosen and not self._names[at]:
                self._unnamed.append(at)

    def _check_names(self, used: set[str]) -> None:
        """Raise BadRecord if the header has an unknown column, lacks a chosen one, or has a used name twice."""
        line = self._header.first_line
        unknown = [name for name in self._names if name and name not in DUMP_NAMES]
        if unknown and not self._columns.are_chosen:
            advice = f"{CHOOSE_COLUMNS_HINT}{expiry_advice(unknown)}. {ROW_KEY_HINT}"
            raise BadRecord(line, f"the column {unknown[0]!r} is not one of {', '.join(DUMP_NAMES)}: {advice}")
        if self._columns.ttl is not None and self._columns.ttl not in self._names:
            raise BadRecord(line, f"the header has no column {self._columns.ttl!r}: check --ttl-column")
        for name in sorted(used):
            if self._names.count(name) > 1:
                raise BadRecord(line, f"two columns have the name {name!r}: rename one")

    def add_warnings(self, report: Report) -> None:
        super().add_warnings(report)
        report.ignore(self._ignored)

    def unescaped(self, cells: list[str]) -> list[str]:
        """The cells of a row in the backslash dialect. Raises ValueError."""
        for at, name in ((self._key, self._columns.key), (self._value, self._columns.value)):
            if _optional(cells, at) == NULL:
                raise ValueError(f"its {name} is NULL: leave the row out")
        unescaped = []
        for at, cell in enumerate(cells):
            is_null = cell == NULL or (at == self._ttl and cell == "NULL")
            unescaped.append("" if is_null else unescape(cell))
        return unescaped

    def _record(self, number: int, cells: list[str]) -> Record:
        for at in self._unnamed:
            if _optional(cells, at).strip():
                advice = f"delete the column, or {CHOOSE_COLUMNS_HINT}"
                raise ValueError(f"cell {at + 1} is under a column without a name: {advice}")
        if self._key >= len(cells) or self._value >= len(cells):
            missing = self._columns.key if self._key >= len(cells) else self._columns.value
            raise ValueError(
                f"it has no {missing}: add a {self.separator!r} for each empty cell, or delete the line"
            )
        encoding = _optional(cells, self._encoding).strip().lower()
        if not self._is_encoding_certain:
            if encoding in ENCODINGS and encoding != "text":
                raise ValueError(
                    f"it is unclear whether {encoding!r} applies to the key and the value: {ENCODING_HINT}"
                )
            encoding = ""
        key, value = _decode(cells[self._key], cells[self._value], encoding)
        return Record(number, key, value, parse_ttl(_optional(cells, self._ttl)))

    def _explain_surplus_cell(self, at: int, cells: list[str]) -> str:
        advice = f"quote values that have a {self.separator!r}"
        if any(map(str.strip, cells[len(self._names) :])):
            return f"it has {len(cells)} cells, but the header has {len(self._names)}: {advice}"
        return f"cell {at + 1} is under a column without a name: {advice}"


class _HeaderlessTable(PairTable):
    """The columns of a file without a header. A third cell may be a TTL as well as the rest of a value."""

    def _explain_surplus_cell(self, at: int, cells: list[str]) -> str:
        advice = f"quote values that have a {self.separator!r}, or add a header that names all columns"
        return f"it has {len(cells)} cells, but --no-header reads a key and a value: {advice}"

    def _is_repeated_header(self, cells: list[str]) -> bool:
        if sorted(column_names(cells[: self._width])) == self._names:
            raise ValueError("this row looks like a header: leave out --no-header, or delete the row")
        return False


def _decode(key: str, value: str, encoding: str) -> tuple[bytes, bytes]:
    """The bytes that the cells of a key and a value stand for. Raises ValueError."""
    if encoding in ("", "text"):
        return key.encode(), value.encode()
    if encoding not in ENCODINGS:
        raise ValueError(
            f"the encoding {encoding[:40]!r} is not one of {', '.join(ENCODINGS)}: "
            "if the column means something else, rename it"
        )
    if encoding.startswith("escaped"):
        key = key.removeprefix("'")
        value = value.removeprefix("'")
    decode = from_base64 if encoding.endswith("base64") else str.encode
    return decode(key), decode(value)


def _optional(cells: list[str], at: int | None) -> str:
    return cells[at] if at is not None and at < len(cells) else ""


def csv_header(separator: str = ",") -> str:
    return separator.join(DUMP_NAMES) + "\n"


def _is_formula(cell: str) -> bool:
    return NEEDS_ESCAPE.match(cell) is not None and not NEGATIVE_NUMBER.fullmatch(cell)


def _escaped(cell: str) -> str:
    return f"'{cell}" if _is_formula(cell) else cell


def _quoted(cell: str, separator: str) -> str:
    """A cell without carriage returns, as `csv.writer` writes it. That takes several times as long."""
    if separator in cell or '"' in cell or "\n" in cell:
        return '"' + cell.replace('"', '""') + '"'
    return cell


def as_csv(key: bytes, value: bytes, ttl: float | None, separator: str = ",", apostrophe: bool = False) -> str:
    """One row of a dump. A row with a formula is in base64, unless `apostrophe` asks for that prefix instead.

    Base64 can itself begin with a plus sign, but has no character with which a formula could call a function.
    Only `apostrophe` escapes it, because the readers of version 0.3 know no other form.
    """
    try:
        key_cell, value_cell = key.decode(), value.decode()
    except UnicodeDecodeError:
        key_cell = value_cell = ""  # This counts as blank below, so the row is written in base64.
    encoding = ""
    text = key_cell + value_cell
    is_fragile = "\r" in text or "\0" in text or not text.strip()  # Readers change these, or see a blank line.
    if is_fragile or (not apostrophe and (_is_formula(key_cell) or _is_formula(value_cell))):
        key_cell, value_cell = to_base64(key), to_base64(value)
        encoding = "base64"
    if apostrophe and (_is_formula(key_cell) or _is_formula(value_cell)):
        key_cell, value_cell = _escaped(key_cell), _escaped(value_cell)
        encoding = "escaped-base64" if encoding else "escaped"
    ttl_cell = "" if ttl is None else str(ttl)
    cells = _quoted(key_cell, separator), _quoted(value_cell, separator), ttl_cell, encoding
    return separator.join(cells) + "\n"
