"""Atomic, durable file writes: write a temporary file, fsync it, rename it, and fsync the directory.

After a crash at any point, the path has either its complete old content or its complete new content.
"""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from shardkv.wire.util.platform import O_BINARY, sync_file, write_at

PRIVATE_MODE = 0o600
TEMPORARY_SUFFIX = ".tmp"
# Some network file systems return these errors for the fsync of a directory.
SYNC_UNSUPPORTED = (errno.EINVAL, errno.ENOTSUP)


def unique_suffix() -> str:
    """A suffix for a temporary file. A pid would not be unique among threads, containers or hosts."""
    return f".{os.urandom(4).hex()}{TEMPORARY_SUFFIX}"


@contextmanager
def replacing(path: Path) -> Iterator[BinaryIO]:
    """Yield a stream that replaces a file, or the target of a link, unless the block raises an error."""
    target = Path(os.path.realpath(path))
    # The name is shortened, because the suffix must not take it past the file system's limit.
    temporary = target.with_name(f".{target.name[:50]}{unique_suffix()}")
    try:
        stream = temporary.open("xb")
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from None
    try:
        with stream:
            yield stream
            stream.flush()
            sync_file(stream.fileno())
        os.replace(temporary, target)
        sync_parent(target)
    finally:
        _remove_if_present(temporary)


def replace_file(path: Path, data: bytes, mode: int = PRIVATE_MODE) -> None:
    """Replace a file in any directory, also if other processes write it too. Raises OSError with the path."""
    try:
        write_atomically(path, data, unique_suffix(), mode)
        sync_parent(path)
    except OSError as error:
        # The original error of a full disk has no path.
        raise OSError(error.errno, error.strerror, str(path)) from None


def replace_durably(path: Path, data: bytes) -> None:
    """Replace a file in a data directory that this process has locked. Raises OSError.

    Unlike `replace_file`, this fails if the directory cannot be synced, and crashes leave at most one temporary
    file.
    """
    write_atomically(path, data, TEMPORARY_SUFFIX)
    sync_directory(path.parent)


def write_atomically(
    path: Path,
    data: bytes,
    suffix: str,
    mode: int = PRIVATE_MODE,
    overwrite: bool = True,
    owner: tuple[int, int] | None = None,
) -> None:
    """Write and sync the temporary file `path` + `suffix`, then name it `path`. The caller syncs the directory.

    Without `overwrite`, this raises FileExistsError if `path` exists. `owner` is a user and a group id, which
    the file gets if its file system allows that.
    """
    temporary = path.with_name(path.name + suffix)
    try:
        _remove_if_present(temporary)
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | O_BINARY, mode)
        try:
            # The umask may have removed permissions. Otherwise skip chmod, which some file systems reject.
            missing_permissions = mode & ~os.fstat(descriptor).st_mode
            if missing_permissions and hasattr(os, "fchmod"):
                os.fchmod(descriptor, mode)
            if owner is not None:
                with suppress(OSError):
                    os.fchown(descriptor, *owner)
            write_all(descriptor, data, 0)
            sync_file(descriptor)
        finally:
            os.close(descriptor)
        if overwrite:
            os.replace(temporary, path)
        else:
            os.link(temporary, path)  # Unlike a rename, a hard link never replaces a file.
    finally:
        with suppress(OSError):  # On a read-only disk, this fails too.
            _remove_if_present(temporary)


def _remove_if_present(path: Path) -> None:
    if os.path.lexists(path):
        path.unlink()


def write_all(descriptor: int, data: bytes, offset: int) -> None:
    """Write all of `data` at `offset`. A single pwrite(2) may write only a part."""
    view = memoryview(data)
    while view:
        count = write_at(descriptor, view, offset)
        view = view[count:]
        offset = offset + count


def sync_directory(path: Path, if_supported: bool = False) -> None:
    """Make the entries of a directory durable. `if_supported` tolerates a file system that cannot do that."""
    if if_supported and not hasattr(os, "O_DIRECTORY"):
        return  # Windows cannot open a directory.
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(descriptor)
    except OSError as error:
        if not (if_supported and error.errno in SYNC_UNSUPPORTED):
            raise
    finally:
        os.close(descriptor)


def sync_parent(path: Path) -> None:
    """Make the name of a new or renamed file durable, as far as its directory allows. Raises OSError."""
    try:
        sync_directory(path.parent, if_supported=True)
    except PermissionError:  # A directory can be writable without being readable.
        os.sync()
