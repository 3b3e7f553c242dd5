"""The results of a load run: throughput and latency histograms per interval, and their totals.

This module does no I/O.
"""

from array import array
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from struct import Struct
from typing import Any, NamedTuple

from shardkv.wire.calls import Reason
from shardkv.wire.util.text import format_time
from shardkv_addons.benchmark.work import Work, total_work
from shardkv_addons.benchmark.workload import KINDS

INTERVAL_SECONDS = 0.5


class SeenConfig(NamedTuple):
    """A configuration of the shard map, and the Unix time at which the command learned of it."""

    seen_at: float
    num: int


class MapEvent(NamedTuple):
    """A change of the shard map or the end of a move, and the Unix time at which the command learned of it."""

    seen_at: float
    text: str
    is_end_of_move: bool = False


def config_at(configs: Sequence[SeenConfig], moment: float) -> int | None:
    """The number of the latest configuration that was known at this Unix time."""
    return next((config.num for config in reversed(configs) if config.seen_at <= moment), None)


@dataclass
class Interval:
    """The measurements of half a second, of one worker or of all. Latencies are in seconds."""

    by_kind: list[Histogram] = field(default_factory=lambda: [Histogram() for _ in KINDS])
    # The number of replies from each group; see `RunResults.group_shares`.
    by_group: Counter[int] = field(default_factory=Counter)
    errors: int = 0
    first_error: str = ""
    first_error_reason: Reason = Reason.OTHER  # The advice for a failed run depends on this.
    work: Work = field(default_factory=Work)
    end_seconds: float = 0.0  # The end of the interval, since the start of the measurement.
    ended_at: float = 0.0  # The same as a Unix time.
    # The change in the number of operations that are due but have not begun. It may be negative.
    backlog_growth: int = 0
    cpu_seconds: float = 0.0  # The CPU time of the load generator.
    # The latencies of `by_kind` again, by the group that served each operation's first key.
    group_latencies: defaultdict[int, Histogram] = field(default_factory=lambda: defaultdict(Histogram))

    @property
    def operations(self) -> int:
        return sum(histogram.count for histogram in self.by_kind)

    def merge(self, other: Interval) -> None:
        for own, added in zip(self.by_kind, other.by_kind, strict=True):
            own.merge(added)
        self.by_group.update(other.by_group)
        for gid, added in other.group_latencies.items():
            self.group_latencies[gid].merge(added)
        self.work = total_work((self.work, other.work))
        self.errors += other.errors
        self.end_seconds = max(self.end_seconds, other.end_seconds)
        self.ended_at = max(self.ended_at, other.ended_at)
        self.backlog_growth += other.backlog_growth
        self.cpu_seconds += other.cpu_seconds
        if not self.first_error:
            self.first_error = other.first_error
            self.first_error_reason = other.first_error_reason

    def all(self) -> Histogram:
        """The latencies of all kinds of operations."""
        combined = Histogram()
        for histogram in self.by_kind:
            combined.merge(histogram)
        return combined

    def operations_of(self, gid: int) -> float:
        """The group's part of the operations, by its share of the replies. An operation may need several."""
        return self.operations * self.by_group[gid] / (self.by_group.total() or 1)

    def latencies_of(self, gid: int) -> Histogram:
        return self.group_latencies.get(gid) or Histogram()

    def encode(self) -> dict[str, Any]:
        return {
            "by_kind": [histogram.encode() for histogram in self.by_kind],
            "by_group": dict(self.by_group),
            "errors": self.errors,
            "first_error": self.first_error,
            "first_error_reason": self.first_error_reason.name,
            "work": tuple(self.work),
            "end_seconds": self.end_seconds,
            "ended_at": self.ended_at,
            "backlog_growth": self.backlog_growth,
            "cpu_seconds": self.cpu_seconds,
            "group_latencies": {gid: each.encode() for gid, each in self.group_latencies.items()},
        }

    @classmethod
    def decode(cls, data: dict[str, Any]) -> Interval:
        group_latencies = {gid: Histogram.decode(each) for gid, each in data["group_latencies"].items()}
        return cls(
            [Histogram.decode(encoded) for encoded in data["by_kind"]],
            Counter(data["by_group"]),
            data["errors"],
            data["first_error"],
            Reason[data["first_error_reason"]],
            Work(*data["work"]),
            end_seconds=data["end_seconds"],
            ended_at=data["ended_at"],
            backlog_growth=data["backlog_growth"],
            cpu_seconds=data["cpu_seconds"],
            group_latencies=defaultdict(Histogram, group_latencies),
        )


