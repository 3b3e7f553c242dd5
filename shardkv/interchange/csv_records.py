"""Records as CSV, in the dialects that spreadsheets save.

    key,value,ttl,encoding
    user/1,Ada,60,
    Y2VsbC8x,PTErMQ==,,base64
    cell/2,'=1+1,,escaped

`ttl` is in seconds, and empty if the key does not expire. `encoding` applies to both key and value:

    base64          both are in base64
    escaped         a leading apostrophe is not part of the data: it keeps a spreadsheet from running a formula
    escaped-base64  both of these, because base64 can begin with a plus sign

A file may have other separators, a comment and a title above its header, capitals in the header, and blank
lines. A row that could mean two things is an error.

Spreadsheets quote cells, but databases write text with tabs or bars between the cells and no quoting. A
file rarely shows which it is. Unless the user names the dialect, it is read as quoted, with a warning about the
first cell that the other dialects would read differently. It is rejected if a quoted cell seems to hold rows.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator
from itertools import chain, islice
from typing import Protocol

from shardkv.interchange.csv_header import (
    MAX_TITLE_LINES,
    Lines,
    column_name,
    column_names,
    positional_name,
    skip_comment,
    split_line,
)
from shardkv.interchange.records import (
    ROW_KEY_HINT,
    BadRecord,
    Columns,
    Occurrences,
    Record,
    Report,
    expiry_advice,
    from_base64,
    parse_ttl,
    to_base64,
    warn_of_spaces,
)
from shardkv.wire.util.text_files import MAX_BYTES

COLUMNS = ("key", "value", "ttl", "encoding")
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
LIKELY_ESCAPE = re.compile(r"\\[\\0nrtN]")
ENCODINGS = ("text", "base64", "escaped", "escaped-base64")
# Spreadsheets evaluate a cell that begins with one of these signs, some also in their full-width forms or after
# white space. They drop a leading apostrophe.
NEEDS_ESCAPE = re.compile(r"\s*[-=+@－＝＋＠]|['\t]")
NEGATIVE_NUMBER = re.compile(r"-(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?")
CHOOSE_COLUMNS_HINT = "choose the columns with --key-column and --value-column"
ROW_ABOVE_HEADER = "this row is above the header: move it down, or add a blank line if it is a title"
SECOND_HEADER = (
    "this row looks like a second header: delete it or split the file. If it is data, use JSON Lines"
)
SPACE_BEFORE_QUOTE = (
    "a space precedes a cell's quotation marks, so it and the marks were kept as part of the cell. "
    "If they are not, delete the space and load the file again"
)
SPACED_QUOTE = re.compile(r'[ \t]+"')
QUOTED_TEXT = re.compile(r'"[^"]*"?')  # The last quotation mark may lie beyond the lines that are examined.
# This matches a comment, Excel's `sep=;`, or a line of a .env file. Each may have a separator by chance.
NO_ROW = re.compile(r"#+\s|sep=.$|(export )?[A-Z_][A-Z0-9_]*=[^=]")


class Table(Protocol):
    """A header, which turns the rows below it into records."""

    line: int  # The last line of the header.
    separator: str
    is_padded: bool  # Whether spaces follow each separator, and belong to no cell.
    may_be_unquoted: bool  # Whether the header leaves the dialect open.

    def unescaped(self, cells: list[str]) -> list[str]:
        """The cells of a row in the backslash dialect. Raises ValueError."""
        ...

    def record(self, number: int, cells: list[str]) -> Record | None:
        """The record in a row, or None if the row is blank or a repeated header. Raises ValueError."""
        ...


def read_csv(
    lines: Lines, columns: Columns, report: Report, separators: str = SEPARATORS, dialect: str | None = None
) -> Iterator[Record]:
    """Read the records of a CSV file. `lines` begins with a line that is not blank. Raises BadRecord."""
    csv.field_size_limit(MAX_BYTES)
    lines = skip_comment(lines, {columns.key, columns.value}, separators)
    table = _find_header(lines, columns, separators)
    report.ignore(table.ignored)
    records = read_below_header(lines, table, report, dialect)
    # The keys of a dump come from a cluster, so their spaces are no typing errors.
    yield from records if table.is_dump else warn_of_spaces(records, report)


def read_headerless_csv(lines: Lines, report: Report, separators: str, dialect: str | None) -> Iterator[Record]:
    """Read rows that each have a key and a value. `lines` begins with one of them. Raises BadRecord."""
    csv.field_size_limit(MAX_BYTES)
    head = list(islice(lines, MAX_TITLE_LINES))
    number, line = head[0]
    if NO_ROW.match(line):
        raise BadRecord(number, "this looks like a comment or a setting: delete it, or quote its key")
    separator = _find_separator(head, separators)
    if f"{separator} " in QUOTED_TEXT.sub("", line):
        report.note(f"warning: line {number} has a space after its {separator!r}, and such spaces were kept")
    if not any(split_line(line, separator)[1:]):  # A spreadsheet saves a title like this.
        report.note(f"warning: line {number} may be a title, and was loaded as a key with an empty value")
    table = _HeaderlessTable(number - 1, "", ["key", "value"], separator, Columns())
    yield from warn_of_spaces(read_below_header(chain(head, lines), table, report, dialect), report)


def _find_separator(head: list[tuple[int, str]], separators: str) -> str:
    """The separator that most of these rows have outside of quotation marks. Raises BadRecord for a tie."""
    rows = QUOTED_TEXT.sub("", "".join(line for _, line in head)).split("\n")
    counts = {separator: sum(separator in row for row in rows) for separator in separators}
    best, *ties = (separator for separator in separators if counts[separator] == max(counts.values()))
    if ties and counts[best]:
        advice = "add a header such as `key;value` instead of --no-header, or give --format tsv for tabs"
        raise BadRecord(head[0][0], f"the separator may be {best!r} or {ties[0]!r}: {advice}")
    return best


def read_below_header(lines: Lines, table: Table, report: Report, dialect: str | None) -> Iterator[Record]:
    """Split the lines into rows, and yield their records. Raises BadRecord."""
    is_ambiguous = dialect is None and table.may_be_unquoted
    texts = _warn_of_ambiguity(lines, table.separator, report) if is_ambiguous else (line for _, line in lines)
    is_quoted = dialect in (None, "quoted")
    row_lines: list[str] = []  # The lines of the current row, as they are written.
    spaced_quotes = Occurrences()
    rows = csv.reader(
        _copy_into(row_lines, texts),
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
            advice = DIALECT_HINT if is_ambiguous else QUOTING_HINT
            reason = f"a quotation mark is wrong, or has no counterpart ({error})"
            raise BadRecord(first_line, f"{reason}: {advice}") from None
        if cells is None:
            spaced_quotes.warn(report, SPACE_BEFORE_QUOTE)
            return
        last_line = table.line + rows.line_num
        try:
            # A cell with both a line break and a separator probably has swallowed rows of an unquoted file.
            if is_ambiguous and last_line > first_line and any(table.separator in cell for cell in cells):
                raise ValueError(f"a quotation mark joins all rows up to line {last_line}: {DIALECT_HINT}")
            if dialect == "backslash":
                cells = table.unescaped(cells)
            record = table.record(last_line, cells)
        except ValueError as error:
            raise BadRecord(first_line, str(error)) from None
        if record is not None:
            if is_quoted and _has_spaced_quote("".join(row_lines), cells, table.separator):
                spaced_quotes.add(first_line)
            yield record


def _copy_into(copies: list[str], texts: Iterator[str]) -> Iterator[str]:
    for text in texts:
        copies.append(text)
        yield text


def _has_spaced_quote(row: str, cells: list[str], separator: str) -> bool:
    """Whether a space has kept a cell's quotation marks from quoting it, as in `"a", "b"`."""
    if ' "' not in row and '\t"' not in row:  # Most rows end here.
        return False
    # A properly quoted cell may begin in the same way, but the row then has its marks doubled.
    return any(SPACED_QUOTE.match(cell) and separator + cell in separator + row for cell in cells)


