"""The fault of a program that cancels all other tasks, as when it shuts down, and then goes on working."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random

# Several cancellations during one renewal would cost a claim, because each restarts the renewal.
INTERVAL_SECONDS = (0.5, 2.0)


def cancel_clerk_tasks(*further_modules: str) -> list[asyncio.Task]:
    """Cancel the tasks of all clerks, and return them. The simulated servers keep theirs."""
    modules = ("shardkv.client.", *further_modules)
    tasks = [task for task in asyncio.all_tasks() if _module_of(task).startswith(modules)]
    tasks.sort(key=lambda task: int(task.get_name().removeprefix("Task-")))  # A set's order does not repeat.
    for task in tasks:
        task.cancel()
    return tasks


@contextmanager
def repeated_cancellations(seed: int, counts: Counter[str]) -> Iterator[None]:
    """In every seventh seed, cancel the clerks' tasks at random times during the block."""
    loop, rng = asyncio.get_running_loop(), Random(seed)

    def cancel_and_repeat() -> None:
        nonlocal timer
        counts["cancelled tasks"] += len(cancel_clerk_tasks())
        timer = loop.call_later(rng.uniform(*INTERVAL_SECONDS), cancel_and_repeat)

    timer = loop.call_soon(cancel_and_repeat) if seed % 7 == 5 else None
    try:
        yield
    finally:
        if timer is not None:
            timer.cancel()


def _module_of(task: asyncio.Task) -> str:
    frame = getattr(task.get_coro(), "cr_frame", None)
    return frame.f_globals["__name__"] if frame else ""


async def cancel_as_they_start(coroutine_name: str, steps: int, times: int = 3) -> None:
    """Cancel the clerks' tasks `steps` loop iterations after each of the next tasks of this name is created."""
    loop = asyncio.get_running_loop()
    create_task, finished = loop.create_task, loop.create_future()

    def cancel_after(remaining_steps: int) -> None:
        if remaining_steps:
            loop.call_soon(cancel_after, remaining_steps - 1)
        else:
            cancel_clerk_tasks()

    def create_and_cancel(coroutine, **options):
        nonlocal times
        task = create_task(coroutine, **options)
        if times and coroutine.__name__ == coroutine_name:
            times -= 1
            cancel_after(steps)
            if not times:
                finished.set_result(None)
        return task

    loop.create_task = create_and_cancel
    try:
        await finished
    finally:
        loop.create_task = create_task
