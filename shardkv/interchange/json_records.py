"""Records as JSON Lines, as one JSON array, which may be inside an object (`json_envelope.py`), or as a map.

    {"key": "user/1", "value": "Ada", "ttl": 60}

`ttl` is in seconds, and absent if the key does not expire. Bytes that are not UTF-8 are written as
{"base64": "…"}. A value that is not a string is stored as JSON, with every number as it was written.

All records of a file have one format: this one, or that of another store (`exports.py`). In an array, any entry
can identify the store. In JSON Lines the first one must, because a pipe is loaded while it is read.

With `Columns.whole_row`, each object is a table's row: one field is the key, and the object is the value.
"""

from __future__ import annotations

import io
import json
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import chain
from typing import Any

from shardkv.interchange import exports
from shardkv.interchange.exact_json import Number, Object, fields_of, parse, quote, serialize
from shardkv.interchange.json_envelope import (
    JQ_WARNING,
    RowArray,
    empty_arrays,
    extraction_advice,
    fields_outside,
    is_row,
    jq_command,
    row_arrays,
)
from shardkv.interchange.records import (
    ROW_KEY_HINT,
    BadRecord,
    Columns,
    Record,
    Report,
    expiry_advice,
    from_base64,
    parse_ttl,
    to_base64,
)
from shardkv.wire.util.bounded_json import MAX_BYTES
from shardkv.wire.util.text import format_mib

MIXED_HINT = "give all records the same fields, or put each format in a file of its own"
MAP_HINT = "If the names in this object are the keys, give --format map"
MAP_OF_ROWS_HINT = f"If this is a map of rows, convert it with `jq -c '.[]'`. {JQ_WARNING}"
# MongoDB's Extended JSON wraps these types of id around a string, which is the key.
MONGODB_IDS = ("$oid", "$numberInt", "$numberLong")
# These are programs for `jq_command`.
SPLIT_ARRAYS = 'if type == "array" then .[] else . end'
NAME_CELLS = '.[0] as $names | .[1:][] | arrays |= with_entries(.key |= ($names[.] // "column \\(. + 1)"))'
COMPOUND_KEYS = 'iterables | select(keys != ["base64"])'
JOIN_PARTS = '[.. | scalars] | join("/")'

Lines = Iterator[tuple[int, str]]


class _CompoundKey(ValueError):
    """A key is an object or an array."""


def read_json(first: tuple[int, str], lines: Lines, columns: Columns, report: Report) -> Iterator[Record]:
    """Read JSON Lines, a JSON array or an etcd export. Raises BadRecord.

    `first` is the first line that is not blank, and `lines` has the lines after it.
    """
    number, line = first
    if line.lstrip().startswith("["):
        items = _document(first, lines)
        if items and _is_header(items[0], columns.key):
            reason = f"the rows are arrays below a header: convert them with {jq_command(NAME_CELLS)}"
            raise BadRecord(1, f"{reason}. {JQ_WARNING}", "record")
        yield from _array_records(RowArray((), items), columns, report)
        return
    head, spans_lines = _first_object(first, lines)
    later_objects = ((at, _parse_line(at, text)) for at, text in lines if text.strip())
    objects = chain([(number, head)], later_objects)
    if exports.is_etcd_export(head) and not columns.is_whole_row:
        yield from exports.etcd_records(_etcd_exports(objects), report)
        return
    arrays = row_arrays(head, columns.key)
    if arrays and not is_row(head, columns.key):
        array = _only_array(number, arrays, lines, columns.key)
        report.note(f"the rows were read from the array {array.name}")
        report.ignore(fields_outside(head, array))
        yield from _array_records(array, columns, report)
        return
    if columns.is_whole_row and not is_row(head, columns.key) and (empty := empty_arrays(head, columns.key)):
        raise BadRecord(number, _explain_empty_array(empty[0], columns.key, _has_more(lines)))
    if spans_lines:
        raise BadRecord(number, _explain_long_object(head, arrays, columns.key))
    count = 0
    try:
        for record in _records(objects, "line", _find_store([head], columns), columns, report):
            count += 1
            yield record
    except BadRecord as error:
        is_record = is_row(head, columns.key) and (columns.are_chosen or is_row(head, columns.value))
        if not count and not is_record and not _has_more(lines):
            error.args = (f"{error}. {MAP_HINT}",)
        raise
    if arrays and count == 1 and columns.is_whole_row:
        report.note(
            f"warning: the whole file was loaded as one row, because it has the field {columns.key!r}. "
            f"To load the rows in {arrays[0].name} instead, extract them with {extraction_advice(arrays)}. "
            f"{JQ_WARNING}"
        )