def _warn_of_ambiguity(lines: Lines, separator: str, report: Report) -> Iterator[str]:
    """Yield the lines, and report the first one whose meaning depends on the dialect."""
    for number, line in lines:
        has_quotes = line.startswith('"') or f'{separator}"' in line
        if has_quotes or LIKELY_ESCAPE.search(line):
            choice = "quotation marks around a cell were removed" if has_quotes else "backslashes were kept"
            report.note(f"warning: line {number} is ambiguous, and {choice}: {DIALECT_HINT}")
            yield line
            break
        yield line
    yield from (line for _, line in lines)


def _find_header(lines: Lines, columns: Columns, separators: str) -> _Table:
    """Consume the lines up to and including the header."""
    first, previous = 0, ""
    for number, line in islice(lines, MAX_TITLE_LINES):
        first = first or number
        for separator in separators:
            names = column_names(split_line(line, separator))
            if columns.key in names and columns.value in names:
                table = _Table(number, line, names, separator, columns)
                if table.looks_like_data(previous):
                    raise BadRecord(number - 1, ROW_ABOVE_HEADER)
                return table
        previous = line
    hint = f". If they have other names, {CHOOSE_COLUMNS_HINT}. If there is no such line, give --no-header"
    if columns.are_chosen:
        hint = ". Check --key-column and --value-column against the header"
    example = f"{columns.key},{columns.value}"
    reason = f"expected JSON objects, or a line with the names of the columns, like {example}"
    raise BadRecord(first, f"{reason}{hint}. {ROW_KEY_HINT}")


