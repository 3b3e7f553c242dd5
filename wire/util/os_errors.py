"""Turns an `OSError` of a file into advice. Only the error's number establishes a cause, and no advice discards
data.
"""

import errno
import os

from shardkv.wire.util.platform import known_errnos

# The causes that lie outside the data: it is intact, and usable again once the advice has been followed.
ADVICE = {
    number: advice
    for names, advice in {
        "EACCES EPERM": (
            "Check the owner and the permissions. If `sudo` has created the files, take them back with "
            "`sudo chown -R`"
        ),
        "EROFS": "Check the mount's options, and `dmesg`: a file system also becomes read-only after errors",
        "ENOSPC EDQUOT": "Free some space on the disk, or raise its quota",
        "EFBIG": "Raise the limit on the size of files (`ulimit -f`)",
        "EMFILE ENFILE": "Raise the limit on open files (`ulimit -n`, or LimitNOFILE= under systemd)",
    }.items()
    for number in known_errnos(*names.split())
}
BAD_PATH_ERRNOS = known_errnos("ENOENT", "EEXIST", "ENOTDIR", "EISDIR", "ELOOP", "ENAMETOOLONG")


def describe_os_error(error: OSError) -> str:
    """Return the file, the system's reason, and what to do if the error's number tells."""
    where = f"{os.fsdecode(error.filename)}: " if isinstance(error.filename, str | bytes | os.PathLike) else ""
    text = f"{where}{error.strerror or error}"
    if error.errno in ADVICE:
        return f"{text}. {ADVICE[error.errno]}"
    if error.errno in BAD_PATH_ERRNOS:
        return f"{text}. Check the path, and whether its directory was moved or unmounted"
    if error.errno == errno.EIO:
        return f"{text}. The disk may have failed: see `dmesg`"
    return text
