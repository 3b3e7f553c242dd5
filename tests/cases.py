"""Divides the cases of a costly test between `make test` and `make test-slow`."""

from collections.abc import Iterable

import pytest


def cases(every: Iterable[object], fast: int) -> list[object]:
    """Return parameters for a test. `make test` runs the first `fast` cases, and `make test-slow` the rest."""
    return [
        pytest.param(
            *(case if isinstance(case, tuple) else [case]),
            marks=[pytest.mark.more_cases] if position >= fast else [],
        )
        for position, case in enumerate(every)
    ]
