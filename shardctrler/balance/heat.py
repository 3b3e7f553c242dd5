"""The heat map of the load over keys and time, downsampled to a small grid. Pure.

A column is a period of time. Its bands divide the key space according to the load: a quiet shard shares a band
with its neighbours, and a busy shard is divided into several by its sampled keys. When there are too many
columns, they are merged in pairs, and later columns cover twice the time. So a quarter of an hour is shown in
steps of 10 s, and a day in steps of about a quarter of an hour.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from shardkv.shardctrler.balance.loads import ShardLoad
from shardkv.shardctrler.shard_map import Shard, shortest_separator

# The time that a column covers until columns are first merged.
FIRST_STEP_MS = 10_000
MAX_COLUMNS = 96
# Neighbouring bands are joined while together they have at most 1/BANDS_PER_COLUMN of the load.
BANDS_PER_COLUMN = 32
MAX_BANDS_PER_SHARD = 4  # A shard with sampled keys is divided into up to this many bands.
# The start keys of bands are truncated to this length.
MAX_KEY_BYTES = 64
SHARDS_PER_YIELD = 250  # `HeatMap.record_column` yields after this many shards.

Band = tuple[bytes, float]  # A start key and a load. A band ends where the next one starts.


@dataclass(frozen=True, slots=True)
class Column:
    at_ms: int  # When the column's period began, by the replicated clock.
    date_ms: int  # The same by the wall clock, for people.
    bands: list[Band]  # The first band starts at the empty key.


class HeatMap:
    """The columns of the heat map, oldest first."""

    def __init__(self) -> None:
        self.step_ms = FIRST_STEP_MS
        self.columns: list[Column] = []

    def is_due(self, now_ms: int) -> bool:
        return not self.columns or now_ms >= self.columns[-1].at_ms + self.step_ms

    def record_column(
        self,
        now_ms: int,
        shards: Iterable[Shard],
        load_of: Callable[[Shard], ShardLoad | None],
        total: float,
        wall_ms: int = 0,
    ) -> Iterator[None]:
        """Add a column with the shards' current loads, whose sum is `total`. It yields regularly, because the
        map may have 100,000 shards.
        """
        column = Column(now_ms, wall_ms or now_ms, [])
        # Append it first, so that `is_due` does not start another column meanwhile.
        self.columns.append(column)
        bands = column.bands
        # The load that belongs to this shard, if it was split off its left neighbour after the last report.
        above: ShardLoad | None = None
        for count, shard in enumerate(shards, 1):
            load, above = _divide(load_of(shard) or above, shard)
            keys = sorted(load.keys) if load is not None else []
            boundaries = [
                shortest_separator(keys[at - 1], keys[at])
                for at in sorted(
                    {n * len(keys) // MAX_BANDS_PER_SHARD for n in range(1, MAX_BANDS_PER_SHARD)} - {0}
                )
                if keys[at - 1] < keys[at]
            ]
            work = load.work / (len(boundaries) + 1) if load is not None else 0.0
            for boundary in (shard.start, *boundaries):
                append_band(bands, boundary[:MAX_KEY_BYTES], work, total / BANDS_PER_COLUMN)
            if count % SHARDS_PER_YIELD == 0:
                yield
        if len(self.columns) > MAX_COLUMNS:
            pairs = zip(self.columns[::2], self.columns[1::2], strict=False)
            left = self.columns[-1:] if len(self.columns) % 2 else []
            self.columns = [
                Column(first.at_ms, first.date_ms, _add_columns(first.bands, second.bands, 0.5))
                for first, second in pairs
            ] + left
            self.step_ms *= 2

    def grid(self, rows: int) -> tuple[list[bytes], list[list[float]]]:
        """Reduce the map to at most about `rows` key ranges. Returns their starts, and each column's loads."""
        combined: list[Band] = [(b"", 0.0)]
        # Add one column at a time, because all columns together have thousands of boundaries.
        for column in self.columns:
            combined = _add_columns(combined, column.bands)
        starts = [start for start, _ in join_bands(combined, rows // 2)]
        return starts, [_resample(column.bands, starts) for column in self.columns]


def _divide(load: ShardLoad | None, shard: Shard) -> tuple[ShardLoad | None, ShardLoad | None]:
    """Divide a load, by its sampled keys, into the load inside the shard and the load above it."""
    above = tuple(key for key in load.keys if shard.end and key >= shard.end) if load is not None else ()
    if load is None or not above:
        return load, None
    fraction = len(above) / len(load.keys)
    inside = tuple(filter(shard.contains, load.keys))
    return ShardLoad((1 - fraction) * load.work, 0, inside), ShardLoad(fraction * load.work, 0, above)


def append_band(bands: list[Band], start: bytes, work: float, max_work: float) -> None:
    """Append a band, or join it with the last one if together they have at most `max_work`."""
    if not bands or (bands[-1][1] + work > max_work and start > bands[-1][0]):
        bands.append((start, work))
    else:
        bands[-1] = bands[-1][0], bands[-1][1] + work


def join_bands(bands: Sequence[Band], parts: int = BANDS_PER_COLUMN) -> list[Band]:
    """Join neighbours while they have at most 1/parts of the load. Returns at most 2 * parts + 1 bands."""
    max_work = sum(work for _, work in bands) / parts
    joined: list[Band] = []
    for start, work in bands:
        append_band(joined, start, work, max_work)
    return joined


def refine_bands(bands: Sequence[Band], boundaries: Sequence[bytes]) -> list[float]:
    """The load of the range that begins at each of `boundaries`, which include the bands' start keys.

    A band's load is spread evenly over its pieces.
    """
    found: list[float] = []
    ends = [*(start for start, _ in bands[1:]), None]
    for (start, work), end in zip(bands, ends, strict=True):
        count = (len(boundaries) if end is None else bisect_left(boundaries, end)) - bisect_left(
            boundaries, start
        )
        found += [work / count] * count
    return found


def coarsen_bands(boundaries: Sequence[bytes], works: Sequence[float], starts: Sequence[bytes]) -> list[float]:
    """Coarsen the loads between `boundaries` to the ranges that begin at `starts`."""
    ends = [*(bisect_left(boundaries, start) for start in starts[1:]), len(boundaries)]
    begins = [0, *ends[:-1]]
    return [sum(works[begin:end]) for begin, end in zip(begins, ends, strict=True)]


def _resample(bands: Sequence[Band], starts: Sequence[bytes]) -> list[float]:
    """The load of the bands in the ranges that begin at `starts`."""
    boundaries = sorted({*starts, *(boundary for boundary, _ in bands)})
    return coarsen_bands(boundaries, refine_bands(bands, boundaries), starts)


def _add_columns(first: Sequence[Band], second: Sequence[Band], factor: float = 1.0) -> list[Band]:
    """Add the loads of two columns, and multiply the result by `factor`."""
    boundaries = sorted({boundary for boundary, _ in (*first, *second)})
    both = zip(refine_bands(first, boundaries), refine_bands(second, boundaries), strict=True)
    return join_bands(
        [(boundary, factor * (one + other)) for boundary, (one, other) in zip(boundaries, both, strict=True)]
    )
