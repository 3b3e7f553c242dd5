"""Keeps the checksums of a live database (`checksums.py`) in step with the files that RocksDB writes.

A table is hashed soon after RocksDB has written it, and from then on any change to it is corruption. A crash
can leave tables without a hash. Those may have been damaged since, so their blocks are verified first.
"""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf

from rocksdict import Rdict

from shardkv.raft import CorruptState
from shardkv.storage.checksums import Checksums
from shardkv.storage.reclaim import compaction_steps
from shardkv.storage.tables import Interrupted, Throttle, live_tables, size_of_tables, verify_range

# The sleep before each piece of a new table is hashed, which limits that to about 200 MB/s.
HASH_SLEEP_SECONDS = 0.001
# A flush or a compaction waits for the hashes of the new tables only if they are at most this large in all.
MAX_AWAITED_HASH_BYTES = 8 << 20

# Queues work on the engine's background thread. Raises RuntimeError while the engine is being closed.
Submit = Callable[[Callable[[], object]], None]


@dataclass(slots=True)
class HashedDatabase:
    """An open database with its checksums."""

    database: Rdict
    checksums: Checksums
    unverified_tables: set[str] = field(default_factory=set)  # A crash has left these without a hash.


class ChecksumUpdater:
    """Hashes new files, and checks old ones. Call its methods on any thread but the event loop's."""

    def __init__(
        self,
        current: HashedDatabase,
        is_enabled: bool,
        closing: threading.Event,
        report_fault: Callable[[Exception], Exception],
        on_new_files: Callable[[Rdict], None],
    ) -> None:
        """`report_fault` returns the typed error to raise. `on_new_files` is called before they are hashed."""
        self.current = current  # The engine replaces it when it installs a snapshot.
        self.lock = threading.Lock()  # It keeps two threads from reading the same large tables.
        self._is_enabled = is_enabled
        self._closing = closing
        self._report_fault = report_fault
        self._on_new_files = on_new_files
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="rocks-hash")
        self._is_queued = False

    def close(self) -> None:
        """Wait for the hashing thread. Only `refresh` may be called afterwards."""
        self._thread.shutdown(wait=True)

    def refresh(self) -> None:
        """Store the hashes of RocksDB's new files. Raises CorruptState, OSError."""
        with self.lock:
            self._store_hashes(max_table_bytes=inf)

    def refresh_briefly(self) -> None:
        """Like `refresh`, but leave the new tables to the hashing thread unless they are small.

        Compactions can write gigabytes between two flushes. If a flush waited for their hashes, the Raft log
        would grow meanwhile, on disk and in memory.
        """
        self._store_hashes(MAX_AWAITED_HASH_BYTES)

    def _refresh_later(self) -> None:
        def run() -> None:
            self._is_queued = False
            self.refresh()  # It reports its faults to the owner.

        if not self._is_queued:
            self._is_queued = True
            self._thread.submit(run)

    def _store_hashes(self, max_table_bytes: float) -> None:
        hashed = self.current
        checksums, database = hashed.checksums, hashed.database
        try:
            if not self._is_enabled or checksums.are_complete():
                return
            self._on_new_files(database)
            tables = live_tables(database)
            # Check again if a file is missing, because RocksDB may just have deleted it.
            missing = checksums.missing(tables) & live_tables(database)
            if missing:
                raise CorruptState(str(checksums.directory / min(missing)), "the file is missing")
            new_tables = tables - hashed.unverified_tables - checksums.files.keys()
            if size_of_tables(database, new_tables) > max_table_bytes:
                self._refresh_later()
                new_tables = set()
            checksums.refresh(new_tables, self._throttle)
        except Exception as error:
            # If a snapshot has replaced this database, its files are gone, and that is no fault.
            if hashed is self.current:
                raise self._report_fault(error) from None

    def _throttle(self, count: int) -> None:
        """Slow the hashing, because new tables appear in bursts, and on all replicas at about the same time."""
        self._closing.wait(HASH_SLEEP_SECONDS)

    def verify_unhashed_tables(self, submit: Submit, start: bytes = b"") -> None:
        """Verify the blocks of the tables without a hash in the background, from `start` on. Then hash them.

        RocksDB can read only key ranges, and that of a new table may span the whole database. So this reads one
        step, and queues up behind other work for the next. A table that has been compacted away by then needs
        no further steps, because the compaction has verified it.
        """
        submit(partial(self._verify_step, submit, start))

    def _verify_step(self, submit: Submit, start: bytes) -> None:
        hashed = self.current
        spans = [
            (max(start, table["start_key"]), table["end_key"] + b"\0")
            for table in hashed.database.live_files()
            if table["name"].lstrip("/") in hashed.unverified_tables and table["end_key"] >= start
        ]
        if spans:
            low, high = compaction_steps(hashed.database, *min(spans))[0]
            verify_range(hashed.database, low, high, self._check_closing)
            if any(high < end for _, end in spans):
                with suppress(RuntimeError):  # The engine is being closed.
                    self.verify_unhashed_tables(submit, high)
                return
        hashed.unverified_tables = set()
        self.refresh_briefly()

    def _check_closing(self, count: int) -> None:
        if self._closing.is_set():
            raise Interrupted

    def check_file(self, name: str, throttle: Throttle) -> None:
        """Read a whole file, and compare it with its hash. Raises CorruptState, OSError, Interrupted."""
        hashed = self.current
        checksums = hashed.checksums
        try:
            checksums.check(name, throttle)
        except KeyError:
            return  # RocksDB has deleted the file meanwhile.
        except FileNotFoundError as error:
            if hashed is self.current and (checksums.needs(name) or name in live_tables(hashed.database)):
                raise self._report_fault(CorruptState(str(checksums.directory / name), str(error))) from None
        except (CorruptState, OSError) as error:
            if hashed is self.current:
                raise self._report_fault(error) from None
