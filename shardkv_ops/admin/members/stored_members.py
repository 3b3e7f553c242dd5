"""Reads a group's membership, and the condition of the log, from a replica's directory, even while it runs."""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from shardkv.raft import CorruptLog, Membership, RealDirectory, SnapshotMeta, StorageError
from shardkv.raft.integrity.salvage import salvage_log
from shardkv.raft.protocol.membership import MembershipHistory
from shardkv.raft.replica import align_log_with_state
from shardkv.raft.wal import read_log, unverifiable_segments
from shardkv.state import layout
from shardkv.storage.tables import read_durable_value
from shardkv_ops.process.directory.identity import Identity
from shardkv_ops.process.options import CONTROLLER_GROUP
from shardkv_ops.process.serving.wiring import ROCKS, store_of

# A replica replaces files when it starts, flushes or compacts, and a read at that moment fails as if they were
# corrupt. Real corruption fails every attempt.
READ_ATTEMPTS = 5


class UnlockedDirectory(RealDirectory):
    """A directory that another process may have locked. Only `names` and `read` work."""

    def __init__(self, path: Path) -> None:
        self.path = path


class StoredLog(NamedTuple):
    """What `recover` must know about a replica's log."""

    membership: Membership  # The newest membership in the log, or else in the state.
    corruption: str = ""  # If the log is corrupt, this says where. The membership is then the salvaged log's.
    dropped_entries: int = 0  # See `Salvage`.
    unverifiable: tuple[str, ...] = ()  # These segments are dropped, although they may have intact entries.


def read_stored_log(directory: RealDirectory, identity: Identity) -> StoredLog:
    """Read a replica's log and state. Raises StorageError, OSError.

    The state in a locked directory gets all checks of a start. An `UnlockedDirectory` is only read.
    """
    if isinstance(directory, UnlockedDirectory):
        for _ in range(READ_ATTEMPTS - 1):
            with suppress(StorageError, OSError):
                return _read_intact_log(directory, identity)
    try:
        return _read_intact_log(directory, identity)
    except CorruptLog as error:
        applied, known = _read_state(directory, identity)
        log, dropped_entries = salvage_log(directory, applied)
        membership = MembershipHistory(applied.index, known, log.entries).current
        return StoredLog(membership, error.finding, dropped_entries, tuple(unverifiable_segments(directory)))


def _read_intact_log(directory: RealDirectory, identity: Identity) -> StoredLog:
    # The log comes first. If the state did, the replica could compact the entries that follow it meanwhile.
    log = read_log(directory)
    applied, known = _read_state(directory, identity)
    align_log_with_state(log, applied)
    return StoredLog(MembershipHistory(applied.index, known, log.entries).current)


def _read_state(directory: RealDirectory, identity: Identity) -> tuple[SnapshotMeta, Membership]:
    """The last entry that the stored state has applied, and the membership at that entry."""
    applied, encoded = _read_encoded_state(directory, identity)
    return applied, Membership.decode(encoded) if encoded else Membership.of(identity.first)


def _read_encoded_state(directory: RealDirectory, identity: Identity) -> tuple[SnapshotMeta, bytes]:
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
