"""The record of a log's extent, with which a replica detects that the log has lost its beginning or its end.

Segments alone cannot show that. A log without its last batches looks like one that never had them, and a
corrupt last batch looks like a torn write. So another file records what the log has had. Two rules make sure
that only real damage contradicts it:

- It names only what was durable before it was written. So it may lag, but a power failure never leaves it ahead
  of the log. The batches of the last `RECORD_SECONDS` before a crash are therefore not covered.
- Each statement remains true however the log is appended to and compacted afterwards. So no other write has to
  wait for the record, and release 0.17, which does not maintain it, may run on the log in between.

The file is in the format of `wire/util/checked_file.py`, and has words that are separated by spaces:

    wal-%016x  the newest segment
    numbers    batches, oldest segment, its highest entry, and the term and index of `required`
    numbers    for each disk in `held`: its incarnation, a term and an index

Up to 0.17, the file had only the newest segment's name. Those releases compare the whole text with the names of
the segments, which still gives the right result, because a space sorts before the dot of ".log".
"""

import asyncio
import errno
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from shardkv.raft.disk import Unreadable
from shardkv.raft.interfaces import Directory
from shardkv.raft.protocol.messages import LOG_START, Index, Position
from shardkv.wire.util.checked_file import pack_file, unpack_file
from shardkv.wire.util.tasks import cancel

log = logging.getLogger(__name__)

EXTENT_FILE = "newest-segment"
MAGIC = b"SKVNEWST"
FORMAT_VERSION = 1
RECORD_SECONDS = 1.0  # A change is recorded after this delay, together with all that have followed it.
# The record needs a new file, which an append to the log does not. So the replica keeps running if it lacks
# space or descriptors, or if its directory has been moved. The older record remains true.
TOLERATED_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOENT)


@dataclass(frozen=True, slots=True)
class Extent:
    """What a log is known to have had. The default claims nothing."""

    newest_segment: int = 0
    batches: int = 0  # All batches with lower sequence numbers were durable.
    # The oldest segment that was not obsolete. It may be removed only once the base is above its highest entry.
    oldest_segment: int = 0
    oldest_last_index: Index = 0
    # A peer has seen this entry on this disk, although the log lacks it (`membership/older_copies.py`).
    required: Position = LOG_START
    # How far the logs of the group's members are known to reach, by the incarnations of their disks.
    held: Mapping[int, Position] = field(default_factory=dict)

    def encode(self) -> bytes:
        numbers = [self.batches, self.oldest_segment, self.oldest_last_index, *self.required]
        for disk, position in self.held.items():
            numbers += (disk, *position)
        text = " ".join([f"wal-{self.newest_segment:016x}", *map(str, numbers)])
        return pack_file(MAGIC, FORMAT_VERSION, text.encode())

    @classmethod
    def decode(cls, data: bytes) -> Extent:
        """Parse the file of this or an earlier release. Raises ValueError."""
        name, *words = unpack_file(MAGIC, FORMAT_VERSION, data).decode().split()
        newest = segment_number(name)
        if not words:
            return cls(newest)
        batches, oldest, oldest_last_index, term, index, *disks = map(int, words)
        positions = map(Position, disks[1::3], disks[2::3])
        held = dict(zip(disks[::3], positions, strict=True))
        return cls(newest, batches, oldest, oldest_last_index, Position(term, index), held)


def segment_name(number: int) -> str:
    return f"wal-{number:016x}.log"


def segment_number(name: str) -> int:
    return int(name[4:20], 16)


def read_extent(directory: Directory) -> Extent:
    """Return the recorded extent. A missing or corrupt record claims nothing."""
    if EXTENT_FILE not in directory.names():
        return Extent()
    try:
        return Extent.decode(directory.read(EXTENT_FILE))
    except (ValueError, Unreadable) as error:
        log.warning("%s is corrupt (%s): cannot check whether the log is complete", EXTENT_FILE, error)
        return Extent()


class ExtentRecorder:
    """Keeps the record up to date in the background, so that no append waits for it."""

    def __init__(self, directory: Directory, current: Callable[[], Extent]) -> None:
        self._directory = directory
        self._current = current
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None
        self._is_due = False  # The task has yet to read the current extent.
        self._failure: OSError | None = None

    def record_later(self) -> None:  # Hot path: runs per append.
        """Record the extent within `RECORD_SECONDS`. Raises the OSError of an earlier attempt."""
        if self._timer is None:
            if self._failure is not None:
                raise self._failure
            self._timer = asyncio.get_running_loop().call_later(RECORD_SECONDS, self._start)

    def record_soon(self) -> None:
        """Like `record_later`, without the delay."""
        self.record_later()
        self._start()

    async def record(self) -> None:
        """Record the extent, and wait for that. Raises OSError."""
        self._start()
        assert self._task is not None
        await self._task
        if self._failure is not None:
            raise self._failure

    def stop(self) -> None:
        """Cancel all pending work. `record` may still be called."""
        cancel(self._timer, self._task)
        self._timer = self._task = None

    def _start(self) -> None:
        cancel(self._timer)
        self._timer = None
        self._is_due = True
        if self._task is None or self._task.done():
            self._task = asyncio.get_running_loop().create_task(self._write_while_due())

    async def _write_while_due(self) -> None:
        while self._is_due and self._failure is None:
            self._is_due = False
            try:
                await self._directory.replace(EXTENT_FILE, self._current().encode())
            except OSError as error:
                if error.errno not in TOLERATED_ERRNOS:
                    self._failure = error
