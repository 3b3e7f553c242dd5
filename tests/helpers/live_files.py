"""Reads the directories of running replicas and open databases, whose files can be deleted at any moment."""

import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path


def read_each[T](top: Path, read: Callable[[Path], T], pattern: str = "*") -> dict[Path, T]:
    """Call `read` for each matching file or directory below `top`, and omit those deleted meanwhile."""
    results = {}
    for parent, directories, files in os.walk(top):  # Unlike `rglob`, this skips a deleted directory.
        for path in (Path(parent, name) for name in directories + files):
            if path.match(pattern):
                with suppress(FileNotFoundError):
                    results[path] = read(path)
    return results


def contents(top: Path, pattern: str = "*") -> dict[Path, bytes]:
    """The bytes of each matching file. A directory or a socket counts as empty."""
    return read_each(top, lambda path: path.read_bytes() if path.is_file() else b"", pattern)


def sizes(top: Path, pattern: str) -> dict[Path, int]:
    return read_each(top, lambda path: path.stat().st_size, pattern)


def table_bytes(top: Path) -> int:
    """The total size of the SST files in the databases below `top`."""
    return sum(sizes(top, "db-*/*.sst").values())


def copy_open_database(source: Path, target: Path) -> None:
    """Copy what a crash would leave of an open RocksDB engine: its files at one moment, without the memtable.

    RocksDB deletes a table only after its manifest has dropped it. So a copy is consistent if no manifest has
    grown meanwhile. Otherwise a flush or a compaction has ended, and the copy starts over.
    """

    def copy(path: Path) -> None:
        destination = target / path.relative_to(source)
        if path.is_dir():
            destination.mkdir()
        else:
            shutil.copy(path, destination)

    while True:
        target.mkdir(parents=True)
        manifests = sizes(source, "MANIFEST-*")
        read_each(source, copy)
        if sizes(source, "MANIFEST-*") == manifests:
            return
        shutil.rmtree(target)
