"""Installs the tables (SST files) that a migration or a restore brings to a shard.

An ingest is durable at once, unlike the batch with the applied index. So after a crash, the data may be ahead
of the rest of the state. Two rules undo that:

1. No table is ingested before the entry that began the copy is durable. So the recovered state has a descriptor
   for that copy, and the shard serves no clients.
2. Tables arrive in key order, and the descriptor has their cursor. So recovery deletes the keys after the
   cursor, and the log brings them again.
"""

from collections.abc import Iterable

from shardkv.raft import Index
from shardkv.state import layout
from shardkv.state.ownership import DATA, JOURNAL, ShardDescriptor, State
from shardkv.storage.engine import Engine, Range, Table


def unfilled_range(descriptor: ShardDescriptor) -> Range | None:
    """The engine range that a shard's tables may still fill, or None if it is not receiving data."""
    start, end = layout.data_range(descriptor.start, descriptor.end)
    if (lock := descriptor.restore_lock) is not None:
        return (lock.cursor, end) if lock.cursor and not lock.sealed else None
    if descriptor.state is not State.PULLING or descriptor.cursor.phase == JOURNAL:
        return None
    return max(start, descriptor.cursor.key) if descriptor.cursor.phase == DATA else start, end


class IncomingTables:
    """Ingests tables by the rules above."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        # The index at which each shard's copy began. A recovered state is durable, so its copies need no entry.
        self._began_at: dict[int, Index] = {}

    def recover(self, descriptors: Iterable[ShardDescriptor]) -> None:
        """Delete the data that is ahead of a state that was just loaded."""
        engine = self._engine
        for unfilled in filter(None, map(unfilled_range, descriptors)):
            for last, _ in engine.scan_back(*unfilled):
                # A tombstone over the whole range would keep later tables out of the last level.
                engine.write([(unfilled[0], last + b"\0")], {}, engine.applied)
                break

    def begin(self, shard: int, index: Index) -> None:
        """Record that the state at `index` is ready for a shard's tables."""
        self._began_at[shard] = index

    def prepare(self, descriptor: ShardDescriptor) -> None:
        """Begin a migration's tables, and let the engine prepare for them in the background."""
        if (unfilled := unfilled_range(descriptor)) is not None:
            self.begin(descriptor.shard, self._engine.applied.index)
            self._engine.prepare_ingest(*unfilled)

    def ingest(self, descriptor: ShardDescriptor, table: Table) -> None:
        """Ingest a table. The caller must then advance the descriptor's cursor beyond its last key."""
        unfilled = unfilled_range(descriptor)
        assert unfilled is not None and unfilled[0] <= table.first <= table.last < unfilled[1], (
            "the table's keys must have been checked before it was proposed"
        )
        self._engine.ingest(table, unfilled[1], self._began_at.get(descriptor.shard, 0))
