"""The balancer's cooldowns, which prevent oscillation. Pure.

The operations of the last hour restrict the next ones, so that no shard moves back and forth:

    moved     A shard that has moved stays for 10 minutes. So does a large part that was split off and moved.
    return    Keys do not return for half an hour to a group that they left, even as part of another shard.
    drained   A group that gave up a shard because it was very slow gets none for half an hour: it looks idle
              now, and nothing proves that it is fast again. The shard is not moved for this reason again,
              because its own clients may be the cause of the latency.

The operations are part of the replicated state (`state.py`), so a new leader enforces the same cooldowns.
They are all lifted when an operator redistributes the shards, because shards that were taken from a group may
have to return to it.
"""

from collections.abc import Generator, Sequence
from dataclasses import replace

from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.state import BalancerState, OperationRecord
from shardkv.shardctrler.shard_map import Gid, ShardId

RECORDS_PER_STEP = 5000  # A record takes a few microseconds.


class Cooldowns:
    """The cooldowns that are in force at `now_ms`, computed from the recorded operations."""

    def __init__(self, auto: BalancerState, now_ms: int) -> None:
        self.moved: set[ShardId] = set()  # Shards that have moved within the last 10 minutes.
        # Shards that have left a slow group within the last half hour.
        self.drained_shards: set[ShardId] = set()
        # Those slow groups, each with the time at which it gave up its last shard.
        self.drained_groups: dict[Gid, int] = {}
        self.sources: set[Gid] = set()  # Groups that have given up a shard within the last 10 minutes.
        # For each shard, the groups that it has left, each with the largest size at which it left.
        self._former_groups: dict[ShardId, dict[Gid, int]] = {}
        self._now_ms, self._redistributed_num = now_ms, auto.redistributed_num
        self._replay(auto.operations)

    @classmethod
    def in_steps(cls, auto: BalancerState, now_ms: int) -> Generator[None, None, Cooldowns]:
        """Like the constructor. An hour of a bulk load leaves tens of thousands of records."""
        cooldowns = cls(replace(auto, operations=[]), now_ms)
        records = list(auto.operations)
        for first in range(0, len(records), RECORDS_PER_STEP):
            if first:
                yield
            cooldowns._replay(records[first : first + RECORDS_PER_STEP])
        return cooldowns

    def _replay(self, records: Sequence[OperationRecord]) -> None:
        for record in records:
            # Most records of a growing cluster are splits of shards that have not moved.
            if record.source or record.shard in self._former_groups or record.other in self._former_groups:
                self._carry_over(record)
            if record.source and record.num > self._redistributed_num:
                self._record_move(record, self._now_ms - record.at_ms)

    def _carry_over(self, record: OperationRecord) -> None:
        """Carry a shard's cooldowns over to the shard that has its keys after a split or merge."""
        left = self._former_groups.setdefault(record.shard, {})
        if record.kind == "split":  # A tail inherits nothing, because all of its keys are newer than the split.
            self._former_groups[record.other] = dict(left)
            for shards in (self.moved, self.drained_shards):
                if record.shard in shards:
                    shards.add(record.other)
        elif record.kind == "merge":
            for gid, size in self._former_groups.get(record.other, {}).items():
                left[gid] = max(size, left.get(gid, 0))
            for shards in (self.moved, self.drained_shards):
                if record.other in shards:
                    shards.add(record.shard)

    def _record_move(self, record: OperationRecord, age_ms: int) -> None:
        shard = record.moved_shard
        if age_ms < OPTIONS.return_cooldown_ms:
            left = self._former_groups[shard]
            left[record.source] = max(record.size or OPTIONS.nearly_empty_bytes, left.get(record.source, 0))
        if age_ms < OPTIONS.return_cooldown_ms and record.kind == "shed":
            self.drained_shards.add(shard)
            self.drained_groups[record.source] = record.at_ms
        if age_ms < OPTIONS.move_cooldown_ms:
            self.sources.add(record.source)
        is_whole = record.kind in ("move", "shed")
        if age_ms < OPTIONS.move_cooldown_ms and (
            is_whole or (record.kind == "split" and record.size >= OPTIONS.min_split_cooldown_bytes)
        ):
            self.moved.add(shard)

    def barred_groups(self, shard: ShardId, size: int) -> list[Gid]:
        """The groups to which the shard, which now has `size` bytes, may not move."""
        return [gid for gid in self._former_groups.get(shard, ()) if not self.may_move(shard, gid, size)]

    def may_move(self, shard: ShardId, to: Gid, size: int) -> bool:
        """Whether the shard, which now has `size` bytes, may move to the group.

        A shard that was nearly empty when it left, and has grown much since, consists mostly of new keys and
        may return.
        """
        left = self._former_groups.get(shard, {})
        return to not in left or (
            left[to] < OPTIONS.nearly_empty_bytes and size > OPTIONS.regrowth_factor * left[to]
        )
