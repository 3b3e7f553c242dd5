"""Computes what a loss of power would leave of real files, by watching every write, rename and sync of this
process.

`Power` keeps a copy of what a strict disk would have. Bytes reach it only by a sync of their file, and names
only by a sync of their directory. After a failed sync, the bytes that it should have written count as clean and
are lost, as with Linux's page cache (fsyncgate). The real files are what a killed process leaves; `Power.lost`
builds what a power loss leaves.
"""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest


class Killed(BaseException):
    """The process dies here: none of its code runs any more."""


class Power:
    """Records all changes below `root`. The content at the beginning counts as durable."""

    def __init__(self, patch: pytest.MonkeyPatch, root: Path) -> None:
        self.root = root.resolve()
        self.log: list[str] = []  # The calls that change or sync something, with the names that they concern.
        self.fail: Callable[[str], BaseException | None] = lambda call: None
        self._bytes: dict[int, bytearray] = {}  # For each inode, the content that a sync has made durable.
        # For each inode, its unsynced changes: an offset with data, or a new size.
        self._pending: dict[int, list[tuple[int, bytes | None]]] = {}
        # For each directory, its durable entries: the inode of each name.
        self._names: dict[int, dict[str, int]] = {self._inode(root): {}}
        self._kinds: dict[int, bool] = {self._inode(root): True}  # For each inode, whether it is a directory.
        for name in ("pwrite", "ftruncate", "fsync", "fdatasync", "rename", "unlink", "mkdir"):
            patch.setattr(os, name, self._watched(name, getattr(os, name)))
        patch.setattr(os, "replace", os.rename)  # Both make the same system call.

    # ---- Inspecting the state

    def taken(self) -> list[str]:
        """Return the calls that were logged since the last time, and clear the log."""
        log, self.log = self.log, []
        return log

    def lost(self, into: Path) -> Path:
        """Rebuild the files below `into` as they are after a power failure."""
        into.mkdir()
        self._build(self._inode(self.root), into)
        return into

    def _build(self, directory: int, into: Path) -> None:
        for name, inode in self._names.get(directory, {}).items():
            if self._kinds[inode]:
                (into / name).mkdir()
                self._build(inode, into / name)
            else:
                (into / name).write_bytes(self._bytes.get(inode, b""))

    # ---- Intercepting system calls

    @staticmethod
    def _inode(path: str | Path) -> int:
        return os.stat(path).st_ino

    def _watched(self, name: str, real: Callable[..., Any]) -> Callable[..., Any]:
        def call(target: Any, *rest: Any, **more: Any) -> Any:
            path = os.readlink(f"/proc/self/fd/{target}") if isinstance(target, int) else str(target)
            if not Path(path).is_relative_to(self.root):
                return real(target, *rest, **more)
            shown = f"{name} {Path(path).relative_to(self.root)}"
            error = self.fail(shown)
            inode = os.fstat(target).st_ino if isinstance(target, int) else 0
            if error is not None:
                if isinstance(error, OSError):
                    self._pending.pop(inode, None)  # The data counts as clean, but is not on the disk.
                raise error
            self.log.append(shown)
            match name:
                case "pwrite":
                    self._pending.setdefault(inode, []).append((rest[1], bytes(rest[0])))
                case "ftruncate":
                    self._pending.setdefault(inode, []).append((rest[0], None))
                case "fsync" | "fdatasync":
                    self._sync(target, inode)
            return real(target, *rest, **more)

        return call

    def _sync(self, descriptor: int, inode: int) -> None:
        path = os.readlink(f"/proc/self/fd/{descriptor}")
        if os.path.isdir(path):
            found = list(os.scandir(path))
            self._kinds |= {inode: True} | {entry.inode(): entry.is_dir() for entry in found}
            # Update in one step, because another thread may be reading.
            self._names[inode] = {entry.name: entry.inode() for entry in found}
            return
        content = self._bytes.setdefault(inode, bytearray())
        for offset, data in self._pending.pop(inode, []):
            if data is None:
                del content[offset:]
            else:
                content.extend(bytes(max(0, offset - len(content))))
                content[offset : offset + len(data)] = data


def eio(*calls: str) -> Callable[[str], BaseException | None]:
    """Calls that begin with these names fail."""
    return lambda call: OSError(errno.EIO, "the disk failed") if call.startswith(calls) else None


def kill(*calls: str) -> Callable[[str], BaseException | None]:
    """The process dies before the first call that begins with this name."""
    return lambda call: Killed() if call.startswith(calls) else None
