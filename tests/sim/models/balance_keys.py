"""The balancer's model with realistic key names, sampled as in production.

A window's operations are a few hundred keys, each of which stands for many. They go through a replica's real
counters (`shardkv/state/shard_load.py`), so the planner sees a sequence of keys as it would in a real cluster.
"""

from array import array
from bisect import bisect_left, insort
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random

from shardkv.shardctrler.balance.loads import ShardLoad
from shardkv.state import shard_load as measured
from shardkv.wire.kv.frames import NO_SESSION, PUT, Section
from tests.sim.models.balance_model import BalanceModel

KEYS = 4000  # Each key stands for 25 of 100,000.
KEY_STANDS_FOR = 25
OPERATIONS = 400  # A window has this many operations.
FRAME = 20  # A frame has this many operations of one group.
SECTION_BYTES = 72 << 10  # With this many bytes, each key counts as the work of 25 writes.
RATE = 10_000.0  # The rate in operations per second.


@dataclass
class KeyModel(BalanceModel):
    """A cluster of four groups whose keys are `name(number)`."""

    groups: int = 4
    shards: int = 4
    name: Callable[[int], bytes] = lambda number: b"%d" % number
    pair_bytes: int = 120
    stored: list[bytes] = field(default_factory=list)  # The keys are sorted.

    def __post_init__(self) -> None:
        super().__post_init__()
        self.names = [self.name(number * KEY_STANDS_FOR) for number in range(KEYS)]
        self.known: set[bytes] = set()
        self.meters: defaultdict[tuple[int, int], measured.ShardWork] = defaultdict(measured.ShardWork)

    def size(self, start: bytes, end: bytes) -> int:
        first, last = (
            bisect_left(self.stored, start),
            bisect_left(self.stored, end) if end else len(self.stored),
        )
        return (last - first) * KEY_STANDS_FOR * self.pair_bytes

    def has_keys(self, position: int) -> bool:
        return False  # Positions divide the whole key space, in which these keys are a single point.

    def write(self, keys: Sequence[bytes]) -> None:
        """Write these keys in one window."""
        for key in {*keys} - self.known:
            self.known.add(key)
            insort(self.stored, key)
        by_shard: defaultdict[int, list[bytes]] = defaultdict(list)
        for key in keys:
            by_shard[self.config.lookup(key).id].append(key)
        each = RATE * measured.WRITE_WORK / (len(keys) * measured.WRITE_WORK * KEY_STANDS_FOR)

        def measure(shard_id: int, gid: int) -> ShardLoad:
            meter, shard = self.meters[shard_id, gid], self.config.by_id[shard_id]
            meter.begin_window()
            before, found = meter.work, by_shard[shard_id]
            for at in range(0, len(found), FRAME):
                part = found[at : at + FRAME]
                kinds = bytes([PUT]) * len(part)
                meter.count_writes(
                    Section(1, NO_SESSION, 0, kinds, array("Q"), part, part, SECTION_BYTES * len(part))
                )
            return ShardLoad((meter.work - before) * each, self.size(shard.start, shard.end), tuple(meter.keys))

        self.report({shard.id: measure(shard.id, shard.gid) for shard in self.config.by_id.values()})

    def sweep(self, seconds: int, rng: Random) -> None:
        """Use every key once, in the order of their numbers. Each operation arrives up to half a second
        late.
        """
        each = KEYS // seconds
        arrived = sorted(range(KEYS), key=lambda number: number + rng.random() * each / 2)
        for at in range(0, each * seconds, each):
            self.write([self.names[number] for number in arrived[at : at + each]])

    def use(self, seconds: int, rng: Random) -> None:
        """Use all keys at random, with the same probability."""
        for _ in range(seconds):
            self.write(rng.choices(self.names, k=OPERATIONS))

    @property
    def fullest(self) -> float:
        """The data of the fullest group, as a multiple of the mean."""
        sizes: Counter[int] = Counter()
        for shard in self.config.by_id.values():
            sizes[shard.gid] += self.size(shard.start, shard.end)
        return max(sizes.values()) * self.groups / sizes.total()

    @property
    def busiest(self) -> float:
        """The work of the busiest group if all keys are used alike, as a multiple of the mean."""
        counts = Counter(self.config.lookup(key).gid for key in self.names)
        return max(counts.values()) * self.groups / KEYS
