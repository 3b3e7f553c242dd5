"""Raft snapshots (InstallSnapshot, Raft paper §7) as RocksDB checkpoints, sent as one stream of bytes.

    stream     head, manifest, then the files in the manifest's order
    head       magic "SKVCHKP1" (the last character is the format's version), length of the manifest (u64)
    manifest   JSON {"applied": [index, term], "files": [[name, bytes, hash, hash of the tail], ...]}

The receiver trusts neither the sender nor its own disk. It compares each file with its hash, and checks every
block. The hashes go into the new database's SUMS file (`checksums.py`).

The sender announces the hashes that it stored when the tables were written, so it need not read its data before
it begins. If the receiver rejects the stream, the sender looks for the cause in its own files, and thus finds
its own corruption. It checks the hashes of the files in its last chunk. If that was the end of the stream, it
checks every block too, because a table may have been damaged before it was first hashed.

An interrupted transfer is resumed file by file. The receiver skips each table whose hash it already has, from
an earlier transfer or in its own database (`ReusableTables`), and compares it with that hash again at the end.

The receiver also opens the database, on a thread, because that takes hundreds of milliseconds on a slow disk.
So `RocksEngine.install` only has to switch databases.
"""

import asyncio
import hashlib
import json
import os
import shutil
import struct
import threading
from bisect import bisect_right
from collections.abc import Callable, Mapping, Set
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, islice
from pathlib import Path
from typing import Any

from rocksdict import Rdict

from shardkv.raft import CorruptState, NewerFormat, SnapshotMeta, unreadable_as_corruption
from shardkv.storage.checksums import (
    HASH_BYTES,
    TABLE,
    Checksums,
    FileChecksum,
    hash_file,
    hash_tail,
    is_covered,
)
from shardkv.storage.database import SYNC_BYTES, RocksOptions, open_database
from shardkv.storage.engine import View
from shardkv.storage.tables import (
    Interrupted,
    RocksView,
    Throttle,
    classify_error,
    no_throttle,
    opened_read_only,
    read_applied,
    verify_blocks,
)
from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.files import sync_directory
from shardkv.wire.util.platform import sync_file
from shardkv.wire.util.text import format_size

HEAD = struct.Struct("<8sQ")
MAGIC = b"SKVCHKP1"
MAX_MANIFEST_BYTES = 16 << 20  # The limit allows about a hundred thousand files, or 6 TB.
MAX_FILE_BYTES = 1 << 40


def run_in_background(remove: Callable[[], None]) -> None:
    """Run a file removal on a thread if an event loop is running, because large files would block the loop.

    If a crash interrupts it, the next start removes what is left.
    """
    try:
        asyncio.get_running_loop().run_in_executor(None, remove)
    except RuntimeError:  # No event loop is running.
        remove()


def remove_in_background(path: Path) -> None:
    run_in_background(partial(shutil.rmtree, path, ignore_errors=True))


