"""Folds the logged changes of one key into what an undo needs to know about it. This module is pure.

An undo (`_async/undo.py`) returns keys to their state before a *period*, in which somebody made a mistake. A
key's first change in the period supplies that state, and its last logged change the version that it should have
now:

    in the period   "a" -> "b", version 7     previous = "a"
    in the period   "b" -> "c", version 8     version = 8
    after it        "c" -> "d", version 9     version = 9, and is_written_later, so `rules.py` spares the key

A change of only the TTL has no values. If it comes first, it supplies the earlier TTL, and the key's next write
the earlier value. Without such a write, the key still has that value.
"""

from dataclasses import dataclass
from typing import NamedTuple

from shardkv.client.undo.pager import TimedChange
from shardkv.wire.kv.history import PreviousTtl
from shardkv.wire.kv.versions import ABSENT

MAX_TOKEN_DIGITS = len(str(1 << 64))
# Fencing tokens follow the clock in microseconds, so a value that begins with a smaller number is no lock.
MIN_FENCE = 10**12


class ChangeFacts(NamedTuple):
    """A change without its values."""

    key: bytes
    wall_ms: int
    transaction_id: int  # It is 0 for a change that needs no other to be whole.
    is_write: bool  # False if only the TTL has changed.
    is_value_known: bool
    is_ttl_known: bool
    deadline: float | None
    previous_ttl: float | None  # The seconds that the previous value had left.
    version: int
    value_hash: int
    value_bytes: int
    replaces_lock: bool
    is_expiry: bool


@dataclass(slots=True)
class KeyRecord:
    """A key's state before the period, and what the log knows about its present state."""

    key: bytes
    is_ttl_known: bool  # False if the log does not say whether the earlier value had a TTL.
    deadline: float | None  # When that value would expire, by the client's monotonic clock (`pager.py`).
    # An undo restores at most the seconds that this value had left when it was changed. This is None if it had
    # no TTL, or if only the TTL was changed after the period, which no undo does.
    max_restored_ttl: float | None
    first_write: int = 0  # The number of the change that has replaced that value, or 0 if the key still has it.
    is_value_known: bool = True  # False if the log lacks that value. `previous` then means nothing.
    version: int = ABSENT  # The version after the last logged change, or `ABSENT` if that was a deletion.
    value_hash: int = 0  # The `hash` of the value after the last write.
    value_bytes: int = 0  # The size of the value after the last change.
    was_lock: bool = False  # Whether one of its changes has replaced a lock.
    is_written_later: bool = False  # Whether it has changed after the period, other than by expiring.

    # The plan (`plan.py`) supplies these.
    is_outside: bool = False  # Whether one of its transactions may have written keys outside the undo's range.
    outside_key: bytes = b""  # One of those keys, if it is known.
    unit: int = 0  # Keys with the same number must be reverted together.
    previous: bytes | None = None  # The value that `first_write` has replaced, or None if the key was absent.


def facts_of(change: TimedChange) -> ChangeFacts:
    is_write = not change.kept_version
    was_absent = is_write and change.previous is None
    version = ABSENT if change.value is None else change.version
    return ChangeFacts(
        key=change.key,
        wall_ms=change.wall_ms,
        transaction_id=change.transaction,
        is_write=is_write,
        is_value_known=change.is_previous_known,
        is_ttl_known=was_absent or change.previous_ttl != PreviousTtl.UNKNOWN,
        deadline=change.deadline,
        previous_ttl=None if change.deadline is None else (change.previous_ttl - PreviousTtl.DUE) / 1000,
        version=change.kept_version or version,
        value_hash=hash(change.value),
        value_bytes=change.kept_bytes or len(change.value or b""),
        replaces_lock=_replaces_lock(change),
        is_expiry=is_write and _is_expiry(change),
    )


class KeyFolder:
    """Folds the changes of one key, which must be added in order."""

    def __init__(self, period_ms: range, record: KeyRecord | None = None) -> None:
        """With a `record`, the folder updates that in place."""
        self._period_ms = period_ms
        self._record = record
        self._has_only_expired = True
        self.transactions: list[int] = []  # The ids of those that have changed the key in the period.

    @property
    def record(self) -> KeyRecord | None:
        """The key's record, if it has changed in the period.

        A key that has merely expired in the period, and was written later, has nothing to revert. It gets no
        record, so that it is not in the way of the other keys.
        """
        record = self._record
        return None if record is not None and record.is_written_later and self._has_only_expired else record

    def add(self, number: int, change: ChangeFacts) -> None:
        is_in_period = change.wall_ms in self._period_ms
        record = self._record
        if record is None:
            if not is_in_period:
                return
            record = KeyRecord(change.key, change.is_ttl_known, change.deadline, change.previous_ttl)
            self._record = record
        if change.is_write:
            if not record.first_write:
                record.first_write = number
                record.is_value_known = change.is_value_known
            record.value_hash = change.value_hash
        record.value_bytes = change.value_bytes
        record.version = change.version
        record.was_lock |= bool(change.replaces_lock)
        if not is_in_period:
            record.is_written_later |= not change.is_expiry
            if not change.is_write:
                record.max_restored_ttl = None
            return
        self._has_only_expired &= bool(change.is_expiry)
        if change.transaction_id:
            self.transactions.append(change.transaction_id)


def _is_expiry(change: TimedChange) -> bool:
    """Whether the key has expired. That is no write to spare, because the mistake may have set the TTL."""
    # A tick deletes a key twice if it has two timers, and the second deletion replaces nothing.
    was_absent = change.previous is None and change.is_previous_known
    return change.value is None and (change.previous_ttl == PreviousTtl.DUE or was_absent)


def _replaces_lock(change: TimedChange) -> bool:
    """Whether the previous value was a lock. If the row does not say, a leading fencing token counts as one."""
    if change.previous_ttl != PreviousTtl.UNKNOWN:
        return change.previous_ttl == PreviousTtl.LOCK
    head = (change.previous or b"")[: MAX_TOKEN_DIGITS + 1]
    number, space, _ = head.partition(b" ")
    return bool(space) and number.isdigit() and MIN_FENCE <= int(number) < change.version
