"""Divides the cases of a test into the first few and the further ones, which only `make test-slow` runs."""

from collections.abc import Iterable

import pytest
from hypothesis import settings


def cases(every: Iterable[object], fast: int) -> list[object]:
    """Return parameters for a test. All but the first `fast` cases get the mark `more_cases`."""
    return [
        pytest.param(
            *(case if isinstance(case, tuple) else [case]),
            marks=[pytest.mark.more_cases] if position >= fast else [],
        )
        for position, case in enumerate(every)
    ]


def examples(count: int) -> int:
    """Scale the `max_examples` of a property test: `make test` tries a fifth, and `make test-slow` all."""
    return count * settings().max_examples // settings.get_profile("default").max_examples
