"""The balancer's load statistics: a sliding window of each group's reports, and each shard's peak load. Pure.

The controllers' leader keeps them in memory. They are bounded, because only the newest windows keep their
per-shard statistics. A new leader starts with none, and decides nothing until it has enough reports.
"""

from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace

from shardkv.shardctrler.balance.disks import Disk
from shardkv.shardctrler.balance.liveness import Liveness
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.shard_map import NO_GROUP, Gid, Shard, ShardId
from shardkv.wire.util.immutable import immutable

MIN_HEAT_SAMPLES = 32  # A shard that has load keeps at least this many of its latest sampled keys.


@immutable
class ShardLoad:
    """One shard's load in a window. `work` is in work units (`shardkv/state/shard_load.py`) per second."""

    work: float
    size: int  # The bytes that the shard holds.
    keys: tuple[bytes, ...] = ()  # Sampled keys. Each stands for the same amount of work.
    middle: bytes = b""  # The key below which half of the bytes lie. It is empty if unknown.
    # A change of the shard is pending at its group, and another one would queue behind it.
    has_pending_change: bool = False
    # Its keys ascend, but most are deleted or expire again.
    loses_keys: bool = False


class PackedLoads(Mapping[ShardId, ShardLoad]):
    """The loads of one report, stored as plain tuples of their fields.

    The garbage collector stops tracking such tuples. A large cluster reports 20,000 loads a second. As objects,
    they would cause a full collection every few seconds, and make each take twice as long.
    """

    def __init__(self, rows: dict[ShardId, tuple[float, int, tuple[bytes, ...], bytes, bool, bool]]) -> None:
        self._rows = rows

    def __getitem__(self, shard: ShardId) -> ShardLoad:
        return ShardLoad(*self._rows[shard])

    def __contains__(self, shard: object) -> bool:
        return shard in self._rows

    def __iter__(self) -> Iterator[ShardId]:
        return iter(self._rows)

    def __len__(self) -> int:
        return len(self._rows)


@dataclass(frozen=True, slots=True)
class Window:
    """One load report of a group, which covers the last `seconds`."""

    num: int  # The configuration that the group had reached when the window began.
    seconds: float
    work: float  # The work units per second of all shards.
    size: int
    shards: Mapping[ShardId, ShardLoad] = field(default_factory=dict)
    settled: bool = True  # No move, split or merge was under way at any time in the window.
    low_on_space: bool = False  # The leader's disk is nearly full, so the group gets no more data.
    at_ms: int = 0  # When the report arrived.
    write_seconds: float = 0.0  # The mean duration of a frame of writes, or 0 if there was none.
    late_seconds: float = 0.0  # The mean delay until the leader's process handled a call, or 0 if not reported.
    term: int = 0  # The Raft term of the group's leader.
    number: int = 0  # The sequence number of the report, or 0 if the group does not number them.
    # If only migrations keep the group from being settled, these are the other groups in them.
    partners: frozenset[Gid] = frozenset()
    waiting: frozenset[Gid] = frozenset()  # The groups whose migrations with this one cannot begin yet.
    steady_ms: int = OPTIONS.peak_memory_ms  # For how long the group has reported without a gap.
    machine: int = 0  # Identifies the machine of the group's leader. It is 0 if unknown.
    busy: float = 0.0  # The CPU usage of that machine, from 0 to 1.
    processors: int = 0  # The number of its processors, or 0 if unknown.
    disks: tuple[Disk, ...] = ()  # The disks of the group's voters, as far as they are known.
    restore_generation: int = 0  # It grows when a restore of the group's shards ends.
    may_have_large_shard: bool = True  # If it is false, a decision need not search `shards` for one.
    quorum_rtt_seconds: float = 0.0  # The part of `write_seconds` that is the distance between the replicas.
    next_ms: int = 0  # The length of the next window, which the controllers have set in their reply.
    # The work of the shards that the group still serves, although the map has given them to another one.
    outgoing: Mapping[ShardId, float] = field(default_factory=dict)

    @property
    def has_idle_processor(self) -> bool:
        """Whether the machine has capacity for another busy leader, which uses about one processor."""
        return (
            (1 - self.busy) * self.processors >= 1
            if self.processors
            else self.busy < OPTIONS.saturated_cpu_fraction
        )

    def is_late(self, now_ms: int) -> bool:
        """Whether the next report should have come by now, even if one was lost."""
        return self.at_ms + 2 * max(1000 * self.seconds, self.next_ms) + OPTIONS.late_report_ms < now_ms

    def is_settled(self, stuck: Set[Gid]) -> bool:
        """Whether nothing was under way except migrations with the `stuck` groups, which make no progress."""
        return self.settled or (bool(self.partners) and self.partners <= stuck)


@dataclass(slots=True)
class Peak:
    """The peak load of a shard in each recent period, newest first, and its last known size."""

    period: int
    works: Sequence[float]
    size: int
    # These three are from the last reports, which may be from the shard's previous group.
    last_work: float = 0.0
    last_keys: tuple[bytes, ...] = ()
    last_gid: Gid = NO_GROUP
    since_ms: int = 0  # When this leader got the first report of the shard.

    @property
    def work(self) -> float:
        return max(self.works)


