"""Formats the times, and judges them. It starts no process, and reads no clock."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import geometric_mean, median
from typing import NamedTuple

from bench.vs_etcd.table import format_number, format_ratio
from bench.wide.data import LARGE, SMALL, Sizes
from bench.wide.rows import EVERYDAY, JOBS, OUTSIDE_OF_MEAN, Baseline, Row

MAX_SLOWDOWN = 1.5
REPEATS = 2

Times = Sequence[float] | None  # The seconds in each round, or None if the job has failed in any.


class Result(NamedTuple):
    times: Sequence[Times]  # Of each revision.
    baseline: Baseline | None = None
    baseline_times: Times = None  # They include the baseline's multiple.


def format_line(cells: Sequence[str]) -> str:
    widths = [13, 12, 9, 6, *[9] * len(cells)]
    return "| " + " | ".join(cell.ljust(width) for cell, width in zip(cells, widths, strict=False)) + " |"


def format_header(revisions: Sequence[str]) -> str:
    cells = ["job", "input", "via", "groups", *(f"{name}, ms" for name in revisions), "baseline, ms"]
    cells += [*(f"speed of {name}" for name in revisions), "baseline"]
    return f"{format_line(cells)}\n{format_line(['---'] * len(cells))}"


def _format_input(row: Row, seed: int) -> str:
    amount = row.input(Sizes.draw(row.size, seed))
    if amount is None:
        return ""
    if JOBS[row.job].size_field == "stored_bytes":
        return f"{amount / 1e6:.0f} MB"
    return f"{amount:,} {'B' if JOBS[row.job].size_field == 'value_bytes' else 'keys'}"


def _format_times(times: Times) -> str:
    return "failed" if times is None else format_number(1000 * median(times))


def format_row(row: Row, result: Result, seed: int) -> str:
    cells = [
        row.job,
        _format_input(row, seed),
        row.interface,
        str(row.groups),
        *map(_format_times, result.times),
    ]
    cells.append(_format_times(result.baseline_times) if result.baseline else "")
    for times in result.times:
        cells.append(format_ratio(result.baseline_times, times) if result.baseline_times and times else "")
    return format_line([*cells, str(result.baseline or "")])


def format_means(results: Mapping[Row, Result], revisions: Sequence[str]) -> Iterator[str]:
    """Yield each revision's mean speed in the everyday jobs that were measured beside etcd."""
    for number, name in enumerate(revisions):
        speeds = {
            row: median(result.baseline_times) / median(times)
            for row, result in results.items()
            if row in EVERYDAY and result.baseline and result.baseline.is_etcd
            if result.baseline_times and (times := result.times[number])
        }
        if counted := [speed for row, speed in speeds.items() if row not in OUTSIDE_OF_MEAN]:
            yield (
                f"{name}: {geometric_mean(counted):.2f} times etcd's speed, as the geometric mean of "
                f"{len(counted)} everyday rows, of which {sum(speed < 1 for speed in counted)} are slower; "
                f"{geometric_mean(speeds.values()):.2f} with the count and the commands get and put"
            )


def format_growth(results: Mapping[Row, Result], seed: int) -> Iterator[str]:
    """Yield a line for each row of the last revision that costs more per key or byte with the large input."""
    for row, result in results.items():
        small_row = row._replace(size=SMALL)
        if row.size == LARGE and small_row in results:
            small, large = results[small_row].times[-1], result.times[-1]
            small_input, large_input = (each.input(Sizes.draw(each.size, seed)) for each in (small_row, row))
            if small and large and small_input and large_input:
                growth = median(large) / large_input / (median(small) / small_input)
                if growth > 1:
                    yield f"{row}: a key or byte costs {growth:.2f} times as much as with the small input"


def is_regression(before: Times, after: Times, measure_again: Callable[[], Sequence[Times]]) -> bool:
    """Whether a row is too slow at first, and each time that the two revisions are measured again.

    A busy machine can spoil any single measurement.
    """
    for repeat in range(REPEATS + 1):
        if repeat:
            before, after = measure_again()
        if before is None or after is None or median(after) <= MAX_SLOWDOWN * median(before):
            return False
    return True
