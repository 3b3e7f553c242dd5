"""Unsafe recovery from the permanent loss of a quorum: makes one replica the only voter. It is a last resort.

This is etcd's --force-new-cluster, or CockroachDB's loss-of-quorum recovery. Writes that the lost majority
committed may be missing from this replica's log, and are then lost. Entries that are in its log but were never
committed become committed.

The other replicas could still form a majority: of the old group if their data comes back, or of a new group
with the same ID if their machines start on empty disks. So the log lists them as *abandoned*, with their
incarnations. This replica and all later members drop their messages and notify them, which excludes them until
they are added again (`incarnations.py`). Replicas that cannot reach this group get no notification, so keep
them from starting.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from random import Random

from shardkv.raft.errors import CorruptLog
from shardkv.raft.integrity.salvage import salvage_log
from shardkv.raft.interfaces import Directory
from shardkv.raft.protocol.membership import SKIPPED_TERMS, Membership, MembershipHistory
from shardkv.raft.protocol.messages import Entry, EntryKind, HardState, Index, NodeId, SnapshotMeta
from shardkv.raft.replica import align_log_with_state
from shardkv.raft.wal import RecoveredLog, open_wal, replace_log


async def force_single_voter(
    directory: Directory,
    rng: Random,
    id: NodeId,
    incarnation: int,
    address: str,
    applied: SnapshotMeta,
    known: Membership,
    command: Callable[[Sequence[Entry]], bytes] = lambda entries: b"",
    is_recovering: bool = False,
    unproven: Callable[[Sequence[Entry]], Iterable[tuple[int, ...]]] = lambda tail: (),
) -> tuple[Index, Membership]:
    """Append a membership to the log of a stopped replica that makes it the only voter.

    A corrupt log is first cut to what can be salvaged (`integrity/salvage.py`).

    - `incarnation` is that of its disk.
    - If `address` is empty, the replica keeps the address that the group had for it.
    - `applied` is the last entry that its state machine has applied, and `known` the membership stored there.
    - `command` is given the log's entries, and returns a timestamped command to append next, or nothing.
    - `is_recovering` sets that flag of the membership, for a group that will clear it again.
    - `unproven` is given the entries after `applied`, and returns what to add to that field of the membership.

    Returns the index of the new entry, and the previous membership. Raises StorageError, or ValueError if no
    address is known.
    """

    def continuation(log: RecoveredLog) -> tuple[list[Entry], Membership]:
        """Return the entries to append to `log`, and the membership before them."""
        before = MembershipHistory(applied.index, known, log.entries).current
        own_address = address or before.addresses.get(id, "")
        if not own_address:
            raise ValueError("the log does not have this replica's address")
        # The lost replicas may have had leaders that this one never saw. Skip their terms, because an entry's
        # index and term must identify the log that it belongs to (`shardkv_addons/backup/history/archive.py`).
        term = max(log.hard_state.term, log.end.term, applied.term) + SKIPPED_TERMS
        abandoned = {node: before.incarnations.get(node, 0) for node in before.members() if node != id}
        tail = [entry for entry in log.entries if entry.index > applied.index]
        single_voter = replace(
            Membership.of({id: own_address}),
            incarnations={id: incarnation},
            abandoned={**before.abandoned, **abandoned},
            is_recovering=is_recovering,
            unproven=before.unproven.union(unproven(tail)),
        )
        new = [Entry(log.last_index + 1, term, EntryKind.MEMBERSHIP, single_voter.encode())]
        if extra_command := command(log.entries):
            new.append(Entry(log.last_index + 2, term, EntryKind.COMMAND, extra_command))
        return new, before

    try:
        wal, recovered = await open_wal(directory, rng)
    except CorruptLog:
        # The new membership is part of the same write, so that no ordinary member starts on the salvaged log.
        salvaged = salvage_log(directory, applied).log
        new, before = continuation(salvaged)
        salvaged.hard_state = HardState(new[0].term, id)
        salvaged.entries += new
        await replace_log(directory, rng, salvaged)
        return new[0].index, before
    try:
        if align_log_with_state(recovered, applied):
            await wal.set_base(applied.index, applied.term)
        new, before = continuation(recovered)
        await wal.append(HardState(new[0].term, id), new)
        return new[0].index, before
    finally:
        wal.close()
