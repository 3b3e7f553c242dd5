"""A mixed client workload that records its history, and checks it for linearizability."""

import asyncio
import contextvars
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from random import Random

from shardkv.client import AsyncShardClerk
from shardkv.client.core.operations import Consistency
from shardkv.client.errors import (
    Busy,
    DeadlineExceeded,
    NotANumber,
    OutcomeUnknown,
    OutOfSpace,
    SessionExpired,
    ShardKVError,
    Unavailable,
)
from tests.check.linearizability import NO_NUMBER, Operation, check
from tests.sim.loop import Host, world_time
from tests.sim.workloads.refusals import raise_unexpected_busy

KINDS = ("get", "append", "put", "cas", "delete", "scan", "incr", "new", "erase", "count")
ALL = (5, 6, 1, 2, 0.5, 0.5, 4, 0.5, 0.2, 0.5)
# These weights make a read-only caller. No lost write can block it, so it is the one that observes stale reads.
READS = (1, 0, 0, 0, 0, 0.1, 0, 0, 0, 0.1)


class Workload:
    """Callers that use a few keys in different shards. Every written value is unique."""

    def __init__(self, seed: int, keys: int = 6, is_alone: bool = True) -> None:
        """With `is_alone`, no other workload has keys, so deleted ranges may reach from one of our keys to the
        next.
        """
        self.is_alone = is_alone
        self.rng = Random(seed)
        # Keys across printable ASCII, so that they fall into different shards.
        self.keys = [bytes([0x21 + 90 * n // keys]) + b"/key" for n in range(keys)]
        self.counters = [key + b"/n" for key in self.keys[::3]]
        self.history: list[Operation] = []
        self.unknown = 0
        self.weights: Sequence[float] = ALL  # The weight of each of `KINDS`, for the callers that write.
        self.pause_factor = 1.0  # This factor scales the pauses between calls.
        # Further errors that the scenario allows. They must mean that the operation was not executed.
        self.rejections: tuple[type[ShardKVError], ...] = ()
        self._stop = False
        self._tasks: list[asyncio.Task[None]] = []

    def start(self, clerk: AsyncShardClerk, callers: int = 1, host: Host | None = None) -> None:
        """Begin to call. A given `host` has its own clock, and may be paused."""
        for _ in range(callers):
            number = len(self._tasks)
            context = contextvars.copy_context() if host is None else host.context
            task = asyncio.get_running_loop().create_task(self._call(clerk, number), context=context)
            self._tasks.append(task)

    async def stop(self) -> None:
        """Let every caller finish its current call. Raises the callers' errors."""
        self._stop = True
        await asyncio.gather(*self._tasks)

    async def read_all(self, clerk: AsyncShardClerk) -> None:
        """Read every key at the end, so that no loss goes unnoticed."""
        for key in self.keys + self.counters:
            called = world_time()
            self._record("get", key, None, await clerk.get(key), called)
        await self._scan(clerk)

    def verify(self) -> int:
        """Check the history, and return the number of operations. Raises NotLinearizable."""
        return check(self.history)

    async def _call(self, clerk: AsyncShardClerk, number: int) -> None:
        turn = 0
        while not self._stop:
            turn += 1
            await self._one(clerk, b"%d.%d;" % (number, turn), READS if number % 3 == 2 else self.weights)
            await asyncio.sleep(self.rng.uniform(0, 0.04) * self.pause_factor)

    async def _one(self, clerk: AsyncShardClerk, token: bytes, weights: Sequence[float]) -> None:
        rng = self.rng
        kind = rng.choices(KINDS, weights)[0]
        # A counter is read, deleted and sometimes set to a non-number. Only counters are incremented.
        counts = rng.random() < {"incr": 1.0, "get": 0.2, "delete": 0.5, "put": 0.1}.get(kind, 0)
        key = rng.choice(self.counters if counts else self.keys)
        called = world_time()
        argument: object = None
        result: object = None
        try:
            match kind:
                case "get":
                    consistency: Consistency = rng.choice(("leader", "any"))
                    result = await clerk.get(key, consistency=consistency)
                case "append":
                    argument = token
                    await clerk.append(key, token)
                case "put":
                    argument = token
                    await clerk.put(key, token)
                case "delete":
                    result = await clerk.delete(key)
                case "cas":
                    expected = await clerk.get(key)
                    self._record("get", key, None, expected, called)
                    called = world_time()
                    argument = (expected, token)
                    result = await clerk.cas(key, expected, token)
                case "incr":
                    argument = rng.randint(1, 1 << 30)
                    try:
                        result = await clerk.incr(key, argument)
                    except NotANumber:
                        result = NO_NUMBER
                case "new":
                    argument, kind = (None, token), "cas"
                    result = await clerk.put_if_absent(key, token)
                case "erase":
                    await self._erase(clerk, key)
                    return
                case "count":
                    result = bool(
                        await clerk.count(key, key + b"\0", consistency=rng.choice(["leader", "any"]))
                    )
                case _:
                    await self._scan(clerk)
                    return
        except OutcomeUnknown, SessionExpired:
            # After SessionExpired, an earlier attempt may have been executed.
            self.unknown += 1
            self.history.append(Operation(kind, key, argument, None, called))
            return
        except self.rejections:
            return
        except (Busy, DeadlineExceeded, Unavailable, OutOfSpace) as error:
            raise_unexpected_busy(error)
            return  # The operation was certainly not executed.
        self._record(kind, key, argument, result, called)

    async def _erase(self, clerk: AsyncShardClerk, first: bytes) -> None:
        """Record a deleted range as a delete of each of its keys at some moment of the call."""
        # Stop before the next key's first letter, since the keys there belong to other workloads
        # (`pipelines.py`).
        ends = [first + b"\0", first + b"0"]
        if self.is_alone:
            ends += [key[:1] for key in self.keys if key > first][:1]
        end = self.rng.choice(ends)
        inside = [key for key in self.keys + self.counters if first <= key < end]
        called = world_time()
        try:
            await clerk.delete_range(first, end)
        except OutcomeUnknown:
            self.unknown += 1
            self.history += [Operation("erase", key, None, None, called) for key in inside]
        else:
            for key in inside:
                self._record("erase", key, None, None, called)

    async def _scan(self, clerk: AsyncShardClerk) -> None:
        """Record each value in a scan as a read of its key at some moment of the scan."""
        called = world_time()
        reverse, keys_only = self.rng.random() < 0.5, self.rng.random() < 0.3
        found: dict[bytes, bytes] = {}
        last: bytes | None = None
        try:
            if keys_only:
                found = {key: b"" async for key in clerk.scan(reverse=reverse, keys_only=True)}
            else:
                async for key, value in clerk.scan(reverse=reverse):
                    assert last is None or (key < last if reverse else key > last), (
                        "a scan must return its keys in order"
                    )
                    last = key
                    found[key] = value
        except DeadlineExceeded, Unavailable:
            return
        for key in self.keys + self.counters:
            if keys_only:
                self._record("count", key, None, key in found, called)
            else:
                self._record("get", key, None, found.get(key), called)

    def _record(self, kind: str, key: bytes, argument: object, result: object, called: float) -> None:
        now = world_time()
        self.history.append(Operation(kind, key, argument, result, called, now))


async def offer(
    call: Callable[[int], Awaitable[object]], rate: float, seconds: float, rng: Random
) -> tuple[list[int], Counter[str]]:
    """Offer an open-loop load of `rate` calls per second. Returns the replies in each second, and the
    errors.
    """
    loop = asyncio.get_running_loop()
    began, answered, errors = loop.time(), [0] * (int(seconds) + 1), Counter[str]()

    async def one(number: int) -> None:
        try:
            await call(number)
        except ShardKVError as error:
            errors[type(error).__name__] += 1
        else:
            if loop.time() < began + seconds:
                answered[int(loop.time() - began)] += 1

    calls = set[asyncio.Task[None]]()
    number = 0
    while loop.time() < began + seconds:
        task = loop.create_task(one(number))
        calls.add(task)
        task.add_done_callback(calls.discard)
        number += 1
        await asyncio.sleep(rng.expovariate(rate))
    return answered[:-1], errors
