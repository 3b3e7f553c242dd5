"""Divides the seeds of a costly scenario between `make test` and `make test-slow`."""

from collections.abc import Iterable

import pytest


def seeds(every: Iterable[int], fast: int) -> list[object]:
    """Return parameters for a test. `make test` runs the first `fast` seeds, and `make test-slow` the rest."""
    return [
        pytest.param(seed, marks=[pytest.mark.more_seeds] if position >= fast else [])
        for position, seed in enumerate(every)
    ]
