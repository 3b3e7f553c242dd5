"""Plants a bug, finds a seed that fails with it, and checks that this seed passes without it.

A scenario that fails anyway would "find" every bug. So would a patch that no longer fits the production code.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import cache

import pytest

Patch = Callable[[pytest.MonkeyPatch], None]
Scenario = Callable[[int], object]

# An assertion failed, a history was wrong, or the cluster did not converge.
FAILURES = (Exception, pytest.fail.Exception)
ANY_FAILURE = pytest.RaisesExc(FAILURES)
# A patch raises these if it uses a name or a signature that the production code no longer has.
MISFITS = (TypeError, AttributeError, NameError, ImportError)


class Survived(AssertionError):
    """No seed has shown the bug."""


class BrokenMutant(AssertionError):
    """The patch itself fails, so it proves nothing."""


class FailsWithoutBug(AssertionError):
    """The scenario fails on the unchanged code too, so its failure with the bug proves nothing."""


def find(
    mutant: Patch,
    scenario: Scenario,
    seeds: Iterable[int] = (0,),
    violation: pytest.RaisesExc = ANY_FAILURE,
    skipping: tuple[type[Exception], ...] = (),
) -> int:
    """Return the first seed for which the scenario raises `violation` with the bug. It must pass without.

    A seed ends at its first violation, and a bug may break several rules. So the search goes on after an error
    in `skipping`. It raises any other error.
    """
    with pytest.MonkeyPatch.context() as patch:
        mutant(patch)
        seed = _first_failing_seed(scenario, seeds, violation, skipping)
    _check_without_bug(scenario, seed)
    return seed


def _first_failing_seed(scenario, seeds, violation, skipping) -> int:
    skipped = []
    for seed in seeds:
        try:
            scenario(seed)
        except FAILURES as error:
            if any(isinstance(each, MISFITS) for each in _with_causes(error)):
                raise BrokenMutant(f"seed {seed}: the patch does not fit the production code") from error
            if violation.matches(error):
                return seed
            if not isinstance(error, skipping):
                raise
            skipped.append(error)
    raise Survived(f"no seed has shown the bug; other checks found {skipped}")


def _with_causes(error: BaseException) -> Iterator[BaseException]:
    yield error
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    for cause in (*members, error.__cause__):
        if cause is not None:
            yield from _with_causes(cause)


@cache  # Many bugs are found by the same seed.
def _check_without_bug(scenario: Scenario, seed: int) -> None:
    try:
        scenario(seed)
    except FAILURES as error:
        raise FailsWithoutBug(f"seed {seed} also fails without the bug") from error
