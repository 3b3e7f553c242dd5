"""Decides from the results whether the guard fails. It starts no process, and reads no clock.

A cell must reach half of the rate of each of its references. These are the same cell in the baseline, and the
fastest cell with fewer callers. A busy machine can halve any single measurement, so a shortfall counts only if
it recurs each time that the two are measured again, one directly after the other.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from bench.patterns.cells import Cell, Result

MIN_SHARE = 0.5
REPEATS = 2
# A reference with fewer operations has collapsed itself, and its rate is mostly chance.
MIN_COMPLETED = 20


class Measurement(NamedTuple):
    store: str
    cell: Cell


class Comparison(NamedTuple):
    subject: Measurement
    reference: Measurement


# A result is None if the load process has crashed or hung.
Results = Mapping[Measurement, Result | None]


def falls_short(subject: Result | None, reference: Result | None) -> bool:
    """Whether the subject has no result, or is too slow for a reference that has a meaningful one."""
    if subject is None:
        return True
    if reference is None or reference.completed < MIN_COMPLETED:
        return False
    return subject.per_second < MIN_SHARE * reference.per_second


def comparisons(results: Results, store: str, baseline: str) -> Iterator[Comparison]:
    """Yield what each cell of `store` must be compared with."""
    for subject in results:
        if subject.store == store:
            yield Comparison(subject, Measurement(baseline, subject.cell))
            if peak := _peak_with_fewer_callers(results, subject):
                yield Comparison(subject, peak)


def _peak_with_fewer_callers(results: Results, subject: Measurement) -> Measurement | None:
    cell = subject.cell
    rates = {
        other: result.per_second
        for other, result in results.items()
        if result is not None
        and other.store == subject.store
        and other.cell.callers < cell.callers
        and other.cell._replace(callers=cell.callers) == cell
    }
    return max(rates, key=rates.__getitem__, default=None)


def find_faults(
    results: Results, store: str, baseline: str, measure: Callable[[Measurement], Result | None]
) -> Iterator[str]:
    """Yield a line for each shortfall of `store` that recurs. `measure` repeats a measurement."""
    for comparison in comparisons(results, store, baseline):
        subject, reference = results[comparison.subject], results[comparison.reference]
        for repeat in range(REPEATS):
            if not falls_short(subject, reference):
                break
            # The order alternates, so that a machine that keeps slowing down does not decide.
            order = comparison if repeat % 2 == 0 else reversed(comparison)
            again = {each: measure(each) for each in order}
            subject, reference = again[comparison.subject], again[comparison.reference]
        if falls_short(subject, reference):
            yield _describe(comparison, subject, reference)


def _describe(comparison: Comparison, subject: Result | None, reference: Result | None) -> str:
    if comparison.reference.store == comparison.subject.store:
        fault, where = "collapse", f"with callers: {comparison.reference.cell.callers:,}"
    else:
        fault, where = "regression", f"in {comparison.reference.store}"
    return f"{fault} of {comparison.subject.cell}: {_rate(subject)}, against {_rate(reference)} {where}"


def _rate(result: Result | None) -> str:
    return "no result" if result is None else f"{result.per_second:,.0f}/s"
