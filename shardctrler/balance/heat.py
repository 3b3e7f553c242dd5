"""The heat map of the load over keys and time, downsampled to a small grid. Pure.

A column is a period of time, and holds its mean load as *points*: the sampled keys of the shards, each with
its share of the load. A shard without samples is one point at its start. The mean is over *readings* of all
shards' loads, which are as frequent as the groups' reports unless the map is large. When there are too many
columns, they are merged in pairs, and later columns cover twice the time. So a quarter of an hour is shown in
steps of 10 s, and a day in steps of about a quarter of an hour.

A cell of the grid is the sum of the points in its row. The rows are the shards, or equally many shards each.
They are not cut to equal loads, because all would then have the same colour. To name the keys of a busy row,
the prefix that has nearly all of its load becomes a row of its own.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from math import ceil

from shardkv.shardctrler.balance.loads import ShardLoad
from shardkv.shardctrler.balance.split_keys import common_prefix
from shardkv.shardctrler.shard_map import Shard
from shardkv.wire.kv.frames import after_prefix
from shardkv.wire.kv.key_ranges import KeyRanges

# The time that a column covers until columns are first merged.
FIRST_STEP_MS = 10_000
MAX_COLUMNS = 96
# Neighbouring points are joined while together they have at most 1/POINTS_PER_COLUMN of the load.
POINTS_PER_COLUMN = 256
MAX_KEY_BYTES = 256  # Sampled keys are truncated to this length, but never to below the start of their shard.
MAX_SHARD_ROWS = 24  # With more shards, a row has several.
MAX_HOT_PREFIXES = 4  # This many of the busiest rows may be divided at a prefix, each into up to three.
HOT_FRACTION = 0.8  # A prefix needs this much of its row's load, so that it is drawn as dark as the row.
MIN_HOT_WORK = 64.0  # A row with less work per second has too few samples to show a prefix.
SEARCHED_COLUMNS = 8  # The search for a prefix reads this many of a row's busiest columns.
SHARDS_PER_YIELD = 250  # `HeatMap.record` yields after this many shards.
READING_MS_PER_SHARD = 2  # Each shard lengthens the pause between two readings, which bounds their cost.

Point = tuple[bytes, float]  # A key and a load.


@dataclass(frozen=True, slots=True)
class Column:
    at_ms: int  # When the column's period began, by the replicated clock.
    date_ms: int  # The same by the wall clock, for people.
    points: list[Point]  # They are in key order.
    # The rows that lacked a group's report in every reading. Whole rows keep this small in a large map.
    unknown: KeyRanges

    def unknown_rows(self, starts: Sequence[bytes]) -> list[int]:
        """The numbers of the rows whose load is not fully known, given the start key of each row."""
        return [row for row, span in enumerate(pairwise([*starts, b""])) if self.unknown.overlaps(*span)]


@dataclass(frozen=True, slots=True)
class _Mean:
    """The mean of successive readings."""

    readings: int
    covered_ms: int  # The time for which they stand.
    points: list[Point]


class HeatMap:
    """The columns of the heat map, oldest first."""

    def __init__(self) -> None:
        self.step_ms = FIRST_STEP_MS
        self.columns: list[Column] = []
        self._read_at_ms = 0  # The time of the last reading.
        self._means: list[_Mean] = []  # The readings of the last column, oldest first.

    def is_due(self, now_ms: int, window_ms: int, shards: int) -> bool:
        """Whether to take a reading. Two in each window miss no report."""
        pause_ms = max(window_ms // 2, READING_MS_PER_SHARD * shards)
        return self._needs_column(now_ms) or now_ms >= self._read_at_ms + pause_ms

    def _needs_column(self, now_ms: int) -> bool:
        return not self.columns or now_ms >= self.columns[-1].at_ms + self.step_ms

    def record(
        self,
        now_ms: int,
        shards: Sequence[Shard],
        load_of: Callable[[Shard], ShardLoad | None],
        total: float,
        wall_ms: int = 0,
        is_unknown: Callable[[Shard], bool] = lambda shard: False,
    ) -> Iterator[None]:
        """Add a reading of the shards' current loads, whose sum is `total`. It yields regularly, because the
        map may have 100,000 shards. Only one call may run at a time.
        """
        points: list[Point] = []
        rows = list(pairwise([*shard_rows(shards), b""]))
        unknown = set()
        for count, shard in enumerate(shards, 1):
            if is_unknown(shard):
                unknown.add(rows[bisect_right(rows, shard.start, key=lambda row: row[0]) - 1])
            load = load_of(shard)
            if load is not None and load.work:
                # If the next shard was split off after the last report, this load includes that shard's.
                is_split = count < len(shards) and load_of(shards[count]) is None
                keys = [key for key in load.keys if is_split or shard.contains(key)] or [shard.start]
                # The last byte is dropped, so that no row is named by a whole key.
                for key in sorted(max(shard.start, key[:-1][:MAX_KEY_BYTES]) for key in keys):
                    _append_point(points, key, load.work / len(keys), total / POINTS_PER_COLUMN)
            if count % SHARDS_PER_YIELD == 0:
                yield
        self._add_reading(now_ms, wall_ms or now_ms, points, KeyRanges.of(unknown))

    def _add_reading(self, now_ms: int, date_ms: int, points: list[Point], unknown: KeyRanges) -> None:
        """A reading stands for the time since the previous one."""
        weight_ms = max(1, now_ms - self._read_at_ms) if self.columns else 1
        if self._needs_column(now_ms):
            self.columns.append(Column(now_ms, date_ms, [], unknown))
            self._means.clear()
        # Each averaging shifts a little load to lower keys. So readings are merged as in pairwise summation,
        # where each takes part in only a logarithmic number of merges.
        means = self._means
        means.append(_Mean(1, weight_ms, points))
        while len(means) > 1 and means[-2].readings == means[-1].readings:
            means[-2:] = [_merge(means[-2:])]
        self.columns[-1] = _extend(self.columns[-1], _merge(means).points, unknown)
        self._read_at_ms = now_ms
        if len(self.columns) > MAX_COLUMNS:
            pairs = zip(self.columns[::2], self.columns[1::2], strict=False)
            left = self.columns[-1:] if len(self.columns) % 2 else []
            self.columns = [
                _extend(first, average_points([first.points, second.points]), second.unknown)
                for first, second in pairs
            ] + left
            self.step_ms *= 2

    def grid(self, shards: Sequence[Shard]) -> tuple[list[bytes], list[list[float]]]:
        """The start keys of the rows, and each column's load in them. `shards` is the present map."""
        starts = shard_rows(shards)
        by_row = zip(*(_divide(column.points, starts) for column in self.columns), strict=True)
        rows = [sorted(cells, key=_work)[-SEARCHED_COLUMNS:] for cells in by_row]
        cuts = set()
        for row in sorted(range(len(rows)), key=lambda row: _work(rows[row][-1]))[-MAX_HOT_PREFIXES:]:
            if _work(rows[row][-1]) < MIN_HOT_WORK:
                continue
            prefix = _hot_prefix(average_points(rows[row]))
            # The point at a shard's start stands for the whole shard, and not for the keys with that prefix.
            if shards[bisect_right(shards, prefix, key=lambda shard: shard.start) - 1].start != prefix:
                cuts |= {key for key in (prefix, after_prefix(prefix)) if bisect_right(starts, key) == row + 1}
        starts = sorted({*starts, *cuts})
        return starts, [list(map(_work, _divide(column.points, starts))) for column in self.columns]


