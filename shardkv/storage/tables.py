"""Low-level access to RocksDB's tables (SST files): checked reads, typed errors and size estimates.

RocksDB verifies the checksum of each block that it reads, but an iterator simply ends when it finds corruption.
So these functions check the iterator's status after each iteration. RocksDB's error then becomes one of these:

    CorruptState   a file is corrupt, missing, or on a bad sector: peers can repair this replica
    NewerFormat    a table was written by a newer RocksDB: nothing is repaired or deleted
    OSError        the disk under the database fails a write or a sync, or is full
"""

import errno
import logging
import os
import re
import struct
import time
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic
from typing import Any, NamedTuple

from rocksdict import DbClosedError, Rdict, ReadOptions, WriteOptions

from shardkv.raft import UNREADABLE_ERRNOS, CorruptState, NewerFormat, SnapshotMeta, StorageError
from shardkv.storage.database import (
    ROCKSDICT_CONFIG,
    TABLE_FORMAT_VERSION,
    RocksOptions,
    open_database,
    read_current,
    rocks_options,
)
from shardkv.storage.engine import BatchSize, ViewGone, in_batches
from shardkv.wire.util.os_errors import ADVICE

log = logging.getLogger(__name__)

APPLIED_KEY = b"a"  # This sorts below all keys of the state machine.
APPLIED = struct.Struct("<QQ")
VERIFY_PIECE_SECONDS = 0.0005  # Verification holds the GIL for this long at a time.
URGENT_PIECE_SECONDS = 0.005  # The same limit at a replica that cannot catch up until it has finished.
ONE_PASS_OPEN_FILES = 20  # This is RocksDB's minimum. One pass in key order never returns to a table.
# When an iterator misses the cache, it reads this much instead of one block of 4 KiB. That costs 20 µs if the
# operating system has the file cached. RocksDB reads ahead only forwards.
READ_AHEAD_BYTES = 128 << 10

WITHOUT_WAL = WriteOptions()  # The Raft log replaces RocksDB's own log.
WITHOUT_WAL.disable_wal = True

# Called with the number of bytes before each read. It may sleep, or raise Interrupted.
Throttle = Callable[[int], None]


class Interrupted(Exception):
    """The work was cancelled."""


def no_throttle(count: int) -> None:
    """A `Throttle` that never sleeps."""


def read_applied(database: Rdict) -> SnapshotMeta:
    """The last entry that was applied to the database. Raises RocksDB's errors."""
    value = database.get(APPLIED_KEY)
    return SnapshotMeta(*APPLIED.unpack(value)) if value is not None else SnapshotMeta(0, 0)


def live_tables(database: Rdict) -> set[str]:
    """The names of the tables in use. Raises RocksDB's errors."""
    return {table["name"].lstrip("/") for table in database.live_files()}


def size_of_tables(database: Rdict, names: set[str]) -> int:
    """The total bytes of those named tables that are in use. Raises RocksDB's errors."""
    return sum(table["size"] for table in database.live_files() if table["name"].lstrip("/") in names)


def tables_in(database: Rdict, start: bytes, end: bytes) -> set[str]:
    """The names of the tables in use that may have keys in [start, end). Raises RocksDB's errors."""
    return {
        table["name"].lstrip("/")
        for table in database.live_files()
        if table["start_key"] < end and table["end_key"] >= start
    }


class _BoundedIterator:
    """An iterator that keeps its upper bound alive. rocksdict 0.3.29 gives RocksDB only a pointer into it."""

    __slots__ = ("_end", "_iterator")

    def __init__(self, iterator: Any, end: bytes | None) -> None:
        self._iterator, self._end = iterator, end

    def __getattr__(self, name: str) -> Any:
        return getattr(self._iterator, name)


def open_iterator(
    database: Rdict, end: bytes | None = None, max_tombstones: int = 0, fills_cache: bool = True
) -> Any:
    """An iterator that stops before `end`, or after so many consecutive tombstones. 0 means no limit."""
    return _BoundedIterator(database.iter(_iterator_options(end, max_tombstones, fills_cache)), end)


def unchecked_key_batches(
    database: Rdict, start: bytes, end: bytes, max_tombstones: int, size: BatchSize
) -> Iterator[list[bytes]]:
    """The keys in [start, end), from rocksdict's fast iterator, which treats an error like the end."""
    # As a generator, this function keeps `end` alive for as long as the iterator.
    yield from in_batches(database.keys(from_key=start, read_opt=_iterator_options(end, max_tombstones)), size)