class CheckpointSource:
    """A checkpoint as one stream of bytes. Closing it deletes the checkpoint's directory."""

    def __init__(
        self,
        path: Path,
        meta: SnapshotMeta,
        files: Mapping[str, FileChecksum],
        database: Path | None = None,
        options: RocksOptions | None = None,
    ) -> None:
        """`database` is the original database. Errors name it, since the checkpoint hard-links its tables."""
        self._path, self.meta, self._database = path, meta, database or path
        manifest = json.dumps(
            {"applied": [meta.index, meta.term], "files": [[name, *files[name]] for name in sorted(files)]}
        ).encode()
        self._head = HEAD.pack(MAGIC, len(manifest)) + manifest
        self._checksums = Checksums(path, dict(files))
        self._files = [(name, files[name].size) for name in sorted(files)]
        self._offsets = list(accumulate((size for _, size in self._files), initial=0))
        self.size = len(self._head) + self._offsets[-1]
        self._options = options or RocksOptions()
        self._last_chunk = range(0)  # The offsets of the previous read.
        self._are_blocks_verified = False
        self._is_closed = False

    @classmethod
    def open(
        cls,
        path: Path,
        known: Mapping[str, FileChecksum],
        options: RocksOptions,
        throttle: Throttle = no_throttle,
        database: Path | None = None,
    ) -> CheckpointSource:
        """Open the checkpoint at `path`, and hash those files that are not tables with a `known` hash.

        Call this on a thread. On failure it deletes the directory, and raises CorruptState, OSError or
        Interrupted.
        """
        try:
            with opened_read_only(path, options) as opened:
                meta = read_applied(opened)
            files = {}
            for file in path.iterdir():
                if TABLE.fullmatch(file.name) and file.name in known:
                    files[file.name] = known[file.name]
                elif is_covered(file.name):
                    files[file.name] = hash_file(file, throttle=throttle)
        except BaseException:
            shutil.rmtree(path, ignore_errors=True)
            raise
        return cls(path, meta, files, database, options)

    async def read(self, offset: int, length: int) -> bytes:
        """Read a part of the stream. Raises CorruptState and OSError."""
        loop = asyncio.get_running_loop()
        previous, self._last_chunk = self._last_chunk, range(offset, offset + length)
        # A receiver rejects a stream by requesting its beginning again. If the previous chunk was the first
        # one, a mere retransmission looks the same, and costs only the check of that chunk's files.
        if offset == 0 and previous:
            await loop.run_in_executor(None, self._find_corruption, previous)
        return await loop.run_in_executor(None, self._read, offset, length)

    def _find_corruption(self, rejected: range) -> None:
        """Check whatever can have made the receiver reject this chunk. Raises CorruptState and OSError."""
        try:
            # The receiver compares a file with its hash when the file's last byte arrives.
            for (name, _), end in zip(self._files, self._offsets[1:], strict=True):
                if len(self._head) + end - 1 in rejected:
                    self._checksums.check(name, self._check_closed)
            if rejected.stop >= self.size and not self._are_blocks_verified:
                verify_blocks(self._path, self._options, self._check_closed)
                self._are_blocks_verified = True
        except CorruptState as error:
            original = error.file.replace(str(self._path), str(self._database))
            raise CorruptState(original, error.reason) from None

    def _check_closed(self, count: int) -> None:
        """Stop the thread of a read that was cancelled."""
        if self._is_closed:
            raise Interrupted

    def _read(self, offset: int, length: int) -> bytes:
        parts = [self._head[offset : offset + length]]
        length -= len(parts[0])
        offset = max(0, offset - len(self._head))
        first = bisect_right(self._offsets, offset) - 1
        offset -= self._offsets[first]
        for name, size in islice(self._files, first, None):
            if length <= 0:
                break
            if offset < size:
                with (
                    unreadable_as_corruption(str(self._database / name)),
                    (self._path / name).open("rb") as file,
                ):
                    file.seek(offset)
                    wanted = min(length, size - offset)
                    part = file.read(wanted)
                if len(part) < wanted:
                    raise CorruptState(str(self._database / name), f"the file has fewer than {size} bytes")
                parts.append(part)
                length -= len(part)
            offset = max(0, offset - size)
        return b"".join(parts)

    def close(self) -> None:
        self._is_closed = True
        remove_in_background(self._path)


