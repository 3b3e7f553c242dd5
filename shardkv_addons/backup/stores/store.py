"""The interface of a backup store (a content-addressed object store), and its implementation in a directory.

A store has these objects:

    chunks/ab/<digest>      compressed data, named by its SHA-256 or by a keyed digest (encryption.py)
    backups/<id>.json       the manifest of a backup, which lists its chunks
    pending/<id>            a backup is running, so a deletion must not remove chunks
    pending/schedule        a scheduled backup is running, so another schedule must wait
    cleaning/now            a deletion is running, so a backup must wait
    cleaning/heartbeat-<id> changes while the backup with that id is running (gc_lock.py)
    cleaning/removing-…     chunks that a deletion is about to remove (removal_notices.py)
    holds/<incident>.json   a backup that the schedule keeps after a recovery or a loss (holds.py)
    corrupt/<id>            a backup that has failed its verification (corrupt_backups.py)
    shardkv-reserve         room for the lock and the notices of a deletion in a full store (reserve.py)
    encryption.json         the id of the key, if the other objects are encrypted (encryption.py)

    archive/<cluster>/<gid>-<incarnation>/<first>-<last>-<digest>   entries first to last of a group's log
    archive/<cluster>/<gid>-<incarnation>/watermark                 the end of that log
    archive/<cluster>/<gid>-<incarnation>-<series>/…                the log after `shardkv recover`
    archive/<cluster>/<gid>-<incarnation>-<series>-<last>/watermark its end before a gap (archive.py)
    accounts/<cluster>/<configuration>-<version>-<digest>           users and revocations (account_records.py)

`DirectoryStore` keeps them in a directory, object_store.py in S3, and encryption.py encrypts either. Errors
name the object.

Other programs leave their own files in a directory (`.DS_Store`, `Thumbs.db`, renamed copies). `list` skips
names that match none of these patterns, and records them in `foreign`.
"""

import asyncio
import errno
import hashlib
import os
import re
import zlib
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from compression import zstd
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TypeVar

from google.protobuf.message import DecodeError

from shardkv import shardkv_pb2 as pb
from shardkv.raft import EntryKind
from shardkv.wire.util.file_permissions import make_directory, restrict_permissions
from shardkv.wire.util.files import TEMPORARY_SUFFIX, sync_directory, unique_suffix, write_atomically
from shardkv.wire.util.platform import sync_file
from shardkv_addons.backup.manifest import BackupError, Damaged, Missing

# The remedy for an S3 store that lacks a feature.
STORE_ADVICE = "Use a store that supports conditional writes (If-None-Match), or a directory"
# All objects are in these directories, apart from the key's id and the reserve.
TOP_DIRECTORIES = ("chunks", "backups", "pending", "cleaning", "archive", "accounts", "holds", "corrupt")
# A shared bucket may have other objects in these directories, so the names that get deleted have strict forms.
BACKUP_ID = r"\d{8}T\d{6}Z-[0-9a-f]{6}"
OBJECT_NAME = re.compile(
    r"chunks/[0-9a-f]{2}/[0-9a-f]{64}|backups/[\w-]+\.json|pending/schedule|cleaning/now"
    r"|cleaning/(heartbeat|removing)-[\w-]+|holds/[\w-]+\.json"
    rf"|(pending|corrupt)/{BACKUP_ID}"
    r"|accounts/[^/]+/[0-9a-f]{16}-[0-9a-f]{16}-[0-9a-f]{64}"
    r"|archive/[^/]+/\d+(-[0-9a-f]+)*/(watermark|[0-9a-f]+-[0-9a-f]+-[0-9a-f]+)",
    re.ASCII,
)
# This bounds a decompressed chunk or segment, which has 8 MiB and possibly one larger entry or pair.
MAX_CONTENT_BYTES = 128 << 20
MAX_OBJECT_BYTES = 512 << 20  # This bounds any object. A manifest of this size describes several terabytes.
MAX_BULK_DELETE = 1000  # S3 deletes at most this many objects in one request.
ZSTD_OPTIONS: dict[int, int] = {
    zstd.CompressionParameter.compression_level: 1,  # Higher levels cost more time than the space is worth.
    zstd.CompressionParameter.checksum_flag: 1,  # Some readers do not check a chunk's name.
}
ZSTD_START = b"\x28\xb5"  # Every zstd frame begins with these bytes, which are no valid header of zlib.
ZLIB_LEVEL = 1
SAMPLES, SAMPLE_BYTES = 4, 8 << 10  # These samples of the content show whether zlib can compress it.
# zlib compresses content only if its samples shrink below this fraction of their size.
MAX_COMPRESSED_FRACTION = 0.9


