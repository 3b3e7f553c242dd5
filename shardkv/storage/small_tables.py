"""Bounds the number of a database's tables, by merging the small ones that were ingested.

An entry of the Raft log holds only a few megabytes, so a shard arrives as hundreds of tables per gigabyte.
Merging them writes and hashes the data again, which costs nearly half as much CPU time as the migration did.
It makes no read faster, because a key is in only one table of the last level, and ordinary compactions merge
the tables anyway wherever clients write. Only their number does harm: each takes an open file, and listing
them takes time. So they are merged only as far as the database has too many tables.

The work is derived from RocksDB's list of tables. So it includes the tables that arrived before a restart, or
in a snapshot.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from contextlib import suppress
from itertools import groupby
from operator import itemgetter

from rocksdict import DbClosedError

from shardkv.storage.reclaim import STEP_BYTES, CompactionLimit, Table, rewrite

LAST_LEVEL = 6
SMALL_TABLE_BYTES = 8 << 20  # Larger tables are never merged.
MAX_TABLES = 512  # Listing this many tables blocks the event loop for a few milliseconds.


class TableMerger:
    """Merges small tables in *passes*. A pass ignores the tables that arrive during it, so it always ends."""

    def __init__(
        self,
        limit: CompactionLimit,
        open_files: int,
        usable_bytes: Callable[[], int],
        submit: Callable[[Callable[[], object]], None],
    ) -> None:
        """`submit` runs a compaction on the engine's background thread."""
        self._database, self._limit = limit.database, limit
        self._usable_bytes, self._submit = usable_bytes, submit
        self._max_tables = min(MAX_TABLES, open_files // 2)  # The other half is left for the data to grow.
        # No merge crosses one of these keys. The set is replaced and never changed, because two threads use it.
        self.boundaries: frozenset[bytes] = frozenset()

    def start_pass(self, on_end: Callable[[], None]) -> None:
        """Merge in the background until there are few enough tables, and then call `on_end` there."""
        self._submit(lambda: self._step(None, on_end))

    def _step(self, candidates: Set[str] | None, on_end: Callable[[], None]) -> None:
        """Merge the longest run of the tables with these names. The first step chooses the names."""
        # The engine may be closing, or a snapshot may have replaced this database.
        with suppress(RuntimeError, DbClosedError):
            tables = self._database.live_files()
            if candidates is None:
                candidates = {table["name"] for table in tables if table["size"] < SMALL_TABLE_BYTES}
            run = max(_runs(tables, candidates, sorted(self.boundaries)), key=len, default=[])
            if len(tables) <= self._max_tables or len(run) < 2:
                on_end()
                return
            if sum(table["size"] for table in run) < self._usable_bytes():
                with self._limit.small_steps():
                    rewrite(self._database, (run[0]["start_key"], run[-1]["end_key"]))
            remaining = candidates - {table["name"] for table in run}
            self._submit(lambda: self._step(remaining, on_end))  # Other background work goes first.


def _runs(tables: Sequence[Table], candidates: Set[str], boundaries: Sequence[bytes]) -> Iterator[list[Table]]:
    """The runs of adjacent candidates in the last level that one step may merge."""

    def classify(table: Table) -> tuple[bool, int]:
        return table["name"] in candidates, bisect_right(boundaries, table["start_key"])

    last_level = [table for table in tables if table["level"] == LAST_LEVEL]
    last_level.sort(key=itemgetter("start_key"))
    for (is_candidate, _), adjacent in groupby(last_level, classify):
        if is_candidate:
            yield from _split_by_size(adjacent)


def _split_by_size(tables: Iterable[Table]) -> Iterator[list[Table]]:
    """Runs of at most `STEP_BYTES`. That fills whole tables, so any more would leave a new small one."""
    run: list[Table] = []
    size = 0
    for table in tables:
        if size + table["size"] > STEP_BYTES:
            yield run
            run, size = [], 0
        run.append(table)
        size += table["size"]
    yield run
