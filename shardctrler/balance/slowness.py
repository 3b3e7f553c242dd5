"""Outlier detection by latency: which groups are slow. Pure.

A slow group is recognized by its latency. Throughput is no signal, because clients that wait for a slow group
send it little. Latency has two parts: the scheduling delay until the process handles a call (long if it gets
little CPU), and the time until a write is done (also long if the disk is slow). Both are compared with the
other groups, because no move helps if all groups are slow.

    slow        Writes take three times as long as elsewhere. The group's load counts twice, and it gets no
                shards until it has been fast for 30 seconds.
    very slow   During most of half a minute, calls take at least 0.1 s and five times as long as elsewhere.
                The group gives up one shard every half minute until it is faster. Then it gets none for half
                an hour (`Cooldowns`).

A single slow sync, a short compaction or a migration does not make a group very slow. Nor is distance a fault:
the limits for a group's writes rise with the RTT between its replicas.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from shardkv.shardctrler.balance.loads import Window
from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.shard_map import Gid

LatencyMetric = Callable[[Window], float | None]


@dataclass(frozen=True, slots=True)
class Slowness:
    """Which groups are slow or very slow."""

    load_weights: Mapping[Gid, float]  # The factor by which each group's load is multiplied.
    recently_slow: frozenset[Gid]  # The groups that are slow, or were slow recently.
    very_slow: Mapping[Gid, str]  # The very slow groups, each with the reason for draining it.
    slow_seconds: float = 0.0  # A window with slower writes than this, apart from distance, is slow.

    def weight_in(self, gid: Gid, window: Window) -> float:
        """The group's load weight in an earlier window. A group that has just become slow had none then."""
        was_slow = (total_write_seconds(window) or 0.0) > self.slow_seconds + _distance_seconds([window])
        return self.load_weights[gid] if was_slow else 1.0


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
        is_slow = len(times) == OPTIONS.decision_windows and min(times) > slow + _distance_seconds(windows)
        weights[gid] = OPTIONS.slow_load_weight if is_slow else 1.0
    recently_slow = {
        gid
        for gid, windows in settled.items()
        if max(_latencies(windows, total_write_seconds, now_ms - OPTIONS.slow_cooldown_ms), default=0.0)
        > slow + _distance_seconds(windows)
    }
    very_slow = {}
    for measure, describe in (
        (scheduling_delay_seconds, _describe_scheduling_delay),
        (write_service_seconds, _describe_write_latency),
    ):
        normal = _median_group_latency(newest, measure)
        limit = max(OPTIONS.min_very_slow_seconds, OPTIONS.very_slow_ratio * normal)
        for gid, windows in settled.items():
            distance = _distance_seconds(windows) if measure is write_service_seconds else 0.0
            latency = _sustained_latency(now_ms, windows, measure, limit + distance)
            if latency and gid not in very_slow:
                very_slow[gid] = f"group {gid} is slow: {describe(latency, normal)}"
    return Slowness(weights, frozenset(recently_slow | very_slow.keys()), very_slow, slow)


def total_write_seconds(window: Window) -> float | None:
    """The mean time from the arrival of a frame of writes until it is done, or None if there was no write."""
    return window.late_seconds + window.write_seconds if window.write_seconds else None


def write_service_seconds(window: Window) -> float | None:
    """The mean time of a frame of writes without the scheduling delay, or None if there was no write."""
    return window.write_seconds or None


def scheduling_delay_seconds(window: Window) -> float | None:
    """The mean scheduling delay, or None if the group runs a version that does not report it."""
    return window.late_seconds or None


def _distance_seconds(windows: Sequence[Window]) -> float:
    """How much of a group's write latency the distance between its replicas may explain."""
    return OPTIONS.distance_factor * max([window.quorum_rtt_seconds for window in windows], default=0.0)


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
    newest_first = (latency for latency in map(measure, reversed(windows)) if latency is not None)
    if next(newest_first, 0.0) <= limit:
        return 0.0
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
    if len(too_long) < OPTIONS.very_slow_fraction * len(times):
        return 0.0
    return _median(times)


def _describe_scheduling_delay(latency: float, normal: float) -> str:
    return f"calls wait {_format_ms(latency)} for the CPU there, and {_format_ms(normal)} elsewhere"


def _describe_write_latency(latency: float, normal: float) -> str:
    return f"a write takes {_format_ms(latency)} there, and {_format_ms(normal)} elsewhere"


def _format_ms(seconds: float) -> str:
    return f"{max(1, round(1000 * seconds)):,} ms"
