"""Compares two values of an application part by part.

An application's `==` often ignores fields, as when entities are equal by their ids. So it can show that two
values differ, but never that they hold the same data. Only the `==` of the standard library is trusted, and
only for values that contain no others.
"""

import sys
from collections import OrderedDict, UserList, deque
from collections.abc import Callable, Iterator, Mapping, Set
from dataclasses import fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property
from math import isnan
from types import MemberDescriptorType, SimpleNamespace
from typing import Any
from uuid import UUID

SCALARS = frozenset((type(None), bool, int, float, str, bytes, Decimal, UUID, date, datetime, time, timedelta))
SEQUENCES = (list, tuple, deque, UserList)
CONTAINERS = (*SEQUENCES, Mapping, Set)

# A step of a path, such as `.name` or `[0]`, and the part of each value to which it leads.
PartPair = tuple[str, Any, Any]


class _Differs(Exception):
    """Two values differ as a whole, and not in a part that both have."""


def compares_equal(left: object, right: object) -> bool:
    """Whether `==` finds the values equal. It raises an error for those that contain arrays."""
    try:
        return bool(left == right)
    except TypeError, ValueError:
        return False


def find_difference(left: object, right: object, *, with_private: bool = False) -> str | None:
    """Return the path of a part that differs, such as `value.tags[0]`, or None if there is none.

    Models and dataclasses are compared by their fields, and other objects by their public attributes.
    `with_private` adds all other attributes.
    """
    return next(differences(left, right, with_private=with_private), None)


def differences(
    left: object,
    right: object,
    *,
    with_private: bool,
    ignored_fields: Callable[[object, object], list[str]] = lambda left, right: [],
) -> Iterator[str]:
    """Like `find_difference`, but yield every path. `ignored_fields` is called for each pair of parts."""
    pending = [("value", left, right)]
    seen: dict[tuple[int, int], object] = {}  # This ends cycles. It keeps the pairs, so that no id is reused.
    while pending:
        path, left, right = pending.pop()
        if left is right or (id(left), id(right)) in seen:
            continue
        seen[id(left), id(right)] = left, right
        ignored = ignored_fields(left, right)
        try:
            for step, one, other in _part_pairs(left, right, with_private):
                is_same_scalar = type(one) in SCALARS and type(other) in SCALARS and one == other
                if not is_same_scalar and step.removeprefix(".") not in ignored:
                    pending.append((path + step, one, other))
        except _Differs:
            yield path


def _part_pairs(left: Any, right: Any, with_private: bool) -> Iterator[PartPair]:
    """Yield the corresponding parts of two values. Raises _Differs."""
    is_same_type = type(left) is type(right)
    if is_same_type and type(left) in (list, tuple, dict):  # Hot path: these have no attributes.
        if not (_has_only_scalars(left) and _has_only_scalars(right) and left == right):
            yield from _item_pairs(left, right)
        return
    left_fields = _fields(left)
    if left_fields is not None and is_same_type:
        yield from _named_pairs(left_fields, _fields(right) or {})
        if with_private:
            yield from _named_pairs(_attributes(left, with_private), _attributes(right, with_private))
        yield from _item_pairs(left, right)  # A dataclass may inherit from a container.
        return
    has_equality = any("__eq__" in vars(kind) for kind in type(left).__mro__ if kind is not object)
    if is_same_type and not has_equality and _attributes(left, with_private=True):
        with_private = True  # Without an `==`, only all attributes together can show that they are equal.
    elif not (is_same_type and isinstance(left, CONTAINERS)) and not _is_equal(left, right):
        raise _Differs
    yield from _named_pairs(left_fields or {}, _fields(right) or {})
    yield from _named_pairs(_attributes(left, with_private), _attributes(right, with_private))
    yield from _item_pairs(left, right)


def _has_only_scalars(container: Any) -> bool:
    parts = (*container, *container.values()) if isinstance(container, dict) else container
    return SCALARS.issuperset(map(type, parts))


def _named_pairs(left: dict[str, object], right: dict[str, object]) -> Iterator[PartPair]:
    if left.keys() != right.keys():
        raise _Differs
    for name, part in left.items():
        yield f".{name}", part, right[name]