def shard_rows(shards: Sequence[Shard]) -> list[bytes]:
    """The start keys of the rows that are boundaries of shards."""
    return [shard.start for shard in shards[:: ceil(len(shards) / MAX_SHARD_ROWS)]]


def _extend(column: Column, points: list[Point], unknown: KeyRanges) -> Column:
    """The column with a new mean, after a further period in which the keys `unknown` had no report."""
    both = KeyRanges.of(part for span in unknown for part in column.unknown.clip(*span))
    return replace(column, points=points, unknown=both)


def _merge(means: Sequence[_Mean]) -> _Mean:
    weights = [mean.covered_ms for mean in means]
    points = average_points([mean.points for mean in means], weights)
    return _Mean(sum(mean.readings for mean in means), sum(weights), points)


def _work(points: Iterable[Point]) -> float:
    return sum(work for _, work in points)


def _divide(points: list[Point], starts: Sequence[bytes]) -> list[list[Point]]:
    """The points of the row that begins at each of `starts`."""
    positions = [bisect_left(points, (start,)) for start in starts]
    return [points[begin:end] for begin, end in pairwise([*positions, len(points)])]


def _append_point(points: list[Point], key: bytes, work: float, max_work: float) -> None:
    """Append a point, or join it with the last one if together they have at most `max_work`."""
    if points and (points[-1][1] + work <= max_work or key == points[-1][0]):
        points[-1] = points[-1][0], points[-1][1] + work
    else:
        points.append((key, work))


def average_points(columns: Sequence[list[Point]], weights: Sequence[int] = ()) -> list[Point]:
    """The mean load of these columns, in at most 2 * POINTS_PER_COLUMN + 1 points."""
    weights = weights or [1] * len(columns)
    shares = zip(columns, [weight / sum(weights) for weight in weights], strict=True)
    points = sorted((key, work * share) for column, share in shares for key, work in column)
    max_work = _work(points) / POINTS_PER_COLUMN
    joined: list[Point] = []
    for key, work in points:
        _append_point(joined, key, work, max_work)
    return joined


def _hot_prefix(points: Sequence[Point]) -> bytes:
    """The longest prefix whose points have `HOT_FRACTION` of the load."""
    sums = list(accumulate((work for _, work in points), initial=0.0))
    ends = (bisect_left(sums, below + HOT_FRACTION * sums[-1]) for below in sums)
    spans = [(points[first][0], points[end - 1][0]) for first, end in enumerate(ends) if end < len(sums)]
    return max((common_prefix(*span) for span in spans), key=len)
