"""Repair of a corrupt state machine: the replica restarts with an empty one, and gets the leader's snapshot.

A replica that finds corruption in its state machine stops at once, because other data that it has read may be
wrong too. Then it goes through these steps:

    1  Record the corruption (`corruption.py`). From now on, no start uses the corrupt state.
    2  Quarantine the state: rename its files, and record that too.
    3  Open the replica with an empty state machine, and with its old log and hard state.
    4  Report the lost state in append replies, so that the leader sends a snapshot.
    5  Install the snapshot, record the repair, and delete the quarantined files.

After a crash, the next start resumes at the step that was reached. Step 3 is safe, because everything that Raft
must persist (term, vote, acknowledged entries) is only in the log's files, which have their own checksums. If
the log still begins at its first entry, it has everything that the state had. The replica then replays it, and
needs no snapshot.

A corrupt log cannot be repaired this way, because votes and acknowledged entries are lost with it. `open_wal`
raises an error for it, and the replica must be replaced by a membership change. In a cluster of nodes, the
planner does that (`shardkv_ops/planning/verdicts.py`).
"""

import logging
from collections.abc import Callable
from random import Random
from typing import Protocol

from shardkv.raft.errors import CorruptState, StorageError
from shardkv.raft.integrity.corruption import CorruptionHistory
from shardkv.raft.interfaces import Directory, Transport
from shardkv.raft.machine import StateMachine
from shardkv.raft.membership.incarnations import IncarnationTracker
from shardkv.raft.protocol.membership import Membership
from shardkv.raft.protocol.messages import NodeId
from shardkv.raft.replica import Replica, ReplicaOptions, open_replica

log = logging.getLogger(__name__)


class StateStore(Protocol):
    """The files of a replica's state machine."""

    def open(self) -> StateMachine:
        """Open the state machine. Raises CorruptState, or StorageError if a repair is impossible."""

    async def quarantine(self) -> None:
        """Durably rename the state's files out of the way.

        If files of an earlier, unfinished repair are still quarantined, keep those and delete the current ones:
        the older files may be all that is left of the state.
        """

    async def delete_quarantined(self) -> None:
        """Delete the quarantined files."""


async def record_corruption(directory: Directory, error: CorruptState, now_ms: int) -> float:
    """Record the corruption that stopped a running replica, for the next start.

    Returns how many seconds to wait before that start. Raises OSError.
    """
    history, _ = _load_history(directory)
    await history.record_found(error, now_ms)
    return history.backoff_seconds(now_ms)


async def open_or_repair(
    id: NodeId,
    bootstrap: Membership,
    directory: Directory,
    transport: Transport,
    store: StateStore,
    rng: Random,
    clock_ms: Callable[[], int],
    options: ReplicaOptions,
    disks: IncarnationTracker | None = None,
) -> Replica:
    """Like `open_replica`, but repair a corrupt state. Raises StorageError, also if the new one is corrupt."""
    history, corruption = _load_history(directory)

    async def repaired(source: NodeId) -> None:
        await history.record_repaired(clock_ms(), source)
        await store.delete_quarantined()
        log.warning("replica %d: repaired its state from %s", id, f"replica {source}" if source else "its log")

    async def open_once() -> Replica:
        """Open the replica, and complete a pending repair, unless that must wait for a snapshot."""
        lost = history.unrepaired is not None
        machine = store.open()
        try:
            replica = await open_replica(
                id=id,
                bootstrap=bootstrap,
                directory=directory,
                transport=transport,
                machine=machine,
                rng=rng,
                clock_ms=clock_ms,
                options=options,
                disks=disks,
                corruption_history=history,
                on_repaired=repaired if lost else None,
            )
        except BaseException:
            machine.close()
            raise
        try:
            if not lost:
                await store.delete_quarantined()  # A crash may have come between the two steps of `repaired`.
            elif not replica.state_lost:
                await repaired(0)  # A snapshot was installed before the last crash, or the log has everything.
        except BaseException:
            await replica.stop()
            raise
        return replica

    for _ in range(2):
        if corruption is not None:
            log.critical("replica %d: %s; repairing it from the other replicas", id, corruption)
            await history.record_found(corruption, clock_ms())
        if history.unrepaired is not None and not history.unrepaired.set_aside:
            await store.quarantine()
            await history.record_quarantined()
        try:
            return await open_once()
        except CorruptState as error:
            corruption = error
    raise StorageError(f"{corruption}, in files that were just written: the disk itself is faulty, replace it")


def _load_history(directory: Directory) -> tuple[CorruptionHistory, CorruptState | None]:
    """Load the corruption history. If that file is corrupt itself, the state counts as corrupt too."""
    try:
        return CorruptionHistory.load(directory), None
    except CorruptState as error:
        return CorruptionHistory(directory), error
