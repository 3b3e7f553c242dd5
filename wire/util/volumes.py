"""Measures the free space and the size of a file system."""

import os
import platform
from functools import cache
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

# A disk without inodes takes no new file, so it must count as full. With fewer than `SCARCE_INODES`, each one
# stands for at most `BYTES_PER_INODE` of free space. The default reserve thus includes 512 inodes.
SCARCE_INODES = 1024
BYTES_PER_INODE = 1 << 20


class Volume(NamedTuple):
    """The file system of a data directory."""

    id: int  # Replicas that share a file system have the same ID.
    total_bytes: int  # The sum of the used and the available space.
    scarce_inodes: int | None = None  # The number of free inodes, if that is what limits the free space.


def volume_of(path: Path) -> Volume:
    """Describe the directory's file system. May block."""
    stats = os.statvfs(path)
    id = blake2b(b"%s %d" % (_kernel_name(), path.stat().st_dev), digest_size=8).digest()
    # The blocks that are reserved for root are free but not available, and do not count for the size.
    used_blocks = stats.f_blocks - stats.f_bfree
    total_bytes = (used_blocks + stats.f_bavail) * stats.f_frsize
    return Volume(int.from_bytes(id), total_bytes, _scarce_inodes(stats))


def free_bytes(path: Path) -> int:
    """The usable free space of a file system, which is small if it is running out of inodes."""
    stats = os.statvfs(path)
    inodes = _scarce_inodes(stats)
    return stats.f_bavail * stats.f_frsize if inodes is None else inodes * BYTES_PER_INODE


def _scarce_inodes(stats: os.statvfs_result) -> int | None:
    """The number of free inodes if they limit the free space, and otherwise None."""
    # File systems without a fixed number of inodes report a total of 0, as Btrfs does, or -1 free ones.
    is_scarce = stats.f_files > 0 and 0 <= stats.f_favail < SCARCE_INODES
    if is_scarce and stats.f_favail * BYTES_PER_INODE < stats.f_bavail * stats.f_frsize:
        return stats.f_favail
    return None


@cache
def _kernel_name() -> bytes:
    """Identify the scope of device numbers. Containers on one machine share a boot ID, but not a host name."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_bytes()
    except OSError:
        return platform.node().encode()
