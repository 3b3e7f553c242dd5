"""File permissions: keeps directories (0700) and files (0600) private to their owner, whatever the umask is.

A process sets its umask at startup (`set_private_umask`), so that files which libraries create are private too.
`restrict_permissions` corrects a directory that an older version or another program has left open.

A directory of another user, or one with the sticky bit (`/tmp`), is left unchanged, and a warning is logged.
"""

import logging
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from shardkv.wire.util.text import plural

log = logging.getLogger(__name__)

DIRECTORY_MODE, FILE_MODE = 0o700, 0o600
GROUP_AND_WORLD_BITS, WORLD_BITS = 0o077, 0o007


def set_private_umask() -> int:
    """Make all files that this process creates from now on private. Returns the previous umask."""
    return os.umask(GROUP_AND_WORLD_BITS)


def make_directory(path: Path) -> None:
    """Create a private directory, with missing parents. An existing one stays as it is."""
    missing = []
    while not path.is_dir():
        missing.append(path)
        path = path.parent
    for directory in reversed(missing):
        directory.mkdir(DIRECTORY_MODE, exist_ok=True)


def restrict_permissions(top: Path, deep: bool = True) -> int:
    """Remove other users' access to a directory and, if `deep`, to its contents. Logs one line on a change.

    Returns how many files and directories it has changed.
    """
    count, first_failure = 0, ""
    for path in _tree(top) if deep else [top]:
        try:
            changed = _restrict_one(path)
        except FileNotFoundError:
            continue  # The file was deleted in the meantime.
        except OSError as error:
            first_failure = first_failure or f"{path}: {error.strerror}"
            continue
        count += changed
    if count:
        log.warning(
            "other users of this machine could read %s: changed %s so that only the owner can",
            top.absolute(),
            plural(count, "path"),
        )
    if first_failure:
        log.warning(
            "other users of this machine may read files in %s, and their permissions cannot be changed: %s",
            top,
            first_failure,
        )
    return count


def warn_if_open(path: Path) -> None:
    """Warn if other users can read a secret file. The file is not changed, because the operator made it."""
    try:
        # Group access is allowed, because that is how containers get secrets.
        is_open = bool(path.stat().st_mode & WORLD_BITS)
    except OSError:
        return  # The code that reads the file reports the error.
    if is_open:
        log.warning("other users of this machine can read or change %s, which is secret: run chmod o=", path)


def _tree(top: Path) -> Iterator[Path]:
    yield top
    for directory, names, files in os.walk(top):
        for name in (*names, *files):
            yield Path(directory, name)


def _restrict_one(path: Path) -> bool:
    """Remove other users' access. Returns whether there was any. Raises OSError."""
    info = path.lstat()
    is_directory = stat.S_ISDIR(info.st_mode)
    if not (is_directory or stat.S_ISREG(info.st_mode)) or not info.st_mode & GROUP_AND_WORLD_BITS:
        return False
    if info.st_uid != os.geteuid():
        raise PermissionError(1, "it belongs to another user")
    if info.st_mode & stat.S_ISVTX:
        raise PermissionError(1, "many users share it (sticky bit)")
    # Use a descriptor: the name may belong to another file by now, or be a link to elsewhere.
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        os.fchmod(descriptor, DIRECTORY_MODE if is_directory else FILE_MODE)
    finally:
        os.close(descriptor)
    return True