class StoreFull(BackupError, kind="StoreFull"):
    """The store has no space for an object, or its quota is used up."""


@dataclass(frozen=True, slots=True)
class ObjectInfo:
    """An object in a listing."""

    name: str
    size: int
    modified_at: datetime


class Store(ABC):
    """The store of one cluster's backups. Get it from `open_store`. Every call may raise BackupError."""

    key_id = ""  # The id of the encryption key, or empty without encryption.
    overhead_bytes = 0  # A stored object is this much larger than its data.

    def __init__(self, url: str) -> None:
        self.url = url
        # This callback receives a message when the store is unreachable for a while.
        self.on_wait: Callable[[str], None] = lambda message: None
        self.foreign = set[str]()  # `list` has skipped these names of other programs' files.
        self.unconfirmed_deletions = 0  # The failed requests of `delete`, which may still take effect later.

    @abstractmethod
    async def put(self, name: str, data: bytes) -> None:
        """Write an object atomically and durably."""

    @abstractmethod
    async def put_new(self, name: str, data: bytes) -> bool:
        """Like `put`, but only if the object is absent. Returns whether it wrote. Of two writers, one wins."""

    @abstractmethod
    async def get(self, name: str) -> bytes:
        """Read an object. Raises Missing if it does not exist."""

    @abstractmethod
    async def delete(self, name: str) -> None:
        """Delete an object, if it exists."""

    @abstractmethod
    def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        """List the backup objects below a prefix, in any order."""

    async def delete_some(self, names: Sequence[str]) -> int:
        """Delete the first of 1 to `MAX_BULK_DELETE` objects, as many as one request can. Returns their number.

        So the caller can renew a lock between the requests. After an error, any of the objects may be deleted.
        """
        await self.delete(names[0])
        return 1

    async def sync(self, names: Iterable[str]) -> None:
        """Sync existing objects, because the run that wrote them may have ended before they were durable."""
        return  # In an object store, every visible object is durable.

    @property
    def plain(self) -> Store:
        """The store without encryption."""
        return self

    # ---- Partial listings
    #
    # An archive has millions of names. These defaults need only `list`, and a store overrides them to do less.

    async def directories(self, prefix: str) -> set[str]:
        """The names of the directories directly below a prefix. Some may have no backup objects."""
        paths = (item.name.removeprefix(prefix) async for item in self.list(prefix))
        return {path.partition("/")[0] async for path in paths if "/" in path}

    async def visit_names(self, prefix: str, visit: Callable[[str], None], offset: str = "") -> None:
        """Call `visit` for each backup object below a prefix. The names up to `offset` may be skipped.

        The calls come in any order, possibly from another thread, and are repeated if the listing is retried.
        """
        async for item in self.list(prefix):
            visit(item.name)

    async def first_name_after(self, prefix: str, offset: str) -> str:
        """The first name of a listing from `offset`. Empty if there is none, or the store ignores offsets."""
        return ""

    async def all_names(self, prefix: str, offset: str = "") -> Sequence[str]:
        """The names below a prefix, even if the store ends its listing early (`ObjectStore.check_listing`).

        This lists again from the last name for as long as another follows it. A long run of deleted objects
        still hides the later ones, so `offset` may name a place behind that.
        """
        names = {item.name async for item in self.list(prefix)}
        for start in (max(names, default=""), offset):
            while start and await self.first_name_after(prefix, start) > start:
                await self.visit_names(prefix, names.add, start)
                last = max(names, default="")
                start = last if last > start else ""
        return sorted(names)

    async def check_listing(self, prefix: str, last_name: str) -> int:
        """Raise BackupError if a listing ends before its last object. Returns how many names the check read."""
        return 0

    # ---- Chunks

    def digest(self, content: bytes) -> str:
        """A digest that identifies the content, as 64 hexadecimal digits."""
        return hashlib.sha256(content).hexdigest()

    def pack(self, content: bytes, uses_zstd: bool = False) -> tuple[str, bytes]:
        """Return the digest of the content, and the compressed bytes to store."""
        return self.digest(content), compress(content, uses_zstd)

    def unpack(self, name: str, digest: str | None, stored: bytes) -> bytes:
        """Decompress a stored chunk. Raises Damaged if it does not match its name or is too large."""
        unpacker = zstd.ZstdDecompressor() if stored.startswith(ZSTD_START) else zlib.decompressobj()
        try:
            content = unpacker.decompress(stored, MAX_CONTENT_BYTES)
        except (zlib.error, zstd.ZstdError) as error:
            raise Damaged(f"{self.url}: {name} is corrupt: {error}") from None
        if not unpacker.eof and len(content) == MAX_CONTENT_BYTES:
            raise Damaged(
                f"{self.url}: {name} is corrupt: its content has more than {MAX_CONTENT_BYTES:,} bytes"
            )
        if not unpacker.eof:
            raise Damaged(f"{self.url}: {name} is corrupt: the object is cut short")
        if digest is not None and self.digest(content) != digest:
            raise Damaged(f"{self.url}: {name} is corrupt: its content does not match its name")
        return content

    async def get_chunk(self, digest: str, check_name: bool = True) -> bytes:
        """Read a chunk. Raises Damaged if it is corrupt or, with `check_name`, does not match its name."""
        name = chunk_name(digest)
        return await asyncio.to_thread(self.unpack, name, digest if check_name else None, await self.get(name))


