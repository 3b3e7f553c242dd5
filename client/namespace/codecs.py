"""Codecs: how a namespace serializes its values."""

import json
from typing import Any, NoReturn, Protocol, TypeVar, runtime_checkable

from shardkv.client.core.requests import USE_A_CODEC, value_to_bytes

V = TypeVar("V")


@runtime_checkable
class Codec(Protocol[V]):
    """Converts the values of a namespace to and from bytes. Any object with these two methods is a codec."""

    def encode(self, value: V, /) -> bytes | str:
        """Serialize a value. A str is stored as UTF-8. An exception reaches the caller, and nothing is sent."""
        ...

    def decode(self, data: bytes, /) -> V:
        """Deserialize a stored value. An exception reaches the caller as the cause of a DecodeError."""
        ...


class _Singleton:
    """A codec that is recognized by its identity, and whose `repr` is its name in this module."""

    def __reduce__(self) -> str:
        """A copied or unpickled namespace gets this very object."""
        return repr(self)


class _BytesCodec(_Singleton):
    def encode(self, value: bytes, /) -> bytes:
        return value_to_bytes(value)

    def decode(self, data: bytes, /) -> bytes:
        return data

    def __repr__(self) -> str:
        return "BYTES"


class _TextCodec(_Singleton):
    def encode(self, value: str, /) -> bytes:
        if not isinstance(value, str):
            raise TypeError(
                f"a value of a TEXT namespace must be a str, not {type(value).__name__}: {USE_A_CODEC}"
            )
        return value.encode()

    def decode(self, data: bytes, /) -> str:
        return data.decode()

    def __repr__(self) -> str:
        return "TEXT"


def _reject(value: object) -> NoReturn:
    raise TypeError(
        f"Object of type {type(value).__name__} is not JSON serializable: for models, dataclasses and other "
        "types, use the codec `TypedJson`"
    )


class _JsonCodec(_Singleton):
    """Compact JSON with sorted keys, so that the servers can compare values by their bytes."""

    # With options, `json.dumps` would create an encoder for each value.
    _encode_plain = json.JSONEncoder(allow_nan=False, default=_reject).encode
    _encode_sorted = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), sort_keys=True).encode

    def encode(self, value: Any, /) -> bytes:
        # The round trip turns numbers into strings where they are keys, so they sort as they will once decoded.
        return self._encode_sorted(json.loads(self._encode_plain(value))).encode()

    def decode(self, data: bytes, /) -> Any:
        return json.loads(data)

    def __repr__(self) -> str:
        return "JSON"


BYTES: Codec[bytes] = _BytesCodec()
"""Values are bytes, and are stored as they are."""
TEXT: Codec[str] = _TextCodec()
"""Values are strings, and are stored as UTF-8."""
JSON: Codec[Any] = _JsonCodec()
"""Values are what `json.dumps` accepts, except NaN and infinity. The JSON is compact, with sorted keys."""
