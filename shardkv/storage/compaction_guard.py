"""Keeps RocksDB's automatic compactions from filling the disk, and recovers from one that has.

RocksDB starts a compaction without looking at the free space. If it fills the disk, the Raft log may fail too,
which restarts the replica. And from then on, RocksDB cancels every compaction unless twice its *input* is free,
even one that would only drop deleted data (`SstFileManagerImpl::EnoughRoomForCompaction`). That lasts until the
failed compaction's input fits, or the database is opened again. rocksdict hides both the failure and the
cancellations, but RocksDB counts them, whoever has started the compaction.

    state     automatic compactions   what ends the state
    paused    off                     Those that are due fit on the disk, or get a trial. A database opens so.
    running   on                      RocksDB counts an error that is not a flush's.
    failed    off                     The replica restarts, once that can help.

RocksDB stalls no write or flush while its automatic compactions are off. Manual ones still run (`reclaim.py`).

A compaction of overwritten data needs far less space than its input has, but often only running it shows how
much. So a pause also ends for a *trial*, unless the output is known to be too large.

**Restarts cannot loop.** A restart needs either space for the input of any compaction, or deletes since the
database was opened. A trial is recorded in a file until it has succeeded or is cancelled, and the next one
needs twice the free space. So a failed compaction is not tried again and again under the same conditions.
"""

import errno
import random
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from time import monotonic

from rocksdict import WriteBatch

from shardkv.raft import FULL_RESERVE_DIVISOR
from shardkv.storage.database import STALL_TABLES
from shardkv.storage.reclaim import (
    EVERYTHING,
    MIN_DEAD_BYTES,
    CompactionLimit,
    compact,
    largest_compaction_bytes,
    may_compaction_fit,
    merge_level_0,
)
from shardkv.storage.tables import WITHOUT_WAL

# The bounds of the random delay before a restart. The replicas of a group have the same data, and so fail
# together. So do replicas that share a disk, whose compactions would then compete again.
RESTART_DELAY_SECONDS = (1.0, 10.0)
USABLE_FRACTION = 1 - 1 / FULL_RESERVE_DIVISOR  # A compaction leaves the rest of the free space to the log.
TRIAL = "TRIAL"  # This file has the free bytes at the start of a trial that has not succeeded.


