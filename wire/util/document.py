"""Typed JSON objects that several releases can exchange, with the field presence of proto3's `optional`.

A subclass declares its keys as a dataclass does, each with a default, so mypy checks writers and readers. Only
the fields that were set are encoded. In a parsed object, a missing or null key reads as the default, and
unknown keys are kept for encoding. Defaults are shared, so replace a field's value instead of changing it.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import cache
from types import UnionType
from typing import Annotated, Any, Self, Union, cast, dataclass_transform, get_args, get_origin, get_type_hints

Json = dict[str, Any]
MAX_NUMBER = 1 << 64


@dataclass_transform(kw_only_default=True)
class Document:
    """A JSON object. It is false if it has no keys. `a | b` has the keys of both, as with dicts."""

    __slots__ = ("__dict__", "_received")

    def __init__(self, **fields: Any) -> None:
        self.__dict__ = fields
        self._received: Json | None = None

    @classmethod
    def parse(cls, received: object) -> Self:
        """Raises ValueError if a known key has a value of another type."""
        self, parsers = cls(), _parsers(cast(type, cls))
        self._received = items = _checked(dict, received)
        self.__dict__ = {
            key: parsers[key](value) for key, value in items.items() if value is not None and key in parsers
        }
        return self

    def encode(self) -> bytes:
        return json.dumps(self, default=Document._items, check_circular=False).encode()

    def as_json(self) -> Json:
        return json.loads(self.encode())

    def _items(self) -> Json:
        return self._received | self.__dict__ if self._received else self.__dict__

    def __or__(self, other: Self) -> Self:
        merged = object.__new__(type(self))  # This runs for every shard, and `__init__` would copy the fields.
        merged.__dict__, merged._received = self.__dict__ | other.__dict__, self._received
        return merged

    def __bool__(self) -> bool:
        return bool(self.__dict__)

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and self._items() == other._items()

    def __repr__(self) -> str:
        return repr(self._items())


@cache
def _parsers(cls: type) -> dict[str, Callable[[Any], Any]]:
    return {key: _parser(kind) for key, kind in get_type_hints(cls, include_extras=True).items()}


def _parser(kind: Any) -> Callable[[Any], Any]:
    """The parser for an annotation. In `Annotated[type, check]`, `check` may also raise ValueError."""
    origin, arguments = get_origin(kind), get_args(kind)
    if origin in (Union, UnionType):  # The only union is the one with None, and null is never parsed.
        return _parser(arguments[0])
    if origin is Annotated:
        parse, check = _parser(arguments[0]), arguments[1]
        return lambda value: (check(parse(value)), value)[1]
    if origin is list:
        item = _parser(arguments[0])
        return lambda values: [item(value) for value in _checked(list, values)]
    if origin is dict:
        key, item = int if arguments[0] is int else _parser(arguments[0]), _parser(arguments[1])
        return lambda values: {key(name): item(value) for name, value in _checked(dict, values).items()}
    if kind in (int, float):
        return lambda value: value if type(value) in (int, kind) and abs(value) < MAX_NUMBER else _fail(value)
    return kind.parse if issubclass(kind, Document) else lambda value: _checked(kind, value)


def _checked(kind: type, value: Any) -> Any:
    return value if type(value) is kind else _fail(value)


def _fail(value: object) -> None:
    raise ValueError(f"unexpected value in a JSON document: {value!r:.60}")
