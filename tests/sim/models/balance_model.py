"""A cluster reduced to what the balancer's planner sees: a load over the key space, and a shard map.

Keys are drawn from the load's distribution and counted by shard, so reports are as noisy as real ones. Balancer
operations change the map through production code (`shardctrler/machine.py`), and take as long as their bytes
need. A virtual hour costs about 0.1 s.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import lru_cache
from random import Random

from shardkv.shardctrler import planner
from shardkv.shardctrler.balance import rules
from shardkv.shardctrler.balance.balancer import changed_groups, operation_to_pb
from shardkv.shardctrler.balance.loads import LoadStatistics, ShardLoad, Window
from shardkv.shardctrler.balance.modes import ON
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.rules import BalanceOperation, ClusterStatistics, Decision
from shardkv.shardctrler.balance.state import BalancerState
from shardkv.shardctrler.codec import change_to_pb
from shardkv.shardctrler.machine import plan_operation
from shardkv.shardctrler.shard_map import Change, Config, Gid, Group

START_MS = 1_000_000_000
KEYS = 1000  # A load consists of this many keys.
TRACKED_POSITIONS = 200  # The model tracks which groups have owned this many positions of the key space.
COPY_BYTES_A_SECOND = 64 << 20


def key_at(position: float) -> bytes:
    """A key at a position of the key space, from 0 to 1."""
    return int(position * (1 << 32)).to_bytes(4, "big")


@lru_cache(4096)
def position_of(key: bytes) -> float:
    return int.from_bytes(key[:4].ljust(4, b"\0"), "big") / (1 << 32)


@dataclass
class Load:
    """What clients do for a while."""

    draw: Callable[[Random], float]  # This draws a key's position.
    work: float = 10_000.0  # The load in work units per second.
    inserted: float = 0.0  # This many bytes per second are inserted where keys are drawn.
    keys: list[bytes] = field(init=False)  # There are enough keys that their counts show where the load lies.

    def __post_init__(self) -> None:
        rng = Random(1)
        self.keys = sorted(key_at(self.draw(rng) % 1.0) for _ in range(KEYS))

    def between(self, start: bytes, end: bytes) -> list[bytes]:
        return self.keys[bisect_left(self.keys, start) : bisect_left(self.keys, end) if end else KEYS]


@dataclass
class BalanceModel:
    groups: int
    shards: int
    seed: int = 0
    seconds: float = 1.0  # The length of a window.
    sampled: int = 256  # This many keys are sampled in a window.
    write_seconds: float = 0.001  # The latency of a frame of writes.
    silent: set[Gid] = field(default_factory=set)  # These groups do not report.
    stuck: set[Gid] = field(default_factory=set)  # These groups have migrations that never finish.
    # This gives the initial bytes between two positions.
    held: Callable[[float, float], int] = lambda start, end: 0
    rng: Random = field(init=False)
    acts: list[tuple[int, BalanceOperation]] = field(default_factory=list)
    verdict: Decision = field(default_factory=Decision)
    notes: set[str] = field(default_factory=set)  # It has the notes of all verdicts so far.

    def __post_init__(self) -> None:
        self.rng = Random(self.seed)
        self.config, self.auto = Config(), BalancerState(ON)
        initial = planner.initialize(self.config, self.shards)
        assert initial is not None
        self.config.apply(initial)
        members = [Group(gid, (f"g{gid}:1",)) for gid in range(1, self.groups + 1)]
        self.config.apply(planner.join(self.config, members))
        self.next_shard = self.shards + 1
        self.now_ms = START_MS
        self.loads = LoadStatistics(self.now_ms)
        self.busy_until_ms: Counter[Gid] = Counter()
        self.move_times: defaultdict[Gid, list[int]] = defaultdict(list)  # The moves from and to each group.
        self.max_group_shards = 0  # The most shards that a group had when one moved.
        self.changed_in: dict[Gid, int] = {}
        self.inserted: Counter[int] = Counter()  # This counts the bytes in each thousandth of the key space.
        # This records when each position last left each group.
        self.left: defaultdict[int, dict[Gid, int]] = defaultdict(dict)

    def size(self, start: bytes, end: bytes) -> int:
        low, high = position_of(start), position_of(end) if end else 1.0
        if not self.inserted:
            return self.held(low, high)
        return self.held(low, high) + sum(self.inserted[at] for at in range(int(low * 1000), int(high * 1000)))

    def middle(self, start: bytes, end: bytes) -> bytes:
        return key_at((position_of(start) + (position_of(end) if end else 1.0)) / 2)

    def has_keys(self, position: int) -> bool:
        """Return whether the position can have keys. Where clients insert keys, it may still be empty."""
        each = 1000 // TRACKED_POSITIONS
        return not self.inserted or any(
            self.inserted[at] for at in range(position * each, (position + 1) * each)
        )

    def step(self, load: Load) -> None:
        """Simulate one window with this load."""
        for key in load.keys if load.inserted else ():
            self.inserted[int(position_of(key) * 1000)] += int(load.inserted * self.seconds / KEYS)
        measured: dict[int, ShardLoad] = {}
        for shard in self.config.by_id.values():
            within = load.between(shard.start, shard.end)
            keys = self.rng.choices(within, k=round(self.sampled * len(within) / KEYS)) if within else []
            size = self.size(shard.start, shard.end)
            middle = self.middle(shard.start, shard.end) if size >= OPTIONS.split_bytes else b""
            work = load.work * len(within) / KEYS * self.rng.uniform(0.9, 1.1)
            measured[shard.id] = ShardLoad(work, size, tuple(keys), middle)
        self.report(measured)

    def report(self, measured: dict[int, ShardLoad]) -> None:
        """End a window: every group reports, and the controllers decide."""
        began_ms, num = self.now_ms, self.config.num
        self.now_ms += int(self.seconds * 1000)
        by_group: defaultdict[Gid, dict[int, ShardLoad]] = defaultdict(dict)
        for shard in self.config.by_id.values():
            by_group[shard.gid][shard.id] = measured[shard.id]
        for gid in self.config.groups.keys() - self.silent:
            shards = by_group[gid]
            total = sum(each.work for each in shards.values())
            size = sum(each.size for each in shards.values())
            settled = began_ms >= self.busy_until_ms[gid] and gid not in self.stuck
            took = self.write_seconds_of(gid, total)
            window = Window(num, self.seconds, total, size, shards, settled, False, self.now_ms, took)
            self.loads.add_report(gid, window, self.now_ms)
        self.verdict = rules.decide(self.statistics())
        self.notes.update(self.verdict.notes)
        busy = self.stuck | {gid for gid, until_ms in self.busy_until_ms.items() if until_ms > began_ms}
        for act in self.verdict.operations:
            assert busy.isdisjoint(self.groups_of(act)), f"while another act is under way there: {act}"
            self.carry_out(act)

    def groups_of(self, act: BalanceOperation) -> set[Gid]:
        return {self.config.by_id[act.shard].gid, act.to} - {0}

    def change_map(self, change: Change) -> None:
        self.config.apply(change)
        self.changed_in |= dict.fromkeys(changed_groups(change_to_pb(change), self.config), change.num)

    def write_seconds_of(self, gid: Gid, work: float) -> float:
        return self.write_seconds if work else 0.0

    def statistics(self) -> ClusterStatistics:
        loads = self.loads
        absent = loads.liveness.excluded(range(1, self.groups + 1), self.now_ms)
        return ClusterStatistics(
            self.now_ms,
            self.config,
            self.auto,
            loads.windows,
            loads.peaks,
            loads.since_ms,
            excluded=absent,
            changed_in=self.changed_in,
            decisions=int(self.now_ms / 1000 / self.seconds),
        )

    def carry_out(self, act: BalanceOperation) -> None:
        """Apply a balancer operation as the controller's log does."""
        gids = self.groups_of(act)
        moved = self.apply(act, self.config.num)
        end_ms = self.now_ms + 100 + 1000 * moved // COPY_BYTES_A_SECOND
        for gid in gids:
            self.busy_until_ms[gid] = max(self.busy_until_ms[gid], end_ms)

    def apply(self, act: BalanceOperation, num: int) -> int:
        """Apply an operation to the map, and return the bytes that move. Raises the controller's rejection."""
        owners = [
            self.config.lookup(key_at((at + 0.5) / TRACKED_POSITIONS)).gid for at in range(TRACKED_POSITIONS)
        ]
        plan = plan_operation(self.config, operation_to_pb(act, num), self.auto, self.next_shard, self.now_ms)
        for gid in self.groups_of(act) if plan.record.source and "of its disk space" not in act.reason else ():
            self.move_times[gid].append(self.now_ms)
            self.max_group_shards = max(self.max_group_shards, *self.config.counts().values())
        moved = 0
        for step in plan.steps:
            change = step(self.config)
            for move in change.moves:
                moved += self.size(move.start, move.end)
            self.change_map(change)
            self.auto.forget_merged(change)
        if act.kind in ("split", "tail"):
            self.next_shard += 1
        self.config.check()
        self.auto.record(replace(plan.record, num=self.config.num))
        self.loads.prune(self.config.groups, self.config.by_id, self.now_ms)
        self.acts.append((self.now_ms, act))
        for at, before in enumerate(owners):
            after = self.config.lookup(key_at((at + 0.5) / TRACKED_POSITIONS)).gid
            if after != before and self.has_keys(at):
                since = self.now_ms - self.left[at].get(after, -OPTIONS.return_cooldown_ms)
                is_relief = "of its disk space" in act.reason  # No cooldown keeps keys on a full disk.
                assert is_relief or since >= OPTIONS.return_cooldown_ms, (
                    f"keys came back to group {after} after {since / 60_000:.0f} min: {act}"
                )
                self.left[at][before] = self.now_ms
        return moved

    def run(self, load: Load, seconds: float) -> None:
        for _ in range(int(seconds / self.seconds)):
            self.step(load)

    def shares(self, load: Load) -> list[float]:
        """The work of each group, as multiples of the mean."""
        counts = dict.fromkeys(self.config.groups, 0)
        for shard in self.config.by_id.values():
            counts[shard.gid] += len(load.between(shard.start, shard.end))
        return [count * len(counts) / KEYS for count in counts.values()]
