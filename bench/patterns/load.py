"""The load process of one measurement, which prints its `Result` as JSON. `stores.py` starts it.

The callers form a closed loop: each begins its next operation when the last has ended. A collapse begins when
calls have waited for long, so the warm-up lasts until every caller has ended a call, or calls have had the time
to reach their timeout. A healthy cell therefore takes about a second, and only a slow one takes longer.
"""

import asyncio
import gc
import json
import os
import random
import secrets
import time
import traceback
from collections.abc import Awaitable, Callable, Sequence

import uvloop

from bench.command import Command, seconds
from bench.patterns.cells import CLERK, KEY_COUNTS, Cell, Result

MIN_WARM_UP_SECONDS = 0.2
# Replies arrive in batches, up to a warm-up apart. So the count lasts for several warm-ups, within a limit.
WARM_UPS_PER_COUNT = 3
MAX_COUNT_SECONDS = 3.0
BACKOFF_SECONDS = 0.1  # A caller waits this long after a failure, so that quick rejections do not spin it.

Operation = Callable[[str], Awaitable[None]]


def max_warm_up_seconds(timeout: float) -> float:
    return 1.25 * timeout


class Callers:
    """Closed-loop callers, and the counts of their calls. `failure` is the exception of a failed call."""

    def __init__(self, operations: Sequence[Operation], keys: Sequence[str], failure: type[Exception]) -> None:
        self._operations, self._keys, self._failure = operations, keys, failure
        self._now = asyncio.get_running_loop().time
        self._completed = self._failures = 0
        self._longest_seconds = 0.0
        self._began_at: dict[int, float] = {}  # The start of each caller's unfinished call.
        self._in_first_call = set(range(len(operations)))
        self._tasks: list[asyncio.Task[None]] = []

    async def measure(self, min_seconds: float, max_warm_up: float) -> Result:
        """Start the callers, warm up, and count. The callers go on afterwards."""
        started = self._now()
        self._tasks = [asyncio.create_task(self._call(number)) for number in range(len(self._operations))]
        while self._in_first_call and self._now() - started < max_warm_up:
            await asyncio.sleep(0.01)
        warm_up_seconds = self._now() - started
        await asyncio.sleep(max(0.0, MIN_WARM_UP_SECONDS - warm_up_seconds))

        began, completed_before, cpu_before = self._now(), self._completed, time.process_time()
        await asyncio.sleep(max(min_seconds, min(WARM_UPS_PER_COUNT * warm_up_seconds, MAX_COUNT_SECONDS)))
        ended = self._now()

        for task in self._tasks:
            if task.done():
                task.result()  # A caller ends only with an unexpected exception, which this raises.
        oldest_unfinished = min(self._began_at.values(), default=ended)
        return Result(
            completed=self._completed - completed_before,
            seconds=ended - began,
            failures=self._failures,
            longest_seconds=max(self._longest_seconds, ended - oldest_unfinished),
            load_cores=(time.process_time() - cpu_before) / (ended - began),
        )

    async def _call(self, number: int) -> None:
        operation = self._operations[number]
        while True:
            self._began_at[number] = self._now()
            try:
                await operation(random.choice(self._keys))
            except self._failure:
                self._failures += 1
                self._end_call(number)
                await asyncio.sleep(BACKOFF_SECONDS)
            else:
                self._completed += 1
                self._end_call(number)

    def _end_call(self, number: int) -> None:
        self._longest_seconds = max(self._longest_seconds, self._now() - self._began_at.pop(number))
        self._in_first_call.discard(number)


async def measure(cell: Cell, address: str, min_seconds: float, timeout: float) -> Result:
    # Each measurement has new keys, so that it does not meet the locks and jobs that an earlier one has left.
    prefix = secrets.token_hex(4)
    keys = [f"{prefix}/{number}" for number in range(KEY_COUNTS[cell.keys])]
    if cell.front_end == CLERK:
        from bench.patterns import clerk_callers  # A Redis cell is spared the time to import the clerk.

        operations = await clerk_callers.connect(address, cell.pattern, keys, cell.callers, timeout)
        callers = Callers(operations, keys, clerk_callers.FAILURE)
    else:
        from bench.patterns import redis_callers

        operations = await redis_callers.connect(address, cell.pattern, keys, cell.callers)
        callers = Callers(operations, keys, redis_callers.FAILURE)
    gc.freeze()
    return await callers.measure(min_seconds, max_warm_up_seconds(timeout))


def main() -> None:
    parser = Command(__doc__)
    parser.add_argument("cell", type=lambda text: Cell(*json.loads(text)), help="its fields, as a JSON list")
    parser.add_argument("address", help="of the controllers, or of the Redis server")
    parser.add_argument("seconds", type=seconds, help="count for at least so long")
    parser.add_argument("timeout", type=seconds, help="of a call")
    options = parser.parse_args()
    loop = uvloop.new_event_loop()
    # The process ends without any cleanup, because cancelling a collapsed crowd can take minutes.
    try:
        result = loop.run_until_complete(
            measure(options.cell, options.address, options.seconds, options.timeout)
        )
    except Exception:
        traceback.print_exc()
        os._exit(1)
    print(json.dumps(result), flush=True)
    os._exit(0)


if __name__ == "__main__":
    main()
