"""A fluid model of the data: hashed keys under one prefix, their load, and the migrations of their shards.

A key is a *position* from 0 to 1. The data is spread evenly, so a shard's size is proportional to its width.
All groups learn a change of the map at the same moment, and a split or merge takes no time.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import pairwise

from shardkv.server.migration.options import DEFAULT_OPTIONS as MIGRATION
from shardkv.shardctrler.shard_map import NO_GROUP, Change, Gid, Merge, Move, Split

PREFIX = b"user/"
HASH_BYTES = 6
HASHES = 1 << 8 * HASH_BYTES
# These rates are in bytes per second. docs/guide/performance.md has the measured rates of real moves.
WRITE_RATE = 10e6  # A saturated group stores this much.
MOVE_RATE = 6e6  # This limits one migration.
GROUP_MOVE_RATE = 17e6  # This limits all migrations into a group together, and all out of it.
SATURATED_WORK = 30_000  # The work units per second of a saturated group.


def key_at(position: float) -> bytes:
    return PREFIX + min(int(position * HASHES), HASHES - 1).to_bytes(HASH_BYTES)


def position_of(key: bytes) -> float:
    if not key.startswith(PREFIX):
        return float(key > PREFIX)
    digits = key.removeprefix(PREFIX)[:HASH_BYTES]
    return int.from_bytes(digits.ljust(HASH_BYTES, b"\0")) / HASHES


@dataclass(frozen=True)
class HotRange:
    low: float = 0.0
    high: float = 0.0
    density: float = 0.0  # Its additional work per second, divided by its width.


@dataclass(eq=False)
class ModelShard:
    id: int
    low: float
    high: float
    holder: Gid = NO_GROUP  # This group serves the shard until a migration has ended.
    targets: list[Gid] = field(default_factory=list)  # The current migration's target, and the queued ones.
    bytes_left: float | None = None  # It is None until the copy begins.

    def __post_init__(self):
        self.width = self.high - self.low
        self.middle = key_at(self.low + self.width / 2)


class Data:
    def __init__(self):
        self.num = 0  # The last configuration that the groups have learned.
        self.bytes = 0.0
        self.even_work = 0.0  # The work per second that is spread over all keys.
        self.hot = HotRange()
        self.shards: dict[int, ModelShard] = {}
        self.held: dict[Gid, dict[int, ModelShard]] = defaultdict(dict)
        self.widths: dict[Gid, float] = defaultdict(float)  # Each group's share of the keys.
        self.migrating: dict[int, ModelShard] = {}
        self.involved: dict[Gid, dict[int, ModelShard]] = defaultdict(dict)  # The same, by source and target.
        self.moved_bytes = 0.0
        self.operations = Counter[str]()

    # ---- Sizes and loads

    def size_of(self, gid: Gid) -> int:
        return round(self.widths[gid] * self.bytes)

    def work_on(self, shard: ModelShard) -> float:
        work, hot = shard.width * self.even_work, self.hot
        if shard.low < hot.high and hot.low < shard.high:
            work += hot.density * (min(shard.high, hot.high) - max(shard.low, hot.low))
        return work

    def work_of(self, gid: Gid) -> float:
        return sum(map(self.work_on, self.held[gid].values()))

    def write(self, seconds: float) -> None:
        """Load hashed keys. Each client writes to all groups, so the one with the most keys sets the pace."""
        saturated_groups = 1 / max(self.widths.values())
        self.even_work = saturated_groups * SATURATED_WORK
        self.bytes += saturated_groups * WRITE_RATE * seconds

    # ---- Changes of the map

    def learn(self, change: Change) -> None:
        assert change.num == self.num + 1
        self.num = change.num
        for shard in change.initial:
            self._add(ModelShard(shard.id, position_of(shard.start), position_of(shard.end or b"\xff")))
        for move in change.moves:
            self._move(move)
        if change.split is not None:
            self._split(change.split)
        if change.merge is not None:
            self._merge(change.merge)

    def _add(self, shard: ModelShard) -> None:
        self.shards[shard.id] = self.held[shard.holder][shard.id] = shard
        self.widths[shard.holder] += shard.width

    def _remove(self, id: int) -> ModelShard:
        shard = self.shards.pop(id)
        del self.held[shard.holder][id]
        self.widths[shard.holder] -= shard.width
        return shard

    def _split(self, split: Split) -> None:
        old = self._remove(split.shard)
        assert not old.targets, f"configuration {self.num} splits shard {old.id}, which is migrating"
        boundary = position_of(split.key)
        self._add(ModelShard(old.id, old.low, boundary, old.holder))
        self._add(ModelShard(split.new_shard, boundary, old.high, old.holder))
        self.operations["split"] += 1

    def _merge(self, merge: Merge) -> None:
        left, right = self._remove(merge.shard), self._remove(merge.right)
        assert not left.targets + right.targets, f"configuration {self.num} merges a shard that is migrating"
        self._add(ModelShard(left.id, left.low, right.high, left.holder))
        self.operations["merge"] += 1

    def _move(self, move: Move) -> None:
        shard = self.migrating[move.shard] = self.shards[move.shard]
        shard.targets.append(move.target.gid)
        for gid in shard.holder, move.target.gid:
            self.involved[gid][shard.id] = shard
        self.operations["move"] += 1

    # ---- Migrations

    def peers_of(self, gid: Gid) -> tuple[set[Gid], set[Gid]]:
        """The other groups in this group's current migrations, and those in its queued ones."""
        current, queued = set(), set()
        for shard in self.involved[gid].values():
            route = pairwise([shard.holder, *shard.targets])
            peers = [source if target == gid else target for source, target in route if gid in (source, target)]
            current.add(peers[0])
            queued.update(peers[1:])
        return current - {NO_GROUP}, queued

    def migrate(self, seconds: float) -> None:
        """Continue the copies. Each takes the bytes that its shard had when it began."""
        by_route = defaultdict(list)
        for shard in self.migrating.values():
            by_route[shard.holder, shard.targets[0]].append(shard)
        copying = [shard for shards in by_route.values() for shard in shards[: MIGRATION.max_copies_per_source]]
        outgoing = Counter(shard.holder for shard in copying)
        incoming = Counter(shard.targets[0] for shard in copying)
        for shard in copying:
            if shard.bytes_left is None:
                shard.bytes_left = shard.width * self.bytes
            sharers = max(outgoing[shard.holder], incoming[shard.targets[0]])
            copied = min(shard.bytes_left, seconds * min(MOVE_RATE, GROUP_MOVE_RATE / sharers))
            self.moved_bytes += copied
            shard.bytes_left -= copied
            if not shard.bytes_left:
                self._finish_migration(shard)

    def _finish_migration(self, shard: ModelShard) -> None:
        self._remove(shard.id)
        if shard.holder not in shard.targets:
            del self.involved[shard.holder][shard.id]
        shard.holder, shard.bytes_left = shard.targets.pop(0), None
        self._add(shard)
        if not shard.targets:
            del self.migrating[shard.id], self.involved[shard.holder][shard.id]