@dataclass
class RunResults:
    """The measurements of a whole run."""

    # The intervals, indexed by half seconds since the start.
    intervals: dict[int, Interval] = field(default_factory=dict)
    seconds: float = 0.0
    interrupted: bool = False  # True if Ctrl-C ended the run. The results then cover the time until then.
    insert_span: int = 0  # The largest `OperationGenerator.insert_span` that a worker has reported.
    groups: set[int] = field(default_factory=set)  # These groups are reported even if they got no operation.
    configs: list[SeenConfig] = field(default_factory=list)  # In the order in which they were seen.
    cpu_seconds: dict[int, float] = field(default_factory=dict)  # The CPU time of each worker.
    events: list[MapEvent] = field(default_factory=list)

    @property
    def started_at(self) -> float:
        """The Unix time at which the measurement began. A worker may report late, but never early."""
        return min((each.ended_at - each.end_seconds for each in self.intervals.values()), default=0.0)

    @property
    def generator_cpu(self) -> float:
        """The share of a core that the busiest worker has used."""
        return max(self.cpu_seconds.values(), default=0.0) / self.seconds if self.seconds else 0.0

    def interrupt(self) -> None:
        """Record the interruption. The workers will not report a duration, so derive it from the intervals."""
        self.interrupted = True
        self.seconds = (max(self.intervals, default=-1) + 1) * INTERVAL_SECONDS

    def add(self, index: int, interval: Interval) -> None:
        self.intervals.setdefault(index, Interval()).merge(interval)

    def timeline(self) -> list[tuple[float, float, Interval]]:
        """Return (start, length, interval), in seconds. The last, partial interval is omitted if too short."""
        found = []
        for index, interval in sorted(self.intervals.items()):
            start = index * INTERVAL_SECONDS
            length = min(INTERVAL_SECONDS, self.seconds - start)
            if length > INTERVAL_SECONDS / 5:
                found.append((start, length, interval))
        return found

    def measured_events(self) -> list[tuple[float, MapEvent]]:
        """The events during the measurement, each with the seconds since its start."""
        started_at = self.started_at
        timed = [(event.seen_at - started_at, event) for event in sorted(self.events)]
        return [(seconds, event) for seconds, event in timed if 0 < seconds <= self.seconds]

    def total(self) -> Interval:
        combined = Interval()
        for interval in self.intervals.values():
            combined.merge(interval)
        return combined

    def group_shares(self) -> dict[int, float]:
        """Return each group's share of all replies. An operation, such as a scan, may need several."""
        replies = Counter(dict.fromkeys(self.groups, 0))
        for interval in self.intervals.values():
            replies.update(interval.by_group)
        combined = replies.total() or 1
        return {gid: count / combined for gid, count in sorted(replies.items())}

    def as_json(self) -> dict[str, object]:
        total = self.total()
        rate = 1 / self.seconds if self.seconds else 0.0
        started_at, gids = self.started_at, list(self.group_shares())
        return {
            "ops_per_s": round(total.operations * rate, 1),
            "ops": total.operations,
            "errors": total.errors,
            **({"first_error": total.first_error} if total.errors else {}),
            "never_began": total.backlog_growth,
            "generator_cpu": round(self.generator_cpu, 3),
            "misses": total.work.misses,
            "bytes_read": total.work.bytes_read,
            "bytes_written": total.work.bytes_written,
            **_latencies(total.all()),
            "seconds": round(self.seconds, 3),
            "interrupted": self.interrupted,
            "by_group": _group_figures(total, gids, rate),
            "by_kind": {
                name: {"ops_per_s": round(histogram.count * rate, 1), **_latencies(histogram)}
                for name, histogram in zip(KINDS, total.by_kind, strict=True)
                if histogram.count
            },
            "timeline": [
                {
                    "seconds": round(start, 1),
                    "time": format_time(round((started_at + start) * 1000)),
                    "config": config_at(self.configs, interval.ended_at),
                    "ops_per_s": round(interval.operations / length, 1),
                    "errors": interval.errors,
                    **_latencies(interval.all()),
                    "by_group": _group_figures(interval, gids, 1 / length),
                }
                for start, length, interval in self.timeline()
            ],
            "map_events": [
                {"seconds": round(seconds, 3), "text": event.text, "is_end_of_move": event.is_end_of_move}
                for seconds, event in self.measured_events()
            ],
        }


