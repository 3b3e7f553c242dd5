"""Changes of the shard map that name keys instead of shards: `split KEY`, `assign` and `scatter`. Pure.

Each says what the map should look like, so it can be repeated. `arranger.py` sends the requests for it.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import cycle, takewhile
from typing import NamedTuple

from shardkv.client.core.requests import Key, key_range
from shardkv.shardctrler.client import AdminRefused
from shardkv.shardctrler.planner import MAX_SPLIT_KEY_BYTES
from shardkv.shardctrler.rejections import RejectionCode, unknown_group
from shardkv.shardctrler.shard_map import NO_GROUP, Config, Gid, Shard, quote_key


class Piece(NamedTuple):
    """A range of keys, and the group that should have it. An empty `end` is open."""

    start: bytes
    end: bytes
    gid: Gid

    def overlaps(self, shard: Shard) -> bool:
        return (not self.end or shard.start < self.end) and (not shard.end or self.start < shard.end)

    def shards(self, config: Config) -> Iterator[Shard]:
        return takewhile(self.overlaps, config.shards(self.start))


@dataclass(frozen=True)
class Layout:
    """Boundaries at some keys. Its subclasses also move shards. Raises ValueError for an invalid argument."""

    keys: tuple[bytes, ...]  # In ascending order.
    force: bool = False  # Whether to split a shard even while it is moving.

    def __post_init__(self) -> None:
        if any(len(key) > MAX_SPLIT_KEY_BYTES for key in self.keys):
            raise ValueError(f"a split key may have at most {MAX_SPLIT_KEY_BYTES} bytes")

    def pieces(self, config: Config) -> list[Piece]:
        """The ranges to move, once the map has the boundaries. Raises AdminRefused if a group is missing."""
        return []

    def concerns(self, shard: Shard) -> bool:
        """Whether `--wait` must see this shard served, even if a repetition has changed nothing."""
        return Piece(self.keys[0], self.keys[-1] + b"\0", NO_GROUP).overlaps(shard) or shard.end == self.keys[0]


class Assignment(Layout):
    """A range of keys on one group, in pinned shards."""

    def __init__(self, gid: Gid, start: Key | None, end: Key | None, prefix: Key | None) -> None:
        if not isinstance(gid, int):
            raise TypeError(f"gid must be the number of a group, not {gid!r}")
        if (prefix is None) == (start is None and end is None):
            raise ValueError("give either a prefix, or a range with a start, an end or both")
        start, end = key_range(start, end, prefix)
        if prefix is not None and not start:
            raise ValueError("an empty prefix would move every key: use an empty start for that")
        if end and start >= end:
            raise ValueError(f"the range is empty, because {quote_key(start)} is not below {quote_key(end)}")
        super().__init__((start, end) if end else (start,))
        self._piece = Piece(start, end, gid)

    def pieces(self, config: Config) -> list[Piece]:
        if self._piece.gid not in config.groups:
            rejection = unknown_group(self._piece.gid, config.num)
            raise AdminRefused(rejection.kind, str(rejection))
        return [self._piece]

    def concerns(self, shard: Shard) -> bool:
        return self._piece.overlaps(shard)


class Scattering(Layout):
    """Pieces that begin at some keys, in unpinned shards. The last one ends at the next boundary of the map.

    As in CockroachDB's `SCATTER`, the pieces are spread over the groups, but in turn instead of at random. The
    turns begin after the group of the keys below the first piece. Those stay, so a repetition moves nothing.
    """

    def __init__(self, keys: Iterable[bytes]) -> None:
        super().__init__(tuple(sorted(set(keys))))
        if not self.keys:
            raise ValueError("scatter needs at least one key")

    def pieces(self, config: Config) -> list[Piece]:
        gids = sorted(config.groups)
        if not gids:
            text = f"configuration {config.num} has no group: add one with `shardkv admin join`"
            raise AdminRefused(RejectionCode.UNKNOWN_GROUP, text)
        below = config.lookup_below(self.keys[0]).gid if self.keys[0] else NO_GROUP
        first = bisect_right(gids, below)
        ends = [*self.keys[1:], config.lookup(self.keys[-1]).end]
        return list(map(Piece, self.keys, ends, cycle(gids[first:] + gids[:first])))
