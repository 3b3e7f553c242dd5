"""The cluster as one decision of the balancer sees it, including the effects of its own operations. Pure.

All groups that report count for the means. What a group may take part in depends on its reports since the last
change of its own shards:

    settled      Three windows had no change under way, so its load is known. All rules apply to it.
    migrating    Its newest window had only migrations under way. Its load is about to change, but its large
                 shards are split, and it takes part in the relief of full disks.
    neither      It is left alone. That lasts for a few windows, or until its restore ends.

No operation changes a shard that is migrating. A report lists only shards that the group serves. If the group
knew all changes of its shards by then, has none queued for a listed shard, and owns that shard in the map, then
the shard has arrived and is not leaving. A group that reports no migration at all has all of its shards. This
stays true until the map changes, and then the state machine rejects the operation.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import islice

from shardkv.shardctrler.balance.cooldowns import Cooldowns
from shardkv.shardctrler.balance.decision import BalanceOperation, ClusterStatistics
from shardkv.shardctrler.balance.disks import DiskUsage
from shardkv.shardctrler.balance.liveness import (
    describe_drained,
    describe_slow,
)
from shardkv.shardctrler.balance.loads import ShardLoad, Window
from shardkv.shardctrler.balance.move_limits import MoveLimits
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.slowness import Slowness, detect_slow_groups
from shardkv.shardctrler.shard_map import NO_GROUP, Gid, Shard, ShardId


class ClusterView:
    """The cluster statistics, the derived values that several rules use, and the operations so far."""

    def __init__(
        self, statistics: ClusterStatistics, gids: Sequence[Gid], cooldowns: Cooldowns, limits: MoveLimits
    ) -> None:
        """`gids` has the groups whose reports arrive in time."""
        self.statistics = statistics
        self.config = statistics.config
        self.gids = gids
        self.history = {gid: _consecutive_windows(statistics.windows[gid]) for gid in gids}
        self.windows = {gid: self.history[gid][: OPTIONS.decision_windows] for gid in gids}
        self.newest = {gid: self.history[gid][0] for gid in gids}
        self._stuck = {gid: statistics.excluded.stuck_with(gid) for gid in gids}
        self.settled = set(filter(self._is_settled, gids))
        self.changeable = self.settled | set(filter(self._is_migrating, gids))
        self.cooldowns = cooldowns
        self.limits = limits

        self.slowness = self._detect_slow_groups()
        self.load_weights = self.slowness.load_weights
        # The load of a slow group is weighted more. That of a shard is never weighted.
        self.work = {gid: self.load_weights[gid] * _mean_work(self.windows[gid]) for gid in gids}
        self.mean_work = sum(self.work.values()) / len(gids)

        self.size = {gid: self.newest[gid].size for gid in gids}
        self.total_size = sum(self.size.values())
        disks = {gid: self.newest[gid].disks for gid in gids}
        self.disks = DiskUsage(disks, self.size, self.limits.unreported_bytes)
        self.capacity = self.disks.capacities()
        self.mean_fill = self.total_size / sum(self.capacity.values())
        self.targets = self._healthy_groups()

        self.operations: list[BalanceOperation] = []
        self.changed_groups: set[Gid] = set()
        self.changed_shards: set[ShardId] = set()
        self.merges = Counter[Gid]()
        self._added_shards = 0
        self._shards: dict[Gid, list[tuple[Shard, ShardLoad]]] = {}  # A cache for `shards`.
        self.notes = describe_slow(
            [gid for gid in self.gids if self.load_weights[gid] > 1 or gid in self.slowness.very_slow]
        )
        self.notes += describe_drained(self.cooldowns.drained_groups.keys() & set(self.gids))
        self.wait_reason = ""  # What keeps a rule from acting on an imbalance.

    # ---- Groups

    def _is_current(self, gid: Gid, window: Window) -> bool:
        """Whether the group knew all changes of its shards when the window began."""
        changed_in = self.statistics.changed_in
        last_change = self.config.num if changed_in is None else changed_in.get(gid, 0)
        return last_change <= window.num <= self.config.num

    def _is_settled(self, gid: Gid) -> bool:
        windows = self.windows[gid]
        return len(windows) == OPTIONS.decision_windows and all(
            self._is_current(gid, window) and window.is_settled(self._stuck[gid]) for window in windows
        )

    def _is_migrating(self, gid: Gid) -> bool:
        if len(self.windows[gid]) < OPTIONS.decision_windows:
            return False
        newest = self.newest[gid]
        return self._is_current(gid, newest) and bool(newest.partners - self._stuck[gid])

    def _detect_slow_groups(self) -> Slowness:
        settled = {
            gid: [window for window in self.statistics.windows[gid] if window.is_settled(self._stuck[gid])]
            for gid in self.gids
        }
        newest = {gid: windows[-OPTIONS.decision_windows :] for gid, windows in settled.items()}
        return detect_slow_groups(self.statistics.now_ms, newest, settled)

    def _healthy_groups(self) -> list[Gid]:
        """The groups that are fit to get shards, now or once their changes have ended."""
        used = {gid: self.used_share(gid) for gid in self.gids}
        # A slow group serves little, so it looks idle. It is no target until it has been fast for a while.
        was_slow = self.slowness.recently_slow | self.cooldowns.drained_groups.keys()
        # A group gets no shards if it would have to give them away again for lack of space.
        max_used = max(OPTIONS.full_share, min(used.values()) + OPTIONS.min_share_difference)
        return [
            gid
            for gid in self.gids
            if not self.newest[gid].low_on_space and used[gid] < min(max_used, 1) and gid not in was_slow
        ]

    def free_targets(self, source: Gid, gids: Iterable[Gid]) -> list[Gid]:
        """The first few of `gids` that are settled, and to which the source may begin a move now."""
        unchanged = filter(self.is_unchanged, gids)
        return list(islice(self.limits.targets_for(source, unchanged), OPTIONS.max_targets))

    def is_unchanged(self, gid: Gid) -> bool:
        """Whether the group is settled, and has no part in an operation of this decision."""
        return gid in self.settled and gid not in self.changed_groups

    def select_sources(self, gids: Iterable[Gid], urgency: Callable[[Gid], float]) -> list[Gid]:
        """The groups among `gids` that a rule examines in this decision, the most urgent first.

        If there are too many, half of the places rotate, so that groups which nothing helps starve no others.
        """
        ranked = sorted(gids, key=lambda gid: (-urgency(gid), gid))
        if len(ranked) <= OPTIONS.max_sources:
            return ranked
        half = OPTIONS.max_sources // 2
        others = sorted(ranked[half:])
        start = self.statistics.decisions * half % len(others)
        rotated = others[start:] + others[:start]
        return ranked[:half] + rotated[:half]

    def fill(self, gid: Gid) -> float:
        """The group's size in relation to its capacity."""
        return self.size[gid] / self.capacity[gid]

    def used_share(self, gid: Gid) -> float:
        """See `DiskUsage.used_share`. Without a report of its disks, a group is either full or empty."""
        share = self.disks.used_share(gid)
        return float(self.newest[gid].low_on_space) if share is None else share

    def has_more_cpu(self, target: Gid, source: Gid) -> bool:
        """Whether moving load from the source to the target gives that load more CPU.

        If their leaders share a machine, it must have had an idle processor in every window.
        """
        newest = zip(self.windows[source], self.windows[target], strict=False)
        return all(
            not source_window.machine
            or source_window.machine != target_window.machine
            or (source_window.has_idle_processor and target_window.has_idle_processor)
            for source_window, target_window in newest
        )

    def targets_with_cpu(self, source: Gid) -> list[Gid]:
        """The groups over which the source can spread its load or data, now or soon."""
        busy = self.statistics.excluded.busy
        return [
            gid for gid in self.targets if gid != source and gid not in busy and self.has_more_cpu(gid, source)
        ]

    def last_windows(self, gid: Gid, seconds: float) -> Sequence[Window]:
        """The group's windows that cover this time, newest first. It is empty if they cover less."""
        for count, window in enumerate(self.history[gid], 1):
            seconds -= window.seconds
            if count >= OPTIONS.decision_windows and seconds <= 0:
                return self.history[gid][:count]
        return ()

    @cached_property
    def _past_mean_work(self) -> list[float]:
        """The mean load in each window, newest first. A group with fewer windows counts with its oldest."""
        count = max(map(len, self.history.values()))
        rows = []
        for gid, windows in self.history.items():
            works = [self.slowness.weight_in(gid, window) * window.work for window in windows]
            rows.append(works + works[-1:] * (count - len(works)))
        return [sum(column) / len(rows) for column in zip(*rows, strict=True)]

    def _past_load_ratios(self, gid: Gid, seconds: float) -> list[float]:
        """The group's load in each of its `last_windows`, as a multiple of the mean at that time."""
        past = zip(self.last_windows(gid, seconds), self._past_mean_work, strict=False)
        return [
            self.slowness.weight_in(gid, window) * window.work / mean if mean else 1.0 for window, mean in past
        ]

    def has_lasting_overload(self, gid: Gid, size: int) -> bool:
        """Whether the group has been continuously overloaded for long enough to justify moving `size` bytes."""
        seconds = min(
            OPTIONS.max_imbalance_seconds,
            OPTIONS.min_imbalance_seconds + size / OPTIONS.bytes_per_imbalance_second,
        )
        return min(self._past_load_ratios(gid, seconds), default=0.0) > OPTIONS.lasting_overload_ratio

    def is_underused(self, gid: Gid) -> bool:
        """Whether the group has had only a small part of the mean load for long enough to justify any move."""
        if self.work[gid] >= OPTIONS.underused_ratio * self.mean_work:
            return False
        ratios = self._past_load_ratios(gid, OPTIONS.max_imbalance_seconds)
        return max(ratios, default=1.0) < OPTIONS.underused_ratio

    # ---- Shards

    def may_change(self, gid: Gid, id: ShardId) -> bool:
        """Whether a shard in the group's newest report is neither pinned nor part of another change."""
        assert gid in self.changeable, "the group's report may be older than a move of the shard"
        shard = self.config.by_id.get(id)
        return (
            shard is not None
            and shard.gid == gid
            and not self.newest[gid].shards[id].has_pending_change
            and id not in self.statistics.auto.pinned
            and id not in self.changed_shards
        )

    def shards(self, gid: Gid) -> list[tuple[Shard, ShardLoad]]:
        """The group's shards that may change, with their mean load in the newest windows."""
        if gid not in self._shards:
            ids = [id for id in self.newest[gid].shards if self.may_change(gid, id)]
            self._shards[gid] = [(self.config.by_id[id], self.mean_load(gid, id)) for id in ids]
        return [(shard, load) for shard, load in self._shards[gid] if shard.id not in self.changed_shards]

    def mean_load(self, gid: Gid, id: ShardId) -> ShardLoad:
        """The newest report of a shard, with its mean load in the newest windows."""
        load = self.newest[gid].shards[id]
        works = [window.shards[id].work for window in self.windows[gid] if id in window.shards]
        return ShardLoad(sum(works) / len(works), load.size, load.keys, load.middle)

    def sampled_shards(self, gid: Gid) -> Iterator[tuple[Shard, ShardLoad]]:
        """Those few of `shards` that have sampled keys."""
        return ((shard, load) for shard, load in self.all_sampled_shards(gid) if self.may_change(gid, shard.id))

    def all_sampled_shards(self, gid: Gid) -> Iterator[tuple[Shard, ShardLoad]]:
        """The shards with sampled keys whose load stays at the group, including those that may not change."""
        for id, load in self.newest[gid].shards.items():
            shard = self.config.by_id.get(id)
            if load.keys and shard is not None and shard.gid == gid and id not in self.changed_shards:
                yield shard, self.mean_load(gid, id)

    def keys(self, shard: Shard) -> list[list[bytes]]:
        """The keys sampled in each of the newest windows, the newest first."""
        sampled = (window.shards.get(shard.id) for window in self.windows[shard.gid])
        return [[key for key in load.keys if shard.contains(key)] if load else [] for load in sampled]

    def loses_keys(self, shard: Shard) -> bool:
        """Whether one of the newest windows reports that the shard's ascending keys do not stay."""
        newest = self.windows[shard.gid]
        return any(window.shards[shard.id].loses_keys for window in newest if shard.id in window.shards)

    def may_move(self, shard: ShardId, to: Gid) -> bool:
        """Whether the shard may move to the group: its keys must not have left that group recently."""
        load = self.newest[self.config.by_id[shard].gid].shards.get(shard)
        return self.cooldowns.may_move(shard, to, load.size if load is not None else 0)

    def helps(self, source: Gid, target: Gid, shard: ShardId, fraction: float = 1.0) -> bool:
        """Whether moving this fraction of the shard would have relieved the busier of both groups in each of
        the newest windows.

        If not, the load is wandering through the key space, and will be elsewhere once the shard has moved.
        """
        weight = self.load_weights[source]
        already_moved = weight * _mean_work(self.windows[source]) - self.work[source]
        for source_window, target_window in zip(self.windows[source], self.windows[target], strict=True):
            load = source_window.shards.get(shard)
            if load is None or not load.work:
                return False
            source_load = weight * source_window.work - already_moved
            if target_window.work + fraction * load.work > OPTIONS.max_target_load_ratio * source_load:
                return False
        return True

    @cached_property
    def _initial_shard_count(self) -> int:
        """The number of shards in the groups that take part. It needs a scan only if groups are excluded."""
        shards = self.config.by_id
        if len(self.gids) == len(self.config.groups):
            return len(shards)
        return sum(shard.gid in self.windows for shard in shards.values())

    @property
    def shard_count(self) -> int:
        return self._initial_shard_count + self._added_shards

    @property
    def may_split(self) -> bool:
        """Whether the limit on shards allows another split. Each 64 MiB of data raises the limit by one."""
        max_shards = (
            OPTIONS.max_shards_per_group * len(self.gids) + self.total_size // OPTIONS.min_size_difference_bytes
        )
        return self.shard_count < max_shards or self.shard_count - self._unused_shard_count < max_shards

    @cached_property
    def _unused_shard_count(self) -> int:
        """The number of shards with hardly any data or load, which do not count towards the limit on shards.

        The shards of the last hour's splits by load always count. Otherwise a load that wanders through the
        key space would leave new shards behind much faster than merges remove them.
        """
        splits = [
            record for record in self.statistics.auto.operations if record.kind == "split" and record.size
        ]
        recent = {record.shard for record in splits} | {record.other for record in splits}
        shards = self.config.by_id
        return sum(
            id in shards and shards[id].gid in self.windows and id not in recent
            for id, peak in self.statistics.peaks.items()
            if peak.size < OPTIONS.nearly_empty_bytes and peak.last_work < OPTIONS.max_merge_load
        )

    # ---- Operations

    def add(self, operation: BalanceOperation, work: float = 0.0) -> None:
        """Add an operation that moves this much load. Later rules see the cluster as it will be afterwards."""
        source, target = self.config.by_id[operation.shard].gid, operation.to
        assert operation.shard not in self.changed_shards, "the earlier operation may start a migration"
        self.operations.append(operation)
        self.changed_shards.add(operation.shard)
        self.changed_groups.add(source)
        if operation.kind == "merge":
            absorbed = self.config.right_neighbour(self.config.by_id[operation.shard])
            assert absorbed is not None, "a merge names the left one of two shards"
            self.changed_shards.add(absorbed.id)
            self.merges[source] += 1
        self._added_shards += {"split": 1, "tail": 1, "merge": -1}.get(operation.kind, 0)
        if target in (NO_GROUP, source):
            return
        self.changed_groups.add(target)
        self.limits.add(source, target)
        for gid, sign in ((source, -1), (target, 1)):
            self.work[gid] += sign * self.load_weights[gid] * work
            self.size[gid] += sign * operation.size
            self.disks.add_bytes(gid, sign * operation.size)

    def explain(self, wait_reason: str) -> None:
        """Record why a rule does not act. The first reason is the most urgent one, and is kept."""
        self.wait_reason = self.wait_reason or wait_reason

    def explain_lack_of_target(self, source: Gid, target: Gid) -> None:
        """Record why `free_targets` does not have the source's best target."""
        for gid in (source, target):
            if self.limits.has_reached_hourly_limit(gid):
                count = self.limits.last_hour[gid]
                self.explain(f"group {gid} has moved {count} shards within the last hour, which is the limit")
        if target not in self.settled:
            self.explain(describe_unsettled(target))
        self.explain(f"a move from group {source} to group {target} waits for other moves on their machines")


def _consecutive_windows(windows: Sequence[Window]) -> list[Window]:
    """The windows since the last gap in the reports, newest first. Earlier ones may be obsolete."""
    consecutive: list[Window] = []
    for window in reversed(windows):
        if consecutive and window.is_late(consecutive[-1].at_ms):
            break
        consecutive.append(window)
    return consecutive


def _mean_work(windows: Sequence[Window]) -> float:
    return sum(window.work for window in windows) / len(windows)


def describe_unsettled(gid: Gid) -> str:
    return f"waiting for {OPTIONS.decision_windows} load reports from group {gid} with no move, split or merge"
