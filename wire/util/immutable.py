"""Immutable value classes that are cheap to create, for the hot path."""

from dataclasses import dataclass
from typing import dataclass_transform


@dataclass_transform(frozen_default=True)
def immutable[T](cls: type[T]) -> type[T]:
    """Make `cls` a slotted dataclass that is frozen for mypy, but not at run time.

    With `frozen=True`, the constructor would call `object.__setattr__` for each field. A single put creates
    about 30 such objects in a group of three.
    """
    return dataclass(slots=True, unsafe_hash=True)(cls)
