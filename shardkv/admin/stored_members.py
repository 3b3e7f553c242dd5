"""Reads a group's membership from a replica's directory, even while that replica is running."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from shardkv.process.directory.identity import Identity
from shardkv.process.options import CONTROLLER_GROUP
from shardkv.process.serving.wiring import ROCKS, store_of
from shardkv.raft.disk import RealDirectory
from shardkv.raft.errors import StorageError
from shardkv.raft.protocol.membership import Membership, MembershipHistory
from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.raft.replica import align_log_with_state
from shardkv.raft.wal import read_log
from shardkv.state import layout
from shardkv.storage.tables import read_durable_value

# A replica replaces files when it starts, flushes or compacts, and a read at that moment fails as if they were
# corrupt. Real corruption fails every attempt.
READ_ATTEMPTS = 5


class UnlockedDirectory(RealDirectory):
    """A directory that another process may have locked. Only `names` and `read` work."""

    def __init__(self, path: Path) -> None:
        self.path = path


def read_membership(directory: RealDirectory, identity: Identity) -> Membership:
    """The newest membership in the log, or else in the state. Raises StorageError, OSError.

    The state in a locked directory gets all checks of a start. An `UnlockedDirectory` is only read.
    """
    if isinstance(directory, UnlockedDirectory):
        for _ in range(READ_ATTEMPTS - 1):
            with suppress(StorageError, OSError):
                return _read_membership_once(directory, identity)
    return _read_membership_once(directory, identity)


def _read_membership_once(directory: RealDirectory, identity: Identity) -> Membership:
    # The log comes first. If the state did, the replica could compact the entries that follow it meanwhile.
    log = read_log(directory)
    applied, encoded = _read_state(directory, identity)
    align_log_with_state(log, applied)
    known = Membership.decode(encoded) if encoded else Membership.of(identity.first)
    return MembershipHistory(applied.index, known, log.entries).current


def _read_state(directory: RealDirectory, identity: Identity) -> tuple[SnapshotMeta, bytes]:
    """The last entry that the stored state has applied, and its encoded membership, which may be empty."""
    is_in_memory = identity.engine == "memory"
    has_rocksdb = identity.gid != CONTROLLER_GROUP and not is_in_memory
    if has_rocksdb and isinstance(directory, UnlockedDirectory):
        return read_durable_value(directory.path / ROCKS, layout.MEMBERSHIP)
    machine = store_of(directory, identity.gid, is_in_memory).open()  # A state file is only read.
    try:
        return machine.applied, machine.membership
    finally:
        machine.close()
