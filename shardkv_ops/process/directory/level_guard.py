"""Downgrade protection: records a replica's feature level in identity.json, so that older releases reject the
directory before they serve.

An older release cannot be relied on to notice a feature level itself: 0.2 has no concept of a group's level,
and a level that is only in the log is found after the replica has started to serve. But every release reads
identity.json first.

The *inherited* level is the one that the directory had when this process opened it, in its state or in the log
that it had yet to replay. A change must preserve these invariants, which `tests/compat/test_levels_on_disk.py`
checks against the real state machines:

1. A level above the inherited one is recorded *before* the log entry or the snapshot that brings it is stored,
   so no crash can leave it unrecorded. `_levels_in` must therefore know every command that raises a level.
2. No other level is recorded. So a replica can be rolled back to its previous release until its level is raised
   again, although a new leader may repeat an earlier upgrade or the controllers' `initialize`.
3. The recorded level never falls, even if a new leader truncates the entry that has brought it.
4. A level that this release does not support is recorded as the highest that it does. The entry may never be
   committed, and must not lock this release out of its own directory.
"""

import threading
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path

from shardkv.raft import STAMP, Entry, EntryKind, Index, InMemoryMachine, Replica, check_level
from shardkv.shardctrler import features as controller_features
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.state import commands, layout
from shardkv.state.machine import ShardMachine
from shardkv.storage.engine import View
from shardkv.wire.kv import features
from shardkv.wire.util.files import replace_file
from shardkv_ops.process.directory.identity import Identity
from shardkv_ops.process.file_names import IDENTITY
from shardkv_ops.process.options import CONTROLLER_GROUP

# The first byte of a command that raises the feature level.
UPGRADE_PREFIX = bytes([commands.RAISE_LEVEL])


def check_recorded_level(identity: Identity) -> None:
    """Raise StorageError if the directory's feature level is higher than this release supports."""
    if identity.gid == CONTROLLER_GROUP:
        check_level(identity.level, controller_features.LEVEL, "the controllers'")
    else:
        check_level(identity.level, features.LEVEL, "the group's")


class LevelGuard:
    """Inspects the entries and snapshots that a replica is about to store, and records a higher feature level
    first. Its writes block, which happens once per level.
    """

    def __init__(self, data: Path, identity: Identity, replica: Replica) -> None:
        machine = replica.machine
        assert isinstance(machine, ShardMachine | ControllerMachine)
        self._path, self._identity, self._machine = data / IDENTITY, identity, machine
        self._lock = threading.Lock()  # RocksDB snapshots are validated on another thread.
        self._initialized_at: Index = 0  # The index of the first `initialize` in the controllers' log, if any.
        if isinstance(machine, ShardMachine):
            self._max_level = features.LEVEL
            self._validate_snapshot, machine.engine.validate_snapshot = (
                machine.engine.validate_snapshot,
                self._before_group_snapshot,
            )
        else:
            self._max_level = controller_features.LEVEL
            machine.on_checked = self._before_controller_snapshot
        # A new leader proposes entries before it has replayed its log, and so may repeat an earlier upgrade.
        stored = replica.stored_entries() if machine.level < self._max_level else ()
        self._stored_level = max(self._levels_in(stored), default=0)

    def before_append(self, entries: Iterable[Entry]) -> None:
        """The replica must get this hook."""
        if self._machine.level < self._max_level:  # Otherwise nothing can be recorded, so no entry is parsed.
            for level in self._levels_in(entries):
                self._record(level)

    def _levels_in(self, entries: Iterable[Entry]) -> Iterator[int]:
        """The levels that these entries will set when they are applied. They are the new end of the log.

        This also tracks `_initialized_at`, so it must see all entries, in the order in which they are stored.
        """
        if isinstance(self._machine, ShardMachine):
            for entry in entries:
                if entry.kind is EntryKind.COMMAND and entry.data.startswith(UPGRADE_PREFIX, STAMP.size):
                    yield entry.data[STAMP.size + len(UPGRADE_PREFIX)]
            return
        for entry in entries:
            if entry.index <= self._initialized_at:  # A new leader has truncated the log.
                self._initialized_at = 0
            if entry.kind is EntryKind.COMMAND:
                request = pb.AdminRequest.FromString(entry.data[STAMP.size :])
                yield request.level
                # The state machine ignores every `initialize` but the first.
                if request.HasField("initialize") and not (self._initialized_at or self._machine.config.num):
                    self._initialized_at = entry.index
                    yield request.initialize.level

    def _before_group_snapshot(self, received: View) -> None:
        self._validate_snapshot(received)
        key, value = next(received.scan(layout.LEVEL), (b"", b""))
        if key == layout.LEVEL:
            self._record(value[0])

    def _before_controller_snapshot(self, received: InMemoryMachine) -> None:
        assert isinstance(received, ControllerMachine)
        self._record(received.level)

    def _record(self, level: int) -> None:
        """Record a level if it is higher than the current one. Raises OSError, which stops the replica like any
        other failed write.
        """
        level = min(level, self._max_level)  # The state machine rejects a higher level if it is committed.
        with self._lock:
            if level > max(self._identity.level, self._machine.level, self._stored_level):
                raised = replace(self._identity, level=level)
                replace_file(self._path, raised.encode())
                self._identity = raised
