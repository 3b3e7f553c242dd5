"""Concurrent reads under one budget of bytes, which record how the servers have evaluated them."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from typing import Protocol

from shardkv.client.core.operations import (
    BULK_LANE,
    MAX_SMALL_CALL_OPERATIONS,
    JointRead,
    Operation,
)
from shardkv.client.core.requests import Request
from shardkv.client.errors import (
    ShardKVError,
)


class Budget(Protocol):
    """Counts the bytes that reads return."""

    is_exceeded: bool

    def add(self, size: int) -> None: ...


class Read(JointRead):
    """A read that is its own waiter (`core/operations.py::Waiter`)."""

    __slots__ = ("_batch", "arrival", "is_sliced", "result")

    def __init__(self, batch: ReadBatch, request: Request, deadline: float) -> None:
        super().__init__(*request, deadline, self)
        self._batch = batch
        self.result: tuple[int, bytes] | Exception | None = None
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


def count_ordered(reads: Sequence[Read]) -> int:
    """How many of the first reads were evaluated in order.

    A server evaluates the reads of one frame one after the other, and their results arrive in that order. A
    read that failed has observed nothing, so it fits anywhere.
    """
    previous: Read | None = None
    for at, read in enumerate(reads):
        if isinstance(read.result, tuple):
            if previous is not None and (read.frame != previous.frame or read.arrival < previous.arrival):
                return at
            previous = read
    return len(reads)


class ReadBatch:
    """Concurrent reads under one budget. The first read always gets its result, which ensures progress."""

    def __init__(self, requests: Iterable[Request], deadline: float, budget: Budget) -> None:
        self.reads = [Read(self, request, deadline) for request in requests]
        if len(self.reads) > MAX_SMALL_CALL_OPERATIONS:
            for read in self.reads:
                read.lane_bits = BULK_LANE
        self._budget, self._arrived = budget, 0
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