def _item_pairs(left: Any, right: Any) -> Iterator[PartPair]:
    """Yield the corresponding items, if both values are containers. Raises _Differs."""
    if not isinstance(left, CONTAINERS) or not isinstance(right, CONTAINERS):
        return
    if len(left) != len(right):
        raise _Differs
    if isinstance(left, OrderedDict) and isinstance(right, OrderedDict) and list(left) != list(right):
        raise _Differs
    if isinstance(left, SEQUENCES):
        for index, (one, other) in enumerate(zip(left, right, strict=True)):
            yield f"[{index}]", one, other
        return
    # Members and keys are found by their `==`, and must then be compared like any other part.
    members = {member: member for member in right}
    for member in left:
        if member not in members:
            raise _Differs
        yield "{…}", member, members[member]
        if isinstance(left, Mapping) and isinstance(right, Mapping):
            yield f"[{member!r}]", left[member], right[member]


def _is_equal(left: Any, right: Any) -> bool:
    if isinstance(left, str) and isinstance(right, str):
        return str.__eq__(left, right)  # A subclass may ignore the case.
    if isinstance(left, float) and isinstance(right, float) and isnan(left):
        return isnan(right)
    if isinstance(left, datetime) and isinstance(right, datetime) and left != right:
        # In the hour that repeats when daylight saving time ends, a time equals none of another zone (PEP 495).
        return left.isoformat() == right.isoformat()
    if hasattr(left, "__array__") and hasattr(right, "__array__"):  # The `==` of arrays returns an array.
        return find_difference(left.__array__().tolist(), right.__array__().tolist()) is None
    return bool(left == right)


def parts_with_fields(value: object) -> Iterator[object]:
    """Yield the models, dataclasses, named tuples and mappings in a value, each before those inside it."""
    pending = [value]
    seen: dict[int, object] = {}  # This ends cycles. It keeps the parts, so that no id is reused.
    while pending:
        part = pending.pop()
        if type(part) in SCALARS or id(part) in seen:
            continue
        seen[id(part)] = part
        own_fields = _fields(part)
        if own_fields is not None or isinstance(part, Mapping) or hasattr(type(part), "_fields"):
            yield part
        pending += (own_fields or {}).values()
        if isinstance(part, CONTAINERS):
            pending += (*part, *part.values()) if isinstance(part, Mapping) else part


def _fields(value: Any) -> dict[str, object] | None:
    """The fields of a dataclass or a pydantic model, or None for any other value."""
    if is_dataclass(type(value)):
        # A field that is neither passed nor compared is derived, like a cache.
        names = [field.name for field in fields(value) if field.init or field.compare]
        if getattr(value, "__pydantic_config__", {}).get("extra") == "allow":
            names += _attributes(value, with_private=False)
        return {name: getattr(value, name) for name in names if hasattr(value, name)}
    model_fields = getattr(type(value), "__pydantic_fields__", None)
    if model_fields is not None:
        declared = {name: part for name, part in vars(value).items() if name in model_fields}
        return {**declared, **(value.model_extra or {})}
    return None


def _attributes(value: object, with_private: bool) -> dict[str, object]:
    """What an object stores beyond the standard library's classes, apart from cached properties."""
    if isinstance(value, Enum) or getattr(value, "__dict__", None) is value:
        return {}  # The attributes are constants of an enum, or the items of a dict under another spelling.
    kind = type(value)
    own_classes = [each for each in kind.__mro__ if not _is_standard(each)]
    if not own_classes and kind is not SimpleNamespace:
        return {}
    found = dict(getattr(value, "__dict__", {}))
    for name, member in [item for each in own_classes for item in vars(each).items()]:
        if isinstance(member, MemberDescriptorType) and hasattr(value, name):  # It is a slot.
            found[name] = getattr(value, name)
        elif isinstance(member, cached_property):
            found.pop(name, None)
    found.pop("__pydantic_fields_set__", None)  # A default is the same data, whether or not it was given.
    return {name: part for name, part in found.items() if with_private or not name.startswith("_")}


def _is_standard(kind: type) -> bool:
    package, _, _ = kind.__module__.partition(".")
    return package in sys.stdlib_module_names
