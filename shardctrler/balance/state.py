"""The replicated state of the balancer: its mode, the pinned shards, and the operations of the last hour. Pure.

Because it is replicated, rate limits and cooldowns survive a change of leader. Manual changes take precedence:
a shard that an operator has moved is pinned to its group, and a boundary that an operator has made is never
merged away.
"""

from bisect import bisect_right
from collections.abc import Collection
from dataclasses import dataclass, field

from shardkv.shardctrler.balance.modes import DRY_RUN, MODES
from shardkv.shardctrler.rejections import AdminRejection, RejectionCode, unknown_shard
from shardkv.shardctrler.shard_map import Change, Config, Gid, ShardId

HOUR_MS = 3_600_000
MIN_MOVE_RATE = 100_000  # In bytes per second. Below this, a migration would seem to have stopped.
# The balancer's requests are made by this user, in this session.
BALANCER_USER = "auto"
BALANCER_SESSION = b"auto".ljust(16, b"\0")


@dataclass(frozen=True, slots=True)
class OperationRecord:
    """An operation that the balancer has carried out or, without a reason, an operator's split or merge."""

    at_ms: int
    num: int  # The configuration that the operation produced.
    # One of "split", "tail" (a split above all keys), "move", "shed" (a move away from a slow group) and
    # "merge".
    kind: str
    shard: ShardId
    other: ShardId = 0  # The new shard of a split, or the right shard of a merge.
    source: Gid = 0  # The group that gave up a shard, or 0.
    reason: str = ""
    size: int = 0  # As in `decision.py::BalanceOperation`.
    wall_ms: int = 0  # The leader's wall time, or 0 if it is unknown (`shardctrler/dates.py`).

    @property
    def date_ms(self) -> int:
        """The time to show to people. Cooldowns use `at_ms`, which is by the replicated clock."""
        return self.wall_ms or self.at_ms

    @property
    def moved_shard(self) -> ShardId:
        """The shard that has the keys which left `source`."""
        return self.other if self.kind == "split" else self.shard


@dataclass(slots=True)
class BalancerState:
    """The balancer's settings and recent operations."""

    mode: str = DRY_RUN
    pinned: set[ShardId] = field(default_factory=set)
    # Shards whose start key an operator has chosen.
    manual_boundaries: set[ShardId] = field(default_factory=set)
    # The operations of the last hour, and always the latest one.
    operations: list[OperationRecord] = field(default_factory=list)
    # The last configuration in which an operator redistributed the shards, by a join, leave or rebalance.
    redistributed_num: int = 0
    max_move_rate: int = 0  # The limit on the bytes per second that migrate into each group, or 0 for none.

    def set_mode(self, mode: str) -> None:
        """Set the mode to one of `MODES`. Raises AdminRejection."""
        if mode not in MODES:
            raise AdminRejection(
                RejectionCode.BAD_REQUEST,
                f"there is no mode {mode!r} of automatic balancing: choose {', '.join(MODES[:-1])} or "
                f"{MODES[-1]}",
            )
        self.mode = mode

    def set_move_rate(self, bytes_per_second: int) -> None:
        """Set the limit for all migrations, whether automatic or manual. Raises AdminRejection."""
        if 0 < bytes_per_second < MIN_MOVE_RATE:
            raise AdminRejection(
                RejectionCode.BAD_REQUEST,
                f"the rate of moves must be at least {MIN_MOVE_RATE:,} bytes per second, or 0 for no limit",
            )
        self.max_move_rate = bytes_per_second

    def pin(self, config: Config, shard: ShardId, pinned: bool) -> None:
        """Pin a shard, or unpin it and allow merges at its start again. Raises AdminRejection."""
        if shard not in config.by_id:
            raise unknown_shard(shard, config.num)
        if pinned:
            self.pinned.add(shard)
        else:
            self.pinned.discard(shard)
            self.manual_boundaries.discard(shard)

    def record_manual_change(self, request: str, change: Change, now_ms: int) -> None:
        """Record an operator's change, so that the balancer does not undo it."""
        if request == "move":
            self.pinned.update(move.shard for move in change.moves)
        elif change.joined or change.left or change.moves:
            self.redistributed_num = change.num
        if change.split is not None:
            self.manual_boundaries.add(change.split.new_shard)
            if change.split.shard in self.pinned:
                self.pinned.add(change.split.new_shard)
            # The record lets the new shard inherit the cooldowns of its keys. It has no reason, so the status
            # omits it.
            self.record(
                OperationRecord(now_ms, change.num, "split", change.split.shard, change.split.new_shard)
            )
        if change.merge is not None:
            # Otherwise the load that caused a split would cause it again at once.
            self.pinned.add(change.merge.shard)
            self.record(OperationRecord(now_ms, change.num, "merge", change.merge.shard, change.merge.right))
        self.forget_merged(change)

    def forget_merged(self, change: Change) -> None:
        """Forget a shard that no longer exists after a merge."""
        if change.merge is not None:
            self.pinned.discard(change.merge.right)
            self.manual_boundaries.discard(change.merge.right)

    def keep_only(self, shards: Collection[ShardId]) -> None:
        """Forget all shards but these."""
        self.pinned &= set(shards)
        self.manual_boundaries &= set(shards)

    def record(self, operation: OperationRecord) -> None:
        """Append a record, and drop those that are more than an hour older."""
        # The replicated clock never goes back, so the records are sorted by time.
        expired = bisect_right(self.operations, operation.at_ms - HOUR_MS, key=lambda earlier: earlier.at_ms)
        del self.operations[:expired]
        self.operations.append(operation)
