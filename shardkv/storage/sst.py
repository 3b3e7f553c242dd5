"""Builds and checks the SST files in which large shards travel between groups (`ingest.py` installs them)."""

import asyncio
import hashlib
import shutil
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import count, islice
from operator import itemgetter
from pathlib import Path

import google_crc32c
from rocksdict import (
    BlockBasedOptions,
    IngestExternalFileOptions,
    Options,
    Rdict,
    ReadOptions,
    SstFileWriter,
)

from shardkv.raft import StorageError
from shardkv.storage.checksums import HASH_BYTES
from shardkv.storage.database import BLOOM_BITS_PER_KEY, open_database
from shardkv.storage.engine import Table
from shardkv.storage.tables import check_ended, classify_error, read_to_end
from shardkv.wire.util.platform import scratch_file, sync_file
from shardkv.wire.util.scratch import scratch_directory

VERIFY_PIECE_KEYS = 2000  # A table in memory is checked in pieces of this size, of half a millisecond each.


class SstWriter:
    """An `engine.TableWriter`. It writes to memory, because RocksDB syncs the file while it holds the GIL."""

    def __init__(self, options: Options) -> None:
        self._file, path = scratch_file()
        self._writer = SstFileWriter(options)
        self._first = self._last = b""  # The first and the last key that were added.
        self._writer.open(path)

    def add(self, pairs: Mapping[bytes, bytes | None]) -> None:
        if pairs:
            # An empty deque consumes the iterator, which writes each pair without a Python loop.
            deque(map(self._writer.__setitem__, pairs, pairs.values()), maxlen=0)
            self._first = self._first or next(iter(pairs))
            self._last = max(pairs)

    def finish(self) -> Table | None:
        if not self._first:
            return None
        self._writer.finish()
        data = self._file.read()
        return Table(data, google_crc32c.value(data), self._first, self._last)

    def close(self) -> None:
        self._file.close()


def ingest_file(database: Rdict, path: Path) -> None:
    """Move a file into the database, durably. It holds the GIL for a few syncs. Raises RocksDB's errors."""
    options = IngestExternalFileOptions()
    options.set_move_files(True)
    database.ingest_external_file([str(path)], options)


@contextmanager
def _opened(table: Table) -> Iterator[Rdict]:
    """A scratch database with only this table. Raises CorruptState, OSError.

    It is in memory if possible, because RocksDB syncs several files while it holds the GIL. The files are
    deleted while they are open, so that a crash rarely leaves any.
    """
    options = Options(raw_mode=True)
    options.set_max_file_opening_threads(1)
    options.set_manifest_preallocation_size(0)
    # Without a filter policy, RocksDB would not read the filter's partitions, which the real ingest checks.
    with_filter = BlockBasedOptions()
    with_filter.set_bloom_filter(BLOOM_BITS_PER_KEY, False)
    options.set_block_based_table_factory(with_filter)
    with scratch_directory(2 * len(table.data)) as directory:
        try:
            (directory / "table.sst").write_bytes(table.data)
            with open_database(directory / "db", options) as database:
                ingest_file(database, directory / "table.sst")
                shutil.rmtree(directory)
                yield database
        except Exception as error:
            raise classify_error(error, directory) from None


def read_pairs(table: Table) -> Iterator[tuple[bytes, bytes]]:
    """The pairs of a table, for a replica that cannot ingest it. Raises CorruptState, OSError."""
    with _opened(table) as database:
        iterator = database.iter()
        iterator.seek_to_first()
        yield from read_to_end(iterator)
        check_ended(iterator)


async def is_valid(table: Table) -> bool:
    """Whether a table is intact, and has only values, from its first key to its last. Raises OSError.

    An ingest accepts a corrupt table, which would then stop all replicas of the group. So this reads every
    block.
    """
    if google_crc32c.value(table.data) != table.crc:
        return False
    with suppress(StorageError), _opened(table) as database:
        uncached = ReadOptions()
        uncached.fill_cache(False)  # Each block is read only once.
        keys, readable = database.keys(read_opt=uncached), 0
        try:
            while piece := len(list(islice(keys, VERIFY_PIECE_KEYS))):  # This ends at a corrupt block.
                readable += piece
                await asyncio.sleep(0)
        finally:
            del keys  # An iterator keeps the database open.
        describe = itemgetter("start_key", "end_key", "num_entries", "num_deletions")
        return list(map(describe, database.live_files())) == [(table.first, table.last, readable, 0)]
    return False


class TableStage:
    """Keeps received tables as files until they are ingested."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._numbers = directory, count()
        self._synced: dict[bytes, Path] = {}  # The files from `store`, by their hashes.

    async def store(self, table: Table) -> bytes:
        """Write and sync the table's file in the background, and return its hash for SUMS. Raises OSError."""

        def run() -> bytes:
            hash = hashlib.blake2b(table.data, digest_size=HASH_BYTES).digest()
            self._synced[hash] = self._write(table, sync_file)
            return hash

        return await asyncio.to_thread(run)

    def take_file(self, table: Table) -> Path:
        """A file with the table, which the caller must move away. Raises OSError."""
        path = self._synced.pop(table.hash, None)
        # `clear` may have deleted the file while `store` was waiting for a slow disk.
        return path if path is not None and path.exists() else self._write(table)

    def _write(self, table: Table, sync: Callable[[int], None] = lambda descriptor: None) -> Path:
        self._directory.mkdir(exist_ok=True)
        path = self._directory / f"{next(self._numbers)}.sst"
        with path.open("xb") as file:
            file.write(table.data)
            file.flush()
            sync(file.fileno())
        return path

    def clear(self) -> None:
        """Delete the files that were not ingested."""
        self._synced.clear()
        shutil.rmtree(self._directory, ignore_errors=True)
