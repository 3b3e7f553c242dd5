"""One clerk writes to a few keys in every lane at once, and each key's whole history is checked.

`pipelines.py` sees only the values that it reads, in which a put hides the order of all earlier writes. Here
the replicas report every value that they apply. Each value ends with the number of the call that wrote it, so
a history shows whether a write was lost, repeated or applied out of order.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from math import inf
from random import Random
from unittest import mock

from shardkv.client import AsyncShardClerk
from shardkv.client.core.operations import MAX_SMALL_CALL_OPERATIONS
from shardkv.client.errors import BatchError, OutcomeUnknown, SessionExpired, ShardKVError
from shardkv.state.change_buffer import ChangeBuffer
from shardkv.wire.kv.small_frames import MAX_SMALL_BYTES
from tests.sim.workloads.pipelines import DONE, NOT_DONE, UNKNOWN, OutOfOrder

KEYS = [bytes([0x21 + 18 * n]) + b"/own" for n in range(5)]
MAX_OPEN_CALLS = 60
LONG_TTL_SECONDS = 9999.0  # No seed lasts this long.
PADDING_TTL_SECONDS = 3.0
KEPT_BYTES = 40  # A transaction keeps this much of the value that it has read.

# The shapes of calls, with their weights. `Lanes._write` has their code.
SHAPES = {
    "append": 20,
    "put": 3,
    "put with a TTL": 3,
    "put that keeps the TTL": 3,
    "large put": 1,
    "large batch": 1,
    "large batch with TTLs": 1,
    "atomic": 5,
    "large atomic": 1,
    "transaction": 6,
    "transaction that keeps the TTL": 2,
}
WITH_SEVERAL_KEYS = ("atomic", "large atomic", "transaction")
# A transaction has no order with the calls that it overlaps (guarantees.md).
MAY_BE_OVERTAKEN = ("transaction", "transaction that keeps the TTL")
# Whether the key has a TTL after a write. The other shapes keep what it had.
LEAVES_A_TTL = {"put": False, "large put": False, "transaction": False, "put with a TTL": True}


@dataclass
class Call:
    shape: str
    keys: list[bytes]
    outcome: str = UNKNOWN  # This is also right for a call that is cancelled.


class Lanes:
    def __init__(self, seed: int) -> None:
        self._rng = Random(seed)
        self._calls: list[Call] = []
        self._values: dict[bytes, dict[int, bytes]] = defaultdict(dict)  # Each key's values, by version.
        self._stop = False

    @contextmanager
    def recording_histories(self) -> Iterator[None]:
        """Record the values that any replica applies. A replayed entry repeats its versions."""
        append_writes = ChangeBuffer.append_writes

        def record(buffer, index, now_ms, written, size, versions=(), previous=None) -> None:
            pairs = [pair for keys, values in written for pair in zip(keys, values, strict=True)]
            for (key, value), version in zip(pairs, versions, strict=True):
                if key in KEYS:
                    self._values[key][version] = value
            append_writes(buffer, index, now_ms, written, size, versions, previous)

        with mock.patch.object(ChangeBuffer, "append_writes", record):
            yield

    def start(self, clerk: AsyncShardClerk) -> None:
        self._clerk = clerk
        self._task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        self._stop = True
        await self._task

    async def _run(self) -> None:
        """Make bursts of calls, most of which go to one key. Tasks start in the order of their creation."""
        rng, open_calls = self._rng, list[asyncio.Task[None]]()
        async with asyncio.TaskGroup() as tasks:
            while not self._stop:
                hot_key = rng.choice(KEYS)
                open_calls = [call for call in open_calls if not call.done()]
                if rng.random() < 0.3:
                    tasks.create_task(self._fill_queue(hot_key))
                    tasks.create_task(self._call(hot_key, "put with a TTL"))
                for _ in range(min(rng.choice([1, 5, 30, 60]), MAX_OPEN_CALLS - len(open_calls))):
                    (shape,) = rng.choices(list(SHAPES), list(SHAPES.values()))
                    open_calls.append(tasks.create_task(self._call(hot_key, shape)))
                    if rng.random() < 0.7:
                        await asyncio.sleep(rng.uniform(0, 0.004))
                await asyncio.sleep(rng.uniform(0, rng.choice([0.05, 1.0, 1.0])))

    async def _fill_queue(self, key: bytes) -> None:
        """Queue so many small writes at the key's group that the next one with a TTL takes `TTL_LANE`."""
        with suppress(BatchError):
            async with self._clerk.batch() as batch:
                for number in range(MAX_SMALL_CALL_OPERATIONS):
                    batch.delete(key + b"-absent-%d" % number)

    async def _call(self, hot_key: bytes, shape: str) -> None:
        rng = self._rng
        keys = [hot_key if rng.random() < 0.7 else rng.choice(KEYS)]
        if shape in WITH_SEVERAL_KEYS:
            keys = list(dict.fromkeys(keys + rng.sample(KEYS, rng.choice([0, 1, 2]))))
        call, token = Call(shape, keys), b";%d" % len(self._calls)
        self._calls.append(call)
        timeout = rng.choice([None, None, None, None, 0.05, 0.5])
        leave_after = rng.choice([None, None, None, None, None, 0.0, 0.02, 0.3])
        try:
            async with asyncio.timeout(leave_after):
                await self._write(call, token, timeout)
            call.outcome = DONE
        except OutcomeUnknown, SessionExpired:
            pass
        except ShardKVError:  # This must come before TimeoutError, of which DeadlineExceeded is a subclass.
            call.outcome = NOT_DONE
        except TimeoutError:
            pass

    async def _write(self, call: Call, token: bytes, timeout: float | None) -> None:
        clerk, key = self._clerk, call.keys[0]
        match call.shape:
            case "append":
                await clerk.append(key, token, timeout=timeout)
            case "put":
                await clerk.put(key, token, timeout=timeout)
            case "put with a TTL":
                await clerk.put(key, token, ttl=LONG_TTL_SECONDS, timeout=timeout)
            case "put that keeps the TTL":
                await clerk.put(key, token, keep_ttl=True, timeout=timeout)
            case "large put":
                await clerk.put(key, token.rjust(MAX_SMALL_BYTES + 1), timeout=timeout)
            case "large batch":
                await self._append_in_batch(key, token, padding_ttl=None)
            case "large batch with TTLs":
                await self._append_in_batch(key, token, PADDING_TTL_SECONDS)
            case "atomic" | "large atomic":
                atomic = clerk.atomic()
                for each in call.keys:
                    atomic.append(each, token)
                if call.shape == "large atomic":
                    atomic.put(key + b"-large", bytes(MAX_SMALL_BYTES))
                await atomic.commit(timeout=timeout)
            case "transaction" | "transaction that keeps the TTL":
                keep_ttl = call.shape != "transaction"
                await clerk.transactional(timeout=timeout)(_rewrite)(call.keys, token, keep_ttl)

    async def _append_in_batch(self, key: bytes, token: bytes, padding_ttl: float | None) -> None:
        batch = self._clerk.batch()
        batch.append(key, token)
        for number in range(MAX_SMALL_CALL_OPERATIONS + 1):
            batch.put(key + b"-%d" % number, "padding", ttl=padding_ttl)
        with suppress(BatchError):
            await batch.execute()
        if isinstance(batch.results[0], ShardKVError):
            raise batch.results[0]

    # ---- Checks

    async def verify(self, clerk: AsyncShardClerk) -> Counter[str]:
        """Check each key's history and its final state. No write may be in flight. Raises OutOfOrder."""
        for key in KEYS:
            values = [value for _, value in sorted(self._values[key].items())]
            history = [int(value.rpartition(b";")[2]) for value in values]
            self._check_exactly_once(key, history)
            self._check_order(key, history)
            assert await clerk.get(key) == (values[-1] if values else None), f"{key!r} is not its last value"
            has_ttl = await clerk.ttl(key) not in (None, inf)
            assert has_ttl == self._must_have_ttl(history), f"{key!r} has gained or lost a TTL"
        return Counter(f"{call.shape}: {call.outcome}" for call in self._calls)

    def _check_exactly_once(self, key: bytes, history: list[int]) -> None:
        applied = Counter(history)
        for number, call in enumerate(self._calls):
            allowed = {DONE: (1,), NOT_DONE: (0,), UNKNOWN: (0, 1)}[call.outcome]
            if key in call.keys and applied[number] not in allowed:
                raise OutOfOrder(f"call {number} was applied {applied[number]} times to {key!r}: {call}")

    def _check_order(self, key: bytes, history: list[int]) -> None:
        latest = -1
        for number in history:
            call = self._calls[number]
            if number < latest and call.shape not in MAY_BE_OVERTAKEN:
                raise OutOfOrder(f"at {key!r}, call {latest}, {self._calls[latest]}, overtook {number}, {call}")
            latest = max(latest, number)

    def _must_have_ttl(self, history: list[int]) -> bool:
        shapes = [self._calls[number].shape for number in reversed(history)]
        return next((LEAVES_A_TTL[shape] for shape in shapes if shape in LEAVES_A_TTL), False)


async def _rewrite(tx, keys: list[bytes], token: bytes, keep_ttl: bool) -> None:
    for key, value in (await tx.get_many(keys)).items():
        tx.put(key, (value or b"")[-KEPT_BYTES:] + token, keep_ttl=keep_ttl)
