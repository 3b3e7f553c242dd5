"""One group as a restore rebuilds it: a snapshot from the backup, and a log replayed by the state machine.

Its data is on disk (`storage/scratch_database.py`). Between two calls, only its shard descriptors and its
unresolved transactions stay in memory.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Set
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import cast

from shardkv import shardkv_pb2 as pb
from shardkv.raft import Entry, EntryKind, Index, SnapshotMeta
from shardkv.shardctrler.shard_map import Group
from shardkv.state import commands, layout
from shardkv.state.digests import ABOVE_ALL
from shardkv.state.machine import ShardMachine
from shardkv.state.ownership import ShardDescriptor
from shardkv.state.txn.participant import ParticipantState
from shardkv.state.values import HEADER, MARKER, escaped
from shardkv.storage.database import RocksOptions
from shardkv.storage.engine import Engine
from shardkv.storage.rocks import RocksEngine
from shardkv.storage.scratch_database import Partition
from shardkv.wire.kv.transactions import ParticipantList
from shardkv.wire.sessions import SessionEntry
from shardkv_addons.backup import release_0_1
from shardkv_addons.backup.history.archive import ArchivedGroup
from shardkv_addons.backup.history.consistent_cut import Handover, ParticipantId, handover_in, is_command
from shardkv_addons.backup.history.last_holders import HeldRange
from shardkv_addons.backup.history.log_reader import History
from shardkv_addons.backup.known_levels import check_command_level, check_state_level
from shardkv_addons.backup.manifest import Damaged, GroupBackup
from shardkv_addons.backup.restoring.cluster_writer import chunks_of
from shardkv_addons.backup.retention import catalog
from shardkv_addons.backup.stores.store import Store


class RebuiltGroup:
    """A rebuilt group: its state machine, with its data in `partition`."""

    def __init__(self, name: ArchivedGroup, partition: Partition) -> None:
        self.name, self.gid = name, name.gid
        self._partition = partition
        self._engine = cast(Engine, partition)  # This machine never takes snapshots, and serves no clients.
        self.machine = ShardMachine(self.gid, self._engine)
        self.failure = ""  # This explains why the state may not be that of the target time.
        self.later_handovers: set[Handover] = set()  # The group has logged these just after that time.
        self.history: History | None = None  # The archived log, if it was read and is not corrupt.
        # The entries that have deleted a migrated shard, each with the migration's target.
        self.releases: dict[Index, tuple[Handover, Group]] = {}
        self.skipped: Collection[Index] = ()  # `replay` gives these entries no effect.

    async def load(
        self, store: Store, backup: str, group_backup: GroupBackup, on_progress: Callable[[int], None]
    ) -> None:
        """Load the group's complete state from the chunks of the backup's view. Raises BackupError."""
        async for pairs, size in catalog.read_state(store, backup, self.gid, group_backup):
            self._partition.load(pairs)
            on_progress(size)
        self._partition.finish_loading(SnapshotMeta(group_backup.index, group_backup.term))
        if group_backup.incarnation == release_0_1.INCARNATION:
            release_0_1.convert_state(self._engine)
        check_state_level(self._engine)
        self.machine = ShardMachine(self.gid, self._engine)
        if f"{self.machine.incarnation:016x}" != self.name.incarnation:
            raise Damaged(
                f"{store.url}: the chunks of group {self.gid} belong to another group with that number"
            )

    def load_database(self, directory: Path) -> None:
        """Load the group's complete state from a copy of a replica's database."""
        with closing(RocksEngine(directory, RocksOptions(scratch=True))) as source:
            for pairs, _ in chunks_of(source.scan(b"", ABOVE_ALL)):
                self._partition.load(pairs)
            self._partition.finish_loading(source.applied)
        self.machine = ShardMachine(self.gid, self._engine)

    def replay(self, entries: Iterable[pb.LoggedEntry], until: Index) -> None:
        """Apply the next entries, up to an index. Raises BackupError for a gap or a newer level."""
        batch: list[Entry] = []
        last = self.machine.applied.index
        for item in entries:
            if not last < item.index <= until:
                continue
            if item.index != last + 1:
                raise Damaged(f"the log of group {self.gid} has no entry {last + 1}")
            if item.kind == EntryKind.COMMAND:
                check_command_level(item.data)
            if is_command(item, commands.RELEASE):
                self._apply(batch)  # The descriptor names the target only until the release.
                batch = []
                self._record_release(item)
            kind = EntryKind.NOOP if item.index in self.skipped else EntryKind(item.kind)
            batch.append(Entry(item.index, item.term, kind, item.data))
            last = item.index
        self._apply(batch)
        self.machine.drop_caches()

    def _apply(self, batch: list[Entry]) -> None:
        if self.name.incarnation == release_0_1.INCARNATION:
            release_0_1.apply(self.machine, batch)
        elif batch:
            self.machine.apply(batch)

    def _record_release(self, entry: pb.LoggedEntry) -> None:
        release = handover_in(entry.data)
        assert release is not None
        descriptor = self.machine.ownership.descriptors.get(release.shard)
        if descriptor and descriptor.peer and descriptor.epoch == release.epoch:
            self.releases[entry.index] = release, descriptor.peer

    def participants(self) -> dict[ParticipantId, ParticipantList]:
        """The participant list of each of the group's participants in cross-group transactions."""
        held = chain.from_iterable(self.machine.participants.by_shard.values())
        return {(participant.session, participant.number): participant.participant_list for participant in held}

    def committed_transactions(self) -> set[tuple[bytes, ParticipantList]]:
        """The session and the participant list of each participant that is committed, and not yet forgotten."""
        held = chain.from_iterable(self.machine.participants.by_shard.values())
        committed = (participant for participant in held if participant.state is ParticipantState.COMMITTED)
        return {(participant.session, participant.participant_list) for participant in committed}

    def acknowledgements(self, descriptor: ShardDescriptor, sessions: Set[bytes]) -> Iterator[ParticipantId]:
        """Each of these sessions that a shard knows, with the number below which everything is acknowledged."""
        # After a split or a merge, another shard may still have some of the session entries.
        for shard in filter(None, (descriptor.shard, descriptor.session_source)):
            for session in sessions:
                stored = self._engine.get(layout.session_key(shard, session))
                if stored is not None:
                    yield session, SessionEntry.decode(stored).acked_below

    def pairs(self, held_range: HeldRange) -> Iterator[tuple[bytes, bytes]]:
        """The pairs in a range, by engine keys."""
        return self._engine.scan(*layout.data_range(held_range.start, held_range.end))

    def restorable_pairs(self, held_range: HeldRange) -> Iterator[tuple[bytes, bytes]]:
        """Like `pairs`, as a group with versions must store them."""
        pairs = self.pairs(held_range)
        return pairs if self.machine.has_versions else ((item, escaped(value)) for item, value in pairs)

    def ttls(self, held_range: HeldRange) -> Iterator[tuple[bytes, int, int]]:
        """The expiring keys in a range, each with its remaining TTL in ms and its fencing token."""
        return self.machine.expiry.within(held_range.start, held_range.end)

    def write(self, changes: dict[bytes, bytes | None]) -> None:
        """Apply writes that are not in the log, by engine keys."""
        # The version in a header does not matter, because the restore gives each shard a higher base version.
        header = HEADER.pack(MARKER, 0) if self.machine.has_versions else b""
        stored = {
            item: header + value if value is not None and item.startswith(b"d") else value
            for item, value in changes.items()
        }
        self._engine.write([], stored, self.machine.applied)
