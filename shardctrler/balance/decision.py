"""The input and the output of the balancer's rules (`rules.py`). Pure."""

from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

from shardkv.shardctrler.balance.liveness import ExcludedGroups
from shardkv.shardctrler.balance.loads import Peak, Window
from shardkv.shardctrler.balance.state import BalancerState
from shardkv.shardctrler.shard_map import Config, Gid, ShardId

R = TypeVar("R")
# A computation that yields wherever other tasks may run. `wire/util/steps.py` has the same, but is not pure.
Steps = Generator[None, None, R]


@dataclass(frozen=True, slots=True)
class BalanceOperation:
    """One operation that the balancer has chosen: a split, a move or a merge.

    `to` is the target group of a move, of the new shard of a split, or of both sides of a merge. It is 0 if
    nothing moves.
    """

    kind: str  # One of the kinds that `OperationRecord` lists.
    shard: ShardId
    reason: str
    key: bytes = b""
    to: Gid = 0
    # The bytes that move to another group, or that are to move after a split by load. That is at least 1, or 0
    # if unknown.
    size: int = 0


@dataclass(frozen=True, slots=True)
class ClusterStatistics:
    """The input of a decision: the shard map, the balancer's state, and the groups' load reports."""

    now_ms: int
    config: Config
    auto: BalancerState
    windows: Mapping[Gid, Sequence[Window]]  # The newest window comes last.
    peaks: Mapping[ShardId, Peak] = field(default_factory=dict)
    since_ms: int = 0  # When the leader began to record peak loads, or a restore ended.
    merge_cursor: bytes = b""  # The key at which the search for cold neighbours begins.
    excluded: ExcludedGroups = field(default_factory=ExcludedGroups)
    # The last configuration that changed each group's shards. Without it, every change concerns all groups.
    changed_in: Mapping[Gid, int] | None = None
    decisions: int = 0  # The number of earlier decisions. It selects the groups that this one examines.


@dataclass(frozen=True, slots=True)
class Decision:
    """The result of `decide`."""

    operation: BalanceOperation | None = None  # The most urgent operation.
    notes: tuple[str, ...] = ()  # Problems that no operation can solve, for operators.
    wait_reason: str = ""  # Why there is no operation now.
    further: tuple[BalanceOperation, ...] = ()  # The other operations.

    @property
    def operations(self) -> tuple[BalanceOperation, ...]:
        """All operations, the most urgent first. No two of them change the same shard."""
        return () if self.operation is None else (self.operation, *self.further)
