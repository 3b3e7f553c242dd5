"""A disk with the latency of a cloud volume: a preloaded library delays each read of an SST file. Needs Linux.

As on such a volume, any number of reads may wait at once. Unlike there, the page cache hides no read.
"""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

READ_MICROSECONDS = 1000
SOURCE = r"""
#define _GNU_SOURCE
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is_table(int file) {
    char entry[32], name[4096];
    sprintf(entry, "/proc/self/fd/%d", file);
    ssize_t length = readlink(entry, name, sizeof name);
    return length >= 4 && strncmp(name + length - 4, ".sst", 4) == 0;
}

ssize_t pread(int file, void *buffer, size_t count, off_t offset) {
    if (access(SWITCH, F_OK) == 0 && is_table(file))
        usleep(MICROSECONDS);
    return syscall(SYS_pread64, file, buffer, count, offset);
}

ssize_t pread64(int file, void *buffer, size_t count, off64_t offset) {
    return pread(file, buffer, count, offset);
}
"""


class SlowDisk:
    """The library in a directory. It affects the processes that are started with `environment`."""

    def __init__(self, directory: Path) -> None:
        """Compile the library. Raises FileNotFoundError without a C compiler."""
        library, self._switch = directory / "slow_disk.so", directory / "is_slow"
        macros = f'-DSWITCH="{self._switch}"', f"-DMICROSECONDS={READ_MICROSECONDS}"
        command = ["cc", "-shared", "-fPIC", *macros, "-o", str(library), "-x", "c", "-"]
        subprocess.run(command, input=SOURCE, text=True, timeout=60, check=True)
        self.environment = {"LD_PRELOAD": str(library)}

    @contextmanager
    def slow(self) -> Iterator[None]:
        """Delay the reads during a `with` block."""
        self._switch.touch()
        try:
            yield
        finally:
            self._switch.unlink()
