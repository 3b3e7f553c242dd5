"""Records as JSON Lines, as one JSON array, which may be inside an object (`json_envelope.py`), or as a map.

    {"key": "user/1", "value": "Ada", "ttl": 60}

`ttl` is in seconds, and absent if the key does not expire. Bytes that are not UTF-8 are written as
{"base64": "…"}. A value that is not a string is stored as JSON, with every number as it was written.

All records of a file have one format: this one, or that of another store (`exports.py`). In an array, any entry
can identify the store. In JSON Lines the first one must, because a file is not kept in memory.

With `Columns.whole_row`, each object is a table's row: one field is the key, and the object is the value.
"""

import io
import json
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import chain
from typing import Any

from shardkv.wire.util.text import format_mib
from shardkv.wire.util.text_files import MAX_BYTES
from shardkv_addons.load_dump import exports
from shardkv_addons.load_dump.exact_json import Number, Object, fields_of, parse, quote, serialize
from shardkv_addons.load_dump.json_envelope import RowArray, fields_outside, is_row, row_arrays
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
)

MIXED_HINT = "give all records the same fields, or put each format in a file of its own"
SHAPES = (
    "JSON must have one object on each line, or one array of objects, which may be inside an object. "
    "With --format map, it is one object whose names are the keys"
)
DUMPED_TTL = "the records that are in the format of `dump` have kept their `ttl`, so those keys expire"
# MongoDB's Extended JSON wraps these types of id around a string, which is the key.
MONGODB_IDS = ("$oid", "$numberInt", "$numberLong")

Lines = Iterator[tuple[int, str]]


def read_json(first: tuple[int, str], lines: Lines, columns: Columns, report: Report) -> Iterator[Record]:
    """Read JSON Lines, a JSON array or an etcd export. Raises BadRecord.

    `first` is the first line that is not blank, and `lines` has the lines after it.
    """
    number, line = first
    if line.lstrip().startswith("["):
        yield from _array_records(RowArray((), _document(first, lines)), columns, report)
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
    if spans_lines:
        reason = "this is not one JSON object on one line"
        if arrays:
            reason = f"both the object and the rows in {arrays[0].name} have the field {columns.key!r}"
        elif not is_row(head, columns.key):
            reason += f", and no array in it has objects with the field {columns.key!r}"
        raise BadRecord(number, f"{reason}. {SHAPES}")
    count = 0
    try:
        for record in _records(objects, "line", _find_store([head], columns), columns, report):
            count += 1
            yield record
    except BadRecord as error:
        is_record = is_row(head, columns.key) and (columns.are_chosen or is_row(head, columns.value))
        if not count and not is_record and not _has_more(lines):
            error.args = (f"{error}. {SHAPES}",)
        raise
    if arrays and count == 1 and columns.is_whole_row:
        report.note(
            f"warning: the whole file was loaded as one row, because it has the field {columns.key!r}. "
            f"To load the rows in {arrays[0].name} instead, save that array alone"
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


def _array_records(array: RowArray, columns: Columns, report: Report) -> Iterator[Record]:
    store = _find_store(array.rows, columns)
    if store is None and not array.path and columns.have_default_names:
        exports.warn_of_base64(array.rows, report)
    return _records(enumerate(array.rows, 1), "record", store, columns, report)


def _only_array(number: int, arrays: list[RowArray], lines: Lines, key: str) -> RowArray:
    """The array with all rows of the file. Raises BadRecord if there may be rows elsewhere."""
    array, *others = arrays
    if _has_more(lines):
        raise BadRecord(
            number, f"it has no field {key!r}, and further lines follow its array of rows. {SHAPES}"
        )
    if others:
        raise BadRecord(number, f"both {array.name} and {others[0].name} have rows. {SHAPES}")
    return array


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
            advice = "write one object on each line instead" + (", without --format" if is_map else "")
            raise BadRecord(first_number, f"{'a map' if is_map else 'an array'} may have {limit}: {advice}")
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
            reason += f". {SHAPES}"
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
) -> Iterator[Record]:
    """Read all numbered items in one format: as whole rows, entries of `store`, or plain records."""
    chosen_ttl_name = columns.ttl_name(is_dump=False)
    used = {columns.key, columns.value, chosen_ttl_name}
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
            ttl_name = chosen_ttl_name
            if not used.issuperset(fields):
                ttl_name = columns.ttl_name(is_dump=_is_dumped(item))
                unknown = fields.keys() - used - {ttl_name}
                _check_unknown_fields(fields, unknown, columns)
                report.ignore(unknown)
                if ttl_name not in used:
                    report.note(DUMPED_TTL)
            key, value, ttl = _plain_entry(fields, columns, ttl_name)
            yield Record(number, key, value, ttl, unit)
        except ValueError as error:
            raise BadRecord(number, str(error), unit) from None


def _is_dumped(item: Any) -> bool:
    """Whether the item has exactly the fields that `dump` writes for a key with a TTL."""
    match item:
        case Object([("key", _), ("value", _), ("ttl", Number())]):
            return True
    return False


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
    ttl_name = columns.ttl or "ttl"
    if unknown and (identifies_store or ttl_name in unknown or not columns.are_chosen):
        name = ttl_name if ttl_name in unknown else min(unknown)[:40]
        raise ValueError(f"the file has entries of {store.name}, which have no field {name!r}: {MIXED_HINT}")
    if not identifies_store:
        report.note(f"the file has entries of {store.name}, so all of its records were decoded from base64")
    return store.decode(fields, report)


def _plain_entry(
    fields: dict[str, Any], columns: Columns, ttl_name: str | None
) -> tuple[bytes, bytes, float | None]:
    """The key, the value and the TTL of a plain record. Raises ValueError."""
    key = fields.get(columns.key)
    value = fields.get(columns.value)
    if key is None or value is None:
        name = columns.key if key is None else columns.value
        if name in fields:
            raise ValueError(f"its {name} is null: write a string, or leave the record out")
        hint = f". {ROW_KEY_HINT}" if columns.are_chosen else ""
        raise ValueError(f"it has no {name}{hint}")
    return _key_bytes(key), _bytes(value), _ttl(fields[ttl_name]) if ttl_name in fields else None


def _row_entry(item: Any, key_name: str, report: Report) -> tuple[bytes, bytes]:
    """The key of a row, which is empty if it is null, and the whole row as JSON. Raises ValueError."""
    if not isinstance(item, Object):
        raise ValueError(f"expected an object with the field {key_name!r}. {SHAPES}")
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
        raise ValueError(f"it has no field {key_name!r}: check --row-key, and give each row a key")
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
    raise ValueError(
        "the key is an object or an array, but must be a string or a number. If the table is stored by column, "
        'write one object on each line (in pandas, to_json(orient="records", lines=True))'
    )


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
