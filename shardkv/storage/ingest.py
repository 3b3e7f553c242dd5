"""Ingests tables into RocksDB's last level, where they cause no further compactions.

RocksDB keeps its data in immutable sorted files, the *tables*, which form levels 0 to 6. New data enters at
level 0. A *compaction* merges tables into the next level by writing new ones, so most data is written several
times on its way down. An ingested table can skip all that: RocksDB puts it into the deepest level that it can
reach without meeting a table whose span, from its first key to its last, overlaps its own.

**The problem.** An incoming shard's range has no keys yet, but it usually lies within the span of a table that
has the keys on both sides. Here the shard is `m` to `p`:

    last level   [a b c             x y z]

Ingested tables then stay above that table, and it is rewritten after every few of them. We need a *gap* in its
span, but RocksDB has no call that divides a table at a key.

**The marker.** A compaction does begin a new table whenever its output has reached a certain size. So we write
a dummy key `M` near the end of the empty range, with a value that fills a table by itself:

    1. Write M, and compact it down.   [a b c           M] [x y z]
    2. Compact the table with M.       [a b c]             [x y z]
    3. Ingest into the gap.            [a b c] [m n] [o p] [x y z]

No read may see M, so it is deleted right after it is written. A compaction would then drop its value, unless a
RocksDB snapshot from before the deletion still needs it. So we hold such a snapshot during step 1, without ever
reading from it, and release it before step 2, which therefore drops M.

If ordinary compactions join the two sides again, the gap is reopened. Tables that arrive meanwhile are written
key by key. The gap affects only speed: if it cannot be opened, the data is the same.

Ingested tables are small, so `small_tables.py` merges them once there are too many.
"""

import asyncio
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from rocksdict import WriteBatch

from shardkv.storage.engine import Table
from shardkv.storage.reclaim import CompactionLimit, compact, rewrite
from shardkv.storage.small_tables import LAST_LEVEL, MAX_TABLES, TableMerger
from shardkv.storage.sst import ingest_file, read_pairs
from shardkv.storage.tables import WITHOUT_WAL

TABLE_BYTES = 64 << 20  # RocksDB's own `target_file_size_base`.
MARKER_BYTES = 8 << 20  # While a gap is opened, compactions end their tables at this size.
NOISE_BYTES = 128 << 10  # LZ4 does not find repetitions that are this far apart.
MAX_SMALL_TABLES = 256  # A pass of merges begins whenever this many more tables were ingested.
# Unless compactions are paused, nothing is ingested at this many tables in level 0. Writes are throttled at 20.
CROWDED_TABLES = 8
POLL_SECONDS = 0.02


