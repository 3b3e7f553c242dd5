"""The ways in which one machine's wall clock can be wrong. Each fault lasts until its task is cancelled."""

import asyncio
import time
from collections.abc import Callable
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from itertools import cycle
from unittest import mock

from shardkv.wire.util.tasks import cancel_and_wait

HOUR_MS = 3_600_000
SetError = Callable[[int], None]  # It sets how far the clock is ahead, in ms.


async def _follow(errors_ms, seconds: float, set_error: SetError) -> None:
    try:
        for error_ms in errors_ms:
            set_error(error_ms)
            await asyncio.sleep(seconds)
    finally:
        set_error(0)


async def slow(set_error: SetError) -> None:
    await _follow(cycle([-HOUR_MS]), 60.0, set_error)


async def fast(set_error: SetError) -> None:
    await _follow(cycle([24 * HOUR_MS]), 60.0, set_error)


async def stepping(set_error: SetError) -> None:
    await _follow(cycle([1900, -1900, HOUR_MS, 0, -600_000, 300]), 0.7, set_error)


async def racing(set_error: SetError) -> None:
    """The clock runs half as fast again as it should, in steps that are too small to notice one by one."""
    await _follow(range(0, HOUR_MS, 50), 0.1, set_error)


FAULTS = {fault.__name__: fault for fault in (slow, fast, stepping, racing)}


async def set_clocks_right(world) -> None:
    """Remove the errors with which the processes have started, and wait until the cluster time has none."""
    for process in world.processes.values():
        process.skew_ms = 0
    await world.wait_for_levels()
    await asyncio.sleep(2.1)  # An entry may be dated up to two seconds ahead.
    for process in world.processes.values():
        if process.gid and process.server is not None:
            await process.group.cluster_time.wait_for_poll()


def set_apart(world, gid: int, ahead_ms: int) -> None:
    """Let a group of one drift ahead, as one does that reaches no other machine for a long time."""
    (process,) = world.of(gid)
    physical = process.group.cluster_time._physical
    now_ms = physical.now_ms
    physical.now_ms = lambda: now_ms() + ahead_ms


@asynccontextmanager
async def wrong_clock(process, fault: str):
    """Give a server's clock one of the `FAULTS`."""
    task = asyncio.create_task(FAULTS[fault](partial(setattr, process, "skew_ms")))
    try:
        yield
    finally:
        await cancel_and_wait(task)


@contextmanager
def wrong_callers_clock(error_ms: int):
    """Make the clock of the clerks and the commands wrong. The servers have clocks of their own."""
    true_time = time.time
    with mock.patch.object(time, "time", side_effect=lambda: true_time() + error_ms / 1000):
        yield
