"""A simulated disk that distinguishes what a process wrote, what a sync made durable, and what a power loss
leaves.

A `SimDisk` outlives its process. Each start opens a `SimDirectory` on it. When the process dies, that directory
is dead too, and further calls on it have no effect.

A process crash is not a power loss. Both file contents and file names have two states:

- *Cached* is what a read returns now. It survives the process, so the next process may mistake unsynced data
  for durable.
- *Durable* is what a sync has put on the medium. A power loss leaves this, possibly a torn prefix of later
  writes, and any subset of later changes of names.

A failed sync leaves pages that are marked clean but are not on the medium (fsyncgate). A later sync succeeds
without writing them, so only rewriting them helps.
"""

import asyncio
import errno
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from random import Random

from shardkv.raft.disk import Unreadable
from shardkv.raft.wal import SEGMENT_HEADER, marker_of
from tests.sim.loop import VirtualLoop

HANG_STEP = 0.05  # A stalled sync checks this often whether the disk has recovered.


@dataclass
class DiskFaults:
    sync_seconds: tuple[float, float] = (0.0005, 0.002)
    extra_sync_seconds: float = 0.0  # Each sync takes this much longer.
    slow: float = 0.0  # The probability that a sync takes 50 times as long.
    slowed_syncs: int = 0  # The number of such syncs that are running now.
    hang: bool = False  # No sync returns while this is set.
    failing: bool = False  # Every write fails with EIO, perhaps after a part of it was done.
    full: bool = False  # Every write fails with ENOSPC.
    fail_at: int = 0  # The nth sync from now fails, once. 0 disables this.
    error: int = errno.EIO  # That sync fails with this error.
    # The probability that the process dies at a sync, just before or just after it takes effect.
    crash: float = 0.0


class Content:
    """The bytes of a file, independent of its name."""

    def __init__(self, data: bytes = b"") -> None:
        self.cached = bytearray(data)
        self.durable = bytearray()
        self._kept: bytes | None = None  # A copy of `durable`, until that changes.
        self.bad_sector = False  # Reads fail while this is set. Only newly written data can be read.
        self.flipped = False
        self._dirty: list[tuple[int, int]] = [(0, len(data))]  # These ranges were written since the last sync.

    @property
    def kept(self) -> bytes:
        """The durable bytes. The checks read all files often, so an unchanged one is not copied again."""
        if self._kept is None:
            self._kept = bytes(self.durable)
        return self._kept

    def write(self, offset: int, data: bytes) -> None:
        end = offset + len(data)
        self.cached[offset:end] = data
        self._dirty.append((offset, end))

    def truncate(self, size: int) -> None:
        del self.cached[size:]
        self._dirty = [(start, min(end, size)) for start, end in self._dirty if start < size]
        if len(self.durable) > size:
            self._dirty.append((size, size))  # The new size must be synced too.

    def synced(self) -> None:
        """All dirty bytes are now on the medium, except those that a failed sync dropped."""
        size = len(self.cached)
        if self._dirty:
            del self.durable[size:]
            self.durable.extend(bytes(size - len(self.durable)))
            for start, end in self._dirty:
                self.durable[start:end] = self.cached[start:end]
            self._kept = None
        self._dirty.clear()

    def sync_failed(self) -> None:
        """As on Linux, the pages count as clean, but their content is lost."""
        self._dirty.clear()

    def lose_power(self, rng: Random) -> None:
        """The first part of each dirty range may survive, possibly with a wrong last byte."""
        for start, end in self._dirty:
            kept = rng.randrange(end - start + 1)
            if kept == 0 or start > len(self.durable):
                continue
            there = self.cached[start : start + kept]
            if there != self.durable[start : start + kept] and rng.random() < 0.3:
                there[-1] ^= 0x55
            self.durable[start : start + kept] = there
        self._dirty.clear()
        self._kept = None
        self.cached = bytearray(self.durable)

    def flip(self, position: int, mask: int) -> None:
        """Flip a bit at rest."""
        self.flipped = True
        self.cached[position] ^= mask
        if position < len(self.durable):
            self.durable[position] ^= mask
            self._kept = None