def is_backup_object(name: str) -> bool:
    return OBJECT_NAME.fullmatch(name) is not None


def compress(content: bytes, uses_zstd: bool) -> bytes:
    """Compress into a zstd frame or a zlib stream, whose exact bytes depend on the library's version."""
    if uses_zstd:
        return zstd.compress(content, options=ZSTD_OPTIONS)
    # Release 0.18 reads only zlib, which is slowest for content that hardly shrinks. Delete in 0.20.
    step = max(1, len(content) // SAMPLES)
    sample = b"".join(content[at : at + SAMPLE_BYTES] for at in range(step // 2, len(content), step))
    is_compressible = len(zlib.compress(sample, ZLIB_LEVEL)) < MAX_COMPRESSED_FRACTION * len(sample)
    return zlib.compress(content, ZLIB_LEVEL if is_compressible else zlib.Z_NO_COMPRESSION)


def chunk_name(digest: str) -> str:
    return f"chunks/{digest[:2]}/{digest}"


def log_chunk(where: str, content: bytes) -> pb.LogChunk:
    """Decode a chunk of a log. Raises Damaged, with `where` in the message."""
    try:
        chunk = pb.LogChunk.FromString(content)
        for entry in chunk.entries:
            EntryKind(entry.kind)
    except (DecodeError, ValueError) as error:
        raise Damaged(f"{where} is corrupt: {error}") from None
    return chunk


def log_entries(where: str, content: bytes) -> Sequence[pb.LoggedEntry]:
    """Decode the entries in a chunk of a log. Raises Damaged, with `where` in the message."""
    return log_chunk(where, content).entries


# ---- A store in a directory


T = TypeVar("T")


def _describe(error: OSError) -> str:
    """The cause of a failed file operation, with advice if the sandbox of a systemd unit may be the reason."""
    if error.errno == errno.EROFS and "INVOCATION_ID" in os.environ:
        return f"{error.strerror}. In a systemd unit, allow the directory with ReadWritePaths="
    return str(error.strerror)


def _entries_of(directory: Path) -> Iterator[os.DirEntry[str]]:
    """Yield a directory's entries without keeping them. A missing directory has none. Raises OSError."""
    with suppress(FileNotFoundError), os.scandir(directory) as entries:
        yield from entries


class DirectoryStore(Store):
    """A backup store in a directory. Every change but the deletion of a chunk is durable when its call returns.

    An object is written to a temporary file, synced and renamed, and then its directory is synced. So an object
    exists completely or not at all. `sync` makes objects durable that this process found there, because the run
    that wrote them may have been killed before its sync.
    """

    def __init__(self, url: str, create: bool) -> None:
        """With `create`, a missing directory is created. Raises BackupError."""
        super().__init__(url)
        self._top = Path(url.removeprefix("file://"))
        if not self._top.is_absolute():
            raise BackupError(f"{url}: the path after file:// must begin with /")
        try:
            if create:
                make_directory(self._top)
            elif not self._top.is_dir():
                raise BackupError(f"{url}: the directory does not exist")
            top = self._top.stat()
        except OSError as error:
            raise BackupError(f"{url}: {_describe(error)}") from None
        # What root writes goes to the directory's owner, or else the archiver's service could not read it.
        self._owner = (top.st_uid, top.st_gid) if top.st_uid and not os.geteuid() else None
        # Restrict only our subdirectories, because the top directory may be shared.
        for name in TOP_DIRECTORIES:
            restrict_permissions(self._top / name, deep=False)
        self._durable: set[Path] = set()  # The names of these directories are known to be durable.

    async def put(self, name: str, data: bytes) -> None:
        await self._run(name, "not written", lambda path: self._write(path, data, overwrite=True))

    async def put_new(self, name: str, data: bytes) -> bool:
        try:
            await self._run(name, "not written", lambda path: self._write(path, data, overwrite=False))
        except FileExistsError:
            return False
        return True

    async def get(self, name: str) -> bytes:
        def read(path: Path) -> bytes:
            size = path.stat().st_size
            if size > MAX_OBJECT_BYTES:
                raise Damaged(
                    f"{self.url}: {name} has {size:,} bytes, which is more than any object of a backup"
                )
            return path.read_bytes()

        try:
            return await self._run(name, "not read", read)
        except FileNotFoundError:
            raise Missing(f"{self.url}: {name} is missing") from None

    async def delete(self, name: str) -> None:
        def remove(path: Path) -> None:
            path.unlink()
            # A chunk that reappears after a crash is removed by the next deletion.
            if not name.startswith("chunks/"):
                sync_directory(path.parent, if_supported=True)

        try:
            await self._run(name, "not deleted", remove)
        except FileNotFoundError:
            pass  # Another run has already deleted it.

    async def delete_some(self, names: Sequence[str]) -> int:
        def remove_all(top: Path) -> None:
            for name in names:
                try:
                    (top / name).unlink(missing_ok=True)
                except OSError as error:
                    raise self._error(name, "not deleted", error) from None
            for directory in {(top / name).parent for name in names}:
                with suppress(FileNotFoundError):
                    sync_directory(directory, if_supported=True)

        await self._run("", "not synced", remove_all)
        return len(names)

    async def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        def walk(path: Path) -> list[ObjectInfo]:
            return list(self._walk(path))

        for item in await self._run(prefix, "not listed", walk):
            if self._accept(item.name):
                yield item

    async def directories(self, prefix: str) -> set[str]:
        def scan(path: Path) -> set[str]:
            found = set()
            for entry in _entries_of(path):
                if entry.is_dir(follow_symlinks=False):
                    found.add(entry.name)
                else:
                    self._accept(prefix + entry.name)
            return found

        return await self._run(prefix, "not listed", scan)

    async def visit_names(self, prefix: str, visit: Callable[[str], None], offset: str = "") -> None:
        def scan(path: Path) -> None:
            directory = path.relative_to(self._top).as_posix()
            for entry in _entries_of(path):
                name = f"{directory}/{entry.name}"
                if entry.is_dir(follow_symlinks=False):
                    scan(path / entry.name)
                elif self._accept(name):
                    visit(name)

        await self._run(prefix, "not listed", scan)

    def _accept(self, name: str) -> bool:
        """Whether a listed file is a backup object. Records it in `foreign` if it is another program's."""
        if is_backup_object(name):
            return True
        if not name.endswith(TEMPORARY_SUFFIX):
            self.foreign.add(name)
        return False

    async def sync(self, names: Iterable[str]) -> None:
        def sync_all(top: Path) -> None:
            paths = [top / name for name in names]
            for path in paths:
                with path.open("rb") as file:
                    sync_file(file.fileno())
            for directory in {path.parent for path in paths}:
                self._ensure_directory(directory)
                sync_directory(directory, if_supported=True)

        await self._run("", "not synced", sync_all)

    # ---- Blocking file operations

    async def _run(self, name: str, what: str, work: Callable[[Path], T]) -> T:
        """Run `work` on a thread. Raises BackupError with the cause, FileNotFoundError, FileExistsError."""
        try:
            return await asyncio.to_thread(work, self._top / name)
        except FileNotFoundError, FileExistsError:
            raise
        except OSError as error:
            raise self._error(name, what, error) from None

    def _error(self, name: str, what: str, error: OSError) -> BackupError:
        kind = StoreFull if error.errno in (errno.ENOSPC, errno.EDQUOT) else BackupError
        return kind(f"{self.url}: {name} was {what}: {_describe(error)}")

    def _write(self, path: Path, data: bytes, overwrite: bool) -> None:
        self._ensure_directory(path.parent)
        write_atomically(path, data, unique_suffix(), overwrite=overwrite, owner=self._owner)
        sync_directory(path.parent, if_supported=True)

    def _ensure_directory(self, directory: Path) -> None:
        """Create a directory if it is missing, and make its name and those of its ancestors durable."""
        if directory in self._durable:
            return
        missing = [each for each in (directory, *directory.parents) if self._owner and not each.exists()]
        make_directory(directory)
        if self._owner is not None:
            for each in missing:
                with suppress(OSError):  # Some file systems have no owners.
                    os.chown(each, *self._owner, follow_symlinks=False)
        for parent in directory.parents:
            if directory.stat().st_dev != parent.stat().st_dev:
                break
            try:
                sync_directory(parent, if_supported=True)
            except PermissionError:
                break  # We may not read this directory, so we did not create its entries.
            if parent in self._durable:
                break
        self._durable.add(directory)

    def _walk(self, top: Path) -> Iterator[ObjectInfo]:
        """List all files below `top`.

        Raises OSError instead of skipping a directory, because a deletion would remove the chunks of an
        unlisted manifest.
        """

        def fail(error: OSError) -> None:
            # A missing directory was just deleted, or never created.
            if not isinstance(error, FileNotFoundError):
                raise error

        for directory, _, names in os.walk(top, onerror=fail):
            for name in names:
                path = Path(directory, name)
                try:
                    stat = path.stat()
                except FileNotFoundError:
                    continue  # The file was just deleted.
                when = datetime.fromtimestamp(stat.st_mtime, UTC)
                yield ObjectInfo(path.relative_to(self._top).as_posix(), stat.st_size, when)
