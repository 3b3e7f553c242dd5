"""Parses and serializes JSON without changing it: numbers keep their digits, and objects keep repeated names.

`json.loads` converts numbers to floats, so 19.90 would come back as 19.9, and 1e400 as Infinity.
"""

import json
from operator import itemgetter
from typing import Any, NamedTuple

MAX_DEPTH = 32  # The limit for nested arrays and objects, which bounds the recursion.
TOO_DEEP = f"the JSON is nested more than {MAX_DEPTH} deep"


class Number(NamedTuple):
    """A number as it was written."""

    text: str


class Object(NamedTuple):
    """The members of an object, in order."""

    members: list[tuple[str, Any]]


_decoder = json.JSONDecoder(
    parse_float=Number, parse_int=Number, parse_constant=Number, object_pairs_hook=Object
)
_LITERALS = {None: "null", True: "true", False: "false"}
_name_of = itemgetter(0)
# This turns a string into JSON, as `json.dumps` does with `ensure_ascii=False`, but builds no encoder.
quote = json.encoder.encode_basestring


def parse(text: str) -> Any:  # Hot path: runs per record.
    """Returns an Object, a Number, a list, a str, a bool or None. Raises ValueError."""
    try:
        if text.startswith("{") and text.endswith("}\n"):
            # In a short line, the search for surrounding white space would cost as much as the parsing.
            value, end = _decoder.raw_decode(text)
            if end == len(text) - 1:
                return value
        return _decoder.decode(text)
    except RecursionError:
        raise ValueError(TOO_DEEP) from None


def fields_of(item: Any) -> dict[str, Any]:
    """The members of a record by their names in lower case. Raises ValueError."""
    if not isinstance(item, Object):
        raise ValueError('expected an object like {"key": "a", "value": "1"}')
    fields: dict[str, Any] = {}
    for written, value in item.members:
        name = written.strip().lower()
        if name in fields:
            raise ValueError(f"two fields have the name {name[:40]!r}")
        fields[name] = value
    return fields


def serialize(value: Any, depth: int = 1, sort_names: bool = False) -> str:
    """A result of `parse` as JSON without white space. Raises ValueError."""
    if isinstance(value, str):
        return quote(value)
    if isinstance(value, Number):
        return value.text
    if value is None or isinstance(value, bool):
        return _LITERALS[value]
    if depth > MAX_DEPTH:
        raise ValueError(TOO_DEEP)
    if isinstance(value, list):
        return f"[{','.join([serialize(item, depth + 1, sort_names) for item in value])}]"
    ordered = sorted(value.members, key=_name_of) if sort_names else value.members
    members = [f"{quote(name)}:{serialize(item, depth + 1, sort_names)}" for name, item in ordered]
    return f"{{{','.join(members)}}}"
