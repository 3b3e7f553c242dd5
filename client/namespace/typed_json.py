"""`TypedJson`: the codec for pydantic models, dataclasses and the other types of pydantic's `TypeAdapter`.

pydantic's JSON can silently lose data: it masks secrets, writes NaN as null, and drops the fields of a
subclass. So the codec decodes each value that it has encoded, and rejects the value if the result differs.
pydantic is optional, and is imported only when such a codec is created.
"""

from __future__ import annotations

from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

from shardkv.client.namespace.comparison import claims_equality, differences
from shardkv.client.namespace.type_schema import TypeSchema
from shardkv.wire.util.extras import install_advice

if TYPE_CHECKING:
    from pydantic import TypeAdapter
    from typing_extensions import TypeForm

V = TypeVar("V")
# Earlier versions cannot read a field by its name if it has an alias.
MIN_PYDANTIC = (2, 11)


class TypedJson(Generic[V]):
    """A codec that stores values of one type as JSON: `clerk.namespace("items/", codec=TypedJson(Item))`.

    The type is a pydantic model, a dataclass, or anything else that pydantic's `TypeAdapter` accepts, such as
    `list[Item]`. The codec needs the extra `pydantic`.

    Reads validate the stored JSON, and raise DecodeError if it does not fit. Unless the type is strict, the
    string `"7"` fits an `int`. Computed fields and private attributes are not stored.

    Fields are read by their aliases or names, and are written under their names. With the model's setting
    `serialize_by_alias`, they are written under their aliases, unless the type has an alias that it cannot read
    back. If such an alias is a field's former name, convert it in a `before` validator of the same class.

    A write raises TypeError for a value of another type, and ValueError for one that is invalid or would not
    read back equal in every field, whatever its `==` says. It then sends nothing. These values need a setting
    in the model:

    - A field with `exclude=True` is not stored. It may differ from its default only if the `==` of the object
      that has it ignores it. In a dataclass, add `compare=False` for that.
    - A default of another type than its field's, such as `[]` for a tuple, needs `validate_default=True`.
    - Bytes that are not UTF-8 need `ser_json_bytes="base64"` and `val_json_bytes="base64"`.
    - NaN and infinity need `ser_json_inf_nan="strings"`.
    - A `SecretStr` needs a `field_serializer` that reveals it. It is then stored as plain text. With
      `hide_input_in_errors=True`, no DecodeError quotes it.
    - A subclass with further fields needs a union as the declared type.

    A datetime keeps its UTC offset, but not the name of its time zone. Equal values can have different JSON,
    for example if they contain sets, or if a field has been added. `cas` and `expect` compare the values.
    """

    @overload
    def __init__(self, value_type: type[V], /) -> None: ...

    @overload  # This one infers unions too, but older type checkers do not know `TypeForm`.
    def __init__(self, value_type: TypeForm[V], /) -> None: ...

    def __init__(self, value_type: Any, /) -> None:
        _require_pydantic()
        from pydantic import TypeAdapter

        self._adapter: TypeAdapter[V] = TypeAdapter(value_type)
        self._type_name = value_type.__name__ if isinstance(value_type, type) else repr(value_type)

    def __repr__(self) -> str:
        return f"TypedJson({self._type_name})"

    def encode(self, value: V, /) -> bytes:
        """Return the JSON of a value. Raises TypeError or ValueError."""
        try:
            return self._encode_without_loss(value)
        except ValueError as error:
            message = f"{self!r} cannot store this {type(value).__name__}: {error}"
            if not self._has_type(value):
                raise TypeError(message) from error
            raise ValueError(
                f"{message}\nFor defaults, secrets, NaN and binary data, see help(shardkv.TypedJson)"
            ) from error

    def decode(self, data: bytes, /) -> V:
        """Validate stored JSON, and return its value."""
        with_names = data if self._schema.reads_aliases else self._schema.add_names(data)
        if with_names is not data:
            # In a union, a key that looks like an alias may belong to another member. So if the unchanged JSON
            # gives a value that has this very JSON, that is the value which was written.
            with suppress(ValueError):
                value = self._validate(data)
                if any(self._dump(value, by_alias) == data for by_alias in self._spellings):
                    return value
        return self._validate(with_names)

    def _validate(self, data: bytes) -> V:
        return self._adapter.validate_json(data, by_alias=True, by_name=True)

    def _dump(self, value: V, by_alias: bool | None) -> bytes:
        # pydantic also warns of harmless values, such as the default 0 of a Decimal, so a comparison decides.
        return self._adapter.dump_json(value, by_alias=by_alias, round_trip=True, warnings=False)

    @cached_property
    def _schema(self) -> TypeSchema:
        """It is read at the first use, when the type's forward references are defined."""
        return TypeSchema(self._adapter.core_schema)

    @property
    def _spellings(self) -> tuple[bool | None, bool | None]:
        """The values for `by_alias`, with the type's own first. With None, each model's setting applies."""
        return (None, False) if self._schema.reads_aliases else (False, None)

    def _encode_without_loss(self, value: V) -> bytes:
        """Raises ValueError, of which pydantic's errors are subclasses."""
        own, other = self._spellings
        try:
            return self._encode_and_check(value, own)
        except ValueError:
            # The schema does not show that a validator needs certain keys, or that a union confuses them.
            with suppress(ValueError):
                return self._encode_and_check(value, other)
            raise

    def _encode_and_check(self, value: V, by_alias: bool | None) -> bytes:
        data = self._dump(value, by_alias)
        path = self._find_loss(value, self.decode(data))
        if path is not None:
            raise ValueError(
                f"{path} would not read back equal: check that it has exactly the declared type, and that no "
                "serializer or validator changes it. If the field is excluded, its class's `==` must ignore it"
            )
        return data

    def _find_loss(self, value: V, copy: V) -> str | None:
        """Return the path of a part that the decoded copy lacks, if there is one."""

        def excluded(part: object, _: object) -> list[str]:
            return self._schema.excluded_fields(part)

        def ignored(part: object, its_copy: object) -> list[str]:
            """`exclude` may be meant just for an API, so the part's own `==` must ignore the field too."""
            names = excluded(part, its_copy)
            return names if names and claims_equality(part, its_copy) else []

        path = next(differences(value, copy, with_private=False, ignored_fields=ignored), None)
        # Another loss also makes `==` false, and is then the one to report.
        return path and next(differences(value, copy, with_private=False, ignored_fields=excluded), path)

    def _has_type(self, value: V) -> bool:
        """The serializer accepts any object with the right fields, and the validator any dict, so ask both."""
        try:
            with suppress(TypeError):  # pydantic cannot turn a set of models into a set of dicts.
                self._adapter.dump_python(value, warnings="error")
            self._adapter.validate_python(value)
        except ValueError:
            return False
        return True


def _require_pydantic() -> None:
    """Raise ImportError unless a supported version of pydantic is installed."""
    try:
        from pydantic import VERSION
    except ModuleNotFoundError:
        message = f"TypedJson needs the package pydantic: {install_advice('pydantic')}"
        raise ModuleNotFoundError(message, name="pydantic") from None
    major, minor = VERSION.split(".")[:2]
    if (int(major), int(minor)) < MIN_PYDANTIC:
        raise ImportError(f"TypedJson needs a newer pydantic than {VERSION}: {install_advice('pydantic')}")