class ReusableTables:
    """The tables that a snapshot need not transfer, because this replica has a file with the same hash.

    Each table that arrives gets a hard link, named after its hash, in the directory `arrived-<index>`. So it
    outlives its transfer and the process. The directory is deleted once the state has reached that log index,
    or when the disk is full.
    """

    PREFIX = "arrived-"

    def __init__(self, parent: Path) -> None:
        self._parent = parent
        found = [path.name.removeprefix(self.PREFIX) for path in parent.glob(f"{self.PREFIX}*")]
        self.index = max((int(name) for name in found if name.isdecimal()), default=0)  # 0 if there are none.
        self._sizes = {file.name: file.stat().st_size for file in self.path.iterdir()} if self.index else {}
        self._corrupt: set[str] = set()

    @property
    def path(self) -> Path:
        return self._parent / f"{self.PREFIX}{self.index}"

    @property
    def size_bytes(self) -> int:
        return sum(list(self._sizes.values()))

    def begin(self, index: int, hashes: Set[str], own: Mapping[str, Path]) -> dict[str, Path]:
        """Prepare for a snapshot with these tables, and return the paths of those that we have, by hash.

        `own` has the tables of the current database. Arrived tables that the snapshot lacks are deleted.
        """
        old, self.index = self.path, index
        if old.exists():
            old.rename(self.path)
        self.path.mkdir(exist_ok=True)
        for digest in self._sizes.keys() - hashes:
            self._remove(digest)
        paths = {**own, **{digest: self.path / digest for digest in self._sizes}}
        return {digest: paths[digest] for digest in (hashes & paths.keys()) - self._corrupt}

    def add(self, table: Path, checksum: FileChecksum) -> None:
        """Keep a table that has arrived and matches its checksum."""
        with suppress(OSError):  # Without hard links, a transfer merely cannot be resumed.
            os.link(table, self.path / checksum.hash)
            self._sizes[checksum.hash] = checksum.size

    def reject(self, digest: str) -> None:
        """Never use our file with this hash again, because it is corrupt."""
        self._corrupt.add(digest)
        self._remove(digest)

    def _remove(self, digest: str) -> None:
        if self._sizes.pop(digest, None) is not None:
            (self.path / digest).unlink(missing_ok=True)

    def discard(self) -> None:
        """Delete the arrived tables. A transfer that misses one of them receives it again."""
        if self.index:
            remove_in_background(self.path)
        self.index, self._sizes = 0, {}
        self._corrupt.clear()


