"""Executes a batch of writes with one waiter for all of them, which costs much less than one for each.

`load` keeps several such batches in flight (`internal.py::PutBatch`).
"""

import asyncio
from collections.abc import Sequence

from shardkv.client.core.clerk_core import ClerkCore
from shardkv.client.core.operations import WRITE_TRAFFIC
from shardkv.client.core.requests import Write
from shardkv.client.core.transport.lanes import bulk_maker
from shardkv.client.errors import ShardKVError


class _Countdown:
    """The one waiter of all writes of a batch. It drops their results."""

    def __init__(self, writes: int) -> None:
        self._remaining = writes
        self.first_error: Exception | None = None
        self.ended = asyncio.Event()

    def done(self) -> bool:
        return False  # The caller never cancels a write.

    def set_result(self, result: tuple[int, bytes] | None, /) -> None:  # Hot path: runs per operation.
        self._remaining -= 1
        if not self._remaining:
            self.ended.set()

    def set_exception(self, exception: Exception, /) -> None:
        self.first_error = self.first_error or exception
        self.set_result(None)


async def execute_batch(core: ClerkCore, writes: Sequence[Write], timeout: float) -> Exception | None:
    """Wait for all writes, and return the first error, if any. All are submitted before the first `await`."""
    assert writes, "an empty batch would never end"
    make = bulk_maker(writes, timeout)
    deadline = asyncio.get_running_loop().time() + timeout
    countdown = _Countdown(len(writes))
    for kind, key, value in writes:
        try:
            core.submit(make(kind, key, value, deadline, countdown), WRITE_TRAFFIC)
        except ShardKVError as error:
            countdown.set_exception(error)
    await countdown.ended.wait()
    return countdown.first_error