@dataclass
class SimDisk:
    rng: Random
    faults: DiskFaults = field(default_factory=DiskFaults)
    generation: int = 0
    version: int = 0  # This changes whenever the outcome of a power loss would.
    on_crash_point: Callable[[], None] = lambda: None  # This kills the process that uses this disk.
    # This hook checks, before files are removed, that nothing depends on them.
    on_remove: Callable[[Sequence[str]], None] = lambda names: None
    log_is_corrupt: bool = False  # The log was permanently corrupted at rest.
    is_older_copy: bool = False  # Only such a disk's replica may stop because its peers know better.
    _names: dict[str, Content] = field(default_factory=dict)
    _durable_names: dict[str, Content] = field(default_factory=dict)

    @property
    def files(self) -> dict[str, bytes]:
        """The files that a process would read if it started now."""
        return {name: bytes(content.cached) for name, content in self._names.items()}

    @property
    def kept(self) -> dict[str, bytes]:
        """The content that would certainly survive a power failure now."""
        return {name: content.kept for name, content in self._durable_names.items()}

    @property
    def names(self) -> Iterable[str]:
        return self._names.keys()

    def copy(self) -> SimDisk:
        """A disk with what would certainly survive a power failure now."""
        disk = SimDisk(self.rng, is_older_copy=True)
        for name, data in self.kept.items():
            disk.put(name, data)
        return disk

    def has_bad_sector(self, name: str) -> bool:
        return name in self._names and self._names[name].bad_sector

    def has_flipped(self, name: str) -> bool:
        """Whether a bit has flipped in the part of this file that would survive a power failure."""
        return name in self._durable_names and self._durable_names[name].flipped

    @property
    def size(self) -> int:
        return sum(len(content.cached) for content in self._names.values())

    def open(self) -> SimDirectory:
        """See `raft.interfaces.Directory`. Opening a directory makes its list of files durable."""
        self.generation += 1
        self.sync_names()
        return SimDirectory(self, self.generation)

    def sync_names(self) -> None:
        self._durable_names = dict(self._names)
        self.version += 1

    def crash(self, power: bool = True) -> None:
        """The process dies. If the `power` fails too, a part of the unsynced data is lost."""
        self.generation += 1
        if not power:
            return
        names = dict(self._durable_names)
        for name in sorted(set(self._names) | set(names)):
            now = self._names.get(name)
            if now is not names.get(name) and self.rng.random() < 0.5:  # The change had reached the medium.
                if now is None:
                    del names[name]
                else:
                    names[name] = now
        for name in sorted(names):
            names[name].lose_power(self.rng)
        self._names, self._durable_names = names, dict(names)
        self.version += 1

    def wipe(self) -> None:
        self._names, self._durable_names = {}, {}
        self.log_is_corrupt = self.is_older_copy = False
        self.version += 1

    def add_bad_sector(self, name: str) -> None:
        """Make a sector of a file unreadable."""
        self._names[name].bad_sector = True
        self._record_corruption(name)

    def put(self, name: str, data: bytes) -> None:
        """Write this content into a file durably, for tests that corrupt it."""
        content = Content(data)
        content.synced()
        self._names[name] = self._durable_names[name] = content
        self.version += 1

    def damage(self, name: str, data: bytes | None) -> None:
        """Change the content of a file at rest, or with None, lose the file."""
        if data is None:
            del self._names[name]
            self._durable_names.pop(name, None)
        else:
            self.put(name, data)
        self._record_corruption(name)

    def flip(self, name: str, position: int, mask: int = 1) -> None:
        """Flip a bit of a file at rest."""
        self._names[name].flip(position, mask)
        if (durable := self._durable_names.get(name, self._names[name])) is not self._names[name]:
            durable.flip(min(position, len(durable.cached) - 1), mask)
        self._record_corruption(name)

    def _record_corruption(self, name: str) -> None:
        self.log_is_corrupt = self.log_is_corrupt or name.startswith("wal-")
        self.version += 1


