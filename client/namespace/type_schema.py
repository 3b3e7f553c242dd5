"""What `TypedJson` must know about the fields of a type, read from pydantic's core schema.

A type has up to two spellings in JSON: by the names of its fields, and by the aliases of those models that have
`serialize_by_alias`. An alias may be for output only. pydantic then ignores its key, and the field gets its
default. Version 0.12 has stored values under such aliases, so `TypeSchema.add_names` makes them readable.

The inference of what a model's validator does with such an alias is frozen. A validator is arbitrary code, so
trial runs only guess what it means, and each change to them has misread the values of another model.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import product
from typing import Any, NoReturn

Schema = Mapping[str, Any]
WITH_FIELDS = ("model-fields", "dataclass-args", "typed-dict")
INPUT_VALIDATORS = ("function-before", "function-wrap")  # These see an object before its fields are read.
# These entries of a schema hold the application's data, or schemas that play no part in reading JSON.
NOT_NESTED = ("default", "expected", "metadata", "serialization", "python_schema", "computed_fields")


class TypeSchema:
    """The fields of all models, dataclasses and typed dicts within one type."""

    def __init__(self, root: Schema) -> None:
        self._root = root
        self._definitions = {each["ref"]: each for each in root.get("definitions", ())}
        self._excluded: dict[type | None, dict[str, Schema]] = {}  # The fields that each class may omit.
        self.reads_aliases = True  # Whether pydantic reads each alias that it writes back into its field.
        self._inspect()

    def _inspect(self) -> None:
        pending = [(self._root, self._root)]  # An owner is the enclosing class's schema, with its settings.
        seen = set[tuple[int, int]]()  # All users of a model share its schema, so many paths may lead to it.
        while pending:
            schema, owner = pending.pop()
            owner = schema if "config" in schema else owner
            if (id(schema), id(owner)) in seen:
                continue
            seen.add((id(schema), id(owner)))
            pending += [(nested, owner) for nested in _nested(schema)]
            if schema["type"] in WITH_FIELDS:
                fields, keys = _fields(schema), _output_keys(schema, owner)
                if list(keys) != list(keys.values()):
                    self.reads_aliases &= _reads_keys(fields, keys)
                for name, field in fields.items():
                    if field.get("serialization_exclude") or field.get("serialization_exclude_if"):
                        self._excluded.setdefault(owner.get("cls"), {})[name] = field

    def excluded_fields(self, value: object) -> list[str]:
        """The names of the fields that the class of this value omits from its JSON."""
        return [
            name
            for name, field in self._excluded.get(type(value), {}).items()
            if field.get("serialization_exclude") or field["serialization_exclude_if"](getattr(value, name))
        ]

    def add_names(self, data: bytes) -> bytes:
        """Return the JSON with each field that is stored under its alias also under its name."""
        try:
            document = json.loads(data)
        except (ValueError, RecursionError):
            return data  # The validator reports this.
        is_changed = False
        pending: list[tuple[Any, Schema, Schema, list[Schema]]] = [(document, self._root, self._root, [])]
        seen = set[tuple[int, int]]()  # Several members of a union may lead to the same schema.
        while pending:
            part, schema, owner, validators = pending.pop()
            schema = self._definitions.get(schema.get("schema_ref"), schema)
            if not isinstance(part, dict | list) or (id(part), id(schema)) in seen:
                continue
            seen.add((id(part), id(schema)))
            owner = schema if "config" in schema else owner
            if schema["type"] in INPUT_VALIDATORS:
                pending.append((part, schema["schema"], owner, [*validators, schema]))
            elif schema["type"] not in WITH_FIELDS:
                for item, nested in _items(part, schema):
                    pending.append((item, nested, owner, validators if item is part else []))
            elif isinstance(part, dict):
                fields, keys = _fields(schema), _output_keys(schema, owner)
                is_changed |= _add_names(part, fields, keys, validators)
                for name, key in keys.items():
                    pending.append((part.get(name, part.get(key)), fields[name], owner, []))
        return json.dumps(document).encode() if is_changed else data


def _add_names(
    stored: dict[str, Any], fields: dict[str, Schema], keys: dict[str, str], validators: list[Schema]
) -> bool:
    """Copy the fields of one object from their `keys` to their names. Return whether there were any."""
    # An alias that is also the name of a field does not show how the object is spelled.
    has_aliases = any(key in stored and key not in keys for key in keys.values())
    if not has_aliases or _reads_keys(fields, keys):  # A needless name would count as an extra field.
        return False
    missing = {name: key for name, key in keys.items() if key in stored and name not in stored}
    supplied = _passed_on(validators, stored) if validators else {}
    converted = {
        name for name in missing if name in supplied and _converts(validators, stored, name, keys[name])
    }
    stored.update({name: stored[key] for name, key in missing.items() if name not in converted})
    return True


def _converts(validators: list[Schema], stored: dict[str, Any], name: str, alias: str) -> bool:
    """Whether the validators derive a field from its alias, which may be its former name.

    Otherwise they supply a default, which must not replace the stored value. A default may vary by itself.
    """
    without_alias = {key: item for key, item in stored.items() if key != alias}
    runs = (without_alias, stored, without_alias)
    before, with_alias, after = [_passed_on(validators, each).get(name, ...) for each in runs]
    return bool(before == after != with_alias)


def _passed_on(validators: list[Schema], stored: dict[str, Any]) -> dict[str, Any]:
    """Return what an object's validators, given from the outermost inward, pass on to its fields."""
    from pydantic_core import SchemaValidator, ValidationError, core_schema

    passed_on: dict[str, Any] = {}

    def record(data: dict[str, Any]) -> NoReturn:
        passed_on.update(data)
        raise ValueError("this trial run has no result")  # A `wrap` validator must not go on without one.

    schema: Any = core_schema.no_info_plain_validator_function(record)
    for validator in reversed(validators):
        schema = {**validator, "schema": schema}
    try:
        with suppress(ValidationError):
            SchemaValidator(schema).validate_json(json.dumps(stored))
    except Exception:  # A validator has crashed. If it does so in the real validation too, that reports it.
        return {}
    return passed_on


