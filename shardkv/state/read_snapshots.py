"""The log entries of read snapshots. Deterministic.

An entry raises a write barrier (`barriers.py`), opens a snapshot, or closes it.
"""

from collections.abc import Iterator

from shardkv.raft import Index
from shardkv.state.barriers import Barrier, Barriers, served_shards
from shardkv.state.ownership import Ownership
from shardkv.state.txn.group_participants import GroupParticipants
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.snapshots import Action, Outcome, SnapshotReply, SnapshotRequest


class SnapshotSteps:
    """Applies the requests for read snapshots that the leader has logged."""

    def __init__(self, ownership: Ownership, barriers: Barriers, participants: GroupParticipants) -> None:
        self._ownership, self._barriers, self._participants = ownership, barriers, participants

    def apply(self, request: SnapshotRequest, index: Index) -> SnapshotReply:
        """Apply a BARRIER, OPEN or CLOSE. If an OPEN succeeds, the caller opens a view of the engine."""
        if request.action is Action.BARRIER:
            self._barriers.add(index, Barrier(request.id, request.ranges))
            return SnapshotReply(index=index)
        if request.barrier and not self._barriers.release(request.barrier):
            return SnapshotReply(Outcome.RELEASED)
        return self.report(request.ranges, index) if request.action is Action.OPEN else SnapshotReply()

    def report(self, ranges: KeyRanges, index: Index) -> SnapshotReply:
        """The served part of `ranges`, or the reason why its current state is unfit for a snapshot.

        A transaction is acknowledged as soon as all participants have prepared. So the engine may lack an
        acknowledged write for as long as a prepared transaction writes in the ranges.
        """
        if next(self.shards_with_prepared_writes(ranges), None) is not None:
            return SnapshotReply(Outcome.PREPARED)
        return self.served(ranges, index)

    def served(self, ranges: KeyRanges, index: Index = 0) -> SnapshotReply:
        """The served part of `ranges`, unless a restore is writing there."""
        shards = list(served_shards(self._ownership, ranges))
        if any(shard.restore_lock is not None for shard in shards):
            return SnapshotReply(Outcome.RESTORING)
        spans = (span for shard in shards for span in ranges.clip(shard.start, shard.end))
        return SnapshotReply(Outcome.OK, KeyRanges.of(spans), index)

    def shards_with_prepared_writes(self, ranges: KeyRanges) -> Iterator[int]:
        """The served shards in which a prepared transaction writes a key in `ranges`."""
        for shard, participants in self._participants.by_shard.items():
            descriptor, lock_table = self._ownership.descriptors[shard], participants.lock_table
            spans = ranges.clip(descriptor.start, descriptor.end)
            if descriptor.serves and lock_table and not all(lock_table.allows_range_read(*s) for s in spans):
                yield shard
