"""The specification of a key: what each operation returns, and what it leaves behind.

It is written from the manual, and imports nothing of the product. Every door translates its calls into these
operations. A transaction is several of them at one instant, and its expectations are reads whose results are
known in advance. A scan is a read of each key in its range. `checker.py` searches for an order of all calls in
which this model gives every reply.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from math import inf
from typing import NamedTuple

READS = ("get", "exists", "length", "version", "last change", "ttl")
ANY_VERSION = 2**64 - 1
COUNTERS = range(-(2**63), 2**63)
ROUNDING_SECONDS = 0.002  # The servers count time in whole milliseconds.


class Special(Enum):
    UNSEEN = "the caller has not learned this result"
    COUNTED = "the caller has learned only how many such results are true"
    DISCARDED = "a later write of its transaction has replaced this one, so it cannot fail"
    IMPOSSIBLE = "the value is no counter, or the counter would overflow"


UNSEEN, COUNTED, DISCARDED, IMPOSSIBLE = Special


class Between(NamedTuple):
    """A number of which only these bounds are known."""

    low: float
    high: float


class Not(NamedTuple):
    """The result of a read whose expectation has failed."""

    result: object


class Satisfying(NamedTuple):
    """A result of which the caller has learned only a part."""

    description: str
    holds: Callable[[object], bool]


class Deadline(NamedTuple):
    """The bounds of a deadline. No caller sees the instant at which its TTL begins."""

    earliest: float
    ttl: float


class Key(NamedTuple):
    value: bytes | None = None  # None means that the key is absent.
    deadline: Deadline | None = None
    version: int = 0  # That of the last write or deletion.


@dataclass(eq=False, slots=True)
class Operation:
    kind: str
    key: bytes
    argument: bytes | int | Callable | None = None  # The value to write, the amount to add, or a function.
    ttl: float | None = None
    expected: bytes | int | None = None  # The value or the version that a conditional write needs.
    result: object = UNSEEN  # What the caller has learned.
    slack: float = 0.0  # The TTL may be this much longer. See `restart_slack.py`.


def apply(operation: Operation, key: Key, during: Between, new_version: int) -> tuple[object, Key]:
    """Return the result and the new state, if the operation takes effect at some time `during` its call."""
    argument, expected = operation.argument, operation.expected
    exists = key.value is not None
    version = key.version if exists else 0
    ttl = operation.ttl
    deadline = None if ttl is None else Deadline(during.low + ttl, ttl + operation.slack)
    deleted = Key(None, None, new_version) if exists else key
    match operation.kind:
        case "get":
            return key.value, key
        case "exists":
            return exists, key
        case "length":
            return len(key.value or b""), key
        case "version":
            return version, key
        case "last change":  # Unlike a version, it also shows the deletion of a key.
            return key.version, key
        case "ttl":
            return _remaining_ttl(key, during) if exists else None, key
        case "put":
            return None, Key(argument, deadline, new_version)
        case "put keeping the ttl":
            return None, Key(argument, key.deadline, new_version)
        case "append":
            value = (key.value or b"") + argument
            return len(value), Key(value, key.deadline, new_version)
        case "incr":
            number = _add(key.value if exists else b"0", argument)
            if number is None:
                return IMPOSSIBLE, key
            return number, Key(b"%d" % number, key.deadline if exists else deadline, new_version)
        case "rewrite":  # Such as Redis's SETRANGE. The function returns the result and the new value.
            result, value = argument(key.value)
            return result, key if result is IMPOSSIBLE else Key(value, key.deadline, new_version)
        case "expire":
            return exists, key._replace(deadline=deadline) if exists else key
        case "delete":
            return exists, deleted
        case "cas":
            return (True, Key(argument, deadline, new_version)) if key.value == expected else (False, key)
        case "put_if":
            has_held = expected in (version, ANY_VERSION)
            return (new_version, Key(argument, deadline, new_version)) if has_held else (None, key)
        case "delete_if":
            return (exists, deleted) if expected in (version, ANY_VERSION) else (False, key)
    raise ValueError(f"the model has no operation {operation.kind!r}")


def may_expire(key: Key, now: float) -> bool:
    """guarantees.md: "A key never expires before its TTL has passed." It may expire later."""
    return key.deadline is not None and key.deadline.earliest <= now


def explains(result: object, seen: object) -> bool:
    """Whether the model's `result` agrees with what a caller has `seen`."""
    match seen, result:
        case Special.DISCARDED, _:
            return True
        case ((Special.UNSEEN | Special.COUNTED), _):
            return result is not IMPOSSIBLE  # The caller would have got an error.
        case Satisfying(), _:
            return seen.holds(result)
        case Not(Between(low, high)), Between():
            return result.low < low or high < result.high
        case Not(), _:
            return not explains(result, seen.result)
        case Between(low, high), Between():
            return low <= result.high and result.low <= high
        case Between(low, high), int() | float():
            return low <= result <= high
        case float(), Between(low, high):
            return low <= seen <= high
    return result == seen


def _remaining_ttl(key: Key, during: Between) -> Between | float:
    """guarantees.md: "TTLs pause while the group has no working leader." So the whole TTL may be left."""
    if key.deadline is None:
        return inf
    shortest = max(0.0, key.deadline.earliest - during.high - ROUNDING_SECONDS)
    return Between(shortest, key.deadline.ttl + ROUNDING_SECONDS)


def _add(value: bytes, amount: int) -> int | None:
    if not re.fullmatch(rb"0|-?[1-9][0-9]*", value) or int(value) not in COUNTERS:
        return None
    return int(value) + amount if int(value) + amount in COUNTERS else None