class SimDirectory:
    def __init__(self, disk: SimDisk, generation: int) -> None:
        self._disk, self._generation = disk, generation

    async def _sync(self, done: Callable[[], None], failed: Callable[[], None] = lambda: None) -> None:
        """Wait as long as a sync takes, and then call `done`, unless the process dies before or during the
        sync.
        """
        faults, rng = self._disk.faults, self._disk.rng
        delay = rng.uniform(*faults.sync_seconds)
        is_slowed = rng.random() < faults.slow
        if is_slowed:
            delay *= 50
        delay += faults.extra_sync_seconds
        in_virtual_time = isinstance(asyncio.get_running_loop(), VirtualLoop)
        faults.slowed_syncs += is_slowed
        try:
            await asyncio.sleep(delay if in_virtual_time else 0)
        finally:
            faults.slowed_syncs -= is_slowed
        while faults.hang and self._disk.generation == self._generation:
            await asyncio.sleep(HANG_STEP)
        await self._if_alive()
        if faults.failing or faults.full:
            failed()
            raise OSError(errno.EIO if faults.failing else errno.ENOSPC, "simulated disk fault")
        if faults.fail_at:
            faults.fail_at -= 1
            if not faults.fail_at:
                failed()
                raise OSError(faults.error, "simulated disk fault")
        dies = rng.random() < faults.crash
        if dies and rng.random() < 0.5:
            self._disk.on_crash_point()
            await self._if_alive()
        done()
        self._disk.version += 1
        if dies:
            self._disk.on_crash_point()
            await self._if_alive()

    async def _if_alive(self) -> None:
        if self._disk.generation != self._generation:
            await asyncio.get_running_loop().create_future()  # The process is dead, so the call never returns.

    def names(self) -> list[str]:
        return sorted(self._disk._names)

    def read(self, name: str) -> bytes:
        content = self._disk._names[name]
        if content.bad_sector:
            raise Unreadable(OSError(errno.EIO, "simulated bad sector"), name, 0)
        return bytes(content.cached)

    def put(self, name: str, data: bytes) -> None:
        """Write a file durably and at once, unless the process is dead."""
        if self._disk.generation == self._generation:
            self._disk.put(name, data)

    async def load(self, name: str) -> bytes:
        await asyncio.sleep(self._disk.faults.sync_seconds[0])
        await self._if_alive()
        if name not in self._disk._names:
            raise FileNotFoundError(name)
        return self.read(name)

    async def create(self, name: str, data: bytes) -> SimFile:
        await self.replace(name, data)
        return SimFile(self, self._disk._names[name])

    async def replace(self, name: str, data: bytes) -> None:
        """Write a temporary file, sync it, rename it, and sync the directory. A crash may come between any two
        of these steps.
        """
        await self._if_alive()
        content = Content(data)

        def written() -> None:
            content.synced()
            self._disk._names[name] = content

        await self._sync(written, content.sync_failed)
        await self._sync_names()

    async def _sync_names(self) -> None:
        await self._sync(self._disk.sync_names)

    async def rename(self, name: str, other: str) -> None:
        """The file system has a journal, so after a crash exactly one of the two names exists."""
        await self._if_alive()

        def renamed() -> None:
            self._disk._names[other] = self._disk._names.pop(name)
            self._disk.sync_names()

        await self._sync(renamed)

    async def rewrite_tail(self, name: str, offset: int, data: bytes) -> None:
        await self._if_alive()
        content = self._disk._names[name]
        content.truncate(offset)
        content.write(offset, data)
        await self._sync(content.synced, content.sync_failed)

    async def remove(self, names: Sequence[str]) -> None:
        for name in names:  # Files are removed one by one, so a crash may leave the later ones.
            await self._if_alive()
            self._disk.on_remove([name])
            if self._disk._names.pop(name, None) is None:
                raise FileNotFoundError(name)
            await self._sync_names()

    def close(self) -> None: ...


class SimFile:
    def __init__(self, directory: SimDirectory, content: Content) -> None:
        self._directory, self._content = directory, content

    async def append(self, data: bytes) -> None:
        await self._directory._if_alive()
        self._content.write(len(self._content.cached), data)
        await self._directory._sync(self._content.synced, self._content.sync_failed)

    def close(self) -> None: ...


def last_batch(segment: bytes) -> int:
    """The offset of the last batch in a log segment."""
    salt = SEGMENT_HEADER.unpack_from(segment)[2]
    return segment.rindex(marker_of(salt))
