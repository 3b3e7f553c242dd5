"""Keeps the records of checked files in a temporary file, so that a load need not parse them a second time.

The spool is only a cache. It takes a bounded amount of space, and a file that does not fit is parsed again.
"""

import marshal
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from typing import BinaryIO, NamedTuple

from shardkv_addons.load_dump.records import Record

MAX_BYTES = 1 << 30
# The spool takes at most this share of the free space, because the temporary directory may be in memory.
MAX_FREE_SHARE = 0.1


class Extent(NamedTuple):
    """The place of one batch of records in the spool."""

    offset: int
    size: int


class Spool:
    """The batches of all files of one load. Its file is private, and disappears with the process."""

    def __init__(self) -> None:
        self._file: BinaryIO | None = None
        self._size = 0
        self._max_bytes = 0

    def add(self, records: Sequence[Record]) -> Extent | None:
        """Store a batch that is not empty. Returns None if there is no room, or no temporary directory."""
        columns = list(zip(*records, strict=True))
        data = marshal.dumps(columns, 2)  # Later versions search for repeated objects, which takes longer.
        try:
            file = self._file or self._open()
            if self._size + len(data) > self._max_bytes:
                return None
            file.seek(self._size)
            if file.write(data) != len(data):
                return None
        except OSError:
            return None
        extent = Extent(self._size, len(data))
        self._size += len(data)
        return extent

    def _open(self) -> BinaryIO:
        free_bytes = shutil.disk_usage(tempfile.gettempdir()).free
        self._max_bytes = min(MAX_BYTES, int(MAX_FREE_SHARE * free_bytes))
        # Without a buffer, a full disk fails the write itself, and not a later read.
        self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 (`close` closes it)
        return self._file

    def read(self, extent: Extent) -> Iterator[Record]:
        assert self._file is not None, "an extent comes from `add`"
        self._file.seek(extent.offset)
        columns = marshal.loads(self._file.read(extent.size))
        return map(Record, *columns)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