def _reads_keys(fields: dict[str, Schema], keys: dict[str, str]) -> bool:
    """Whether each field has a key of its own, and finds that key before any other field's."""
    for name, key in keys.items():
        alias = fields[name].get("validation_alias") or name
        path_or_choices = alias if isinstance(alias, list) else [alias]
        paths = path_or_choices if isinstance(path_or_choices[0], list) else [path_or_choices]
        found = next((path for path in [*paths, [name]] if path[0] in keys.values()), None)
        if found != [key]:
            return False
    return len(set(keys.values())) == len(keys)


def _output_keys(schema: Schema, owner: Schema) -> dict[str, str]:
    """The key in JSON of each field that is not excluded, if the class's own setting applies."""
    by_alias = owner.get("config", {}).get("serialize_by_alias")
    return {
        name: field.get("serialization_alias", name) if by_alias else name
        for name, field in _fields(schema).items()
        if not field.get("serialization_exclude")
    }


def _fields(schema: Schema) -> dict[str, Schema]:
    fields = schema["fields"]
    return fields if isinstance(fields, dict) else {field["name"]: field for field in fields}


def _items(part: Any, schema: Schema) -> Iterable[tuple[Any, Schema]]:
    """Pair each nested schema with what it applies to: the items of a container, or else the part itself."""
    nested = [schema["schema"]] if "definitions" in schema else _nested(schema)
    if "values_schema" in schema:
        return product(part.values() if isinstance(part, dict) else [], nested)
    if schema["type"] == "tuple" and "variadic_item_index" not in schema:
        return zip(part, schema["items_schema"], strict=False)
    if "items_schema" in schema or schema["type"] in ("arguments", "named-tuple"):
        return product(part if isinstance(part, list) else [], nested)
    return product([part], nested)


def _nested(schema: Schema) -> Iterator[Schema]:
    """Yield the schemas directly within this one."""
    pending = [entry for key, entry in schema.items() if key not in NOT_NESTED]
    while pending:
        entry = pending.pop()
        if isinstance(entry, list | tuple):
            pending += entry
        elif isinstance(entry, dict) and isinstance(entry.get("type"), str):
            yield entry
        elif isinstance(entry, dict):
            pending += entry.values()