class LoadStatistics:
    """The load statistics that the leader has collected in its current term."""

    def __init__(self, now_ms: int, new: Collection[Gid] = ()) -> None:
        """`new` has the groups that joined too recently to have had an outage."""
        self.since_ms = now_ms  # When the statistics began, or when the last restore ended.
        self._restore_generation = 0
        self.windows: dict[Gid, deque[Window]] = {}
        self._latest: dict[Gid, Window] = {}  # Unlike `windows`, this also has the groups that are leaving.
        self.peaks: dict[ShardId, Peak] = {}
        self.liveness = Liveness(now_ms, new)

    def add_report(self, gid: Gid, window: Window, now_ms: int) -> None:
        """Add a group's report, and update its liveness and the peaks of its shards."""
        windows = self.windows.setdefault(gid, deque(maxlen=OPTIONS.max_windows))
        if windows and window.number:
            if window.term != windows[-1].term:
                windows.clear()  # The windows of a new leader do not continue those of the previous one.
            elif window.number <= windows[-1].number:
                # A report is sent again if its reply was lost. Counting it twice would suggest a lasting load.
                return
        stuck = {partner for partner in window.partners if self.liveness.is_stuck(partner, gid, now_ms)}
        self.liveness.record_report(gid, now_ms, not window.is_settled(stuck), window.waiting, window.steady_ms)
        windows.append(window)
        self.record_latest(gid, window)
        if window.restore_generation > self._restore_generation:
            # The time before a restore shows nothing about the load of the restored keys.
            self._restore_generation, self.since_ms = window.restore_generation, now_ms
        if len(windows) > OPTIONS.decision_windows:
            windows[-1 - OPTIONS.decision_windows] = replace(windows[-1 - OPTIONS.decision_windows], shards={})
        period = now_ms // (OPTIONS.peak_memory_ms // OPTIONS.peak_periods)
        for shard, load in window.shards.items():
            peak = self.peaks.get(shard)
            if peak is None:
                works = (0.0,) * (OPTIONS.peak_periods + 1)
                peak = self.peaks[shard] = Peak(period, works, load.size, since_ms=now_ms)
            if period > peak.period:
                passed = min(period - peak.period, OPTIONS.peak_periods + 1)
                peak.works = (0.0,) * passed + tuple(peak.works[: OPTIONS.peak_periods + 1 - passed])
                peak.period = period
            if load.work > peak.works[0]:
                peak.works = (load.work, *peak.works[1:])
            peak.size = load.size
            peak.last_gid, peak.last_work = gid, load.work
            # One window of a light load has too few samples for the heat map, so earlier ones fill them up.
            earlier = peak.last_keys[: max(0, MIN_HEAT_SAMPLES - len(load.keys))] if load.work else ()
            peak.last_keys = load.keys + earlier

    def record_latest(self, gid: Gid, window: Window) -> None:
        """Record a report for the heat map. The group may have left the map, and still serve shards."""
        self._latest[gid] = window
        for shard, work in window.outgoing.items():
            peak = self.peaks.get(shard)
            if peak is not None and peak.last_gid == gid:
                peak.last_work = work

    def is_unknown(self, shard: Shard, now_ms: int) -> bool:
        """Whether the group that serves a shard does not report."""
        peak = self.peaks.get(shard.id)
        window = self._latest.get(peak.last_gid if peak else shard.gid)
        return window is None or window.is_late(now_ms)

    def last_load(self, shard: Shard, now_ms: int) -> ShardLoad | None:
        """The last reported load of a shard, or no work if the group that reported it has stopped reporting.

        During a migration, that group is the source, because the target does not report the shard yet.
        """
        peak = self.peaks.get(shard.id)
        if peak is None:
            return None
        if self.is_unknown(shard, now_ms):
            return ShardLoad(0.0, peak.size)
        if peak.last_gid != shard.gid:  # The source's reports lack a shard before those of its target have it.
            return ShardLoad(peak.last_work, peak.size, peak.last_keys)
        # A report of many shards omits some. But none has more work than its whole group.
        return ShardLoad(min(peak.last_work, self._latest[peak.last_gid].work), peak.size, peak.last_keys)

    def shard_loads(self, shards: Collection[ShardId]) -> dict[ShardId, float]:
        """The last load of each of these shards. If the clients are pausing, the recent peaks stand in for it.

        The result is empty if neither is worth spreading.
        """
        peaks = {shard: peak for shard, peak in self.peaks.items() if shard in shards}
        loads = {shard: peak.last_work for shard, peak in peaks.items()}
        if sum(loads.values()) < OPTIONS.min_load:
            loads = {shard: peak.work for shard, peak in peaks.items()}
        if sum(loads.values()) < OPTIONS.min_load:
            return {}
        return dict.fromkeys(shards, 0.0) | loads

    def total_work(self, now_ms: int) -> float:
        """The work of the groups that still report."""
        return sum(window.work for window in self._latest.values() if not window.is_late(now_ms))

    def migration_partners(self) -> set[Gid]:
        """The other groups of all reported migrations. Some of them may have left the map."""
        return {gid for windows in self.windows.values() for window in windows for gid in window.partners}

    def prune(self, gids: Collection[Gid], shards: Mapping[ShardId, object], now_ms: int) -> None:
        """Forget the groups that left, and from time to time the shards that no longer exist."""
        self.liveness.expect(gids, now_ms)
        self.liveness.forget_departed(gids, now_ms)
        self.windows = {gid: windows for gid, windows in self.windows.items() if gid in gids}
        self._latest = {gid: window for gid, window in self._latest.items() if not window.is_late(now_ms)}
        if len(self.peaks) > 2 * len(shards) + 100:
            self.peaks = {shard: peak for shard, peak in self.peaks.items() if shard in shards}
