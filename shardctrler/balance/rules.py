"""The policy of load-based shard balancing, comparable to the schedulers of TiKV's placement driver. Pure.

`decide` turns the groups' load reports into at most one operation (a split, move or merge) and its reason. It
decides only while every group reports that no change is under way. Groups that have been unreachable for long
are excluded (`liveness.py`). The rules run in this order:

    full         Move a shard away from a group that has used 80% of a disk, to one with more room (`disks.py`).
                 Cooldowns and the limit on moves do not apply, because the group will soon reject writes.
    tail         Sequential keys: split above the largest key, and move the new, empty tail to the group with
                 the least data. One group at a time still takes all inserts, unless the keys are redesigned.
                 Keys that are soon deleted again, as in a queue, leave no data to spread, and get no split.
    slow         Drain a group with a slow disk or too little CPU, one shard at a time (`detect_slow_groups`).
    load         Move a shard, or its upper part, away from a group with more than 1.2 times the mean load.
                 `split_keys.py` finds a key that will keep dividing the load.
    too large    Split a shard of 256 MiB in the middle. Both halves stay in their group.
    size         Move a shard away from a group with more than 1.2 times its share of the data, unless that
                 unbalances the load. The shares are proportional to the capacities of the groups' disks.
    cold         Merge small neighbours that have been almost idle for half an hour. If they are in different
                 groups, the smaller one moves first, and they merge once it has arrived.

Load is moved between groups whose leaders share a machine only if that machine has an idle processor. Otherwise
the move would gain no CPU: both groups would pay for the migration, and then do the same work in smaller
batches.

Hysteresis prevents oscillation. An imbalance must last, and must last longer if the operation moves more bytes.
Only windows that began after the last change count. A moved shard has a cooldown, and does not return for half
an hour unless groups join or leave. A merge is based on the peak load of the last half hour, not on the current
load. The number of shards and the moves per hour are limited. Pinned shards stay where they are. `options.py`
has the thresholds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from functools import cached_property
from itertools import islice, pairwise
from typing import NamedTuple

from shardkv.shardctrler.balance.disks import DiskUsage
from shardkv.shardctrler.balance.liveness import (
    ExcludedGroups,
    are_too_many_excluded,
    describe_drained,
    describe_slow,
)
from shardkv.shardctrler.balance.loads import Peak, ShardLoad, Window
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.split_keys import find_split_key, has_sequential_keys, hot_key
from shardkv.shardctrler.balance.state import BalancerState, OperationRecord
from shardkv.shardctrler.planner import MAX_SPLIT_KEY_BYTES
from shardkv.shardctrler.shard_map import (
    Config,
    Gid,
    Shard,
    ShardId,
    quote_key,
    successor_key,
)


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
    size: int = 0  # The bytes that move to another group, at least 1. It is 0 if unknown.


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
    # Whether the feature level lets the state record which moves drained a slow group.
    records_drains: bool = True


@dataclass(frozen=True, slots=True)
class Decision:
    """The result of `decide`."""

    operation: BalanceOperation | None = None
    notes: tuple[str, ...] = ()  # Problems that no operation can solve, for operators.
    wait_reason: str = ""  # Why there is no operation now.


def decide(statistics: ClusterStatistics) -> Decision:
    """Apply the rules in order, and return the first operation that one of them proposes."""
    config = statistics.config
    if not config.groups:
        return Decision(wait_reason="the cluster has no group: add one with `shardkv admin join`")
    notes = tuple(statistics.excluded.describe(config.groups))
    present = statistics.excluded.included(config.groups)
    if are_too_many_excluded(len(config.groups) - len(present), len(config.groups)):
        return Decision(None, notes, "half of the groups or more are left out")
    windows = {}
    for gid in present:
        reported = statistics.windows.get(gid, ())
        windows[gid] = _usable_windows(reported, config.num, statistics.excluded.stuck_with(gid))
        if reported and reported[-1].is_late(statistics.now_ms):
            return Decision(None, notes, f"waiting for group {gid}, whose load report is late")
        if len(windows[gid]) < OPTIONS.decision_windows:
            waits = (
                f"waiting for {OPTIONS.decision_windows} load reports from group {gid} with no move, split or "
                "merge"
            )
            return Decision(None, notes, waits)
    view = _View(statistics, windows)
    view.notes += notes
    operation = _relieve_full(view)
    if operation is not None:
        return Decision(operation, tuple(view.notes))
    moved = len([record for record in view.recent if record.source])
    if moved >= max_moves_per_hour(len(config.groups)):
        view.wait_reason = f"the cluster has moved {moved} shards within the last hour, which is the limit"
        # These rules move no data, and shards keep growing.
        operation = _split_tail(view) or _split_large(view)
        return Decision(operation, tuple(view.notes), view.wait_reason)
    for rule in (_split_tail, _drain_slow, _balance_load, _split_large, _balance_size, _merge_cold):
        operation = rule(view)
        if operation is not None or view.wait_reason:
            return Decision(operation, tuple(view.notes), view.wait_reason)
    return Decision(None, tuple(view.notes), view.idle_reason)


def max_moves_per_hour(groups: int) -> int:
    """The limit of operations per hour that move data between groups. The same limit holds for merges."""
    return 12 + 4 * groups


def _usable_windows(windows: Sequence[Window], num: int, stuck: Set[Gid]) -> list[Window]:
    """The newest windows that began after the last change and had no change under way, newest first."""
    usable: list[Window] = []
    for window in reversed(windows):
        # Windows from before a gap in the reports may be obsolete.
        was_late = usable and window.is_late(usable[-1].at_ms)
        if window.num != num or not window.is_settled(stuck) or was_late:
            break
        usable.append(window)
    return usable


class _View:
    """The cluster statistics, with the derived values that several rules use."""

    def __init__(self, statistics: ClusterStatistics, windows: Mapping[Gid, Sequence[Window]]) -> None:
        self.statistics, self.config, self.windows = statistics, statistics.config, windows
        self.gids = sorted(windows)
        self.slowness = detect_slow_groups(
            statistics.now_ms,
            {gid: windows[gid][: OPTIONS.decision_windows] for gid in self.gids},
            {gid: self._settled_windows(gid) for gid in self.gids},
        )
        self.load_weights = self.slowness.load_weights
        self.work = {gid: self._work(gid, windows[gid][: OPTIONS.decision_windows]) for gid in self.gids}
        self.size = {gid: windows[gid][0].size for gid in self.gids}
        self.mean_work = sum(self.work.values()) / len(self.gids)
        self.disks = DiskUsage({gid: windows[gid][0].disks for gid in self.gids}, self.size, self._just_moved())
        self.capacity = self.disks.capacities()
        # A group's fill is its size in relation to its capacity.
        self.fill = {gid: self.size[gid] / self.capacity[gid] for gid in self.gids}
        self.mean_fill = sum(self.size.values()) / sum(self.capacity.values())
        self.used = {gid: self.used_share(gid) for gid in self.gids}
        self.cooldowns = Cooldowns(statistics.auto, statistics.now_ms)
        # A slow group serves little, so it looks idle. It is no target until it has been fast for a while.
        was_slow = self.slowness.recently_slow | self.cooldowns.drained_groups.keys()
        # A group gets no shards if it would have to give them away again for lack of space.
        max_used = max(OPTIONS.full_share, min(self.used.values()) + OPTIONS.min_share_difference)
        self.targets = [
            gid
            for gid in self.gids
            if not windows[gid][0].low_on_space and self.used[gid] < min(max_used, 1) and gid not in was_slow
        ]
        self.recent = [
            record
            for record in statistics.auto.operations
            if record.at_ms + OPTIONS.rate_limit_window_ms > statistics.now_ms
        ]
        self.notes = describe_slow(
            [gid for gid in self.gids if self.load_weights[gid] > 1 or gid in self.slowness.very_slow]
        )
        self.notes += describe_drained(self.cooldowns.drained_groups.keys() & set(self.gids))
        self.wait_reason = ""  # A rule sets this while it waits, to keep the later rules from running.
        self.idle_reason = ""  # Why there is nothing to do, if no rule proposes an operation.

    def _just_moved(self) -> Counter[Gid]:
        """The bytes that each group has gained or lost too recently for its reported disks to show it."""
        moved = Counter[Gid]()
        for record in self.statistics.auto.operations:
            shard = self.config.by_id.get(record.other if record.kind == "split" else record.shard)
            if record.source and shard and record.at_ms + OPTIONS.disk_delay_ms > self.statistics.now_ms:
                moved[record.source] -= record.size
                moved[shard.gid] += record.size
        return moved

    def used_share(self, gid: Gid, arriving_bytes: int = 0) -> float:
        """See `DiskUsage.used_share`. A group of an older release reports only whether it is low on space."""
        share = self.disks.used_share(gid, arriving_bytes)
        return float(self.windows[gid][0].low_on_space) if share is None else share

    def _settled_windows(self, gid: Gid) -> list[Window]:
        stuck = self.statistics.excluded.stuck_with(gid)
        return [window for window in self.statistics.windows[gid] if window.is_settled(stuck)]

    def _work(self, gid: Gid, windows: Sequence[Window]) -> float:
        """The group's mean load in these windows, weighted more if the group is slow."""
        return self.load_weights[gid] * sum(window.work for window in windows) / len(windows)

    def shards(self, gid: Gid) -> Iterator[tuple[Shard, ShardLoad]]:
        """The group's shards with their mean load in the newest windows. Pinned shards and shards with a
        pending change are skipped.
        """
        newest = self.windows[gid][: OPTIONS.decision_windows]
        for id, load in newest[0].shards.items():
            shard = self.config.by_id.get(id)
            if (
                shard is None
                or shard.gid != gid
                or load.has_pending_change
                or id in self.statistics.auto.pinned
            ):
                continue
            works = [window.shards[id].work for window in newest if id in window.shards]
            yield (
                shard,
                ShardLoad(self.load_weights[gid] * sum(works) / len(works), load.size, load.keys, load.middle),
            )

    def keys(self, shard: Shard) -> list[list[bytes]]:
        """The keys sampled in each of the newest windows, the newest first."""
        sampled = (
            window.shards.get(shard.id) for window in self.windows[shard.gid][: OPTIONS.decision_windows]
        )
        return [[key for key in load.keys if shard.contains(key)] if load else [] for load in sampled]

    def loses_keys(self, shard: Shard) -> bool:
        """Whether one of the newest windows reports that the shard's ascending keys do not stay."""
        newest = self.windows[shard.gid][: OPTIONS.decision_windows]
        return any(window.shards[shard.id].loses_keys for window in newest if shard.id in window.shards)

    def has_more_cpu(self, target: Gid, source: Gid) -> bool:
        """Whether moving load from the source to the target gives that load more CPU.

        If their leaders share a machine, it must have had an idle processor in every window.
        """
        newest = zip(
            self.windows[source][: OPTIONS.decision_windows],
            self.windows[target][: OPTIONS.decision_windows],
            strict=True,
        )
        return all(
            not source_window.machine
            or source_window.machine != target_window.machine
            or (source_window.has_idle_processor and target_window.has_idle_processor)
            for source_window, target_window in newest
        )

    def may_move(self, shard: ShardId, to: Gid) -> bool:
        """Whether the shard may move to the group: its keys must not have left that group recently."""
        load = self.windows[self.config.by_id[shard].gid][0].shards.get(shard)
        return self.cooldowns.may_move(shard, to, load.size if load is not None else 0)

    def has_lasting_overload(self, gid: Gid, size: int) -> bool:
        """Whether the group has been continuously overloaded for long enough to justify moving `size` bytes."""
        remaining_seconds = min(
            OPTIONS.max_imbalance_seconds,
            OPTIONS.min_imbalance_seconds + size / OPTIONS.bytes_per_imbalance_second,
        )
        for at, window in enumerate(self.windows[gid]):
            loads = []  # The load of each group at that time. One with fewer windows counts with its oldest.
            for other in self.gids:
                same_time = min(at, len(self.windows[other]) - 1)
                loads.append(self._work(other, [self.windows[other][same_time]]))
            if self._work(gid, [window]) <= OPTIONS.lasting_overload_ratio * sum(loads) / len(loads):
                return False
            remaining_seconds -= window.seconds
            if at + 1 >= OPTIONS.decision_windows and remaining_seconds <= 0:
                return True
        return False

    def helps(self, source: Gid, target: Gid, shard: ShardId, fraction: float = 1.0) -> bool:
        """Whether moving this fraction of the shard would have relieved the busier of both groups in each of
        the newest windows.

        If not, the load is wandering through the key space, and will be elsewhere once the shard has moved.
        """
        weights = self.load_weights[target]  # The same load weighs more at a slow target.
        for source_window, target_window in zip(
            self.windows[source][: OPTIONS.decision_windows],
            self.windows[target][: OPTIONS.decision_windows],
            strict=True,
        ):
            source_load = self._work(source, [source_window])
            load = source_window.shards.get(shard)
            moved = weights * fraction * load.work if load else 0.0
            if (
                not moved
                or self._work(target, [target_window]) + moved > OPTIONS.max_target_load_ratio * source_load
            ):
                return False
        return True

    @cached_property
    def shard_count(self) -> int:
        """The number of shards in the groups that take part. It needs a scan only if groups are excluded."""
        shards = self.config.by_id
        if len(self.gids) == len(self.config.groups):
            return len(shards)
        return sum(shard.gid in self.windows for shard in shards.values())

    @property
    def may_split(self) -> bool:
        """Whether the limit on shards allows another split. Each 64 MiB of data raises the limit by one."""
        max_shards = (
            OPTIONS.max_shards_per_group * len(self.gids)
            + sum(self.size.values()) // OPTIONS.min_size_difference_bytes
        )
        return self.shard_count < max_shards

    def may_merge(self, gid: Gid) -> bool:
        """Whether the recent load of the group's shards is known, and none of them is stuck in a migration."""
        return (
            gid in self.windows
            and gid not in self.statistics.excluded.unknown_peaks
            and self.windows[gid][0].settled
        )


