"""Concurrent reads with a bound on memory.

The size of a value is unknown until it arrives, so a few bytes of commands can request gigabytes. A `ReadBatch`
counts the bytes that have arrived, and cancels its remaining reads once they exceed its budget.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from shardkv.client.errors import ShardKVError
from shardkv.client.operations import Operation
from shardkv.client.requests import Ask

MAX_TOTAL_BYTES = 128 << 20  # The budget that all unfinished batches of this process share.

Result = tuple[int, bytes] | Exception


class Read(Operation):
    """A read that is its own waiter (`client/operations.py::Waiter`)."""

    __slots__ = ("_batch", "arrival", "result")

    def __init__(self, batch: ReadBatch, ask: Ask, deadline: float) -> None:
        super().__init__(*ask, deadline, self)
        self._batch = batch
        self.result: Result | None = None
        self.arrival = 0  # The number of results of the batch that arrived before this one.

    def done(self) -> bool:
        return not self._batch.wants(self)

    def set_result(self, result: tuple[int, bytes], /) -> None:
        self.result = result
        self._batch.record(self, len(result[1]))

    def set_exception(self, exception: Exception, /) -> None:
        self.result = exception
        self._batch.record(self, 0)


class ReadBatch:
    """The first read always gets its result, so that every batch makes progress."""

    total_bytes = 0  # Held by all unfinished batches.

    def __init__(self, asks: Iterable[Ask], deadline: float, max_bytes: int) -> None:
        self.reads = [Read(self, ask, deadline) for ask in asks]
        self.size = 0
        self._max_bytes, self._arrived = max_bytes, 0
        self._is_over_budget = False
        self._finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()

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
            ReadBatch.total_bytes -= self.size
            reads, self.reads = self.reads, []  # This breaks the reference cycle, which holds the values.
        return reads[: next((at for at, read in enumerate(reads) if read.result is None), len(reads))]

    def wants(self, read: Read) -> bool:
        return not self._finished.done() and (not self._is_over_budget or read is self.reads[0])

    def record(self, read: Read, size: int) -> None:
        if self._finished.done():
            return
        read.arrival, self._arrived = self._arrived, self._arrived + 1
        self.size += size
        ReadBatch.total_bytes += size
        self._is_over_budget |= self.size > self._max_bytes or ReadBatch.total_bytes > MAX_TOTAL_BYTES
        if self._arrived == len(self.reads) or (self._is_over_budget and self.reads[0].result is not None):
            self._finished.set_result(None)