def read_map(first: tuple[int, str], lines: Lines) -> Iterator[Record]:
    """Read one object, whose names are the keys. Raises BadRecord."""
    document = _document(first, lines, is_map=True)
    if not isinstance(document, Object):
        raise BadRecord(first[0], '--format map needs one object like {"a": "1", "b": "2"}')
    names: set[str] = set()
    for number, (name, value) in enumerate(document.members, 1):
        try:
            if name in names:
                raise ValueError("an earlier record has this key too: delete one of them")
            if value is None:
                raise ValueError("its value is null: write a string, or leave the record out")
            names.add(name)
            yield Record(number, _bytes(name), _bytes(value), None, "record")
        except ValueError as error:
            raise BadRecord(number, f"{name[:40]!r}: {error}", "record") from None


def _has_more(lines: Lines) -> bool:
    return any(text.strip() for _, text in lines)


def _is_header(item: Any, key: str) -> bool:
    """Whether the item is an array of different names, one of which is `key`."""
    if not isinstance(item, list):
        return False
    names = {name.strip().lower() for name in item if isinstance(name, str)}
    return key in names and len(names) == len(item)


def _array_records(array: RowArray, columns: Columns, report: Report) -> Iterator[Record]:
    store = _find_store(array.rows, columns)
    if store is None and not array.path and columns.have_default_names:
        exports.warn_of_base64(array.rows, report)
    rows = f"{array.selector or '.'}[]"
    return _records(enumerate(array.rows, 1), "record", store, columns, report, rows)


def _only_array(number: int, arrays: list[RowArray], lines: Lines, key: str) -> RowArray:
    """The array with all rows of the file. Raises BadRecord if there may be rows elsewhere."""
    array, *others = arrays
    if _has_more(lines):
        advice = f"if each line is a page of rows, extract them with {extraction_advice(arrays, True)}"
        raise BadRecord(number, f"it has no field {key!r}: {advice}. {JQ_WARNING}")
    if others:
        advice = f"extract them with {extraction_advice(arrays)}"
        raise BadRecord(number, f"both {array.name} and {others[0].name} have rows: {advice}. {JQ_WARNING}")
    return array


def _explain_empty_array(array: RowArray, key: str, has_more_lines: bool) -> str:
    """Such an object may be an empty table, but also an API's error, or a row that lacks its key."""
    return (
        f"it has no field {key!r}, and its array {array.name} is empty. If the rows belong there, it has none "
        f"to load: to accept that, extract them with {extraction_advice([array], has_more_lines)}. "
        f"{JQ_WARNING}. If they do not belong there, check --row-key and the file"
    )


def _explain_long_object(document: Any, arrays: list[RowArray], key: str) -> str:
    """Why an object that spans several lines cannot be loaded, and what to do."""
    if arrays:
        return (
            f"both the object and the rows in {arrays[0].name} have the field {key!r}: "
            f"extract the rows with {extraction_advice(arrays)}, or make the object one row with `jq -c .`. "
            f"{JQ_WARNING}"
        )
    reason = "this is not one JSON object on one line"
    join = "join the lines of a record with `jq -c .`"
    if is_row(document, key):
        return f"{reason}: {join}. {JQ_WARNING}. {MAP_HINT}"
    no_rows = f"No array in it has objects with the field {key!r}"
    return f"{reason}. {MAP_HINT}. Otherwise {join}. {MAP_OF_ROWS_HINT}. {no_rows}"


def _first_object(first: tuple[int, str], lines: Lines) -> tuple[Any, bool]:
    """The first line or else the whole file as JSON, and whether it is the latter. Raises BadRecord."""
    number, line = first
    try:
        return parse(line), False
    except ValueError as error:
        is_unfinished = isinstance(error, json.JSONDecodeError) and error.pos == len(line)
        if not is_unfinished:
            raise _bad_line(number, error) from None
    return _document(first, lines), True


def _bad_line(number: int, error: ValueError) -> BadRecord:
    return BadRecord(number, f"this is not one JSON object on one line: {getattr(error, 'msg', error)}")


def _parse_line(number: int, line: str) -> Any:
    try:
        return parse(line)
    except ValueError as error:
        raise _bad_line(number, error) from None


