"""Reads a group's membership from a replica's directory without locking it, so the replica may be running."""

from __future__ import annotations

from pathlib import Path

from shardkv.process.identity import Identity
from shardkv.process.options import CONTROLLER_GROUP
from shardkv.process.wiring import ROCKS, store_of
from shardkv.raft.disk import RealDirectory
from shardkv.raft.protocol.membership import Membership, MembershipHistory
from shardkv.raft.protocol.messages import SnapshotMeta
from shardkv.raft.replica import align_log_with_state
from shardkv.raft.wal import read_log
from shardkv.state import layout
from shardkv.storage.tables import read_durable_value


class UnlockedDirectory(RealDirectory):
    """A directory that another process may have locked. Only `names` and `read` work."""

    def __init__(self, path: Path) -> None:
        self.path = path


def read_membership(directory: UnlockedDirectory, identity: Identity) -> Membership:
    """The newest membership in the log, or else in the state. Raises StorageError, OSError.

    A replica that writes meanwhile can cause such an error too.
    """
    # The log comes first. If the state did, the replica could compact the entries that follow it meanwhile.
    log = read_log(directory)
    applied, encoded = _read_state(directory, identity)
    align_log_with_state(log, applied)
    known = Membership.decode(encoded) if encoded else Membership.of(identity.first)
    return MembershipHistory(applied.index, known, log.entries).current


def _read_state(directory: UnlockedDirectory, identity: Identity) -> tuple[SnapshotMeta, bytes]:
    """The last entry that the stored state has applied, and its encoded membership, which may be empty."""
    is_in_memory = identity.engine == "memory"
    if identity.gid != CONTROLLER_GROUP and not is_in_memory:
        return read_durable_value(directory.path / ROCKS, layout.MEMBERSHIP)
    machine = store_of(directory, identity.gid, is_in_memory).open()  # This only reads the state file.
    try:
        return machine.applied, machine.membership
    finally:
        machine.close()