# ---- The rules


def _relieve_full(view: _View) -> BalanceOperation | None:
    """Move data away from the fullest group that can be relieved."""
    targets = sorted(view.targets, key=lambda gid: (view.used[gid], gid))[: OPTIONS.max_targets]
    for source in sorted(view.gids, key=lambda gid: (-view.used[gid], gid))[: OPTIONS.max_sources]:
        if view.used[source] < OPTIONS.full_share:
            break
        for target in targets:
            operation = _move_for_space(view, source, target)
            if operation is not None:
                return operation
        # A minority of full disks stops no write, and `status` names each of them with its own advice.
        is_out_of_space = view.used[source] >= 1 and not view.disks.has_majority_with_space(source)
        if is_out_of_space and view.size[source]:
            view.notes.append(
                f"group {source} is out of disk space, and no move would help: its shards are pinned, or no "
                "other disk has room for them. Free some space, or add a group"
            )
    return None


def _move_for_space(view: _View, source: Gid, target: Gid) -> BalanceOperation | None:
    """Move the largest shard, or else the upper half of one, that leaves the target emptier than the source.

    Each such move lowers the higher of the two shares, so no shard moves back.
    """
    max_used = min(1.0, view.used[source] - OPTIONS.min_share_difference)
    # An almost empty shard frees nothing, but its keys can be written again if the group rejects writes.
    min_bytes = 0 if view.used[source] >= 1 else OPTIONS.nearly_empty_bytes
    shards = sorted(view.shards(source), key=lambda each: (-each[1].size, each[0].id))
    reason = (
        f"group {source} has used {min(view.used[source], 1):.0%} of its disk space, and group {target} "
        f"{view.used[target]:.0%}"
    )
    for shard, load in shards:
        if load.size < min_bytes:
            break
        if view.used_share(target, load.size) < max_used:
            return BalanceOperation("move", shard.id, reason, to=target, size=max(1, load.size))
        can_split = view.may_split and load.middle > shard.start and shard.contains(load.middle)
        if can_split and view.used_share(target, load.size // 2) < max_used:
            return BalanceOperation("split", shard.id, reason, load.middle, target, load.size // 2)
    return None


def _split_large(view: _View) -> BalanceOperation | None:
    """Split a shard that has grown too large."""
    for gid in view.gids:
        for id, load in view.windows[gid][0].shards.items():
            shard, key = view.config.by_id.get(id), load.middle
            if (
                shard is None
                or shard.gid != gid
                or load.size < OPTIONS.split_bytes
                or id in view.statistics.auto.pinned
            ):
                continue
            if load.has_pending_change or not key or key == shard.start or not shard.contains(key):
                continue
            return BalanceOperation(
                "split", shard.id, f"the shard is too large: it has {_format_mib(load.size)}", key
            )
    return None


def _split_tail(view: _View) -> BalanceOperation | None:
    """Split off the tail of a shard with sequential keys, so that the inserts go to another group."""
    for source in sorted(view.gids, key=lambda gid: (-view.work[gid], gid))[: OPTIONS.max_sources]:
        if view.work[source] < OPTIONS.min_load:
            break
        for shard, load in view.shards(source):
            if load.work < OPTIONS.min_load:
                continue
            keys = view.keys(shard)
            if not has_sequential_keys(keys) or view.loses_keys(shard):
                continue
            view.notes.append(
                f"shard {shard.id} of group {source} gets sequential keys, so all inserts go to one group at a "
                "time. To spread them, begin the keys with a part that varies, such as a hash"
            )
            largest = max(max(window) for window in keys if window)
            boundary = successor_key(largest, MAX_SPLIT_KEY_BYTES)
            target = min(
                (gid for gid in view.targets if gid != source),
                key=lambda gid: (view.fill[gid], gid),
                default=0,
            )
            if (
                target
                and view.may_split
                and load.size >= OPTIONS.min_tail_split_bytes
                and view.fill[source] > OPTIONS.overload_ratio * view.mean_fill
                and boundary
                and shard.contains(boundary)
            ):
                reason = (
                    f"sequential keys; those above {quote_key(largest)} go to group {target}, which has the "
                    "least data"
                )
                return BalanceOperation("tail", shard.id, reason, boundary, target)
    return None


def _drain_slow(view: _View) -> BalanceOperation | None:
    """Move the busiest shard away from a very slow group. Heavily loaded groups are left to the load rule."""
    if not view.statistics.records_drains:
        return None
    unweighted = {gid: view.work[gid] / view.load_weights[gid] for gid in view.gids}
    for source, cause in view.slowness.very_slow.items():
        if (
            unweighted[source] > OPTIONS.queueing_load
            or view.cooldowns.drained_groups.get(source, 0) + OPTIONS.drain_interval_ms > view.statistics.now_ms
        ):
            continue
        for target in sorted(view.targets, key=lambda gid: (unweighted[gid], gid))[: OPTIONS.max_targets]:
            used = [
                (load.work, shard.id, load.size)
                for shard, load in view.shards(source)
                if load.work
                and shard.id not in view.cooldowns.drained_shards
                and view.may_move(shard.id, target)
            ]
            if used:
                _, shard, size = max(used)
                return BalanceOperation("shed", shard, cause, to=target, size=max(1, size))
    return None


def _balance_load(view: _View) -> BalanceOperation | None:
    """Relieve the busiest overloaded group that can be relieved."""
    if view.mean_work < OPTIONS.min_load:
        view.idle_reason = "the load is too low to need balancing"
        return None
    for source in sorted(view.gids, key=lambda gid: (-view.work[gid], gid))[: OPTIONS.max_sources]:
        if view.work[source] <= OPTIONS.overload_ratio * view.mean_work:
            break
        operation = _relieve(view, source)
        if operation is not None or view.wait_reason:
            return operation
        # This group cannot be relieved, but the next one may be.
        view.idle_reason = view.idle_reason or (
            f"group {source} has {view.work[source] / view.mean_work:.0%} of the mean load, but no move or "
            "split would help: its shards are pinned, have moved within half an hour, or cannot be split so "
            "that the load is divided"
        )
    return None


class _Relief(NamedTuple):
    """An operation that would relieve an overloaded group."""

    load_after: float  # The load that the busier of the two groups would have.
    operation: BalanceOperation
    moved_bytes: int


def _relieve(view: _View, source: Gid) -> BalanceOperation | None:
    """The move or split that best relieves a group, if it helps enough and the overload has lasted."""
    best: _Relief | None = None
    source_load = view.work[source]
    targets = sorted((gid for gid in view.targets if gid != source), key=lambda gid: (view.work[gid], gid))
    if targets and not any(view.has_more_cpu(target, source) for target in targets):
        view.idle_reason = (
            f"group {source} has {source_load / view.mean_work:.0%} of the mean load, but shares its machine's "
            "processors with the others, and none of them is idle"
        )
        return None
    targets = [target for target in targets if view.has_more_cpu(target, source)]
    indivisible: set[ShardId] = set()  # A search that fails takes longest, and fails for each target alike.
    for target in targets[: OPTIONS.max_targets]:
        target_load = view.work[target]
        weight_ratio = view.load_weights[target] / view.load_weights[source]
        for shard, load in view.shards(source):
            if not view.may_move(shard.id, target):
                continue
            cause = (
                f"group {source} has {source_load / view.mean_work:.0%} of the mean load, and group {target} "
                f"has {target_load / view.mean_work:.0%}"
            )
            if shard.id not in view.cooldowns.moved and view.helps(source, target, shard.id):
                after = max(source_load - load.work, target_load + weight_ratio * load.work)
                operation = BalanceOperation("move", shard.id, cause, to=target, size=max(1, load.size))
                if best is None or after < best.load_after:
                    best = _Relief(after, operation, load.size)
            # This is the fraction of the shard whose move would give both groups the same load.
            wanted = (source_load - target_load) / (1 + weight_ratio) / load.work if load.work else 1.0
            if wanted >= 1 or not view.may_split or shard.id in indivisible:
                continue
            split = find_split_key(shard, view.keys(shard), wanted)
            if split is None:
                indivisible.add(shard.id)
            elif view.helps(source, target, shard.id, split[1]):
                key, fraction = split
                after = max(
                    source_load - fraction * load.work, target_load + weight_ratio * fraction * load.work
                )
                upper = max(1, int(fraction * load.size))
                reason = f"{cause}; the upper part has {fraction:.0%} of the shard's load"
                operation = BalanceOperation("split", shard.id, reason, key, target, upper)
                # A split adds a shard, so it must be clearly better than the best operation so far.
                if best is None or after < OPTIONS.max_load_after_ratio * best.load_after:
                    best = _Relief(after, operation, upper)
    _note_hot_keys(view, source)
    if best is None or best.load_after > OPTIONS.max_load_after_ratio * source_load:
        return None
    if view.has_lasting_overload(source, best.moved_bytes):
        return best.operation
    if sum(window.seconds for window in view.windows[source]) < 2 * OPTIONS.max_imbalance_seconds:
        # Block the later rules, because any other operation would restart the measurement.
        view.wait_reason = (
            f"group {source} has {source_load / view.mean_work:.0%} of the mean load, which may not last"
        )
    return None


def _note_hot_keys(view: _View, gid: Gid) -> None:
    """Add a note for operators about each hot key in the group."""
    for shard, load in view.shards(gid):
        hot = hot_key(view.keys(shard))
        if hot is not None and load.work > view.mean_work / 2:
            view.notes.append(
                f"{quote_key(hot)} in shard {shard.id} of group {gid} is a hot key: it has most of the shard's "
                "load, which no split can divide. Spread the data over several keys, or cache it in the "
                "application"
            )


def _balance_size(view: _View) -> BalanceOperation | None:
    """Move a shard from a group with much more than its share of the data to one with little."""
    by_size = sorted(view.gids, key=lambda gid: (-view.fill[gid], gid))
    for source in by_size[: OPTIONS.max_sources]:
        if view.fill[source] <= OPTIONS.overload_ratio * view.mean_fill:
            break
        targets = [gid for gid in reversed(by_size) if gid in view.targets and view.has_more_cpu(gid, source)]
        for target in targets[: OPTIONS.max_targets]:
            operation = _move_for_size(view, source, target)
            if operation is not None:
                return operation
    return None


def _move_for_size(view: _View, source: Gid, target: Gid) -> BalanceOperation | None:
    """Move the largest shard that narrows the difference in fill between two groups without reversing it."""
    both = view.size[source] + view.size[target]
    # With this much data, the target would be as full as the source.
    even_size = both * view.capacity[target] // (view.capacity[source] + view.capacity[target])
    spare = even_size - view.size[target]
    # The move must not cause an imbalance of load.
    max_work = max(view.mean_work, OPTIONS.min_load) - view.work[target]
    seconds = sum(window.seconds for window in view.windows[source])
    if 2 * spare < OPTIONS.min_size_difference_bytes or seconds < OPTIONS.max_imbalance_seconds:
        return None
    fit = [
        (load.size, shard.id)
        for shard, load in view.shards(source)
        if OPTIONS.min_size_difference_bytes // 8 <= load.size <= spare
        and load.work <= max_work
        and view.used_share(target, load.size) < max(OPTIONS.full_share, view.used[source])
        and shard.id not in view.cooldowns.moved
        and view.may_move(shard.id, target)
    ]
    if not fit:
        return None
    reason = (
        f"group {source} has {_format_mib(view.size[source])}, and group {target} has "
        f"{_format_mib(view.size[target])}"
    )
    if view.capacity[target] > OPTIONS.overload_ratio * view.capacity[source]:
        reason += " and more disk space"
    size, shard = max(fit)
    return BalanceOperation("move", shard, reason, to=target, size=size)


def _merge_cold(view: _View) -> BalanceOperation | None:
    """Merge two small, idle neighbours, or first move the smaller one to the other's group."""
    statistics, config = view.statistics, view.config
    if (
        statistics.now_ms < statistics.since_ms + OPTIONS.merge_warmup_ms
        or view.shard_count <= OPTIONS.min_shards_per_group * len(view.gids)
    ):
        return None
    merges = [record for record in view.recent if record.kind == "merge"]
    if len(merges) >= max_moves_per_hour(len(config.groups)):
        return None
    fresh = {
        shard for record in view.recent if record.kind == "split" for shard in (record.shard, record.other)
    }
    for left, right in pairwise(islice(config.shards(statistics.merge_cursor), OPTIONS.max_merge_candidates)):
        ids = (left.id, right.id)
        peaks = [statistics.peaks[id] for id in ids if id in statistics.peaks]
        if (
            len(peaks) < 2
            or any(statistics.now_ms < peak.since_ms + OPTIONS.merge_warmup_ms for peak in peaks)
            or not view.may_merge(left.gid)
            or not view.may_merge(right.gid)
            or not fresh.isdisjoint(ids)
            or not statistics.auto.pinned.isdisjoint(ids)
            or right.id in statistics.auto.manual_boundaries
            or sum(peak.size for peak in peaks) > OPTIONS.max_merged_bytes
            or sum(peak.work for peak in peaks) >= OPTIONS.max_merge_load
        ):
            continue
        smaller, larger = (left, right) if peaks[0].size < peaks[1].size else (right, left)
        if smaller.gid != larger.gid and (
            smaller.id in view.cooldowns.moved
            or not view.may_move(smaller.id, larger.gid)
            or larger.gid not in view.targets
        ):
            continue
        reason = f"shards {left.id} and {right.id} are small and had almost no load for half an hour"
        size = max(1, min(peak.size for peak in peaks))
        if smaller.gid == larger.gid:
            return BalanceOperation("merge", left.id, reason, to=larger.gid, size=size)
        # During a migration, the source serves the shard under its old id. So the merge is a separate
        # operation.
        return BalanceOperation("move", smaller.id, f"{reason}, and will merge", to=larger.gid, size=size)
    return None


def _format_mib(size: int) -> str:
    return f"{size / (1 << 20):,.0f} MiB"


# ---- Cooldowns
#
# The operations of the last hour restrict the next ones, so that no shard moves back and forth:
#
#     moved     A shard that has moved stays for 10 minutes. So does a large part that was split off and moved.
#     return    Keys do not return for half an hour to a group that they left, even as part of another shard.
#     drained   A group that gave up a shard because it was very slow gets none for half an hour: it looks idle
#               now, and nothing proves that it is fast again. The shard is not moved for this reason again,
#               because its own clients may be the cause of the latency.
#
# The operations are part of the replicated state (`state.py`), so a new leader enforces the same cooldowns.
# They are all lifted when an operator redistributes the shards, because shards that were taken from a group may
# have to return to it.


class Cooldowns:
    """The cooldowns that are in force at `now_ms`, computed from the recorded operations."""

    def __init__(self, auto: BalancerState, now_ms: int) -> None:
        self.moved: set[ShardId] = set()  # Shards that have moved within the last 10 minutes.
        # Shards that have left a slow group within the last half hour.
        self.drained_shards: set[ShardId] = set()
        # Those slow groups, each with the time at which it gave up its last shard.
        self.drained_groups: dict[Gid, int] = {}
        # For each shard, the groups that it has left, each with the largest size at which it left.
        self._former_groups: dict[ShardId, dict[Gid, int]] = {}
        for record in auto.operations:
            self._carry_over(record)
            if record.source and record.num > auto.redistributed_num:
                self._record_move(record, now_ms - record.at_ms)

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
        shard = record.other if record.kind == "split" else record.shard
        if age_ms < OPTIONS.return_cooldown_ms:
            left = self._former_groups[shard]
            left[record.source] = max(record.size or OPTIONS.nearly_empty_bytes, left.get(record.source, 0))
        if age_ms < OPTIONS.return_cooldown_ms and record.kind == "shed":
            self.drained_shards.add(shard)
            self.drained_groups[record.source] = record.at_ms
        is_whole = record.kind in ("move", "shed")
        if age_ms < OPTIONS.move_cooldown_ms and (
            is_whole or (record.kind == "split" and record.size >= OPTIONS.min_split_cooldown_bytes)
        ):
            self.moved.add(shard)

    def may_move(self, shard: ShardId, to: Gid, size: int) -> bool:
        """Whether the shard, which now has `size` bytes, may move to the group.

        A shard that was nearly empty when it left, and has grown much since, consists mostly of new keys and
        may return.
        """
        left = self._former_groups.get(shard, {})
        return to not in left or (
            left[to] < OPTIONS.nearly_empty_bytes and size > OPTIONS.regrowth_factor * left[to]
        )


# ---- Detecting slow groups
#
# A slow group is recognized by its latency. Throughput is no signal, because clients that wait for a slow group
# send it little. Latency has two parts: the scheduling delay until the process handles a call (long if it gets
# little CPU), and the time until a write is done (also long if the disk is slow). Both are compared with the
# other groups, because no move helps if all groups are slow.
#
#     slow        Writes take three times as long as elsewhere. The group's load counts twice, and it gets no
#                 shards until it has been fast for 30 seconds.
#     very slow   During most of half a minute, calls take at least 0.1 s and five times as long as elsewhere.
#                 The group gives up one shard every half minute until it is faster. Then it gets none for half
#                 an hour (`Cooldowns`).
#
# A single slow sync, a short compaction or a migration does not make a group very slow.


LatencyMetric = Callable[[Window], float | None]


@dataclass(frozen=True, slots=True)
class Slowness:
    """Which groups are slow or very slow."""

    load_weights: Mapping[Gid, float]  # The factor by which each group's load is multiplied.
    recently_slow: frozenset[Gid]  # The groups that are slow, or were slow recently.
    very_slow: Mapping[Gid, str]  # The very slow groups, each with the reason for draining it.


def detect_slow_groups(
    now_ms: int, newest: Mapping[Gid, Sequence[Window]], settled: Mapping[Gid, Sequence[Window]]
) -> Slowness:
    """Compare the latency of each group with that of the median group.

    `newest` has each group's last windows, which had no change under way. `settled` has all windows without a
    change under way, newest last.
    """
    slow = max(
        OPTIONS.min_slow_seconds, OPTIONS.slow_ratio * _median_group_latency(newest, total_write_seconds)
    )
    weights = {}
    for gid, windows in newest.items():
        times = _latencies(windows, total_write_seconds)
        weights[gid] = (
            OPTIONS.slow_load_weight if len(times) == OPTIONS.decision_windows and min(times) > slow else 1.0
        )
    recently_slow = {
        gid
        for gid, windows in settled.items()
        if max(_latencies(windows, total_write_seconds, now_ms - OPTIONS.slow_cooldown_ms), default=0.0) > slow
    }
    very_slow = {}
    for measure, describe in (
        (scheduling_delay_seconds, _describe_scheduling_delay),
        (write_service_seconds, _describe_write_latency),
    ):
        normal = _median_group_latency(newest, measure)
        for gid, windows in settled.items():
            latency = _sustained_latency(
                now_ms, windows, measure, max(OPTIONS.min_very_slow_seconds, OPTIONS.very_slow_ratio * normal)
            )
            if latency and gid not in very_slow:
                very_slow[gid] = f"group {gid} is slow: {describe(latency, normal)}"
    return Slowness(weights, frozenset(recently_slow | very_slow.keys()), very_slow)


def total_write_seconds(window: Window) -> float | None:
    """The mean time from the arrival of a frame of writes until it is done, or None if there was no write."""
    return window.late_seconds + window.write_seconds if window.write_seconds else None


def write_service_seconds(window: Window) -> float | None:
    """The mean time of a frame of writes without the scheduling delay, or None if there was no write."""
    return window.write_seconds or None


def scheduling_delay_seconds(window: Window) -> float | None:
    """The mean scheduling delay, or None if the group runs a version that does not report it."""
    return window.late_seconds or None


def _latencies(windows: Sequence[Window], measure: LatencyMetric, since_ms: int = 0) -> list[float]:
    """The latencies of the windows that have one. Counting idle ones as 0 would make busy groups look slow."""
    latencies = [measure(window) for window in windows if window.at_ms > since_ms]
    return [latency for latency in latencies if latency is not None]


def _median(times: Sequence[float]) -> float:
    """The lower median, because with two groups only the faster one shows the normal latency."""
    return sorted(times)[(len(times) - 1) // 2]


def _median_group_latency(newest: Mapping[Gid, Sequence[Window]], measure: LatencyMetric) -> float:
    """The latency of the median group."""
    times = [_latencies(windows, measure) for windows in newest.values()]
    return _median([min(each) for each in times if each] or [0.0])


def _sustained_latency(now_ms: int, windows: Sequence[Window], measure: LatencyMetric, limit: float) -> float:
    """The median latency, if it has exceeded the limit for long enough and still does. Otherwise 0."""
    since_ms = now_ms - OPTIONS.very_slow_period_ms
    measured = [window for window in windows if window.at_ms > since_ms and measure(window) is not None]
    if len(measured) < OPTIONS.decision_windows:
        return 0.0
    # After a migration or a gap in the reports, the windows may cover only a few seconds.
    began_ms = measured[0].at_ms - 1000 * measured[0].seconds
    if began_ms > now_ms - OPTIONS.very_slow_fraction * OPTIONS.very_slow_period_ms:
        return 0.0
    times = _latencies(measured, measure)
    too_long = [latency for latency in times if latency > limit]
    if times[-1] <= limit or len(too_long) < OPTIONS.very_slow_fraction * len(times):
        return 0.0
    return _median(times)


def _describe_scheduling_delay(latency: float, normal: float) -> str:
    return f"calls wait {_format_ms(latency)} for the CPU there, and {_format_ms(normal)} elsewhere"


def _describe_write_latency(latency: float, normal: float) -> str:
    return f"a write takes {_format_ms(latency)} there, and {_format_ms(normal)} elsewhere"


def _format_ms(seconds: float) -> str:
    return f"{max(1, round(1000 * seconds)):,} ms"