def _group_figures(interval: Interval, gids: Sequence[int], rate: float) -> dict[str, dict[str, float]]:
    """`rate` is the reciprocal of the interval's length in seconds."""
    return {
        str(gid): {
            "ops_per_s": round(interval.operations_of(gid) * rate, 1),
            **_latencies(interval.latencies_of(gid)),
        }
        for gid in gids
    }


def _latencies(histogram: Histogram) -> dict[str, float]:
    shares = {"p50_ms": 0.5, "p95_ms": 0.95, "p99_ms": 0.99, "p999_ms": 0.999, "max_ms": 1.0}
    return {name: round(histogram.percentile(share) * 1000, 3) for name, share in shares.items()}


# ---- A log-linear latency histogram
#
# As in HdrHistogram (Tene), the *relative* precision is the same over any range, so millions of latencies fit
# into a few kilobytes. A double has an exponent and a fraction, so its top bits can serve as the number of a
# bucket. With 7 bits of the fraction, a bucket is less than 0.8% wide, from nanoseconds to hours.


FRACTION_BITS = 7
_SHIFT = 52 - FRACTION_BITS
_BITS, _DOUBLE = Struct("<Q"), Struct("<d")


class Histogram:
    """A histogram of non-negative numbers. Its results are accurate to the width of a bucket."""

    def __init__(self) -> None:
        self._buckets: Counter[int] = Counter()
        self.count = 0
        self.highest = 0.0

    def add_all(self, values: Sequence[float]) -> None:  # Hot path: runs per operation.
        """Add values, which must be at least 0. Fast for many values at a time."""
        if values:
            bits = array("Q", array("d", values).tobytes())
            self._buckets.update([number >> _SHIFT for number in bits])
            self.count += len(values)
            self.highest = max(self.highest, max(values))

    def merge(self, other: Histogram) -> None:
        self._buckets.update(other._buckets)
        self.count += other.count
        self.highest = max(self.highest, other.highest)

    def percentile(self, fraction: float) -> float:
        """Return the quantile for `fraction`, which is between 0 and 1. Returns 0 if there are no values."""
        assert 0 <= fraction <= 1
        remaining = fraction * self.count
        for bucket in sorted(self._buckets):
            remaining -= self._buckets[bucket]
            if remaining <= 0:
                return min(_upper_edge(bucket), self.highest)
        return self.highest

    def encode(self) -> dict[str, object]:
        """The data for `decode` in another process."""
        return {"buckets": dict(self._buckets), "highest": self.highest}

    @classmethod
    def decode(cls, data: Mapping[str, object]) -> Histogram:
        histogram = cls()
        buckets, highest = data["buckets"], data["highest"]
        assert isinstance(buckets, dict) and isinstance(highest, float)
        histogram._buckets.update(buckets)
        histogram.count = sum(buckets.values())
        histogram.highest = highest
        return histogram


def _upper_edge(bucket: int) -> float:
    return _DOUBLE.unpack(_BITS.pack((bucket + 1) << _SHIFT))[0]
