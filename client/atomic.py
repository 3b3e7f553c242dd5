"""Transactions in one step: expectations and writes that the caller knows without reading anything first.

    done = clerk.atomic().expect("config", "v1").expect_absent("lock").put("config", "v2").add("changes", 1).commit()
    calls, total = clerk.atomic().add("calls/ada", ttl=60).add("calls/all", ttl=60).execute()

`commit` does all writes at one moment and returns True. If an expectation does not hold, it does nothing and returns
False. `execute` returns the result of each write instead. Writes to one key take effect in their order. Both clerks use
this file.
"""

from __future__ import annotations

import warnings
from typing import Self, TypeVar

from shardkv.client.errors import TransactionClosed, TransactionTooLarge
from shardkv.client.limits import deciding, for_builders
from shardkv.client.requests import Key, check_key, check_ttl, check_value, pack_step, with_ttl
from shardkv.wire.frames import APPEND, DELETE, EXPIRE, INCR, PUT, Limits, Status
from shardkv.wire.transactions import MAX_KEYS, Body, fingerprint
from shardkv.wire.ttl import pack_ttl

MAX_VALUES = 16  # the size of a transaction, at most, in values of the largest size
Outcome = tuple[int, bytes]  # a status; with CAS_FAILED, the key that was not as expected


class Steps:
    """Collects the expectations and writes of a transaction in one step."""

    def __init__(self, limits: Limits) -> None:
        self._limits = for_builders(limits)
        self._expected: list[tuple[bytes, bytes | None]] = []
        self._writes: list[tuple[int, bytes, bytes]] = []
        self._is_closed = False
        self.unexpected: bytes | None = None
        """After a commit that returned False: the key that was not as expected."""

    def __del__(self) -> None:
        if getattr(self, "_writes", None) and not self._is_closed:
            text = (
                f"a transaction with {len(self._writes)} writes was never committed, so none of them was sent"
            )
            warnings.warn(text, ResourceWarning, source=self, stacklevel=2)

    def expect(self, key: Key, value: Key) -> Self:
        """Expect that `key` has `value`."""
        self._expected.append((check_key(key, self._limits), fingerprint(check_value(value, self._limits))))
        return self

    def expect_absent(self, key: Key) -> Self:
        self._expected.append((check_key(key, self._limits), None))
        return self

    def put(self, key: Key, value: Key, *, ttl: float | None = None) -> Self:
        return self._write(*with_ttl(PUT, check_value(value, self._limits), ttl), key)

    def append(self, key: Key, value: Key) -> Self:
        return self._write(APPEND, check_value(value, self._limits), key)

    def delete(self, key: Key) -> Self:
        """Delete `key`, if it exists."""
        return self._write(DELETE, b"", key)

    def add(self, key: Key, by: int = 1, *, ttl: float | None = None) -> Self:
        """Add `by` to the number at `key`. An absent key counts as 0, and only then it gets the ttl."""
        return self._write(*with_ttl(INCR, pack_step(by), ttl), key)

    def expire(self, key: Key, ttl: float | None) -> Self:
        """Let `key` stay for `ttl` seconds from now on, or for ever with None, if it exists."""
        return self._write(EXPIRE, pack_ttl(check_ttl(ttl)), key)

    def _write(self, kind: int, value: bytes, key: Key) -> Self:
        self._writes.append((kind, check_key(key, self._limits), value))
        return self

    @property
    def is_empty(self) -> bool:
        return not self._expected and not self._writes

    def close(self) -> None:
        """Discard the transaction without sending anything."""
        self._is_closed = True

    def _finish(self) -> Body:
        """Raises TransactionClosed, TransactionTooLarge, ValueError."""
        if self._is_closed:
            raise TransactionClosed("the transaction was already committed: create a new one")
        self._is_closed = True
        return check_body(self._limits, Body(tuple(self._expected), (), tuple(self._writes)))

    def _judge(self, outcome: Outcome) -> bool:
        status, key = outcome
        self.unexpected = None if status == Status.OK else key
        return status == Status.OK


def add_write(steps: Steps, kind: int, argument: bytes, key: bytes) -> None:
    """Add a write of any kind, with its argument as it is sent."""
    steps._write(kind, argument, key)


def number_of(kind: int, before: bytes | None, after: bytes | None) -> int:
    """What `execute` returns for a write, given its key's value before and after it."""
    if kind == INCR:
        return int(after or 0)
    if kind == APPEND:
        return len(after or b"")
    return int(kind in (DELETE, EXPIRE) and before is not None)


def check_body(limits: Limits, body: Body) -> Body:
    """Return the body if it may be sent. Raises TransactionTooLarge, or ValueError if it is empty."""
    count, size, most_bytes = body.count, body.size, MAX_VALUES * limits.value_bytes
    if not count:
        raise ValueError("the transaction expects and writes nothing")
    if count > MAX_KEYS:
        raise TransactionTooLarge(
            f"the transaction has {count} expectations and writes: it may have at most {MAX_KEYS}"
        )
    if size > most_bytes and size > (most_bytes := MAX_VALUES * deciding(limits).value_bytes):
        raise TransactionTooLarge(f"the transaction has {size} bytes: it may have at most {most_bytes}")
    return body


StepsT = TypeVar("StepsT", bound=Steps)
