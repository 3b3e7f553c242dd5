"""Keeps the audit logs of the replicas that a node deletes, because they may be the only record of an attack.

A replica's directory is *retired*: it loses all other files, and is renamed to `retired-…`. That needs no free
space. The logs stay at `*/audit.log*` during each step, so the manual's search finds them after any crash.

Retired logs are bounded by their size, not by their number, so moves of replicas with short logs push out
nothing. Beyond the bound, old logs are *thinned*, which drops only repetitions. So a log full of the same
logins pushes out nothing either. Logs are deleted, the oldest first, only once all of them are thinned.
"""

import logging
import os
import re
import shutil
from pathlib import Path

from shardkv.access.audit import AUDIT_FILE
from shardkv.wire.util.files import TEMPORARY_SUFFIX, replace_durably, sync_directory
from shardkv.wire.util.text import format_mib

log = logging.getLogger("shardkv.node.retired_logs")

RETIRED_PREFIX = "retired-"
THINNED_SUFFIX = ".thinned"
MAX_RETIRED_BYTES = 128 << 20  # This holds the full logs of three replicas without thinning them.
MIN_FILE_BYTES = 16 << 10  # A shorter file counts as this long, which bounds the number of files.
LINE_START = b'{"time"'
ADMIN_LINE = b'"kind": "admin"'
# These parts differ between the repetitions of an event on one day: the time of day, ports, and counts.
VARYING_PARTS = re.compile(rb'T[\d:.]+\+00:00"|:\d+"|, "left_out": \d+')


def retire(directory: Path, incarnation: int) -> None:
    """Delete a stopped replica's directory, except for its audit logs. Raises OSError.

    After a crash or an error, call it again.
    """
    if directory.is_symlink():
        raise OSError(f"{directory} is a symbolic link, through which nothing is deleted")
    logs = _logs_in(directory)
    if any(file.stat().st_size for file in logs):
        for entry in set(directory.iterdir()).difference(logs):
            _delete(entry)
        # Otherwise a crash could bring back data in a directory that nobody deletes any more.
        sync_directory(directory)
        directory.rename(directory.with_name(f"{RETIRED_PREFIX}{directory.name}-{incarnation:016x}"))
    else:
        shutil.rmtree(directory)
    sync_directory(directory.parent)


def trim_retired(data: Path, max_bytes: int = MAX_RETIRED_BYTES) -> None:
    """Bring the retired logs in a node's directory within their bound. Raises OSError.

    On a full disk, thinning fails, and nothing is deleted in its place.
    """
    logs = _retired_logs(data)
    excess = sum(map(_counted_bytes, logs)) - max_bytes
    for file in logs:
        if excess > 0 and file.suffix != THINNED_SUFFIX:
            size_before = _counted_bytes(file)
            excess -= size_before - _counted_bytes(_thin(file))
    for file in _retired_logs(data):
        if excess > 0:
            limit = format_mib(max_bytes)
            log.warning("deleting %s, because retired audit logs may use only %s", file, limit)
            excess -= _counted_bytes(file)
            file.unlink()
            if not any(file.parent.iterdir()):
                file.parent.rmdir()


def without_repetitions(contents: bytes) -> bytes:
    """The lines of a log that record administrative changes, and each day's first line of any other event."""
    kept = []
    seen = set()
    for line in contents.splitlines(keepends=True):
        event = VARYING_PARTS.sub(b"", line)
        is_repetition = event in seen and line.startswith(LINE_START)  # An operator may compress a log.
        if not is_repetition or ADMIN_LINE in line:
            kept.append(line)
        seen.add(event)
    return b"".join(kept)


def _thin(file: Path) -> Path:
    """Drop the repetitions in a log, and return its new path. If a crash interrupts this, it is repeated."""
    before = file.stat()
    replace_durably(file, without_repetitions(file.read_bytes()))
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))  # The log keeps its age.
    return file.rename(file.with_name(file.name + THINNED_SUFFIX))


def _logs_in(directory: Path) -> list[Path]:
    """Unlike `glob`, this raises OSError for an unreadable directory, which must not count as empty."""
    named = [entry for entry in directory.iterdir() if entry.name.startswith(AUDIT_FILE)]
    return [entry for entry in named if entry.is_file() and entry.suffix != TEMPORARY_SUFFIX]


def _retired_logs(data: Path) -> list[Path]:
    """All retired logs, the oldest first."""
    directories = [entry for entry in data.glob(f"{RETIRED_PREFIX}*") if entry.is_dir()]
    logs = [file for directory in directories for file in _logs_in(directory)]
    return sorted(logs, key=lambda file: file.stat().st_mtime_ns)


def _counted_bytes(file: Path) -> int:
    return max(file.stat().st_size, MIN_FILE_BYTES)


def _delete(entry: Path) -> None:
    if entry.is_dir() and not entry.is_symlink():
        shutil.rmtree(entry)
    else:
        entry.unlink()
