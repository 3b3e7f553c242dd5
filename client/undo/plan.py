"""The plan of an undo: one record per changed key, in a temporary SQLite database.

An undo (`api.py`) returns keys to their state before a *period*, in which somebody made a mistake. A key's
first change in the period supplies that state, and its last logged change the version that it should have now:

    in the period   "a" -> "b", version 7     previous = "a"
    in the period   "b" -> "c", version 8     version = 8
    after it        "c" -> "d", version 9     version = 9, and is_written_later, so `rules.py` spares the key

The history is read once, before the first write. A second pass could not be relied on, because the undo's own
writes may push the mistake out of a full log. SQLite keeps `CACHE_KB` in memory, and spills the remainder to a
file that only this user can read, and that disappears with the process.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import datetime
from itertools import starmap
from typing import TYPE_CHECKING, NamedTuple

from shardkv.client.legacy import MIN_FENCE
from shardkv.client.undo.pager import TimedChange
from shardkv.wire.kv.history import PreviousTtl
from shardkv.wire.kv.versions import ABSENT

if TYPE_CHECKING:
    from sqlite3 import Connection

CACHE_KB = 8 << 10
# These limit one page of keys that is compared and written.
PAGE_KEYS = 500
PAGE_BYTES = 1 << 20
MAX_TOKEN_DIGITS = len(str(1 << 64))


class PlanFileError(OSError):
    """The plan's temporary file cannot be created, written or read."""


class KeyRecord(NamedTuple):
    """A key's state before the period, and what the log knows about its present state."""

    key: bytes
    previous: bytes | None  # The value before the period, or None if the key was absent.
    is_value_known: bool  # False if the log lacks that value. `previous` then means nothing.
    is_ttl_known: bool  # False if the log does not say whether that value had a TTL.
    deadline: float | None  # When that value would expire, by the client's monotonic clock (`pager.py`).
    version: int  # The version after the last logged change, or `ABSENT` if that was a deletion.
    value_hash: int  # The `hash` of the value after that change.
    value_bytes: int  # The size of that value, which counts towards `PAGE_BYTES`.
    was_lock: bool  # Whether one of its changes has replaced a lock.
    is_written_later: bool  # Whether it has changed after the period, other than by expiring.


# The earlier states have their own table, so that a key's further changes do not rewrite a large value.
_SCHEMA = (
    "CREATE TABLE earlier (key BLOB PRIMARY KEY, is_value_known, is_ttl_known, deadline, previous)",
    "CREATE TABLE latest (key BLOB PRIMARY KEY, version, value_hash, value_bytes, was_lock, is_written_later)",
)
_KEEP_EARLIER = "INSERT OR IGNORE INTO earlier VALUES (?, ?, ?, ?, ?)"
_BEGIN_LATEST = "INSERT OR IGNORE INTO latest VALUES (?, 0, 0, 0, 0, 0)"
_UPDATE_LATEST = """
    UPDATE latest SET version = ?, value_hash = ?, value_bytes = ?,
        was_lock = was_lock OR ?, is_written_later = is_written_later OR ?
    WHERE key = ?"""
_SELECT = f"""
    SELECT {", ".join(KeyRecord.__match_args__)} FROM earlier CROSS JOIN latest USING (key)
    WHERE ? OR NOT is_value_known OR NOT is_ttl_known ORDER BY key"""
_MAY_REVERT = "SELECT 1 FROM latest WHERE key = ? AND NOT is_written_later"
_SELECT_EXPIRING = """
    SELECT key FROM earlier CROSS JOIN latest USING (key)
    WHERE deadline IS NOT NULL AND NOT was_lock AND NOT is_written_later ORDER BY key LIMIT 1"""


class UndoPlan:
    """Folds the changes of each key into a `KeyRecord`. Get one from `temporary_plan`."""

    def __init__(self, database: Connection) -> None:
        self._execute = database.execute
        self._expired_later: bytes | None = None  # A key that has expired, and that the undo leaves alone.
        # The transaction is never committed, so nothing is written to the file until the cache is full.
        for statement in (f"PRAGMA cache_size = -{CACHE_KB}", "PRAGMA journal_mode = OFF", "BEGIN", *_SCHEMA):
            self._execute(statement)

    def clear(self) -> None:
        self._execute("DELETE FROM earlier")
        self._execute("DELETE FROM latest")

    def add(self, change: TimedChange, until: datetime) -> None:
        """Add the next change of a key. A key that changed only after `until` gets no record."""
        is_in_period = change.time <= until
        if is_in_period:
            is_ttl_known = change.previous is None or change.previous_ttl != PreviousTtl.UNKNOWN
            earlier = (change.is_previous_known, is_ttl_known, change.deadline, change.previous)
            self._execute(_KEEP_EARLIER, (change.key, *earlier))
            self._execute(_BEGIN_LATEST, (change.key,))
        version = ABSENT if change.value is None else change.version
        is_later_write = not is_in_period and not _is_expiry(change)
        value_bytes = len(change.value or b"")
        latest = (version, hash(change.value), value_bytes, _replaces_lock(change), is_later_write)
        self._execute(_UPDATE_LATEST, (*latest, change.key))
        if change.previous_ttl == PreviousTtl.DUE and not self.may_revert(change.key):
            self._expired_later = change.key

    def may_revert(self, key: bytes) -> bool:
        """Whether the key was written in the period, and not since. Any other key keeps its present TTL."""
        return self._execute(_MAY_REVERT, (key,)).fetchone() is not None

    def key_with_ttl(self) -> bytes | None:
        """A key that has a TTL in its earlier state, or has expired since the period, if there is one."""
        row = self._execute(_SELECT_EXPIRING).fetchone()
        return row[0] if row else self._expired_later

    def pages(self, only_incomplete: bool = False) -> Iterator[list[KeyRecord]]:
        """The records in key order, or only those whose earlier value or TTL is unknown."""
        page: list[KeyRecord] = []
        size = 0
        for record in starmap(KeyRecord, self._execute(_SELECT, (not only_incomplete,))):
            page.append(record)
            size += len(record.key) + len(record.previous or b"") + record.value_bytes
            if len(page) >= PAGE_KEYS or size >= PAGE_BYTES:
                yield page
                page, size = [], 0
        if page:
            yield page


@contextmanager
def temporary_plan() -> Iterator[UndoPlan]:
    """An empty plan. The block may raise PlanFileError."""
    import sqlite3  # Some builds of Python lack this module, and only `undo` needs it.

    try:
        with closing(sqlite3.connect("", isolation_level=None, check_same_thread=False)) as database:
            yield UndoPlan(database)
    except sqlite3.OperationalError as error:
        file_errors = ("SQLITE_FULL", "SQLITE_IOERR", "SQLITE_CANTOPEN")
        if not getattr(error, "sqlite_errorname", "").startswith(file_errors):
            raise  # A caller's callback may use SQLite too.
        raise PlanFileError(
            f"undo cannot use its temporary file ({error}): set TMPDIR to a directory with more space, or "
            "undo a longer prefix at a time"
        ) from error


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