class Ingester:
    """Ingests the tables of one database. Its methods raise RocksDB's errors."""

    def __init__(
        self,
        limit: CompactionLimit,
        directory: Path,
        submit: Callable[[Callable[[], object]], None],
        open_files: int,
        is_paused: Callable[[], bool] = lambda: False,
    ) -> None:
        """`submit` runs a compaction on the engine's background thread, unless the engine is closed first."""
        self._database, self._limit, self._directory, self._submit = limit.database, limit, directory, submit
        self._is_paused = is_paused
        # This limits level 0 even during a pause, because a scan opens all of its tables at once.
        self._max_level_0_tables = max(CROWDED_TABLES, min(MAX_TABLES, open_files // 2))
        # A range is identified by its end, because its start advances.
        self._opening: set[bytes] = set()
        self._bytes_since_gap = 0
        self._missed_bytes = 0  # The size of the latest tables, as long as they all missed the last level.
        self._merger = TableMerger(limit, open_files, self._usable_bytes, submit)
        self._small_count = 0  # The tables that were ingested since the last pass of merges began.
        self._is_merging = False
        self._is_receiving = False

    def prepare(self, start: bytes, end: bytes) -> None:
        """Open a gap in the table that spans an empty range, if there is one."""
        self._merger.boundaries |= {end}  # A merge across the range would close its gap.
        spanning = self._spanning(start, end)
        # Much data in the upper levels would soon be compacted into a spanning table.
        above = sum(table["size"] for table in spanning)
        above += self._database.property_int_value("rocksdb.cur-size-all-mem-tables") or 0
        if above >= MARKER_BYTES or any(table["level"] == LAST_LEVEL for table in spanning):
            self._open_gap(start, end)

    async def wait_until_ready(self, seconds: float) -> None:
        """Wait at most so long until no gap is being opened, level 0 has room, and the merges keep up."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while self._opening or self._is_stall_near() or self._merges_lag():
                    await asyncio.sleep(POLL_SECONDS)

    def _is_stall_near(self) -> bool:
        """Whether level 0 is crowded. While compactions are paused, it neither shrinks nor stalls writes."""
        return self._tables_in(0) >= CROWDED_TABLES and not self._is_paused()

    def _merges_lag(self) -> bool:
        """Whether the next pass of merges is due, although the last one has not ended."""
        return self._is_merging and self._small_count >= MAX_SMALL_TABLES

    def ingest(self, path: Path, table: Table, end: bytes) -> None:
        """Move the file of a table into the database. The range from its last key to `end` is empty."""
        if end in self._opening or self._is_stall_near() or self._tables_in(0) >= self._max_level_0_tables:
            # Only the leader waits for its engine. Here, more tables in level 0 would stall all writes, or use
            # up the open files.
            path.unlink()
            self._write_pairs(table)
            return
        if not self._is_receiving:
            self._is_receiving = True
            self._submit(self._limit_compactions)
        self._merger.boundaries |= {end}
        before = self._tables_in(LAST_LEVEL)
        following = table.last + b"\0"
        ingest_file(self._database, path)
        self._bytes_since_gap += len(table.data)
        if self._tables_in(LAST_LEVEL) <= before:
            self._on_miss(len(table.data), following, end)
        else:
            self._missed_bytes = 0
        self._small_count += 1  # A table that has missed the last level may still be moved there as it is.
        if self._small_count >= MAX_SMALL_TABLES and not self._is_merging:
            self._merge()

    def _on_miss(self, size: int, start: bytes, end: bytes) -> None:
        """Reopen the gap after a table has missed the last level, unless that is likely to pass.

        Tables also miss it while any compaction covers their range.
        """
        self._missed_bytes += size
        if self._bytes_since_gap >= TABLE_BYTES and (  # An attempt may fail, and costs at least this much.
            self._missed_bytes >= TABLE_BYTES
            or any(table["level"] == LAST_LEVEL for table in self._spanning(start, end))
        ):
            self._open_gap(start, end)

    def _spanning(self, start: bytes, end: bytes) -> list[dict[str, Any]]:
        return [t for t in self._database.live_files() if t["start_key"] < end and t["end_key"] >= start]

    def _write_pairs(self, table: Table) -> None:
        batch = WriteBatch(raw_mode=True)
        for key, value in read_pairs(table):
            batch.put(key, value)
        self._database.write(batch, WITHOUT_WAL)

    def finish(self) -> None:
        """Begin a last pass of merges, because no more tables are arriving."""
        self._merger.boundaries = frozenset(self._opening)
        self._is_receiving = False
        self._merge()

    def _limit_compactions(self) -> None:
        """Keep all compactions small while tables arrive, because a merge pushes down the tables above it."""
        self._limit.keep_small(self._is_receiving)

    def _merge(self) -> None:
        self._small_count = 0
        self._is_merging = True
        self._merger.start_pass(self._on_merged)

    def _on_merged(self) -> None:
        self._is_merging = False
        self._limit_compactions()

    def _tables_in(self, level: int) -> int:
        return int(self._database.property_value(f"rocksdb.num-files-at-level{level}") or 0)

    def _usable_bytes(self) -> int:
        if self._is_paused():
            return 0  # Even a small merge would include level 0, for which a paused database has no space.
        return shutil.disk_usage(self._directory).free // 2

    def _open_gap(self, start: bytes, end: bytes) -> None:
        """Write the marker now, and schedule the two compactions that the module's docstring shows."""
        # The marker lies just below `end`, above all likely keys of the shard, because tables may already be
        # arriving. Its random suffix keeps it from overwriting a client's key.
        stem = end.rstrip(b"\0")
        marker = stem[:-1] + bytes([stem[-1] - 1]) + b"\xff" * 8 + os.urandom(16)
        if marker < start or end in self._opening:
            return
        # RocksDB ends a table only one entry after the entry that fills it. That further entry must not be the
        # first key beyond the gap. So the marker has two versions, which a table stores newest first: the large
        # one fills the table, and the older, empty one ends it. Each needs a snapshot to survive, and the large
        # one must be incompressible.
        snapshots = []
        for value in b"", os.urandom(NOISE_BYTES) * (MARKER_BYTES // NOISE_BYTES):
            self._database.put(marker, value, WITHOUT_WAL)
            snapshots.append(self._database.snapshot())
        self._database.delete(marker, WITHOUT_WAL)

        def open_gap() -> None:
            database = self._database
            # Step 1. Tables end at the marker's size for now, which allows a smaller marker.
            database.set_options({"target_file_size_base": str(MARKER_BYTES)})
            try:
                with self._limit.small_steps():
                    # The marker may by now share a table with a few keys from all over the database. Pushing
                    # that table down would rewrite gigabytes below it. Deleting the marker again makes the
                    # compaction begin at level 0, so that it first divides that table into narrower ones.
                    database.delete(marker, WITHOUT_WAL)
                    # From `start` on, this also drops what remains of an earlier copy of the shard.
                    span = start, marker + b"\0"
                    has_fitted = compact(self._limit, span, self._usable_bytes(), lambda count: None)
            finally:
                snapshots.clear()  # This releases them.
                database.set_options({"target_file_size_base": str(TABLE_BYTES)})
            if has_fitted:  # Step 2 follows, unless the disk had no space for step 1.
                rewrite(database, (marker, marker + b"\0"))
            self._opening.discard(end)

        self._opening.add(end)
        self._bytes_since_gap = 0
        self._submit(open_gap)