class CheckpointSink:
    """Splits the stream into files again, and verifies them.

    It trusts nothing in the stream: no names, no sizes and no bytes.
    """

    def __init__(
        self,
        path: Path,
        meta: SnapshotMeta,
        options: RocksOptions,
        open_received: Callable[[Path, Mapping[str, FileChecksum]], ReceivedDatabase],
        reusable: ReusableTables,
        own_tables: Mapping[str, Path],
    ) -> None:
        """`open_received` opens the directory as a database, given its files' hashes (`ReceivedDatabase`).

        `own_tables` has the tables of the current database, by hash.
        """
        path.mkdir()
        self._reusable, self._own_tables, self.kept_bytes = reusable, own_tables, reusable.size_bytes
        self._available: dict[str, Path] = {}  # The snapshot's tables that this replica has, by hash.
        self._reused: list[tuple[str, FileChecksum]] = []
        self.path, self._meta, self._options, self._open = path, meta, options, open_received
        self._received: ReceivedDatabase | None = None  # The database, once the snapshot is finished.
        self._lock = threading.Lock()  # Guards `_received`, because `abort` may run during `finish`.
        self._head = b""
        # The files according to the manifest, once it has arrived.
        self._expected: list[tuple[str, FileChecksum]] | None = None
        self._next = 0  # The index of the next expected file.
        self._file: Any = None
        # Bytes of the open file that are still to come, and bytes not yet synced.
        self._remaining_bytes = self._unsynced_bytes = 0
        self._unsynced_names: list[str] = []  # `finish` syncs these small files.
        self._hash = hashlib.blake2b(digest_size=HASH_BYTES)
        self._aborted = False

    async def write(self, data: bytes) -> None:
        await asyncio.get_running_loop().run_in_executor(None, self._write, data)

    def _write(self, data: bytes) -> None:
        if self._expected is None:
            self._head += data
            end = self._manifest_end()
            if len(self._head) < end:
                return
            self._expected = read_manifest(self._head[HEAD.size : end], self._meta)
            tables = {known.hash for name, known in self._expected if TABLE.fullmatch(name)}
            self._available = self._reusable.begin(self._meta.index, tables, self._own_tables)
            self._check_space()
            data, self._head = self._head[end:], b""
        while self._next_file() and data:
            part = data[: self._remaining_bytes]
            self._file.write(part)
            self._hash.update(part)
            self._remaining_bytes -= len(part)
            self._unsynced_bytes += len(part)
            if self._unsynced_bytes >= SYNC_BYTES:
                self._sync_file()
            data = data[len(part) :]
        if data:
            raise ValueError("the stream continues after its last file")

    async def skip(self) -> int:
        if not self._can_skip():
            return 0
        return await asyncio.get_running_loop().run_in_executor(None, self._skip)

    def _can_skip(self) -> bool:
        """Whether this replica already has the file that is being received."""
        return self._file is not None and self._open_entry[1].hash in self._available

    @property
    def _open_entry(self) -> tuple[str, FileChecksum]:
        assert self._expected is not None
        return self._expected[self._next - 1]

    def _skip(self) -> int:
        """Replace the open file and those after it by hard links, for as long as we have them."""
        skipped = 0
        while self._can_skip():
            name, known = self._open_entry
            try:
                os.link(self._available.pop(known.hash), self.path / "link")
            except OSError:  # A compaction has deleted our table meanwhile.
                break
            self._file.close()
            (self.path / "link").rename(self.path / name)
            self._reused.append((name, known))
            if known.size < SYNC_BYTES:  # An interrupted transfer may have left it unsynced.
                self._unsynced_names.append(name)
            skipped += self._remaining_bytes
            self._file, self._remaining_bytes = None, 0
            self._next_file()
        return skipped

    def _check_reused(self) -> None:
        """Compare the reused tables with their hashes. Raises ValueError and Interrupted."""
        corrupt = []
        for name, known in self._reused:
            with suppress(CorruptState):
                if hash_file(self.path / name, throttle=self._check_aborted) == known:
                    continue
            self._reusable.reject(known.hash)
            corrupt.append(name)
        if corrupt:
            raise ValueError(f"this replica's earlier copy of {corrupt[0]} is corrupt")

    def _manifest_end(self) -> int:
        if len(self._head) < HEAD.size:
            return HEAD.size
        magic, length = HEAD.unpack_from(self._head)
        if magic != MAGIC:
            raise ValueError(f"the stream does not begin with {MAGIC.decode()}")
        if length > MAX_MANIFEST_BYTES:
            raise ValueError(f"the manifest has {length} bytes, which is too much")
        return HEAD.size + int(length)

    def _check_space(self) -> None:
        assert self._expected is not None
        needed = sum(known.size for _, known in self._expected if known.hash not in self._available)
        free = shutil.disk_usage(self.path).free
        if needed > free:
            raise ValueError(
                f"the snapshot needs {format_size(needed, 'MB')}, but only {format_size(free, 'MB')} are free "
                "on this replica's disk"
            )

    def _next_file(self) -> bool:
        """Close complete files and open the next ones. Returns whether an open file needs more bytes."""
        assert self._expected is not None
        while self._remaining_bytes == 0:
            self._close_file()
            if self._next == len(self._expected):
                return False
            name, known = self._expected[self._next]
            self._next += 1
            self._remaining_bytes, self._hash = known.size, hashlib.blake2b(digest_size=HASH_BYTES)
            self._file = (self.path / name).open("xb")
        return True

    def _sync_file(self) -> None:
        self._file.flush()
        sync_file(self._file.fileno())
        self._unsynced_bytes = 0

    def _close_file(self) -> None:
        if self._file is None:
            return
        name, known = self._open_entry
        if known.size < SYNC_BYTES:
            # One chunk may contain many small files. On a slow disk, a sync for each would outlast the sender's
            # retransmissions in every stream. The sender does wait for `finish`, however long that takes.
            self._unsynced_names.append(name)
            self._unsynced_bytes = 0
        else:
            self._sync_file()
        self._file.close()
        self._file = None
        try:
            found = self._hash.hexdigest(), hash_tail(self.path / name)
        except CorruptState as error:  # The file was only just received, so the sender can send it again.
            raise ValueError(str(error)) from None
        if found != (known.hash, known.tail):
            raise ValueError(f"{name} does not match its hash in the manifest")
        if TABLE.fullmatch(name):
            self._reusable.add(self.path / name, known)

    async def finish(self) -> None:
        await asyncio.get_running_loop().run_in_executor(None, self._finish)

    def _finish(self) -> None:
        if self._expected is None or self._next_file():
            raise ValueError("the stream ended before all files of its manifest")
        try:
            self._sync_small_files()
            self._check_reused()
            applied = verify_blocks(self.path, self._options, self._check_aborted, is_urgent=True)
        except (CorruptState, NewerFormat) as error:
            raise ValueError(str(error)) from None
        except Interrupted:
            raise ValueError("the snapshot was aborted") from None
        if applied != self._meta:
            raise ValueError(f"the database in the snapshot is at {applied}, not at {self._meta}")
        checksums = Checksums.create(self.path, dict(self._expected))  # This also syncs the directory.
        received = self._open(self.path, checksums.files)
        with self._lock:
            if not self._aborted:
                self._received = received
                return
        received.discard()
        raise ValueError("the snapshot was aborted")

    def _sync_small_files(self) -> None:
        """Make the files durable that were not synced when they arrived. Raises OSError and Interrupted."""
        for name in self._unsynced_names:
            self._check_aborted(0)
            with (self.path / name).open("rb") as file:
                sync_file(file.fileno())

    def take(self) -> ReceivedDatabase:
        """Hand the finished database to the caller."""
        received, self._received = self._received, None
        assert received is not None, "the snapshot is not finished, or was already taken"
        return received

    def _check_aborted(self, count: int) -> None:
        if self._aborted:
            raise Interrupted

    def abort(self) -> None:
        with self._lock:
            self._aborted = True
            received, self._received = self._received, None
        if received is not None:
            run_in_background(received.discard)
        if self._file is not None:
            self._file.close()
            self._file = None
        remove_in_background(self.path)


