"""Keeps the files of a data directory with its owner, while root works on them.

The service runs as that owner, and cannot open a file that root has created.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def as_owner_of(directory: Path) -> Iterator[None]:
    """If this process is root, let all its threads act as the directory's owner. Raises OSError.

    New files then have the right owner from the start, so even SIGKILL leaves none to root.
    """
    owner = directory.stat()
    if os.geteuid() != 0 or owner.st_uid == 0:
        yield
        return
    own_gid = os.getegid()

    def become_root() -> None:
        os.seteuid(0)
        os.setegid(own_gid)

    _take_from_root(directory, owner)  # An operator may have copied files into it.
    try:
        with suppress(PermissionError):  # In a container, root may lack the capability.
            os.setegid(owner.st_gid)
            os.seteuid(owner.st_uid)
        if not os.access(directory.absolute(), os.W_OK, effective_ids=True):
            become_root()  # The disk is mounted below a directory that only root may enter.
        yield
    finally:
        become_root()
        _take_from_root(directory, owner)


def _take_from_root(directory: Path, owner: os.stat_result) -> None:
    """Give `owner` everything below the directory that belongs to root."""
    for parent, names, files in os.walk(directory):
        for path in (Path(parent, name) for name in (*names, *files)):
            with suppress(FileNotFoundError):  # A running replica deletes files.
                if path.lstat().st_uid == 0:
                    os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
