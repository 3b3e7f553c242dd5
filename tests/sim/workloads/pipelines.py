"""Checks the order of pipelined writes: several to one key at once, some cancelled and some with short
timeouts.

Each writer has keys of its own. Every token is unique and numbered in the order of the calls, so the value of a
key shows which writes took effect, and in which order.

Some writes are large, or part of a large batch, so the writes to one key take different lanes. Beside some
bursts, a transaction rewrites the key's value. Its commit may overtake them, which must change nothing.
"""

import asyncio
import contextvars
from contextlib import suppress
from dataclasses import dataclass
from random import Random

from shardkv.client import AsyncShardClerk
from shardkv.client.core.operations import MAX_SMALL_CALL_OPERATIONS
from shardkv.client.errors import BatchError, OutcomeUnknown, ShardKVError
from shardkv.wire.kv.small_frames import MAX_SMALL_BYTES
from tests.sim.loop import Host

DONE, UNKNOWN, NOT_DONE = "done", "unknown", "not done"


@dataclass
class Write:
    kind: str  # The kind is "put" or "append".
    outcome: str = ""


class OutOfOrder(AssertionError):
    """No order of the calls explains a value."""


async def _write_in_batch(clerk: AsyncShardClerk, kind: str, key: bytes, token: bytes) -> None:
    batch = clerk.batch()
    getattr(batch, kind)(key, token)
    for _ in range(MAX_SMALL_CALL_OPERATIONS):
        batch.delete(key + b"-absent")
    with suppress(BatchError):
        await batch.execute()
    if isinstance(batch.results[0], ShardKVError):
        raise batch.results[0]


async def _rewrite(clerk: AsyncShardClerk, key: bytes) -> None:
    async def rewrite(tx) -> None:
        if (value := await tx.get(key)) is not None:
            tx.put(key, value)

    with suppress(ShardKVError):
        await clerk.transact(rewrite)


class Pipelines:
    def __init__(self, seed: int, keys: int = 2) -> None:
        self._rng = Random(seed)
        self._keys = keys
        self.writes: dict[bytes, list[Write]] = {}
        self.pause_factor = 1.0  # This factor scales the pauses between bursts.
        self._clerk_of: dict[bytes, AsyncShardClerk] = {}
        self._stop = False
        self._tasks: list[asyncio.Task[None]] = []

    def start(self, clerk: AsyncShardClerk, host: Host | None = None) -> None:
        number = len(self._tasks)
        context = contextvars.copy_context() if host is None else host.context
        # The keys spread across printable ASCII like those of `Workload`, which deletes what lies just after
        # its own.
        keys = [bytes([0x21 + 90 * n // self._keys]) + b"/a-own-%d" % number for n in range(self._keys)]
        task = asyncio.get_running_loop().create_task(self._run(clerk, keys), context=context)
        self._tasks.append(task)

    async def stop(self) -> None:
        self._stop = True
        await asyncio.gather(*self._tasks)

    async def read_all(self, clerk: AsyncShardClerk) -> int:
        """Read and check every key once more. Returns the number of writes."""
        for key in self.writes:
            self._check(key, await clerk.get(key))
        return sum(map(len, self.writes.values()))

    async def _run(self, clerk: AsyncShardClerk, keys: list[bytes]) -> None:
        rng = self._rng
        for key in keys:
            self.writes[key] = []
        while not self._stop:
            key = rng.choice(keys)
            burst = [asyncio.create_task(_rewrite(clerk, key))] if rng.random() < 0.1 else []
            for _ in range(rng.choice([1, 2, 2, 5, 20])):
                burst.append(self._write(clerk, key))
                if rng.random() < 0.5:
                    # The delay spreads the writes over several frames.
                    await asyncio.sleep(rng.uniform(0, 0.01))
            await asyncio.gather(*burst)
            if rng.random() < 0.5:
                try:
                    value = await clerk.get(key)
                except ShardKVError:
                    continue
                self._check(key, value)
            await asyncio.sleep(rng.uniform(0, 0.2) * self.pause_factor)

    def _write(self, clerk: AsyncShardClerk, key: bytes) -> asyncio.Task[None]:
        rng, writes = self._rng, self.writes[key]
        write = Write(rng.choices(["put", "append"], [1, 4])[0])
        token = b"%d;" % len(writes)
        writes.append(write)
        (shape,) = rng.choices(["small", "large", "batch"], [30, 1, 2])
        if shape == "large":
            token = token.rjust(MAX_SMALL_BYTES + 1)
        timeout = rng.choice([None, None, None, 0.05, 0.5])
        leave_after = rng.choice([None, None, None, 0.0, 0.02, 0.3])

        async def call() -> None:
            write.outcome = UNKNOWN  # Set this first, so that it is already right if the write is cancelled.
            try:
                async with asyncio.timeout(leave_after):
                    if shape == "batch":
                        await _write_in_batch(clerk, write.kind, key, token)
                    elif write.kind == "put":
                        await clerk.put(key, token, timeout=timeout)
                    else:
                        await clerk.append(key, token, timeout=timeout)
                write.outcome = DONE
            except OutcomeUnknown:
                pass
            except ShardKVError:
                # This must come before TimeoutError, of which DeadlineExceeded is a subclass too.
                write.outcome = NOT_DONE
            except TimeoutError:  # The write was cancelled.
                pass

        # Tasks start in the order of their creation, and so do the calls.
        return asyncio.get_running_loop().create_task(call())

    def _check(self, key: bytes, value: bytes | None) -> None:
        """Raise OutOfOrder unless some subset of the writes with unknown outcome explains the value."""
        writes = self.writes[key]
        value = value and value.replace(b" ", b"")
        seen = [int(token) for token in (value or b"").split(b";")[:-1]]
        first = seen[0] if seen else -1
        wrong = (
            sorted(set(seen)) != seen
            or any(writes[n].outcome == NOT_DONE for n in seen)
            or any(writes[n].kind == "put" for n in seen[1:])
            or any(write.kind == "put" and write.outcome == DONE for write in writes[first + 1 :])
            or any(
                write.outcome == DONE and n not in seen
                for n, write in enumerate(writes)
                if n > first or writes[first].kind == "append"
            )
        )
        if wrong:
            lines = [f"{n}:{write.kind} {write.outcome}" for n, write in enumerate(writes)][max(first - 5, 0) :]
            problem = "applied twice" if len(set(seen)) < len(seen) else "lost or misplaced"
            raise OutOfOrder(f"a write was {problem}: {key!r} is {value!r} after {lines}")
