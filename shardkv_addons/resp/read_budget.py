"""Concurrent reads with a bound on memory.

The size of a value is unknown until it arrives, so a few bytes of commands can request gigabytes. A `ReadBatch`
counts the bytes that have arrived, and cancels its remaining reads once they exceed the current `ReadBudget`.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextvars import ContextVar
from functools import cached_property

from shardkv.client.core.operations import BULK_LANE, MAX_SMALL_CALL_OPERATIONS, JointRead, Operation
from shardkv.client.core.requests import Request
from shardkv.client.errors import ShardKVError
from shardkv_addons.resp.replies import MAX_REPLY_BYTES, REPLY_TOO_LARGE, CommandError

MAX_TOTAL_BYTES = 128 << 20  # All commands of this process together may hold so many bytes of values.
SMALL_BYTES = 256 << 10  # A command may hold this much whatever the others do.

Result = tuple[int, bytes] | Exception


class ReadTooLarge(CommandError):
    """A command has exceeded its own limit, whatever other commands hold."""


class ReadBudget:
    """Counts the bytes that the reads in a `with` block return, until the block ends."""

    current: ContextVar[ReadBudget] = ContextVar("read_budget")
    total_bytes = 0

    def __init__(self, max_bytes: int = MAX_REPLY_BYTES) -> None:
        self._max_bytes, self._size = max_bytes, 0
        self.is_exceeded = False

    def __enter__(self) -> None:
        self._token = self.current.set(self)

    def __exit__(self, *exception: object) -> None:
        self.current.reset(self._token)
        self.close()

    def close(self) -> None:
        """Stop counting its bytes. A budget that is used without a `with` block needs this call."""
        ReadBudget.total_bytes -= self._size

    def add(self, size: int) -> None:
        self._size += size
        ReadBudget.total_bytes += size
        is_crowded = ReadBudget.total_bytes > MAX_TOTAL_BYTES
        self.is_exceeded |= self._size > (SMALL_BYTES if is_crowded else self._max_bytes)

    def check(self) -> None:
        """Raises CommandError if the budget is exceeded."""
        if self._size > self._max_bytes:
            raise ReadTooLarge(REPLY_TOO_LARGE)
        if self.is_exceeded:
            raise CommandError(
                "UNAVAILABLE nothing was done: too many large reads are in progress at this proxy"
            )


class Read(JointRead):
    """A read that is its own waiter (`client/core/operations.py::Waiter`)."""

    __slots__ = ("_batch", "arrival", "is_sliced", "result")

    def __init__(self, batch: ReadBatch, request: Request, deadline: float) -> None:
        super().__init__(*request, deadline, self)
        self._batch = batch
        self.result: Result | None = None
        self.arrival = 0  # The number of results of the batch that arrived before this one.
        self.is_sliced = False

    def joint_keys(self) -> Sequence[bytes]:
        return self._batch.keys

    def on_sliced_reply(self) -> None:
        self.is_sliced = True

    def done(self) -> bool:
        return not self._batch.wants(self)

    def set_result(self, result: tuple[int, bytes], /) -> None:
        self.result = result
        self._batch.record(self, len(result[1]))

    def set_exception(self, exception: Exception, /) -> None:
        self.result = exception
        self._batch.record(self, 0)


def saw_one_instant(reads: Sequence[Read]) -> bool:
    """Whether one replica evaluated all of these reads, with no write in between.

    They then saw only whole transactions, because the read of a key that awaits a decision is retried.
    """
    return all(read.frame == reads[0].frame and not read.is_sliced for read in reads)


class ReadBatch:
    """Concurrent reads under one budget. The first read always gets its result, which ensures progress."""

    def __init__(self, requests: Iterable[Request], deadline: float) -> None:
        self.reads = [Read(self, request, deadline) for request in requests]
        if len(self.reads) > MAX_SMALL_CALL_OPERATIONS:
            for read in self.reads:
                read.lane_bits = BULK_LANE
        self._budget, self._arrived = ReadBudget.current.get(), 0
        self._finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @cached_property
    def keys(self) -> list[bytes]:
        return [read.key for read in self.reads]

    async def run(self, submit: Callable[[Operation], None]) -> list[Read]:
        """Returns the reads up to the first one that was cancelled."""
        try:
            for read in self.reads:
                try:
                    submit(read)
                except ShardKVError as error:
                    read.set_exception(error)
            if self.reads:
                await self._finished
        finally:
            self._finished.cancel()
            reads, self.reads = self.reads, []  # This breaks the reference cycle, which holds the values.
        return reads[: next((at for at, read in enumerate(reads) if read.result is None), len(reads))]

    def wants(self, read: Read) -> bool:
        return not self._finished.done() and (not self._budget.is_exceeded or read is self.reads[0])

    def record(self, read: Read, size: int) -> None:
        if self._finished.done():
            return
        read.arrival, self._arrived = self._arrived, self._arrived + 1
        self._budget.add(size)
        if self._arrived == len(self.reads) or (self._budget.is_exceeded and self.reads[0].result is not None):
            self._finished.set_result(None)