class _Table:
    """A header with one column for the keys and one for the values."""

    def __init__(self, line: int, header: str, names: list[str], separator: str, columns: Columns) -> None:
        """Raises BadRecord."""
        self.line, self.separator = line, separator
        # In a padded file, spaces follow each separator, and belong to no cell.
        self.is_padded = separator != "\t" and f"{separator} " in header
        self.is_dump = tuple(names) == COLUMNS
        # A quoted header shows the dialect, and so does the header of our own dumps.
        self.may_be_unquoted = separator in UNQUOTED_SEPARATORS and '"' not in header and not self.is_dump
        self._names, self._columns = names, columns
        used = (columns.key, columns.value, "ttl", "encoding")
        self._check_names(used)
        # These are the positions of the columns in a row.
        self._key = names.index(columns.key)
        self._value = names.index(columns.value)
        self._ttl = self._optional_column("ttl")
        self._encoding = self._optional_column("encoding")
        # The number of columns up to the last named one. A spreadsheet may add empty ones after it.
        self._width = 1 + max(at for at, name in enumerate(names) if name)
        self.ignored: list[str] = []  # The names of the columns that the user has not chosen.
        # The columns without a name must be empty, unless the user has chosen others. Cells after the last
        # named column are always checked: an unquoted separator pushes data there.
        self._unnamed: list[int] = []
        for at, name in enumerate(names[: self._width]):
            if columns.are_chosen and name not in used:
                self.ignored.append(name or positional_name(at))
            elif not columns.are_chosen and not name:
                self._unnamed.append(at)

    def _check_names(self, used: tuple[str, ...]) -> None:
        """Raise BadRecord if the header has an unknown column, or has one of the `used` names twice."""
        unknown = [name for name in self._names if name and name not in COLUMNS]
        if unknown and not self._columns.are_chosen:
            advice = f"{CHOOSE_COLUMNS_HINT}{expiry_advice(unknown)}. {ROW_KEY_HINT}"
            raise BadRecord(
                self.line, f"the column {unknown[0]!r} is not one of {', '.join(COLUMNS)}: {advice}"
            )
        for name in used:
            if self._names.count(name) > 1:
                raise BadRecord(self.line, f"two columns have the name {name!r}: rename one")

    def _optional_column(self, name: str) -> int | None:
        """The position of `ttl` or `encoding`, or None if it is absent, or holds the key or the value."""
        if name not in self._names or name in (self._columns.key, self._columns.value):
            return None
        return self._names.index(name)

    def looks_like_data(self, line: str) -> bool:
        """Whether a line has a key and a value. A separator that is followed by a blank is taken for prose."""
        cells = split_line(line, self.separator)
        return (
            max(self._key, self._value) < len(cells)
            and bool(cells[self._key].strip() and cells[self._value].strip())
            and (self.is_padded or f"{self.separator} " not in line)
        )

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

    def record(self, number: int, cells: list[str]) -> Record | None:
        """The record in a row, or None if the row is blank or a repeated header. Raises ValueError."""
        if not any(map(str.strip, cells)):
            return None
        if self._unnamed or len(cells) > self._width:
            self._check_unnamed(cells)
        if self._key >= len(cells) or self._value >= len(cells):
            missing = self._columns.key if self._key >= len(cells) else self._columns.value
            raise ValueError(
                f"it has no {missing}: add a {self.separator!r} for each empty cell, or delete the line"
            )
        if self._is_repeated_header(cells):
            return None
        key, value = _decode(cells[self._key], cells[self._value], _optional(cells, self._encoding))
        return Record(number, key, value, parse_ttl(_optional(cells, self._ttl)))

    def _check_unnamed(self, cells: list[str]) -> None:
        """Raise ValueError if the row has data outside the named columns."""
        quote = f"quote values that have a {self.separator!r}"
        if any(map(str.strip, cells[len(self._names) :])):
            raise ValueError(f"it has {len(cells)} cells, but the header has {len(self._names)}: {quote}")
        for at in (*self._unnamed, *range(self._width, len(cells))):
            if _optional(cells, at).strip():
                advice = quote if at >= self._width else f"delete the column, or {CHOOSE_COLUMNS_HINT}"
                raise ValueError(f"cell {at + 1} is under a column without a name: {advice}")

    def _is_repeated_header(self, cells: list[str]) -> bool:
        """Whether the row repeats the header. Raises ValueError if it could be a header as well as a record."""
        columns = self._columns
        key_as_name = column_name(cells[self._key])
        if key_as_name not in self._names and key_as_name not in COLUMNS:  # Most rows end here.
            return False
        names = column_names(cells)
        if columns.key not in names or columns.value not in names or columns.key == columns.value:
            return False
        named = [name for name in names if name]
        if len(named) > 2 and names[: self._width] == self._names[: self._width]:
            return True  # With only two names, the row could also be the key "key" with the value "value".
        if len(named) == 2 and self._encoding is not None and len(cells) >= self._width:
            return False  # A dump writes the key "key" with the value "value" like this.
        if not set(named) <= {*self._names, *COLUMNS}:
            return False  # A cell is not the name of a column, so the row is data.
        raise ValueError(SECOND_HEADER)


