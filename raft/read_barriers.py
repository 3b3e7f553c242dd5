"""The read barriers that wait at one replica (`Replica.read_barrier`)."""

import asyncio
from collections.abc import Callable, Iterable

from shardkv.raft.protocol.messages import Index


class ReadBarriers:
    """Each barrier is first `requested`, then `unapplied`, and ends once its read index is applied."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()  # Each lookup costs a system call.
        # Later reads share the newest barrier until the node processes its next `Ready`.
        self.newest: asyncio.Future[None] = self._loop.create_future()
        self.ready_count = -1  # The node's `ready_count` when that barrier was requested, if one was.
        self._last_number = 0
        # These barriers wait for their read index. The core releases or fails each of them, by its number.
        self.requested: dict[int, asyncio.Future[None]] = {}
        # These barriers have their read index, and wait until it is applied.
        self.unapplied: list[tuple[Index, asyncio.Future[None]]] = []

    @property
    def waiting(self) -> int:
        return len(self.requested) + len(self.unapplied)

    def request(self, read: Callable[[int], None], ready_count: int) -> None:
        """Add a barrier. `read` passes its number to the core. If that raises, no barrier is added."""
        self._last_number += 1
        read(self._last_number)
        self.newest = self.requested[self._last_number] = self._loop.create_future()
        self.ready_count = ready_count

    def release(self, applied: Index, confirmed: Iterable[tuple[int, Index]] = ()) -> None:
        """Complete the barriers whose read index is applied. `confirmed` has new read indexes, by number."""
        for number, index in confirmed:
            self.unapplied.append((index, self.requested.pop(number)))
        if self.unapplied:
            for index, future in self.unapplied:
                if index <= applied and not future.done():
                    future.set_result(None)
            self.unapplied = [(index, future) for index, future in self.unapplied if index > applied]

    def fail(self, numbers: Iterable[int], error: Exception) -> None:
        """Fail and forget these requested barriers."""
        _fail([self.requested.pop(number) for number in numbers], error)

    def fail_all(self, error: Exception) -> None:
        """The requested barriers stay registered, because the core will still release or fail each of them."""
        _fail(self.requested.values(), error)
        _fail([future for _, future in self.unapplied], error)
        self.unapplied.clear()

    def stop(self, error: Exception) -> None:
        """Fail and forget all barriers, because the core has stopped."""
        self.fail_all(error)
        self.requested.clear()


def _fail(barriers: Iterable[asyncio.Future[None]], error: Exception) -> None:
    for future in barriers:
        if not future.done():
            future.set_exception(error)
            future.exception()  # Mark the error as retrieved, since the caller may have given up.
