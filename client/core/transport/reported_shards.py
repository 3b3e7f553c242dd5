"""The shards that a group serves with other boundaries than the clerk's map has.

An operation names its shard by id, so it fails while the clerk and the group disagree about a split or a merge.
That normally takes milliseconds. But it lasts as long as a fault does if the clerk cannot fetch the map, or if
the group cannot learn or commit the change. The clerk then uses the boundaries that the group's replicas have
reported in a search (`shardctrler/locating/shard_search.py`).

This is as safe as any outdated map, because the group checks the id and the key when it applies an operation.
A group may accept an id whose boundaries have changed again, so a refresh of the map also renews the reports.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter

from shardkv.shardctrler.shard_map import Config, Gid, Shard
from shardkv.wire.kv.key_ranges import KeyRanges
from shardkv.wire.status import ReplicaStatus

_start_of = attrgetter("start")


def differing_shards(gid: Gid, status: ReplicaStatus, config: Config) -> Iterator[Shard]:
    """The shards that a group serves, and that the map has with other boundaries or not at all."""
    for id, row in status.shards.items():
        known = config.by_id.get(id)
        if row.is_served and row.span is not None and (known is None or (known.start, known.end) != row.span):
            yield Shard(id, *row.span, gid, row.epoch, gid)


class ReportedShards:
    """Shards that take precedence over the map. Any thread may look a key up."""

    def __init__(self) -> None:
        # They are in key order, and do not overlap. The tuple is replaced, and never modified.
        self.shards: tuple[Shard, ...] = ()
        self._applied_index: dict[Gid, int] = {}  # That of the replica whose report is in use, for each group.

    def replace(self, gid: Gid, reported: Sequence[Shard], applied_index: int = 0) -> None:
        """Use a group's report in place of its earlier one, and of other shards with any of its keys.

        It is ignored if its replica lags behind the one whose report is in use.
        """
        is_in_use = any(each.gid == gid for each in self.shards)
        if is_in_use and applied_index < self._applied_index[gid]:
            return
        self._applied_index[gid] = applied_index
        keys = KeyRanges.of((shard.start, shard.end) for shard in reported)
        others = [each for each in self.shards if each.gid != gid and not keys.overlaps(each.start, each.end)]
        self.shards = tuple(sorted([*others, *reported], key=_start_of))

    def drop(self, is_outdated: Callable[[Shard], bool]) -> None:
        self.shards = tuple(shard for shard in self.shards if not is_outdated(shard))

    def lookup(self, key: bytes) -> Shard | None:
        shards = self.shards
        position = bisect_right(shards, key, key=_start_of)
        return shards[position - 1] if position and shards[position - 1].contains(key) else None

    def lookup_below(self, end: bytes) -> Shard | None:
        """The shard with the keys right below `end`. An empty `end` is unbounded."""
        shards = self.shards
        position = bisect_left(shards, end, key=_start_of) if end else len(shards)
        return shards[position - 1] if position and shards[position - 1].ends_in(end) else None
