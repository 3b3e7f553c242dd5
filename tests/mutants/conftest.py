"""Rejects a mutant that was "found" only because its patch no longer fits the production code."""

import asyncio
from collections.abc import Iterator

import pytest

from tests.mutants.planting import MISFITS


@pytest.fixture(autouse=True)
def reject_broken_patches(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """An event loop only reports a callback's error. The scenario then times out, which looks like a find."""
    original = asyncio.BaseEventLoop.call_exception_handler
    errors: list[str] = []

    def record(loop: asyncio.BaseEventLoop, context: dict[str, object]) -> None:
        if isinstance(context.get("exception"), MISFITS):
            errors.append(repr(context["exception"]))
        original(loop, context)

    monkeypatch.setattr(asyncio.BaseEventLoop, "call_exception_handler", record)
    yield
    assert not errors, f"the mutant's patch is broken: {errors[0]}"
