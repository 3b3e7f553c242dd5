"""Write barriers: replicated state that freezes key ranges for a moment, so that several groups can open one
consistent read snapshot. Deterministic.

While a barrier stands, no write, prepare or expiry changes a key in its ranges, no shard there closes for a
migration, and no restore begins there. Only transactions that had prepared before may still commit. So once
those have *drained*, the served part of the ranges stays as it is until the barrier is released.

A barrier is identified by the log index of its entry, and a release names that index. So a release confirms a
barrier only if it has stood without interruption. The state machine has no timeouts: the leader logs a release
for a barrier whose clerk is late (`server/snapshots/service.py`). The clerk's side of the protocol is in
`client/snapshots/coordinator.py`.

Open snapshots are not replicated state. Each replica opens a view of its engine at the same entry, and the
replies here do not depend on whether it could.
"""

from collections.abc import Iterator
from typing import NamedTuple

from shardkv.raft import Index
from shardkv.state import layout
from shardkv.state.ownership import Ownership, ShardDescriptor
from shardkv.state.txn.single_group import unpack_at_level
from shardkv.storage.engine import Engine, WriteBatch
from shardkv.wire.kv.frames import ABANDON, DELETE_RANGE, RENEW, TRANSACTIONS, MalformedFrame, unpack_range
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.kv.snapshots import ID_BYTES
from shardkv.wire.kv.transactions import Body


class Barrier(NamedTuple):
    snapshot_id: bytes
    ranges: KeyRanges


class Barriers:
    """The barriers that stand in one group."""

    def __init__(self, engine: Engine, batch: WriteBatch) -> None:
        self._batch = batch
        self.standing: dict[Index, Barrier] = {
            layout.barrier_index(item): Barrier(value[:ID_BYTES], KeyRanges.unpack(value[ID_BYTES:]))
            for item, value in engine.scan(*layout.ALL_BARRIERS)
        }

    def add(self, index: Index, barrier: Barrier) -> None:
        self.standing[index] = barrier
        self._batch.put(layout.barrier_key(index), barrier.snapshot_id + barrier.ranges.pack())

    def release(self, index: Index) -> bool:
        """Release a barrier, and return whether it was still standing."""
        if self.standing.pop(index, None) is None:
            return False
        self._batch.delete(layout.barrier_key(index))
        return True

    def blocks_key(self, key: bytes) -> bool:
        return any(barrier.ranges.span_of(key) for barrier in self.standing.values())

    def blocks_range(self, start: bytes, end: bytes) -> bool:
        return any(barrier.ranges.overlaps(start, end) for barrier in self.standing.values())

    def blocks_transaction(self, body: Body) -> bool:
        """Whether a barrier covers any key of a transaction. Keys that it only reads count too, so that it
        cannot overtake its clerk's blocked write to one.
        """
        return any(map(self.blocks_key, body.keys)) or any(
            self.blocks_range(start, end) for start, end, _ in body.ranges
        )

    def blocks_write(self, kind: int, key: bytes, value: bytes, level: int) -> bool:
        """Whether a write, other than a request of two-phase commit, must be retried after the barriers."""
        if kind in (ABANDON, RENEW):
            return False  # These change no value, and a delayed renewal could cost its holder the lock.
        try:
            if kind in TRANSACTIONS:
                # A body that is too new for the level must be malformed here too, as in an older release.
                return self.blocks_transaction(unpack_at_level(value, True, level))
            if kind == DELETE_RANGE:
                return self.blocks_range(key, unpack_range(value)[0])
        except MalformedFrame:
            return False  # The write is rejected when it is applied.
        return self.blocks_key(key)


def served_shards(ownership: Ownership, ranges: KeyRanges) -> Iterator[ShardDescriptor]:
    """The shards that the group serves, and that have keys in `ranges`."""
    for descriptor in ownership.descriptors.values():
        if descriptor.serves and ranges.overlaps(descriptor.start, descriptor.end):
            yield descriptor
