"""The type variables of keys and values. Both default to `bytes`, so a plain `Entry` means `Entry[bytes]`."""

from typing import TypeVar

KeyT = TypeVar("KeyT", str, bytes, default=bytes)
ValueT = TypeVar("ValueT", default=bytes)
