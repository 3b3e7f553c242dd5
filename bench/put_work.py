"""The process with which `put_cost.py` counts Python's work for a lone put, on the code of some revision.

Which code a put runs depends on timing: on how long syncs take, on the timers that fire, and on the messages
that arrive together. So three real replicas and their clerk share one event loop here, whose clock advances
only between puts, by a fixed step. The loop also waits for every sync, as it does for those of a fast disk.
Other load on the machine therefore has no effect. Only the phases of the timers vary, which is worth under 1 %.

The counts include the replicas' timers and disk threads. They leave out the event loop's own code, since
servers use uvloop, which has no bytecode. A generator or a coroutine is one call, however often it resumes.

    out  a line of JSON: {unit: {role: {function: mean count per put}}}
"""

import argparse
import asyncio
import json
import os
import selectors
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from types import CodeType

from shardkv import AsyncShardAdmin, AsyncShardClerk
from shardkv.raft import disk
from shardkv_ops.local.ports import free_port_base
from shardkv_ops.process.options import ProcessOptions
from shardkv_ops.process.serving.run import serve

# A lone put takes about this long. No timer is a multiple of it, or rounding would decide when that fires.
STEP_SECONDS = 0.00107
START_SECONDS = 1.0  # The clock runs for this long first, so that a new group finishes its own entries.
WARM_UP_PUTS = 100
PUTS = 400
SETTLE_ITERATIONS = 20  # This many iterations of the loop finish all work that a put or a timer has caused.
SYNC_SECONDS = 60.0  # The loop waits for a sync for up to this long.
VALUE = bytes(256)
UNITS = {"calls": sys.monitoring.events.PY_START, "bytecodes": sys.monitoring.events.INSTRUCTION}
UNCOUNTED_FILES = (os.path.dirname(asyncio.__file__), selectors.__file__, __file__)
REPLICAS = ("a", "b", "c")  # The names of their directories.
ROLES = ("leader", "follower", "spare follower")  # They are in the order of their work.

# The server for which a task or a callback runs. It is identified by the name of its disk thread.
SERVER: ContextVar[str] = ContextVar("server", default="")
Counts = dict[str, dict[str, Counter[CodeType]]]  # The keys are the unit and the server.


class SteppedLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock, from the first `step` on, advances only in steps."""

    _stepped_to: float | None = None

    def time(self) -> float:
        return self._stepped_to or super().time()

    async def step(self) -> None:
        """Finish the present work, advance the clock, and finish the work of the timers that are then due."""
        await self._settle()
        self._stepped_to = self.time() + STEP_SECONDS
        await self._settle()

    async def _settle(self) -> None:
        for _ in range(SETTLE_ITERATIONS):
            await asyncio.sleep(0)


@contextmanager
def counting() -> Iterator[Counts]:
    """Count the calls and bytecodes of each replica within the block."""
    counts: Counts = {unit: defaultdict(Counter) for unit in UNITS}

    def count(by_server: dict[str, Counter[CodeType]], code: CodeType, offset: int) -> object:
        if code.co_filename.startswith(UNCOUNTED_FILES):
            return sys.monitoring.DISABLE
        by_server[SERVER.get() or threading.current_thread().name][code] += 1
        return None

    tool = sys.monitoring.PROFILER_ID
    sys.monitoring.use_tool_id(tool, "put_work")
    for unit, event in UNITS.items():
        sys.monitoring.register_callback(tool, event, partial(count, counts[unit]))
    sys.monitoring.set_events(tool, sum(UNITS.values()))
    try:
        yield counts
    finally:
        sys.monitoring.set_events(tool, 0)


async def start_cluster(directory: Path, tasks: asyncio.TaskGroup) -> str:
    """Run a controller and a group of three on this event loop. Returns the controller's address."""
    base = free_port_base()
    controller, *peers = (f"127.0.0.1:{base + offset}" for offset in range(1 + len(REPLICAS)))

    async def run(options: ProcessOptions) -> None:
        SERVER.set(f"disk-{options.data.name}")
        await serve(options)

    tasks.create_task(run(ProcessOptions(1, (controller,), directory / "controller", "bench", auto="off")))
    for number, name in enumerate(REPLICAS, 1):
        options = ProcessOptions(number, tuple(peers), directory / name, "bench", 1, (controller,))
        tasks.create_task(run(options))
    await AsyncShardAdmin([controller], timeout=30).join(1, peers, wait=True)
    return controller


async def count_puts(controller: str, loop: SteppedLoop) -> Counts:
    async with AsyncShardClerk([controller], timeout=30) as clerk:

        async def put(count: int) -> None:
            for number in range(count):
                await loop.step()
                await clerk.put(b"key/%08d" % number, VALUE)

        await clerk.put(b"first", VALUE)
        await asyncio.sleep(START_SECONDS)
        await put(WARM_UP_PUTS)
        with counting() as counts:
            await put(PUTS)
    return counts


def per_put(counts: Counter[CodeType]) -> dict[str, float]:
    """The mean count for each function's name."""
    means: dict[str, float] = defaultdict(float)
    for code, count in counts.items():
        means[f"{Path(code.co_filename).stem}: {code.co_qualname}"] += count / PUTS
    return means


def summary_of(counts: Counts) -> dict[str, dict[str, dict[str, float]]]:
    summary = {}
    for unit, by_server in counts.items():
        replicas = sorted((by_server[f"disk-{name}"] for name in REPLICAS), key=Counter.total, reverse=True)
        summary[unit] = dict(zip(ROLES, map(per_put, replicas), strict=True))
    return summary


async def main(directory: Path) -> None:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, SteppedLoop)
    disk.MAX_BLOCKING_SECONDS = SYNC_SECONDS
    # The wall clock must follow the loop's, or the replicas would keep polling each other for the time.
    wall_offset = time.time() - loop.time()
    time.time = lambda: loop.time() + wall_offset
    async with asyncio.TaskGroup() as tasks:
        counts = await count_puts(await start_cluster(directory, tasks), loop)
        print(json.dumps(summary_of(counts)), flush=True)
        os._exit(0)  # A server expects to end with its process, and its timeouts need a running clock.


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path, help="an empty directory for the servers' data")
    asyncio.run(main(parser.parse_args().directory), loop_factory=SteppedLoop)
