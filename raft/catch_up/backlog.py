"""Log retention on disk: a replica keeps compacted entries in files for those who still need them.

The Raft log is in memory, so it must stay short. But a snapshot of a large state takes hours, and its receiver
then needs everything that was written meanwhile. And a follower that merely restarts should not need such a
snapshot at all. So before the leader compacts entries that a follower lacks, it writes them to the *backlog*, a
sequence of files ("backlog-%016x") that ends where the log in memory begins. It loads one file at a time for
each follower, and the core sends the entries as usual (`Progress.retained`).

The same files serve readers outside the group, such as an archiver (`retention.py`). Every replica keeps the
entries for those, so that they survive a change of leader.

The backlog is bounded by the size of the state and by the free disk space. A follower that exceeds the bound
needs a new snapshot, and the status gives the reason. A reader loses entries, so bulk writers wait before that
happens (`Backlog.has_lagging_reader`).

Safety does not depend on the backlog. It has only committed entries, which the state machine has on disk too. A
corrupt file costs a snapshot, or sends a reader to another replica. A replica deletes its backlog when it
starts again.
"""

import asyncio
import logging
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from operator import attrgetter

from shardkv.raft.catch_up.retention import RetentionLeases
from shardkv.raft.disk import Unreadable
from shardkv.raft.interfaces import Directory
from shardkv.raft.node import Node
from shardkv.raft.protocol.log import Log, payload_bytes
from shardkv.raft.protocol.messages import Entry, Index, NodeId, Term
from shardkv.raft.protocol.progress import Progress
from shardkv.raft.protocol.state import followers_of
from shardkv.raft.wal import pack_entries, unpack_entries
from shardkv.wire.util.checked_file import pack_file, unpack_file
from shardkv.wire.util.text import format_size

log = logging.getLogger(__name__)

PREFIX = "backlog-"
MAGIC = b"SKVBKLOG"
FORMAT_VERSION = 1

# One file has about this many bytes of entries. The leader holds one in memory for each lagging follower.
FILE_BYTES = 4 << 20
# At most this many files are removed at a time, so that followers do not wait long for their next entries.
REMOVE_BATCH_FILES = 16
# A follower that gets a snapshot may lag by this multiple of the state's size. If clients write more than that
# during one transfer, they write faster than the follower can receive. A reader has the same bound, because no
# snapshot can replace its entries either.
SNAPSHOT_LAG_FACTOR = 2.0
# Any other follower may lag by this multiple of the state's size. Beyond that, a snapshot is faster.
LAG_FACTOR = 0.25
# Bulk writers wait while a reader's lag is above this share of its bound. The remainder is left for clients.
READER_WAIT_SHARE = 0.5
# A replica that does not lead checks at this interval which files its readers still need.
TRIM_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class _File:
    """One file, with the entries from `base_index + 1` to `last_index`."""

    name: str
    base_index: Index
    base_term: Term
    last_index: Index
    offset: int  # The bytes of all files that were written before this one.


def _file_number(name: str) -> int:
    digits = name.removeprefix(PREFIX)[:16]  # The name of a temporary file continues after the digits.
    return int(digits, 16)


