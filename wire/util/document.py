"""Typed JSON objects that several releases can exchange, with the field presence of proto3's `optional`.

A subclass declares its keys as a dataclass does, each with a default, so mypy checks writers and readers. Only
the fields that were set are encoded. In a parsed object, a missing or null key reads as the default, and
unknown keys are kept for encoding. Defaults are shared, so replace a field's value instead of changing it.
"""

import json
from collections.abc import Callable
from functools import cache, partial
from types import UnionType
from typing import Annotated, Any, Self, Union, cast, dataclass_transform, get_args, get_origin, get_type_hints

Json = dict[str, Any]
MAX_NUMBER = 1 << 64  # A parsed number is smaller than this in magnitude, which also excludes NaN and infinity.

# A parser takes a value from `json.loads`, and returns the value of a field. It raises ValueError.
_Parser = Callable[[Any], Any]


@dataclass_transform(kw_only_default=True)
class Document:
    """A JSON object. It is false if it has no keys. `a | b` has the keys of both, as with dicts.

    The instance's `__dict__` holds exactly the fields that were set. Python looks up any other field in the
    class, where it finds the default.
    """

    # `_received` is the JSON that was parsed, with its unknown keys. As a slot, it stays out of `__dict__`.
    __slots__ = ("__dict__", "_received")

    def __init__(self, **fields: Any) -> None:
        self.__dict__ = fields
        self._received: Json | None = None

    @classmethod
    def parse(cls, received: object) -> Self:
        """Raises ValueError if a known key has a value of another type."""
        parsers = _parsers(cast(type, cls))
        items = _checked(dict, received)
        document = cls()
        document._received = items
        for key, value in items.items():
            if value is not None and key in parsers:
                document.__dict__[key] = parsers[key](value)
        return document

    def encode(self) -> bytes:
        # `json` calls `default` for each object that it does not know: this document, and the nested ones.
        return json.dumps(self, default=Document._items, check_circular=False).encode()

    def as_json(self) -> Json:
        return json.loads(self.encode())

    def _items(self) -> Json:
        """Return the keys to encode: those that were received, overridden by the fields that are set."""
        if not self._received:
            return self.__dict__
        return self._received | self.__dict__

    def __or__(self, other: Self) -> Self:
        merged = object.__new__(type(self))  # This runs for every shard, and `__init__` would copy the fields.
        merged.__dict__ = self.__dict__ | other.__dict__
        merged._received = self._received
        return merged

    def __bool__(self) -> bool:
        return bool(self.__dict__)

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and self._items() == other._items()

    def __repr__(self) -> str:
        return repr(self._items())


@cache
def _parsers(cls: type) -> dict[str, _Parser]:
    """Return the parser for each field of a `Document` class."""
    annotations = get_type_hints(cls, include_extras=True)
    return {key: _parser(kind) for key, kind in annotations.items()}


def _parser(kind: Any) -> _Parser:
    """Build the parser for an annotation from the parsers of its parts."""
    origin = get_origin(kind)  # For `dict[str, int]` this is `dict`, and the arguments are `str` and `int`.
    arguments = get_args(kind)
    if origin in (Union, UnionType):  # The only union is the one with None, and null is never parsed.
        return _parser(arguments[0])
    if origin is Annotated:
        return partial(_parse_annotated, _parser(arguments[0]), arguments[1])
    if origin is list:
        return partial(_parse_list, _parser(arguments[0]))
    if origin is dict:
        key_kind, value_kind = arguments
        # The keys of a JSON object are always text, so integer keys must be converted.
        parse_key: _Parser = int if key_kind is int else _parser(key_kind)
        return partial(_parse_dict, parse_key, _parser(value_kind))
    if kind in (int, float):
        return partial(_parse_number, kind)
    if issubclass(kind, Document):
        return kind.parse
    return partial(_checked, kind)


def _parse_annotated(parse: _Parser, check: Callable[[Any], object], value: Any) -> Any:
    """Parse an `Annotated[type, check]`. `check` may raise ValueError, and its result is ignored."""
    check(parse(value))
    return value


def _parse_list(parse_item: _Parser, value: Any) -> list[Any]:
    return [parse_item(item) for item in _checked(list, value)]


def _parse_dict(parse_key: _Parser, parse_item: _Parser, value: Any) -> dict[Any, Any]:
    items = _checked(dict, value).items()
    return {parse_key(key): parse_item(item) for key, item in items}


def _parse_number(kind: type, value: Any) -> Any:
    # An integer is also valid for a float. Unlike `isinstance`, `type` does not take a bool for an integer.
    if type(value) in (int, kind) and abs(value) < MAX_NUMBER:
        return value
    raise _unexpected(value)


def _checked(kind: type, value: Any) -> Any:
    if type(value) is not kind:
        raise _unexpected(value)
    return value


def _unexpected(value: object) -> ValueError:
    return ValueError(f"unexpected value in a JSON document: {value!r:.60}")
