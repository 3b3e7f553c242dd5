"""Cooperative multitasking for long computations: a generator yields wherever other tasks may run.

A step should take a few milliseconds. Small inputs take a single step, and so never return to the event loop.
The state of a server may change between two steps, so the first step must capture all that the others read.
"""

import asyncio
from collections.abc import Callable, Generator, Sequence
from typing import TypeVar

R = TypeVar("R")

Steps = Generator[None, None, R]
"""A computation in steps, with a result of type `R`."""

ITEMS_PER_STEP = 1000  # This suits items that take a few microseconds each.
BYTES_PER_STEP = 1 << 20  # This suits copies and checksums.


def run_at_once[R](steps: Steps[R]) -> R:
    """Run all steps without a pause."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return end.value


async def run_in_steps[R](steps: Steps[R]) -> R:
    """Run the first step now, and then one in each iteration of the event loop."""
    try:
        while True:
            next(steps)
            await asyncio.sleep(0)
    except StopIteration as end:
        return end.value


def map_batches[T, R](
    convert: Callable[[Sequence[T]], R], items: Sequence[T], batch_size: int = ITEMS_PER_STEP
) -> Steps[list[R]]:
    """Convert one batch of the items in each step. Returns the result of each batch."""
    results = []
    for start in range(0, len(items), batch_size):
        if start:
            yield
        results.append(convert(items[start : start + batch_size]))
    return results


def feed_bytes(consume: Callable[[bytes], object], parts: Sequence[bytes | memoryview]) -> Steps[None]:
    """Pass the concatenation of the parts to `consume`, in pieces."""
    fed_bytes = 0
    for part in parts:
        for start in range(0, len(part), BYTES_PER_STEP):
            if fed_bytes >= BYTES_PER_STEP:
                fed_bytes = 0
                yield
            piece = bytes(part[start : start + BYTES_PER_STEP])
            consume(piece)
            fed_bytes += len(piece)