def _document(first: tuple[int, str], lines: Lines, is_map: bool = False) -> Any:
    """Parse all lines as one document."""
    first_number, first_line = first
    text = io.StringIO()
    for _, line in chain([first], lines):
        if text.tell() + len(line) > MAX_BYTES:
            limit = format_mib(MAX_BYTES)
            reason = (
                f"an array may have {limit}: write one object a line instead, "
                "with `jq -c '.[]'`, or with `jq -c '.NAME[]'` if the array is in the field NAME"
            )
            if is_map:
                reason = f"a map may have {limit}: load the output of `jq -c 'to_entries[]'` without --format"
            raise BadRecord(first_number, f"{reason}. {JQ_WARNING}")
        text.write(line)
    try:
        return parse(text.getvalue())
    except ValueError as error:
        number = first_number - 1 + getattr(error, "lineno", 1)
        reason = f"this is not JSON: {getattr(error, 'msg', error)}"
        is_series = getattr(error, "msg", "") == "Extra data"
        if is_series and is_map:
            reason += ". With --format map, a file has only one object"
        elif number == first_number:
            reason += ". If it is CSV, give --format csv"
        elif is_series:
            reason += f". Convert a series of objects or arrays with {jq_command(SPLIT_ARRAYS)}. {JQ_WARNING}"
        elif first_line.strip() not in ("{", "["):
            reason += f", in the value that begins in line {first_number}"
        raise BadRecord(number, reason) from None


def _etcd_exports(objects: Iterable[tuple[int, Any]]) -> Iterator[Object]:
    for number, item in objects:
        if not exports.is_etcd_export(item):
            raise BadRecord(number, "the file begins as an etcd export, but this line is not one")
        yield item


def _find_store(items: Iterable[Any], columns: Columns) -> exports.Store | None:
    """The store of the first item that identifies one, or None if the items are plain records."""
    if columns.have_default_names:
        for item in items:
            with suppress(ValueError):  # `_records` reports a bad item, with its position.
                store = exports.store_of(fields_of(item))
                if store is not None:
                    return store
    return None


def _records(
    items: Iterable[tuple[int, Any]],
    unit: str,
    store: exports.Store | None,
    columns: Columns,
    report: Report,
    rows: str = ".",
) -> Iterator[Record]:
    """Read all numbered items in one format: as whole rows, entries of `store`, or plain records.

    `rows` is the filter with which jq finds the items in the file.
    """
    used = {columns.key, columns.value, "ttl"}
    for number, item in items:
        try:
            if columns.is_whole_row:
                key, row = _row_entry(item, columns.key, report)
                yield Record(number, key, row, None, unit)
                continue
            fields = fields_of(item)
            if store is not None:
                entry = _store_entry(fields, store, columns, report)
                if entry is not None:
                    yield Record(number, *entry, None, unit)
                continue
            if not used.issuperset(fields):
                unknown = fields.keys() - used
                _check_unknown_fields(fields, unknown, columns)
                report.ignore(unknown)
            key, value, ttl = _plain_entry(fields, columns)
            yield Record(number, key, value, ttl, unit)
        except _CompoundKey:
            raise BadRecord(number, _explain_compound_key(item, columns.key, rows), unit) from None
        except ValueError as error:
            raise BadRecord(number, str(error), unit) from None


def _explain_compound_key(row: Object, key: str, rows: str) -> str:
    written = next(name for name, _ in row.members if name.strip().lower() == key)
    program = f"({rows} | .{quote(written)}? | {COMPOUND_KEYS}) |= ({JOIN_PARTS})"
    return (
        "the key is an object or an array: if the table is stored by column, "
        'write one object a line (in pandas, to_json(orient="records", lines=True)). '
        f"If the key is wrapped or has several parts, join them with {jq_command(program)}. {JQ_WARNING}"
    )


def _check_unknown_fields(fields: dict[str, Any], unknown: set[str], columns: Columns) -> None:
    """Raise ValueError unless these fields of a plain record may be ignored."""
    store = exports.store_of(fields) if columns.have_default_names else None
    if store is not None:
        raise ValueError(f"it is an entry of {store.name}, but the first line is not: {MIXED_HINT}")
    if not columns.are_chosen and unknown != {"version"}:  # `scan -o json` prints versions.
        raise ValueError(
            f"{min(unknown)[:40]!r} is not one of key, value, ttl: "
            "choose the fields with --key-column and --value-column. They are loaded as they are, "
            'so write one that is in base64 as {"base64": "…"}'
            f"{expiry_advice(unknown)}. {ROW_KEY_HINT}"
        )


def _store_entry(
    fields: dict[str, Any], store: exports.Store, columns: Columns, report: Report
) -> tuple[bytes, bytes] | None:
    """The key and the value of another store's entry, or None if it is left out. Raises ValueError."""
    identifies_store = exports.store_of(fields) is not None
    unknown = fields.keys() - store.fields
    # Only an entry that names no store may have further fields, and only if the user has chosen the columns.
    # Even then `ttl` is an error, because ignoring it would make the key permanent.
    if unknown and (identifies_store or "ttl" in unknown or not columns.are_chosen):
        name = "ttl" if "ttl" in unknown else min(unknown)[:40]
        raise ValueError(f"the file has entries of {store.name}, which have no field {name!r}: {MIXED_HINT}")
    if not identifies_store:
        report.note(f"the file has entries of {store.name}, so all of its records were decoded from base64")
    return store.decode(fields, report)