def read_manifest(data: bytes, meta: SnapshotMeta) -> list[tuple[str, FileChecksum]]:
    """The files that the stream will contain. Raises ValueError if this cannot be a checkpoint at `meta`."""
    try:
        manifest = parse_json(data)
        applied = SnapshotMeta(*map(int, manifest["applied"]))
        files = [
            (str(name), FileChecksum(int(size), str(digest), str(tail)))
            for name, size, digest, tail in manifest["files"]
        ]
    except (ValueError, TypeError, KeyError) as error:
        raise ValueError(f"the manifest cannot be read: {error!r}") from None
    if applied != meta:
        raise ValueError(f"the checkpoint is at {applied}, but was announced at {meta}")
    names = {name for name, _ in files}
    if len(names) != len(files):
        raise ValueError("the manifest has a file twice")
    for name, known in files:
        if not is_covered(name):
            raise ValueError(f"the manifest has {name!r}, which is not a file of a checkpoint")
        if not 0 <= known.size <= MAX_FILE_BYTES:
            raise ValueError(f"in the manifest, {name} has {known.size} bytes")
    if "CURRENT" not in names:
        raise ValueError("the manifest lacks CURRENT")
    return files


@dataclass(frozen=True, slots=True)
class ReceivedDatabase:
    """A database from a snapshot that is open and verified, but not yet in use.

    If it is never installed, the next start deletes it.
    """

    path: Path
    database: Rdict
    checksums: Checksums
    applied: SnapshotMeta

    @classmethod
    def open(
        cls,
        incoming: Path,
        path: Path,
        files: Mapping[str, FileChecksum],
        options: Any,
        validate_snapshot: Callable[[View], None] = lambda view: None,
    ) -> ReceivedDatabase:
        """Rename `incoming` to `path`, open it, and let the owner validate its contents. Call this on a thread.

        Raises ValueError if the database is unusable, and OSError if the local disk fails. In both cases the
        directory is deleted.
        """
        database = None
        try:
            incoming.rename(path)
            sync_directory(path.parent)
            checksums = Checksums(path, dict(files))
            checksums.check_before_open()
            database = open_database(path, options)
            applied = read_applied(database)
            with closing(RocksView(applied, database, lambda error: classify_error(error, path))) as view:
                validate_snapshot(view)
            checksums.refresh(())  # Add the files that RocksDB has created while opening.
        except Exception as error:
            if database is not None:
                database.close()
            shutil.rmtree(path, ignore_errors=True)
            fault = classify_error(error, path)
            if isinstance(fault, CorruptState | NewerFormat):
                raise ValueError(str(fault)) from None
            raise fault from None
        return cls(path, database, checksums, applied)

    def discard(self) -> None:
        """Close and delete the database, which is not needed any more. Call this on a thread."""
        self.database.close()
        shutil.rmtree(self.path, ignore_errors=True)