def _iterator_options(end: bytes | None, max_tombstones: int, fills_cache: bool = True) -> ReadOptions:
    """`end` must outlive each iterator that has these options."""
    read_options = ReadOptions()
    read_options.set_verify_checksums(True)
    read_options.set_readahead_size(READ_AHEAD_BYTES)
    read_options.set_max_skippable_internal_keys(max_tombstones)
    if not fills_cache:
        read_options.fill_cache(False)
    if end is not None:
        read_options.set_iterate_upper_bound(end)
    return read_options


@contextmanager
def opened_read_only(path: Path, options: RocksOptions) -> Iterator[Rdict]:
    """The database at `path`, which must not be written meanwhile. Raises CorruptState, OSError."""
    for_one_pass = replace(options, open_files=ONE_PASS_OPEN_FILES)
    try:
        database = open_database(path, rocks_options(for_one_pass, None), is_read_only=True)
        try:
            yield database
        finally:
            database.close()
    except Exception as error:
        raise classify_error(error, path) from None


def verify_blocks(
    path: Path, options: RocksOptions, throttle: Throttle = no_throttle, is_urgent: bool = False
) -> SnapshotMeta:
    """Read every key of the database at `path`, which must not be written meanwhile. Returns the applied entry.

    This reads and checks every data block; see `verify_range`. Raises CorruptState, OSError, Interrupted.
    """
    with opened_read_only(path, options) as database:
        verify_range(database, b"", None, throttle, is_urgent)
        return read_applied(database)


def read_durable_value(directory: Path, key: bytes) -> tuple[SnapshotMeta, bytes]:
    """The applied entry of the engine in `directory`, and a key's value or b"", as of the last flush.

    It writes none of the files, so another process may have the engine open. Raises CorruptState, OSError.
    """
    name = read_current(directory)
    if not name:
        return SnapshotMeta(0, 0), b""
    path = (directory / name).absolute()
    # rocksdict would rewrite its file in `path`, even to read. So it gets a directory of its own, with links to
    # all other files.
    with TemporaryDirectory(prefix="shardkv-") as links:
        for file in path.iterdir():
            if file.name != ROCKSDICT_CONFIG:
                Path(links, file.name).symlink_to(file)
        try:
            database = open_database(Path(links), rocks_options(RocksOptions(), None), is_read_only=True)
            try:
                return read_applied(database), database.get(key) or b""
            finally:
                database.close()
        except Exception as error:
            fault = classify_error(error, path)
            if isinstance(fault, CorruptState):  # It must name the file, and not the link.
                raise CorruptState(fault.file.replace(links, str(path)), fault.reason) from None
            raise fault from None


def verify_range(
    database: Rdict, start: bytes, end: bytes | None, throttle: Throttle = no_throttle, is_urgent: bool = False
) -> None:
    """Read every key in [start, end), as of the time of the call. Raises RocksDB's errors, and Interrupted.

    The database may be written meanwhile. The work is done in small pieces, each followed by a sleep of the
    same length, so that other threads can run. With `is_urgent`, the pieces are longer and the sleeps are not.
    """
    piece_seconds = URGENT_PIECE_SECONDS if is_urgent else VERIFY_PIECE_SECONDS
    max_sleep_seconds = VERIFY_PIECE_SECONDS if is_urgent else 0.01
    iterator = open_iterator(database, end, fills_cache=False)
    iterator.seek(start)
    valid, move = iterator.valid, iterator.next
    while valid():
        throttle(0)
        began = time.perf_counter()
        move()
        while valid() and time.perf_counter() - began < piece_seconds:
            move()
        time.sleep(min(max_sleep_seconds, time.perf_counter() - began))
    check_ended(iterator)


def read_to_end(iterator: Any) -> Generator[tuple[bytes, bytes], None, bytes]:
    """Yield the iterator's remaining pairs, and return the last key. The caller must then check its status."""
    key, value, move = iterator.key, iterator.value, iterator.next
    last = b""
    while (found := key()) is not None:  # An invalid iterator has no key. This saves a call of `valid`.
        last = found
        yield found, value()
        move()
    return last


def read_keys_to_end(iterator: Any) -> Generator[bytes, None, bytes]:
    """Like `read_to_end`, but without copying the values."""
    key, move = iterator.key, iterator.next
    last = b""
    while (found := key()) is not None:
        last = found
        yield found
        move()
    return last


