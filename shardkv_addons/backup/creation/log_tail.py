"""Copies the *tail* of a group's log to a backup: the entries after the group's view.

The entries go to the store as they are read, so a long tail needs no more memory than a short one. While the
backup chooses where the tails end (`backup_point.py`), a *window* keeps what that choice needs to know of each
entry.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from shardkv import shardkv_pb2 as pb
from shardkv.raft import Entry, Index
from shardkv.shardctrler.shard_map import Group
from shardkv.wire.rpc.interface import Dialer
from shardkv_addons.backup.creation.ownership_replay import OwnershipReplay, step_without_data
from shardkv_addons.backup.history.archive import wall_ms_of
from shardkv_addons.backup.history.consistent_cut import EntryEvents, events_in
from shardkv_addons.backup.history.incidents import count_recoveries
from shardkv_addons.backup.manifest import BackupError
from shardkv_addons.backup.source import (
    CALL_TIMEOUT_SECONDS,
    RETRY_SECONDS,
    Compacted,
    GroupView,
    MaybeCompacted,
    Metadata,
    SourceLost,
    read_log,
)
from shardkv_addons.backup.stores.store import Store, log_entries

LOG_CHUNK_BYTES = 1 << 20  # A chunk of log entries ends once their data reaches this size.

# This stores a chunk, and returns its digest.
StoreChunk = Callable[[bytes], Awaitable[str]]


class TailBroken(BackupError, kind="TailBroken"):
    """The group's log no longer continues the view, so the group needs a new one."""


@dataclass
class Window:
    """A summary of the entries that were read since the window was opened. All lists are in log order."""

    wall_times_ms: list[tuple[Index, int]] = field(default_factory=list)
    events: list[EntryEvents] = field(default_factory=list)
    # The other group of each handover among the entries that are replayed so far.
    handover_peers: list[Group] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class _StoredChunk:
    last: Index
    digest: str


class LogTail:
    """The entries of one group after a view, as far as they have been read."""

    def __init__(
        self,
        dialer: Dialer,
        store: Store,
        store_chunk: StoreChunk,
        group: Group,
        view: GroupView,
        metadata: Metadata,
    ) -> None:
        self._dialer, self._store, self._store_chunk, self._view = dialer, store, store_chunk, view
        self.gid = group.gid
        self.addresses = group.addresses  # The owner updates these.
        self.last: Index = view.index  # The last entry that was read.
        self.size_bytes = 0  # The size of all entries that were read.
        self.failure: TailBroken | None = None
        # Without a window, this has all entries that were read. In one, it waits for `replay_until`.
        self.replay = OwnershipReplay(group.gid, metadata.pairs, metadata.applied)
        self._metadata_index = metadata.applied.index
        self._steps = deque[Entry]()  # These are read, but not replayed.
        self._window: Window | None = None
        self._stored: list[_StoredChunk] = []
        self._unstored: list[pb.LoggedEntry] = []  # These follow the stored chunks.
        self._unstored_bytes = 0
        self._reading = asyncio.Lock()

    async def catch_up(self) -> Index:
        """Read all entries that were committed before this call, and return the last. Raises like `read`."""
        # The first reply sets the end, because a busy log would never be read to its latest one.
        end = (await self.read()).applied_index
        while self.last < end:
            await self.read()
        return self.last

    async def read(self) -> pb.LogReply:
        """Read the next entries, if there are any. Raises SourceLost, TailBroken, BackupError."""
        async with self._reading:
            if self.failure is not None:
                raise self.failure
            try:
                reply = await self._request()
                self._check_same_log(reply)
            except (Compacted, TailBroken) as error:
                self.failure = TailBroken(str(error))
                raise self.failure from None
            self._add(reply.entries)
            if self._unstored_bytes >= LOG_CHUNK_BYTES:
                digest = await self._store_entries(self._unstored)
                self._stored.append(_StoredChunk(self.last, digest))
                self._unstored, self._unstored_bytes = [], 0
            return reply

    async def _request(self) -> pb.LogReply:
        """Request the next entries, with retries that outlast a short outage. Raises SourceLost, Compacted."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + CALL_TIMEOUT_SECONDS
        while True:
            try:
                return await read_log(self._dialer, self.addresses, self.last, 0.0, barrier=True)
            except SourceLost, MaybeCompacted:
                if loop.time() > deadline:
                    raise
            await asyncio.sleep(RETRY_SECONDS)

    def _check_same_log(self, reply: pb.LogReply) -> None:
        if reply.incarnation != self._view.incarnation:
            raise TailBroken("another group has this number now than when the view was opened")
        # The read has a barrier, so only a recovery can have shortened the log.
        is_shorter = reply.applied_index < self.last
        term = reply.entries[-1].term if reply.entries else self._view.term
        if is_shorter or count_recoveries(term) != count_recoveries(self._view.term):
            raise TailBroken("`shardkv recover` has replaced the group's log")

    def _add(self, entries: Sequence[pb.LoggedEntry]) -> None:
        if not entries:
            return
        self.last = entries[-1].index
        self._unstored += entries
        size = sum(len(entry.data) for entry in entries)
        self._unstored_bytes += size
        self.size_bytes += size
        after_metadata = (entry for entry in entries if entry.index > self._metadata_index)
        self._steps += filter(None, map(step_without_data, after_metadata))
        if self._window is None:
            self.replay_until(self.last)
        else:
            self._window.wall_times_ms += [(entry.index, wall_ms_of(entry)) for entry in entries]
            self._window.events += events_in(entries)

    def open_window(self) -> Window:
        self._window = Window()
        return self._window

    def close_window(self) -> None:
        self._window = None
        self.replay_until(self.last)

    def replay_until(self, last: Index) -> None:
        while self._steps and self._steps[0].index <= last:
            step = self._steps[0]
            if self._window is not None and (peer := self.replay.handover_peer(step)):
                self._window.handover_peers.append(peer)
            self.replay.apply(step)
            self._steps.popleft()  # A step that fails stays, so that no cut can pass it.

    async def chunks_until(self, last: Index) -> list[str]:
        """Store the tail up to an entry that was read, and return its chunks' digests. Raises BackupError."""
        digests = [chunk.digest for chunk in self._stored if chunk.last <= last]
        following: Sequence[pb.LoggedEntry] = self._unstored
        if len(digests) < len(self._stored):
            content = await self._store.get_chunk(self._stored[len(digests)].digest)
            following = log_entries(f"the log of group {self.gid}", content)
        remainder = [entry for entry in following if entry.index <= last]
        if remainder:
            digests.append(await self._store_entries(remainder))
        return digests

    async def _store_entries(self, entries: Sequence[pb.LoggedEntry]) -> str:
        return await self._store_chunk(pb.LogChunk(entries=entries).SerializeToString())
