"""Computes a group's shard descriptors at the entries of its log, without the group's data. Pure.

A backup needs them to prove that every key has a holder. The group's own state machine computes them, from its
metadata and the later steps in the log. Clients' writes and the contents of migrations are left out, because
they never decide which shards a group holds.

Two kinds of step do depend on the data. The copy of sessions after a split or merge ends at once here, so later
map changes may begin early, which changes no key's holder. The steps of a restore are not replayed at all.
"""

from collections.abc import Mapping

from shardkv import shardkv_pb2 as pb
from shardkv.raft import STAMP, Entry, EntryKind, SnapshotMeta
from shardkv.shardctrler.shard_map import Gid, Group
from shardkv.state import commands, layout
from shardkv.state.machine import ShardMachine
from shardkv.storage.memory import MemoryEngine
from shardkv_addons.backup.history.consistent_cut import Phase, handover_in
from shardkv_addons.backup.known_levels import check_command_level, check_state_level
from shardkv_addons.backup.manifest import BackupError

# These commands change no descriptor in a way that matters here.
IGNORED_KINDS = frozenset(
    (commands.FRAME, commands.TICK, commands.RESTORE_CHUNK, commands.COPY_SESSIONS, commands.TRIM_CHANGES)
)


def step_without_data(logged: pb.LoggedEntry) -> Entry | None:
    """The entry without any pairs or table. None if it cannot change which shards the group holds."""
    if logged.kind != EntryKind.COMMAND:
        return None
    data = logged.data
    _, command = commands.split_table(data, STAMP.size)
    if command[0] in IGNORED_KINDS:
        return None
    if command[0] == commands.INSTALL:
        chunk = pb.Install.FromString(command[1:])
        bare = pb.Install(
            shard=chunk.shard, epoch=chunk.epoch, attempt=chunk.attempt, next=chunk.next, final=chunk.final
        )
        getattr(bare, "from").CopyFrom(getattr(chunk, "from"))
        command = commands.install(bare)
    return Entry(logged.index, logged.term, EntryKind.COMMAND, data[: STAMP.size] + command)


class _VolatileEngine(MemoryEngine):
    """An engine without a directory."""

    def __init__(self) -> None:
        super().__init__(None)

    def recover(self) -> None:
        pass


class OwnershipReplay:
    """The state machine of a group, with only its metadata."""

    def __init__(self, gid: Gid, metadata: Mapping[bytes, bytes], applied: SnapshotMeta) -> None:
        """Raises BackupError if the group's feature level is too high for this release."""
        engine = _VolatileEngine()
        # The change log's rows are not among the metadata, so its state is left out too.
        engine.write([], {**metadata, layout.CHANGE_LOG: None, layout.CHANGE_LOG_TAIL: None}, applied)
        try:
            check_state_level(engine)
        except BackupError as error:
            raise BackupError(f"group {gid} cannot be backed up: {error}") from None
        self._machine = ShardMachine(gid, engine)
        self.ownership = self._machine.ownership
        # Once this is set, the descriptors are no longer known.
        self.has_seen_restore = any(each.restore_lock for each in self.ownership.descriptors.values())
        self._finish_session_copies()

    @property
    def level(self) -> int:
        return self._machine.level

    def handover_peer(self, step: Entry) -> Group | None:
        """The other group, if this next step freezes a shard or completes its copy."""
        handover = handover_in(step.data)
        if handover is None or handover.phase is Phase.RELEASE:
            return None
        descriptor = self.ownership.descriptors.get(handover.shard)
        return None if descriptor is None else descriptor.peer

    def apply(self, step: Entry) -> None:
        """Apply the next result of `step_without_data`. Raises BackupError, like the constructor."""
        if step.data[STAMP.size] == commands.RESTORE:
            self.has_seen_restore = True
        if self.has_seen_restore:
            return
        try:
            check_command_level(step.data)
        except BackupError as error:
            raise BackupError(f"group {self.ownership.gid} cannot be backed up: {error}") from None
        self._machine.apply([step])
        self._finish_session_copies()

    def _finish_session_copies(self) -> None:
        descriptors = self.ownership.descriptors.values()
        # The end of one copy may begin the next split or merge.
        while copying := [descriptor.shard for descriptor in descriptors if descriptor.session_source]:
            self.ownership.finish_session_copy(copying[0])