class _HeaderlessTable(_Table):
    """The columns of a file without a header. A third cell may be a TTL as well as the rest of a value."""

    def _check_unnamed(self, cells: list[str]) -> None:
        if any(map(str.strip, cells[self._width :])):
            advice = f"quote values that have a {self.separator!r}, or add a header that names all columns"
            raise ValueError(f"it has {len(cells)} cells, but --no-header reads a key and a value: {advice}")

    def _is_repeated_header(self, cells: list[str]) -> bool:
        if sorted(column_names(cells[: self._width])) == self._names:
            raise ValueError("this row looks like a header: leave out --no-header, or delete the row")
        return False


def _decode(key: str, value: str, encoding_cell: str) -> tuple[bytes, bytes]:
    """The bytes that the cells of a key and a value stand for. Raises ValueError."""
    encoding = encoding_cell.strip().lower() or "text"
    if encoding == "text":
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


def unescape(cell: str) -> str:
    """The text of a cell in the backslash dialect."""
    return re.sub(r"\\(.)", _escaped_character, cell)


def _escaped_character(escape: re.Match[str]) -> str:
    """The character for a backslash and a letter. Any other escaped character stands for itself."""
    return BACKSLASH_ESCAPES.get(escape[1], escape[1])


def _optional(cells: list[str], at: int | None) -> str:
    return cells[at] if at is not None and at < len(cells) else ""


def csv_header(separator: str = ",") -> str:
    return separator.join(COLUMNS) + "\n"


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
