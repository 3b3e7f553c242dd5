"""Scratch directories that do not pile up after crashes, which matters most where they are in memory.

A process holds flock(2) on each of its directories, and the kernel releases that lock when the process dies. So
a directory that can be locked is abandoned. Unlike a process id or an age, this also holds between containers
that share the parent directory, and for a paused process.
"""

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from shardkv.wire.util.platform import lock_file, memory_directory

# Earlier versions use only "shardkv-" and take no lock, so their directories must not match.
PREFIX = "shardkv-scratch-"


@contextmanager
def scratch_directory(size_bytes: int) -> Iterator[Path]:
    """A private directory for files of this size, in memory if there is room. Raises OSError."""
    parent = memory_directory(size_bytes) or tempfile.gettempdir()
    with locked_directory(parent, PREFIX) as path:
        yield path


@contextmanager
def locked_directory(parent: str, prefix: str) -> Iterator[Path]:
    """A private directory in `parent`. Abandoned ones with the prefix are deleted first. Raises OSError."""
    _remove_abandoned_in(parent, prefix)
    descriptor = None
    while descriptor is None:  # Until it is locked, another process may take the directory for abandoned.
        path = Path(tempfile.mkdtemp(prefix=prefix, dir=parent))
        descriptor = _lock(path)
    try:
        yield path
    finally:
        _remove(path, descriptor)


def remove_abandoned_scratch() -> None:
    """Delete the scratch directories of this user's dead processes."""
    with suppress(OSError):  # A read-only container may have no temporary directory.
        in_memory = memory_directory(-1)  # With this size, the directory is returned even if it is full.
        if in_memory is not None:
            _remove_abandoned_in(in_memory)
        _remove_abandoned_in(tempfile.gettempdir())


def _remove_abandoned_in(parent: str, prefix: str = PREFIX) -> None:
    for path in Path(parent).glob(f"{prefix}*"):
        with suppress(OSError):
            if path.lstat().st_uid != os.geteuid():
                continue  # The directory belongs to another user.
            descriptor = _lock(path)
            if descriptor is not None:
                _remove(path, descriptor)


def _lock(path: Path) -> int | None:
    """Lock a directory and return its descriptor, or None if it is locked or gone. Raises OSError."""
    with suppress(BlockingIOError, FileNotFoundError):
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            lock_file(descriptor)
            path.lstat()  # The previous holder of the lock may have deleted it.
        except BaseException:
            os.close(descriptor)
            raise
        return descriptor
    return None


def _remove(path: Path, descriptor: int) -> None:
    shutil.rmtree(path, ignore_errors=True)
    os.close(descriptor)