class CompactionGuard:
    """Pauses and resumes the automatic compactions of one database. Its methods raise RocksDB's errors."""

    def __init__(
        self, limit: CompactionLimit, free_bytes: Callable[[], int], is_paused: bool, directory: Path
    ) -> None:
        self._limit, self._database, self._free_bytes = limit, limit.database, free_bytes
        self.is_paused = is_paused
        self.is_resuming = False  # Whether the pause is about to end, so that level 0 must not fill up again.
        self.needed_bytes = 0  # The free space that ends the pause, or 0 if the pause waits for none.
        self.deleted_bytes = 0  # The engine counts what was deleted since the database was opened.
        self._tried_free_bytes = 0  # The free space at the last attempt to compact everything.
        self._restart_at: float | None = None
        self._flush_errors = 0  # RocksDB's count of errors when a flush last failed.
        self._trial_path = directory / TRIAL
        self._trial_free_bytes = 0  # The number in that file, or 0 without it.
        with suppress(OSError, ValueError):
            self._trial_free_bytes = int(self._trial_path.read_bytes())
        # Listing the tables takes time, so the estimate is kept until RocksDB's version of them changes.
        self._largest_bytes = lru_cache(1)(lambda version: largest_compaction_bytes(self._database))

    @property
    def has_failed(self) -> bool:
        return self._property("background-errors") > self._flush_errors

    @property
    def needs_polling(self) -> bool:
        """Whether `poll` has anything to do."""
        return self.is_paused or bool(self._trial_free_bytes)

    @property
    def is_level_0_crowded(self) -> bool:
        """Whether RocksDB would stall writes if the pause ended now."""
        return int(self._database.property_value("rocksdb.num-files-at-level0") or 0) >= STALL_TABLES

    def pause_if_failed(self) -> None:
        """Call this on the event loop, because the other threads may wait in a stall that only this ends."""
        # A failed flush is counted too, and stays pending. RocksDB repeats it once there is space, and then
        # cancels no compaction. If it does cancel one, that is counted anew.
        if self._property("mem-table-flush-pending"):
            self._flush_errors = self._property("background-errors")
        if self.has_failed and not self.is_paused:
            self.is_paused = True
            self._database.set_options({"disable_auto_compactions": "true"})

    def resume_if_fitting(self) -> None:
        """End the pause of a database that has not failed, if its compactions have enough space."""
        if not self.is_paused:
            return
        is_due = self._property("compaction-pending")
        if not is_due or self._has_space():
            self._resume()

    def _resume(self) -> None:
        self.is_resuming = True
        try:
            if self.is_level_0_crowded:
                merge_level_0(self._database)  # Otherwise writes would block the event loop until that is done.
            if not self.has_failed:
                self._database.set_options({"disable_auto_compactions": "false"})
                self.is_paused, self.needed_bytes = False, 0
        finally:
            self.is_resuming = False

    def poll(self, is_disk_full: bool, check: Callable[[int], None]) -> None:
        """Call this regularly on the background thread. Raises OSError if the replica must restart."""
        if not self.is_paused:
            self._end_successful_trial()
        elif self.has_failed:
            self._restart_if_it_helps(is_disk_full)
        else:
            self.resume_if_fitting()
            self._compact_live_data(is_disk_full, check)

    def _compact_live_data(self, is_disk_full: bool, check: Callable[[int], None]) -> None:
        """Compact what is mostly overwritten or deleted, so that its output fits although its input does not.

        Finding that out takes a long scan, so it is repeated only once the free space has doubled.
        """
        free_bytes = self._free_bytes()
        if not self.is_paused or free_bytes <= 2 * self._tried_free_bytes:
            return
        self._tried_free_bytes = free_bytes
        if compact(self._limit, EVERYTHING, free_bytes // 2, check):
            return
        may_try = not is_disk_full and free_bytes > 2 * self._trial_free_bytes
        if may_try and may_compaction_fit(self._database, free_bytes, check):
            self._begin_trial(free_bytes)

    def _begin_trial(self, free_bytes: int) -> None:
        try:
            self._trial_path.write_text(str(free_bytes))
        except OSError:
            return  # Without its record, a trial could fill the disk at every start.
        self._trial_free_bytes = free_bytes
        self._resume()

    def _end_successful_trial(self) -> None:
        # A compaction is pending, then runs, and may then have failed. So reading in this order misses none.
        if self._property("compaction-pending") or self._property("num-running-compactions") or self.has_failed:
            return
        self._forget_trial()

    def cancel_trial(self) -> None:
        """Call this before the database is closed. A trial that has done no harm may then be repeated."""
        if self.is_paused or not self._trial_free_bytes:
            return
        with suppress(OSError):
            # The Raft log may run out of space before the compaction does, and so cause this stop. RocksDB
            # counts a failure before it deletes the output, so reading in this order misses neither.
            has_filled_disk = self._free_bytes() < self._trial_free_bytes // FULL_RESERVE_DIVISOR
            if not has_filled_disk and not self._property("background-errors"):
                self._forget_trial()

    def _forget_trial(self) -> None:
        self._trial_path.unlink(missing_ok=True)
        self._trial_free_bytes = 0

    def _restart_if_it_helps(self, is_disk_full: bool) -> None:
        can_help = self._has_space() or self.deleted_bytes >= MIN_DEAD_BYTES
        # With a FULL disk, the process would wait for space instead of restarting, and serve no reads.
        if is_disk_full or not can_help:
            return
        if self._restart_at is None:
            self._restart_at = monotonic() + random.uniform(*RESTART_DELAY_SECONDS)
        if monotonic() >= self._restart_at:
            self._database.write(WriteBatch(raw_mode=True), WITHOUT_WAL)  # This raises any other fault.
            raise OSError(errno.ENOSPC, "a compaction has run out of space, so the database must be reopened")

    def _has_space(self) -> bool:
        """Whether any one compaction fits. This also updates `needed_bytes`."""
        largest_bytes = self._largest_bytes(self._property("current-super-version-number"))
        needed_bytes = int(largest_bytes / USABLE_FRACTION)
        has_space = needed_bytes <= self._free_bytes()
        self.needed_bytes = 0 if has_space else needed_bytes
        return has_space

    def _property(self, name: str) -> int:
        return self._database.property_int_value(f"rocksdb.{name}") or 0
