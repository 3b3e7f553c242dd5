"""`TypedJson`: the codec for pydantic models, dataclasses and the other types of pydantic's `TypeAdapter`.

pydantic's JSON can silently lose data: it masks secrets, writes NaN as null, and drops the fields of a
subclass. So the codec decodes each value that it has encoded, and rejects the value if the result differs.
pydantic is optional, and is imported only when such a codec is created.
"""

from __future__ import annotations

from dataclasses import fields, is_dataclass
from datetime import datetime
from math import isnan
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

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
    string `"7"` fits an `int`. Fields are written under their names, and read by their aliases or names.
    Computed fields and private attributes are not stored.

    A write raises TypeError for a value of another type, and ValueError for one that is invalid or would not
    read back equal. It then sends nothing. These values need a setting in the model:

    - A default of another type than its field's, such as `[]` for a tuple, needs `validate_default=True`.
    - Bytes that are not UTF-8 need `ser_json_bytes="base64"` and `val_json_bytes="base64"`.
    - NaN and infinity need `ser_json_inf_nan="strings"`.
    - A `SecretStr` needs a `field_serializer` that reveals it. It is then stored as plain text.

    A datetime keeps its UTC offset, but not the name of its time zone. Equal values can have different JSON,
    for example if they contain sets. A namespace's `cas` allows for that, but `expect` and a batch's `cas`
    compare bytes.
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
        return self._adapter.validate_json(data, by_alias=True, by_name=True)

    def _encode_without_loss(self, value: V) -> bytes:
        """Raises ValueError, of which pydantic's errors are subclasses."""
        # pydantic also warns of harmless values, such as the default 0 of a Decimal, so the comparison decides.
        data = self._adapter.dump_json(value, by_alias=False, round_trip=True, warnings=False)
        path = _find_difference(value, self.decode(data), "value")
        if path is not None:
            raise ValueError(
                f"{path} would not read back equal: check that it has exactly the declared type, and that no "
                "serializer or validator changes it"
            )
        return data

    def _has_type(self, value: V) -> bool:
        """The serializer accepts any object with the right fields, and the validator any dict, so ask both."""
        try:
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


def _find_difference(written: object, read: object, path: str) -> str | None:
    """Return the path of the first part that differs, such as `value.tags[0]`, or None if there is none."""
    if _is_same(written, read):
        return None
    written_parts, read_parts = _parts(written), _parts(read)
    if written_parts is None or read_parts is None:
        return path
    if type(written) is not type(read) or written_parts.keys() != read_parts.keys():
        return path
    for step, part in written_parts.items():
        if difference := _find_difference(part, read_parts[step], path + step):
            return difference
    return None


def _is_same(written: object, read: object) -> bool:
    if written == read:
        return True
    if isinstance(written, float) and isinstance(read, float):
        return isnan(written) and isnan(read)
    if isinstance(written, datetime) and isinstance(read, datetime):
        # In the hour that repeats when daylight saving time ends, a time equals none of another zone (PEP 495).
        return written.isoformat() == read.isoformat()
    return False


def _parts(value: Any) -> dict[str, object] | None:
    """Return the fields or items of a value by their steps in a path, or None if it is no container."""
    from pydantic import BaseModel

    if isinstance(value, BaseModel):
        names = [*type(value).model_fields, *(value.model_extra or ())]
        return {f".{name}": getattr(value, name) for name in names}
    if is_dataclass(value):
        return {f".{field.name}": getattr(value, field.name) for field in fields(value)}
    if isinstance(value, dict):
        return {f"[{key!r}]": item for key, item in value.items()}
    if isinstance(value, list | tuple):
        return {f"[{index}]": item for index, item in enumerate(value)}
    return None
