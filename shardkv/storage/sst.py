"""Builds and checks the SST files in which large shards travel between groups (`ingest.py` installs them)."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import shutil
import tempfile
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from itertools import count, islice
from pathlib import Path

import google_crc32c
from rocksdict import (
    DBCompactionStyle,
    FifoCompactOptions,
    IngestExternalFileOptions,
    Options,
    Rdict,
    SstFileWriter,
)

from shardkv.raft.errors import StorageError
from shardkv.storage.checksums import HASH_BYTES
from shardkv.storage.engine import Table
from shardkv.storage.tables import VERIFY_PIECE_KEYS, check_ended, classify_error, read_to_end
from shardkv.wire.util.platform import scratch_file, sync_file

log = logging.getLogger(__name__)


class SstWriter:
    """An `engine.TableWriter`. It writes to memory, because RocksDB syncs the file while it holds the GIL."""

    def __init__(self, options: Options) -> None:
        self._file, path = scratch_file()
        self._writer, self._first, self._last = SstFileWriter(options), b"", b""
        self._writer.open(path)

    def add(self, pairs: Mapping[bytes, bytes | None]) -> None:
        if pairs:
            deque(map(self._writer.__setitem__, pairs, pairs.values()), maxlen=0)  # This needs no Python loop.
            self._first, self._last = self._first or next(iter(pairs)), max(pairs)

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


def _open_scratch(path: Path) -> Rdict:
    """Open a database whose compaction deletes all of its tables, without reading them."""
    options, fifo = Options(raw_mode=True), FifoCompactOptions()
    fifo.max_table_files_size = 1
    options.set_compaction_style(DBCompactionStyle.fifo())
    options.set_fifo_compaction_options(fifo)
    options.set_disable_auto_compactions(True)
    return Rdict(str(path), options)


def read_pairs(table: Table) -> Iterator[tuple[bytes, bytes]]:
    """The pairs of a table, for a replica that keeps its data in memory. Raises CorruptState, OSError."""
    with tempfile.TemporaryDirectory(prefix="shardkv-") as name:
        path = Path(name, "table.sst")
        path.write_bytes(table.data)
        try:
            with _open_scratch(Path(name, "db")) as database:
                ingest_file(database, path)
                iterator = database.iter()
                iterator.seek_to_first()
                yield from read_to_end(iterator)
                check_ended(iterator)
        except Exception as error:
            raise classify_error(error, path) from None


class TableStage:
    """Keeps received tables as files until they are ingested, and checks them at the leader.

    An ingest accepts a corrupt table, which would then stop all replicas of the group. So the leader reads
    every block in a scratch database before it proposes a table.
    """

    def __init__(self, directory: Path) -> None:
        self._directory, self._numbers = directory, count()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="tables")
        self._checking = asyncio.Lock()
        self._scratch: Rdict | None = None
        self._synced: dict[bytes, Path] = {}  # The files of checked tables, by their hashes.

    def take_file(self, table: Table) -> Path:
        """A file with the table, which the caller must move away. Raises OSError."""
        return self._synced.pop(table.hash, None) or self._write(table)

    def _write(self, table: Table, sync: Callable[[int], None] = lambda descriptor: None) -> Path:
        self._directory.mkdir(exist_ok=True)
        path = self._directory / f"{next(self._numbers)}.sst"
        with path.open("xb") as file:
            file.write(table.data)
            file.flush()
            sync(file.fileno())
        return path

    async def check(self, table: Table) -> bytes | None:
        """See `engine.Engine.check_table`. Raises OSError."""
        if google_crc32c.value(table.data) != table.crc:
            return None
        async with self._checking:
            try:
                path, hash = await asyncio.get_running_loop().run_in_executor(self._thread, self._store, table)
                if not await self._has_declared_keys(path, table):
                    return None
            except Exception as error:
                if isinstance(fault := classify_error(error, self._directory), StorageError):
                    return None
                raise fault from None
            self._synced[hash] = path
            return hash

    def _store(self, table: Table) -> tuple[Path, bytes]:
        """Empty the scratch database, and write the table's file. Returns it, with its hash for SUMS."""
        if self._scratch is not None:
            self._scratch.compact_range(None, None)
        return self._write(table, sync_file), hashlib.blake2b(table.data, digest_size=HASH_BYTES).digest()

    async def _has_declared_keys(self, path: Path, table: Table) -> bool:
        if self._scratch is None:
            self._scratch = _open_scratch(self._directory / "db")
        os.link(path, link := path.with_suffix(".link"))
        ingest_file(self._scratch, link)
        found, keys, readable = self._scratch.live_files(), self._scratch.keys(), 0
        while piece := len(list(islice(keys, VERIFY_PIECE_KEYS))):  # The iteration ends at a corrupt block.
            readable += piece
            await asyncio.sleep(0)
        described = [
            (each["start_key"], each["end_key"], each["num_entries"], each["num_deletions"]) for each in found
        ]
        return described == [(table.first, table.last, readable, 0)]

    def clear(self) -> None:
        """Delete the scratch database and the files that were not ingested, unless a check is running."""
        if not self._checking.locked():
            self._synced.clear()
            self._thread.submit(self._remove).result()

    def close(self) -> None:
        self._thread.submit(self._remove)
        self._thread.shutdown(wait=True)

    def _remove(self) -> None:
        scratch, self._scratch = self._scratch, None
        try:
            if scratch is not None:
                scratch.close()
        except Exception as error:
            log.warning("cannot close the scratch database: %s", error)
        shutil.rmtree(self._directory, ignore_errors=True)