class Backlog:
    """One replica's backlog. It is empty unless the replica leads, or its log has readers.

    The files hold consecutive entries, oldest first, and the last file ends at the base of the log in memory.
    `Log.retained_index` is the base of the first file. A snapshot that replaces the log sets it to None, which
    makes all files obsolete.
    """

    def __init__(
        self,
        directory: Directory,
        node: Node,
        state_bytes: Callable[[], int],
        min_snapshot_lag_bytes: int,
        wait_for_ready: Callable[[], Awaitable[None]],
    ) -> None:
        """The receiver of a snapshot may lag by `min_snapshot_lag_bytes`, however small the state is."""
        self._directory = directory
        self._node = node
        self._log = node.core.log
        self._state_bytes = state_bytes
        self._min_snapshot_lag_bytes = min_snapshot_lag_bytes
        self._wait_for_ready = wait_for_ready
        self.leases = RetentionLeases()
        self._files: list[_File] = []
        self._written_bytes = 0  # This only grows. Sizes are differences between it and a file's `offset`.
        # These files wait to be removed. At first they are those that an earlier process has left.
        self._obsolete = [name for name in directory.names() if name.startswith(PREFIX)]
        # New files are numbered after those, so that the removal cannot hit a new one.
        self._number = _file_number(self._obsolete[-1]) if self._obsolete else 0
        self._is_running = False  # This is set while the task of `_run` exists.
        self._start()

    @property
    def size_bytes(self) -> int:
        return self._bytes_after(self._log.oldest_index)

    @property
    def oldest_index(self) -> Index:
        """The backlog and the log in memory have all entries after this index."""
        return self._log.oldest_index

    @property
    def has_lagging_reader(self) -> bool:
        """Whether an active reader is so far behind that migrations and restores should wait for it."""
        positions = self.leases.positions(only_active=True)
        if not positions:
            return False
        after = min(positions.values())  # This is the position of the slowest reader.
        bound_bytes = min(self._max_disk_bytes(), self._max_lag_bytes(is_catching_up=True))
        max_bytes = READER_WAIT_SHARE * bound_bytes
        memory = self._log
        if after <= memory.base_index:
            return self._bytes_after(after) + memory.size_bytes > max_bytes
        # The reader needs only entries in memory. Add up their sizes only if they could exceed the limit.
        if after >= memory.last_index or memory.size_bytes <= max_bytes:
            return False
        unread = memory.slice(after + 1, memory.last_index + 1, memory.size_bytes)
        return payload_bytes(unread) > max_bytes

    async def read(self, after: Index) -> Sequence[Entry]:
        """The entries after an index, up to the end of their file. There are none if no file has the first."""
        if not self._log.oldest_index <= after < self._log.base_index:
            return ()
        file = self._files[self._position(after)]
        entries = await self._load(file, "a reader must use another replica")
        return entries[after - file.base_index :]

    async def retain(self, index: Index) -> Index:
        """Prepare to compact the log up to `index`. Returns the entry up to which that may be done now.

        The caller must compact before it awaits anything else. Raises OSError.
        """
        if followers_of(self._node.core) or self.leases.positions():
            entries = self._log.slice(self._log.base_index + 1, index + 1, FILE_BYTES)
            last_index = entries[-1].index
            needed = self._trim(entries)
            if needed is not None and needed < last_index:
                await self._write_file(entries)
                return last_index
            if needed is not None:
                # Nobody needs these entries, but somebody needs later ones, which the next call will retain.
                index = min(index, needed)
        # The files would no longer join the log in memory, and nobody needs them.
        self._drop(len(self._files))
        return index

    async def _write_file(self, entries: Sequence[Entry]) -> None:
        """Add a file with the first entries of the log in memory."""
        base_index = self._log.base_index
        base_term = self._log.base_term
        self._number += 1
        name = f"{PREFIX}{self._number:016x}"
        data = pack_file(MAGIC, FORMAT_VERSION, *pack_entries(entries))
        await self._directory.replace(name, data)
        if self._log.base_index == base_index:
            self._files.append(_File(name, base_index, base_term, entries[-1].index, self._written_bytes))
            self._written_bytes += payload_bytes(entries)
            self._log.retained_index = self._files[0].base_index
        else:  # This replica has installed a snapshot meanwhile.
            self._obsolete.append(name)
        self._start()

    def _position(self, index: Index) -> int:
        """The position of the file that has the entry after `index`, or the number of files if none has."""
        return bisect_right(self._files, index, key=attrgetter("last_index"))

    def _bytes_after(self, index: Index) -> int:
        """The size of the files that have entries after `index`."""
        position = self._position(index)
        if position == len(self._files):
            return 0
        return self._written_bytes - self._files[position].offset

    def _trim(self, arriving: Sequence[Entry] = ()) -> Index | None:
        """Drop the files that nobody needs, or that exceed the bounds once `arriving` is added.

        Returns the index after which entries are still needed, or None if none are.
        """
        if self._log.retained_index is None:  # If there are files, a snapshot has replaced the log after them.
            self._drop(len(self._files))
        arriving_bytes = payload_bytes(arriving)
        # The backlog will end here. Whoever needs only later entries costs no space, and so exceeds no bound.
        end = arriving[-1].index if arriving else self._log.base_index
        kept = []  # This has the position of each follower and reader that is within its bounds.
        for node, peer in followers_of(self._node.core).items():
            needed = peer.needed_after(self._log.oldest_index)
            if needed is None:
                continue
            reason = "" if needed >= end else self._exceeded(peer.snapshot.catching_up, needed, arriving_bytes)
            if not reason:
                kept.append(needed)
            elif peer.snapshot.catching_up:
                if not peer.snapshot.lag_reason:
                    log.warning("replica %d cannot catch up: %s", node, reason)
                peer.snapshot.lag_reason = reason
        for after in self.leases.positions().values():
            # A reader may get the entries that this replica lacks from another one, and then need the rest.
            needed = max(after, self._log.oldest_index)
            if needed >= end or not self._exceeded(True, needed, arriving_bytes):
                kept.append(needed)
        if not kept:
            self._drop(len(self._files))
            return None
        oldest_needed = min(kept)
        self._drop(self._position(oldest_needed))
        return oldest_needed

    def _exceeded(self, is_catching_up: bool, needed: Index, arriving_bytes: int) -> str:
        """Describe the bound that the entries after `needed` exceed, or return "" if they may be retained."""
        lag_bytes = self._bytes_after(needed) + arriving_bytes
        if lag_bytes > self._max_disk_bytes():
            return (
                f"the leader's disk has no space for the {format_size(lag_bytes, 'MB')} that clients have "
                "written since the snapshot. Free some space there, or reduce the writes"
            )
        max_bytes = self._max_lag_bytes(is_catching_up)
        if lag_bytes > max_bytes:
            return (
                f"clients write faster than it receives, and it fell more than {format_size(max_bytes, 'MB')} "
                "behind. Give it a faster disk or network, or reduce the writes"
            )
        return ""

    def _max_disk_bytes(self) -> float:
        """The backlog may take half of the space that would be spare without it."""
        spare_bytes = self._node.disk_space.spare_bytes
        return inf if spare_bytes is None else (spare_bytes + self.size_bytes) // 2

    def _max_lag_bytes(self, is_catching_up: bool) -> float:
        if is_catching_up:
            return max(SNAPSHOT_LAG_FACTOR * self._state_bytes(), self._min_snapshot_lag_bytes)
        return LAG_FACTOR * self._state_bytes()

    def _drop(self, count: int) -> None:
        """Drop the first `count` files. They are removed in the background."""
        if count:
            self._obsolete += [file.name for file in self._files[:count]]
            del self._files[:count]
            if self._log.retained_index is not None:  # It is None if a snapshot has replaced the log.
                self._log.retained_index = self._files[0].base_index if self._files else None

    def _start(self) -> None:
        if not self._is_running and (self._files or self._obsolete) and not self._node.stopped:
            self._is_running = True
            self._node.spawn(self._run())

    async def _run(self) -> None:
        """Supply the followers with entries, and remove obsolete files, until no file is left."""
        while self._files or self._obsolete:
            self._trim()
            for node, peer in list(followers_of(self._node.core).items()):
                await self._supply(node, peer)
            if self._obsolete:
                names = self._obsolete[:REMOVE_BATCH_FILES]
                del self._obsolete[:REMOVE_BATCH_FILES]
                for name in names:
                    with suppress(FileNotFoundError):  # An operator may have deleted it.
                        await self._directory.remove([name])
            elif self._node.core.is_leader:
                await self._wait_for_ready()
            else:  # A follower whose every `Ready` is awaited could not apply its entries in batches.
                await asyncio.sleep(TRIM_SECONDS)
        for peer in followers_of(self._node.core).values():
            peer.retained = None
        self._is_running = False

    async def _supply(self, node: NodeId, peer: Progress) -> None:
        """Load the file with the follower's next entry, unless that entry is in memory already."""
        previous = peer.next_index - 1
        if not self._log.oldest_index <= previous < self._log.base_index:
            peer.retained = None
            return
        file = self._files[self._position(previous)]
        if peer.retained is not None and peer.retained.base_index == file.base_index:
            return
        entries = await self._load(file, f"replica {node} gets a snapshot instead")
        if entries:
            self._node.supply_retained(node, Log(file.base_index, file.base_term, entries))

    async def _load(self, file: _File, consequence: str) -> Sequence[Entry]:
        """A file's entries. If it is unreadable, there are none, and the backlog then begins after it."""
        try:
            data = await self._directory.load(file.name)
            return unpack_entries(unpack_file(MAGIC, FORMAT_VERSION, data))
        except (ValueError, Unreadable, FileNotFoundError) as error:
            if file in self._files:  # Otherwise it was dropped while it was being loaded.
                log.error("%s is corrupt (%s), so %s", file.name, error, consequence)
                self._drop(self._position(file.last_index))
            return ()