def _plain_entry(fields: dict[str, Any], columns: Columns) -> tuple[bytes, bytes, float | None]:
    """The key, the value and the TTL of a plain record. Raises ValueError."""
    key = fields.get(columns.key)
    value = fields.get(columns.value)
    if key is None or value is None:
        name = columns.key if key is None else columns.value
        if name in fields:
            raise ValueError(f"its {name} is null: write a string, or leave the record out")
        hint = f". {ROW_KEY_HINT}" if columns.are_chosen else ""
        raise ValueError(f"it has no {name}{hint}")
    # A field named "ttl" that the user has chosen as the key or the value is no TTL.
    has_ttl = "ttl" in fields and "ttl" not in (columns.key, columns.value)
    return _key_bytes(key), _bytes(value), _ttl(fields["ttl"]) if has_ttl else None


def _row_entry(item: Any, key_name: str, report: Report) -> tuple[bytes, bytes]:
    """The key of a row, which is empty if it is null, and the whole row as JSON. Raises ValueError."""
    if not isinstance(item, Object):
        raise ValueError(f"expected an object with the field {key_name!r}")
    fields = dict(item.members)
    if len(fields) < len(item.members):
        [(repeated, _)] = Counter(name for name, _ in item.members).most_common(1)
        raise ValueError(f"two fields have the name {repeated[:40]!r}: rename one")
    key_field, names = _find_key_field(tuple(fields), key_name)
    report.note_stored_ttl(names)
    key = fields[key_field]
    # The client's codec JSON sorts the names too, and the servers compare values by their bytes.
    row = serialize(item, sort_names=True)
    return b"" if key is None else _key_bytes(key), _bytes(row)


@lru_cache(maxsize=8)  # Most rows of a table have the same fields.
def _find_key_field(written: tuple[str, ...], key_name: str) -> tuple[str, frozenset[str]]:
    """The name of the key's field as it is written, and all names in lower case. Raises ValueError."""
    names = [name.strip().lower() for name in written]
    if key_name not in names:
        raise ValueError(
            f"it has no field {key_name!r}: check --row-key, and give each row a key. {MAP_OF_ROWS_HINT}"
        )
    if names.count(key_name) > 1:
        raise ValueError(f"two fields have the name {key_name!r}: rename one")
    return written[names.index(key_name)], frozenset(names)


def _key_bytes(key: Any) -> bytes:
    """A key's field as bytes. Raises ValueError."""
    if not isinstance(key, (Object, list)) or _is_base64(key):
        return _bytes(key)
    match key:
        case Object([(wrapper, str(text))]) if wrapper in MONGODB_IDS:
            return _bytes(text)
    raise _CompoundKey


def _is_base64(value: Any) -> bool:
    """Whether the value has the form {"base64": …}."""
    return isinstance(value, Object) and len(value.members) == 1 and value.members[0][0] == "base64"


def _bytes(value: Any) -> bytes:
    """A field as bytes: decoded base64, a string in UTF-8, or else its JSON text. Raises ValueError."""
    try:
        if isinstance(value, str):
            return value.encode()
        if _is_base64(value):
            return from_base64(value.members[0][1])
        return serialize(value).encode()
    except UnicodeEncodeError:
        raise ValueError('a string has an unpaired surrogate: write binary data as {"base64": "…"}') from None


def _ttl(value: Any) -> float | None:
    """A TTL field in seconds, or None if it is absent or blank. Raises ValueError."""
    if value is None:
        return None
    text = value if isinstance(value, str) else serialize(value)
    return parse_ttl(text, is_json_number=isinstance(value, Number))


def as_json(key: bytes, value: bytes, ttl: float | None) -> str:  # Hot path: runs per key.
    """One line of a dump."""
    start = f'{{"key": {_text_or_base64(key)}, "value": '
    end = "}\n" if ttl is None else f', "ttl": {ttl}}}\n'
    line = f"{start}{_text_or_base64(value)}{end}"
    if len(line) > MAX_BYTES:  # An escaped control character takes six bytes, and `load` limits a line.
        line = f"{start}{_base64_object(value)}{end}"
    return line


def _text_or_base64(data: bytes) -> str:
    try:
        return quote(data.decode())
    except UnicodeDecodeError:
        return _base64_object(data)


def _base64_object(data: bytes) -> str:
    return f'{{"base64": "{to_base64(data)}"}}'
