"""The recent load of the cluster, for the charts of the web page: a ring buffer of rates and latencies.

It lives in the memory of the controller that serves the page, and begins anew when that process restarts.
"""

from collections import deque
from dataclasses import dataclass, replace
from math import inf
from typing import NamedTuple

from shardkv.shardctrler.queries.visibility import KeyVisibility, round_up
from shardkv.shardctrler.shard_map import Gid
from shardkv.wire.util.steps import Steps, run_at_once
from shardkv_ops.observe.collecting.group_load import Load, LoadTracker
from shardkv_ops.observe.collecting.overview import Overview


@dataclass(frozen=True)
class HistoryOptions:
    span_seconds: float = 300.0  # Older points are dropped.
    # Rates are computed over at least this interval. With the span, it bounds the number of points.
    min_interval_seconds: float = 2.0
    # While no browser shows the page, the controller takes a sample at this interval. A sample costs one status
    # request to each process.
    idle_interval_seconds: float = 5.0
    # No rate is computed over a longer gap, as after an outage, because that average would pass for current.
    max_interval_seconds: float = 15.0
    # The last two intervals suit this many replicas. With more, they grow in proportion, as the cost does.
    replicas: int = 150


class Point(NamedTuple):
    """The load of the cluster at a monotonic time, with the meanings of `Load`. Its JSON is a list."""

    seconds: float
    reads: float | None
    writes: float | None
    read_ms: float | None
    write_ms: float | None


class History:
    """Derives rates and latencies from successive overviews, and keeps those of the whole cluster."""

    def __init__(self, options: HistoryOptions) -> None:
        self._options = options
        self._tracker = LoadTracker()
        self._latest: dict[Gid, Load] = {}  # The loads of the last point. Key 0 has the whole cluster's.
        self._points: deque[Point] = deque()
        self._stretch = 1.0  # The factor by which the cluster's size prolongs the intervals.

    def record(self, overview: Overview, now: float) -> None:
        """Add a point, unless the last one is too recent. The overview does not need sizes."""
        run_at_once(self.record_steps(overview, now))

    def record_steps(self, overview: Overview, now: float) -> Steps[None]:
        interval = now - self._points[-1].seconds if self._points else inf
        if interval < self._options.min_interval_seconds:
            return
        if interval > self._stretch * self._options.max_interval_seconds:
            self._tracker = LoadTracker()
        self._stretch = max(1.0, overview.replica_count / self._options.replicas)
        self._latest = yield from self._tracker.update_steps(overview, now)
        total = self._latest[0]
        self._points.append(Point(now, total.reads, total.writes, total.read_ms, total.write_ms))
        while now - self._points[0].seconds > self._options.span_seconds:
            self._points.popleft()

    def seconds_until_sample(self, now: float) -> float:
        """The time until the next background sample, unless a browser's request causes an earlier one."""
        if not self._points:
            return 0.0
        return self._points[-1].seconds + self._stretch * self._options.idle_interval_seconds - now

    def loads(self, overview: Overview) -> dict[Gid, Load]:
        """The sizes in this overview, with the rates and latencies of the latest point."""
        return run_at_once(self.load_steps(overview))

    def load_steps(self, overview: Overview) -> Steps[dict[Gid, Load]]:
        loads = yield from LoadTracker().update_steps(overview, 0.0)
        for gid in loads.keys() & self._latest.keys():
            last = self._latest[gid]
            loads[gid] = replace(
                loads[gid], reads=last.reads, writes=last.writes, read_ms=last.read_ms, write_ms=last.write_ms
            )
        return loads

    def points(self, visibility: KeyVisibility) -> list[Point]:
        """The points, oldest first, reduced to what a user may see."""
        return [
            Point(seconds, visible_rate(reads, visibility), visible_rate(writes, visibility), read_ms, write_ms)
            for seconds, reads, writes, read_ms, write_ms in self._points
        ]


def visible_rate(rate: float | None, visibility: KeyVisibility) -> float | None:
    """Round a rate for a user with prefixes, because the exact one would count the operations of others."""
    return round_up(int(rate)) if rate is not None and visibility.prefixes else rate
