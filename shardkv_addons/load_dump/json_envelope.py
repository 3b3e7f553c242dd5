"""Finds the array of rows inside a JSON object, as HTTP APIs return it.

    {"total": 1, "data": {"items": [{"id": 7}]}}

An array holds rows if one of its elements is an object with the key's field.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from shardkv_addons.load_dump.exact_json import MAX_DEPTH, Object


class RowArray(NamedTuple):
    """An array of rows, and its place in the document."""

    path: tuple[str, ...]  # The names of the fields that lead to it.
    rows: list[Any]

    @property
    def name(self) -> str:
        """The path, for messages."""
        return repr(".".join(self.path)[:80])


def is_row(item: Any, key: str) -> bool:
    """Whether the item is an object with the field `key`. An array of that name is no key."""
    if not isinstance(item, Object):
        return False
    return any(name.strip().lower() == key and not isinstance(value, list) for name, value in item.members)


def row_arrays(document: Any, key: str) -> list[RowArray]:
    """The arrays of rows in an object, and in the objects within it that are not rows themselves."""
    arrays = _all_arrays(document, key)
    if arrays and [value for _, value in document.members] == [[]]:
        return arrays  # The object has nothing but an empty array.
    return [array for array in arrays if any(is_row(item, key) for item in array.rows)]


def _all_arrays(document: Any, key: str) -> list[RowArray]:
    if not isinstance(document, Object):
        return []
    if "kvs" in dict(document.members):
        return []  # This is etcd's array, which is in base64 and may be incomplete. `exports.py` reads it.
    return list(_search(document, key, ()))


def _search(parent: Object, key: str, parent_path: tuple[str, ...]) -> Iterator[RowArray]:
    for name, value in parent.members:
        path = (*parent_path, name)
        if isinstance(value, list):
            yield RowArray(path, value)
        elif isinstance(value, Object) and not is_row(value, key) and len(path) < MAX_DEPTH:
            yield from _search(value, key, path)


def fields_outside(document: Object, array: RowArray) -> Iterator[str]:
    """The names, in lower case, of the fields around the array."""
    parent = document
    for step in array.path:
        yield from (name.lower() for name, _ in parent.members if name != step)
        child = dict(parent.members)[step]
        if not isinstance(child, Object):
            return
        parent = child
