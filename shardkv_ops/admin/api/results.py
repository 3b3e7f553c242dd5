"""The results and errors of `ShardAdmin`. They are public, so they expose none of the map's internal types."""

from bisect import bisect_right
from dataclasses import dataclass
from typing import Literal

from shardkv.client.core.requests import Key, to_bytes
from shardkv.client.errors import ShardKVError


@dataclass(frozen=True, slots=True)
class ShardInfo:
    """A range of keys, and the group to which the map assigns it. Its data may still be on the way there."""

    id: int
    """The shard's number, which is never used again."""
    start: bytes
    """The lowest key of the range."""
    end: bytes
    """The first key above the range. It is empty for the last shard."""
    gid: int
    """The group, or 0 if the cluster has none."""


@dataclass(frozen=True, slots=True)
class ShardMap:
    """One configuration of the shard map."""

    num: int
    """The number of the configuration."""
    shards: tuple[ShardInfo, ...]
    """All shards, in key order."""
    groups: dict[int, tuple[str, ...]]
    """The addresses of each group's replicas."""

    def shard_for(self, key: Key) -> ShardInfo:
        """Return the shard whose range contains `key`."""
        return self.shards[bisect_right(self.shards, to_bytes(key), key=lambda shard: shard.start) - 1]


@dataclass(frozen=True, slots=True)
class ShardMove:
    """The assignment of a shard to another group."""

    shard: int
    """The shard's number."""
    start: bytes
    """The lowest key of its range."""
    end: bytes
    """The first key above its range. It is empty for the last shard."""
    source: int
    """Its previous group in the map, or 0 if there is none. If an earlier move has not ended, the data is still
    at that move's source."""
    target: int
    """Its new group, or 0 if the last group has left."""
    size: int | None
    """In a dry run, the estimated bytes of its keys and values, if they are known. Otherwise None."""


@dataclass(frozen=True, slots=True)
class MapChange:
    """What a call has changed in the shard map, or in a dry run, what it would change."""

    num: int
    """The resulting configuration. In a dry run, it is the one on which the plan is based."""
    changed: bool
    """Whether the call has made a new configuration. A dry run never does."""
    moves: tuple[ShardMove, ...]
    """The shards that get another group."""
    new_shards: tuple[int, ...]
    """The numbers of the shards that splits create."""
    warnings: tuple[str, ...]
    """The warnings that the command line would print."""


@dataclass(frozen=True, slots=True)
class MoveStatus:
    """A shard that is on its way to another group."""

    shard: int
    """The shard's number."""
    start: bytes
    """The lowest key of its range."""
    end: bytes
    """The first key above its range. It is empty for the last shard."""
    source: int
    """The group that it comes from."""
    target: int
    """The group to which the map assigns it."""
    share: float | None
    """The estimated share of its data that is copied, from 0 to 1, or None while that is unknown, as near the
    end. It can fall, for example if the target gets a new leader."""
    seconds_left: float | None
    """The estimated time until the copy ends, or None while that is unknown."""


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The summary of `shardkv status`."""

    health: Literal["healthy", "degraded", "critical"]
    """The verdict. It is critical if keys are unavailable, for example."""
    problems: tuple[str, ...]
    """What is wrong, and what to do about it."""
    num: int
    """The current configuration."""
    shards: int
    """The number of shards."""
    serving: int
    """How many of them are served by the group to which the map assigns them."""
    can_stop: tuple[int, ...]
    """The groups that have left and still run, but are no longer needed."""
    sizes: dict[int, int | None]
    """The estimated bytes of each shard's keys and values, by its number and in key order. A size is None until
    a group that serves the shard has measured it."""
    moves: tuple[MoveStatus, ...]
    """The unfinished moves, in key order."""


class MapChangeRefused(ShardKVError):
    """The controllers have refused a change of the shard map, which had no effect.

    `kind` is an [error kind](command-reference.md#error-kinds), such as "AlreadyThere".
    """

    def __init__(self, text: str, kind: str) -> None:
        super().__init__(text)
        self.kind = kind


class MapChangeUnfinished(ShardKVError):
    """The shard map has changed, but a later step of the call has failed, such as the wait.

    The moves go on. `num` is the configuration that has the change. Repeat the call with `wait=True`.
    """

    def __init__(self, text: str, num: int) -> None:
        super().__init__(text)
        self.num = num