def read_back(iterator: Any, start: bytes) -> Generator[tuple[bytes, bytes], None, bytes]:
    """The pairs from the iterator's position down to `start`. Returns the last key that was yielded.

    This function checks the bound itself, because `set_iterate_lower_bound` of rocksdict 0.3.29 sets the upper
    one.
    """
    key, value, move = iterator.key, iterator.value, iterator.prev
    last = b""
    while (found := key()) is not None and found >= start:
        last = found
        yield found, value()
        move()
    return last


def has_ended(iterator: Any) -> bool:
    """Whether an invalid iterator has reached its end. False means that it has stopped in a run of tombstones.

    Raises RocksDB's errors.
    """
    try:
        check_ended(iterator)
    except Exception as error:
        if "Result incomplete" in str(error):
            return False
        raise
    return True


def check_ended(iterator: Any) -> None:
    """Check that an iterator has stopped at its end, and not at corruption. Raises RocksDB's errors.

    Pass the iterator that was used for reading, because another one may see later writes. rocksdict's fast
    iterators (`items`, `keys`) cannot be checked: they treat an error like the end.
    """
    iterator.status()


class RocksView:
    """An `engine.View` on RocksDB iterators, which keep their point-in-time view across seeks.

    Until it is closed, RocksDB keeps the old data that it needs. (A `Snapshot` of rocksdict 0.3.29 does not
    work: its gets show the old state, but its iterators show the newest.)

    An iterator does not read ahead below the furthest point that it has reached in a table. A backup and its
    digest may pass through one view at different speeds, so there is a second iterator for the slower one.
    """

    def __init__(
        self,
        applied: SnapshotMeta,
        database: Rdict,
        failed: Callable[[Exception], Exception],
        fills_cache: bool = True,
    ) -> None:
        """The database must not be written during this call. Raises RocksDB's errors."""
        self.applied, self._failed = applied, failed
        ahead, behind = (open_iterator(database, fills_cache=fills_cache) for _ in range(2))
        self._iterators: tuple[Any, Any] | None = ahead, behind
        self._furthest = b""  # The highest key at which a scan has begun.

    def _iterator_for(self, start: bytes) -> Any:
        if self._iterators is None:
            raise ViewGone("a snapshot has replaced the replica's database")
        self._furthest = max(self._furthest, start)
        ahead, behind = self._iterators
        return behind if start < self._furthest else ahead

    def scan(self, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        iterator = self._iterator_for(start)
        # Begin above the key of the applied index, which is internal to the engine.
        iterator.seek(max(start, APPLIED_KEY + b"\0"))
        try:
            yield from read_to_end(iterator)
            check_ended(iterator)
        except Exception as error:
            raise self._failed(error) from None

    def scan_back(self, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        iterator = self._iterator_for(end)
        try:
            iterator.seek_for_prev(end)
            if iterator.valid() and iterator.key() == end:
                iterator.prev()
            yield from read_back(iterator, APPLIED_KEY + b"\0")
            check_ended(iterator)
        except Exception as error:
            raise self._failed(error) from None

    def close(self) -> None:
        self._iterators = None


# ---- Classifying RocksDB's errors


FILE_IN_ERROR = re.compile(r"(?: in |: )([^\s:]*/[^\n:]*?(?:\.sst|MANIFEST-\d+|CURRENT|IDENTITY))\b")
CORRUPTION_PREFIXES = ("Corruption", "Not implemented", "Invalid argument", "NotFound")
UNSUPPORTED_FORMAT = re.compile(r"unsupported format_version: (\d+)")
# RocksDB's descriptions of reads (env/io_posix.cc, env/fs_posix.cc).
READ_OPERATIONS = re.compile(
    r"[Ww]hile (pread|reading|mmap read|prefetching|stat|open a file for random read|"
    r"opening a file for sequentially read|opening file for sequentially read)"
)
READ_ERROR_TEXTS = tuple(os.strerror(number) for number in sorted(UNREADABLE_ERRNOS))


def classify_error(error: Exception, directory: Path) -> Exception:
    """The typed error for an error of RocksDB. Any other error is a bug in shardkv, and is returned unchanged.

    rocksdict raises plain Exceptions, so their text is the only way to classify them. A missing table counts as
    corruption too, because the disk works and the other replicas have its data. So does a table that the disk
    cannot read (`raft/disk.py`).
    """
    if type(error) is not Exception or isinstance(error, DbClosedError):
        return error
    text = str(error)
    named = FILE_IN_ERROR.search(text)
    file = named[1] if named else str(directory)
    version = UNSUPPORTED_FORMAT.search(text)
    if version and int(version[1]) > TABLE_FORMAT_VERSION:
        return NewerFormat(
            file,
            f"the table has format_version {version[1]}, which the installed RocksDB cannot read. "
            "Install the version of rocksdict that wrote it, or a newer one",
        )
    # RocksDB may report a file that it could not open as corruption, although the file is intact.
    for number in ADVICE:
        if os.strerror(number) in text:
            return OSError(number, f"RocksDB: {text}")
    cannot_read = READ_OPERATIONS.search(text) is not None and any(
        message in text for message in READ_ERROR_TEXTS
    )
    if cannot_read or text.startswith(CORRUPTION_PREFIXES) or "No such file or directory" in text:
        log.error("RocksDB: %s", text)  # Log the original text for experts. The error itself uses plain words.
        return CorruptState(file, describe_corruption(text))
    return OSError(errno.EIO, f"RocksDB: {text}")


def describe_corruption(text: str) -> str:
    """Translate RocksDB's text for corruption into plain words: what is wrong, and where."""
    at = re.search(r"\boffset (\d+)", text)
    where = f" at byte {at[1]}" if at else ""
    if "checksum mismatch" in text:
        return f"a block{where} does not match its checksum"
    if any(message in text for message in READ_ERROR_TEXTS):
        return f"the disk cannot read the file{where}: {text.rpartition(': ')[2]}"
    if "No such file or directory" in text:
        return "the file is missing"
    plain = text.partition(": ")[2] if text.startswith(CORRUPTION_PREFIXES) else text
    return FILE_IN_ERROR.sub("", plain).strip() or text


def is_in_use(error: Exception) -> bool:
    """Whether the error means that another process has the database open.

    An error in opening the lock file, such as a missing permission, is not that.
    """
    return "While lock file: " in str(error) or "lock hold by current process" in str(error)


class FaultReporter:
    """Keeps the first fault of an engine, and reports each fault to the owner. Thread-safe."""

    def __init__(self, check_hash: Callable[[Path], None] = lambda table: None) -> None:
        """`check_hash` raises CorruptState if a table has changed since it was written, or OSError."""
        self._check_hash = check_hash
        self.first: BaseException | None = None
        self._on_fault: Callable[[BaseException], None] | None = None

    @property
    def on_fault(self) -> Callable[[BaseException], None] | None:
        return self._on_fault

    @on_fault.setter
    def on_fault(self, callback: Callable[[BaseException], None] | None) -> None:
        self._on_fault = callback
        if self.first is not None and callback is not None:
            callback(self.first)

    def report(self, error: Exception, where: Path) -> Exception:
        """Report a fault to the owner, and return the typed error to raise instead of RocksDB's."""
        fault = classify_error(error, where)
        if isinstance(fault, NewerFormat):
            try:
                self._check_hash(Path(fault.file))  # A flipped bit in the footer looks the same to RocksDB.
            except (CorruptState, OSError) as real:
                fault = real
        if isinstance(fault, StorageError | OSError):
            if self.first is None:
                self.first = fault
                log.error("the database failed: %s", fault)
            if self._on_fault is not None:
                self._on_fault(fault)
        return fault


# ---- Estimating the size of a key range


# Inexact bounds are searched for again after this long. Each search blocks the event loop for some
# milliseconds.
RETRY_BOUNDS_SECONDS = 0.1


class KeyBounds(NamedTuple):
    """Bounds for all keys with one prefix byte. If `is_exact`, they are the first and the last key."""

    first: bytes
    last: bytes
    is_exact: bool = True


class TableExtent(NamedTuple):
    low: bytes
    high: bytes
    size: int
    keys: int = 0  # Each tombstone counts as -1, because it hides a key in another table.


class SizeEstimator:
    """Estimates the size and the middle of key ranges from table boundaries, without a scan.

    Keys of one *kind* share their first byte (`state/layout.py`). A table that was just flushed has everything
    that was written for a while, of every kind, but almost all of it is client data. So all of its bytes count
    for the requested kind, between the first and the last key of that kind. Where many keys were deleted,
    finding those two takes several attempts. The methods raise RocksDB's errors.
    """

    def __init__(self, database: Rdict, find_bounds: Callable[[bytes, bytes], KeyBounds | None]) -> None:
        """`find_bounds` returns the bounds of a range after a short search, or None if it has no keys."""
        self._database, self._find_bounds = database, find_bounds
        self._version = -1
        self._retry_at: dict[bytes, float] = {}  # For each kind with inexact bounds, when to search again.
        self._tables: dict[bytes, list[TableExtent]] = {}  # The tables by kind, as of `_version`.

    def size(self, start: bytes, end: bytes) -> int:
        return size_between(self._overlapping(start, end), start, end)

    def keys(self, start: bytes, end: bytes) -> int:
        tables = self._overlapping(start, end)
        keys = sum(table.keys * overlap_fraction(table.low, table.high, start, end) for table in tables)
        return max(0, int(keys))

    def middle(self, start: bytes, end: bytes) -> bytes | None:
        return middle_between(self._overlapping(start, end), start, end)

    def _overlapping(self, start: bytes, end: bytes) -> list[TableExtent]:
        """The tables that overlap the range, which are few even if there are thousands in all."""
        return [table for table in self._of_kind(start[:1]) if table.low < end and start <= table.high]

    def _of_kind(self, kind: bytes) -> list[TableExtent]:
        """The tables with keys of this kind, cached per version because RocksDB rebuilds its list per call."""
        version = int(self._database.property_int_value("rocksdb.current-super-version-number") or 0)
        if version != self._version:
            self._version, self._tables, self._retry_at = version, {}, {}
        if kind not in self._tables or monotonic() >= self._retry_at.get(kind, inf):
            self._tables[kind] = self._list(kind, bytes([kind[0] + 1]))
        return self._tables[kind]

    def _list(self, kind: bytes, next_kind: bytes) -> list[TableExtent]:
        bounds = self._find_bounds(kind, next_kind)
        self._retry_at.pop(kind, None)
        if bounds is None:
            return []
        first, last, is_exact = bounds
        if not is_exact:
            self._retry_at[kind] = monotonic() + RETRY_BOUNDS_SECONDS
        tables = []
        for table in self._database.live_files():
            low = max(table["start_key"], first)
            high = table["end_key"] if table["end_key"] < next_kind else last
            if low <= high:
                keys = table["num_entries"] - 2 * table["num_deletions"]
                tables.append(TableExtent(low, high, table["size"], keys))
        return tables


def overlap_fraction(low: bytes, high: bytes, start: bytes, end: bytes) -> float:
    """The fraction of a table from `low` to `high` that lies in [start, end), assuming evenly spread keys."""
    if start <= low and high < end:
        return 1.0  # This holds for nearly all tables of a large shard, which each pull of a migration adds up.
    differences = (at for at, (a, b) in enumerate(zip(low, high, strict=False)) if a != b)
    common = low[: next(differences, min(len(low), len(high)))]

    def place(key: bytes) -> int:
        """The key as a number: its first 8 bytes after the prefix that all keys of the table share."""
        if not key.startswith(common):
            return 0 if key < low else 1 << 64
        digits = key[len(common) : len(common) + 8]
        return int.from_bytes(digits.ljust(8, b"\0"), "big")

    whole = place(high) - place(low)
    part = min(place(high), place(end)) - max(place(low), place(start))
    return max(0.0, min(1.0, part / whole)) if whole > 0 else 1.0


def size_between(tables: Sequence[TableExtent], start: bytes, end: bytes) -> int:
    """The approximate bytes of the tables in [start, end). Tables that cross a boundary are prorated."""
    size = 0.0
    for low, high, whole, _ in tables:
        if low < end and start <= high:
            size += whole * overlap_fraction(low, high, start, end)
    return int(size)


def middle_between(tables: Sequence[TableExtent], start: bytes, end: bytes) -> bytes | None:
    """The table boundary with about half of the bytes of [start, end) below it, or None if there is none.

    There may be none because new tables have keys of the whole range, so each of them begins near its start.
    Prorating such tables can also hide a good boundary, because keys are rarely spread evenly over all bytes.
    So the other tables then decide alone, if they have at least a third of the data.
    """
    middle = _middle_boundary(tables, start, end)
    if middle is not None or not tables:
        return middle
    first, last = max(start, min(each.low for each in tables)), min(end, max(each.high for each in tables))
    merged = [table for table in tables if table.low > first or table.high < last]
    if 3 * size_between(merged, start, end) < size_between(tables, start, end):
        return None
    return _middle_boundary(merged, start, end)


def _middle_boundary(tables: Sequence[TableExtent], start: bytes, end: bytes) -> bytes | None:
    boundaries = sorted({table.low for table in tables if start < table.low < end})
    if not boundaries:
        return None
    half = size_between(tables, start, end) / 2
    at = bisect_left(boundaries, half, key=lambda boundary: size_between(tables, start, boundary))
    near = boundaries[max(0, at - 1) : at + 1]
    distance, boundary = min((abs(size_between(tables, start, boundary) - half), boundary) for boundary in near)
    return boundary if distance <= half / 2 else None
