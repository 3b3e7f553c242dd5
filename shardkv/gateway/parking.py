"""Parking: avoids head-of-line blocking behind gRPC calls and HTTP requests that wait.

A connection and a user may each run only so many calls (`open_calls.py`). If a new call finds no slot, the
oldest call is *parked*: it continues, but in a second pool, and gives up its slot. Only its age counts, so it
does not matter for what it waits, or in which process.

That pool is bounded too. When it is full, new calls queue or are rejected (backpressure). No call that has
begun is ended to make room, because its group may return before its deadline.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable


class CallSet:
    """The unary calls of one connection, or of one user."""

    def __init__(self) -> None:
        self.running = OrderedDict["OpenCall", None]()  # The calls that could be parked, oldest first.
        self.parked_bytes = 0  # The size of the parked calls' requests.


class OpenCall:
    """The current task's call. It can be parked only within `with call.executing()`.

    So a client that is slow to send its requests or to read its replies gains no further slots.
    """

    began_at = 0.0  # When it began to execute.
    request_bytes = 0  # This is measured only if the call is parked.
    is_parked = False

    def __init__(self, owner: str, sets: tuple[CallSet, ...]) -> None:  # Hot path: runs per call.
        task = asyncio.current_task()
        assert task is not None
        self.owner, self.sets, self.task = owner, sets, task
        self.now = task.get_loop().time

    def executing(self, size: Callable[[], int] = lambda: 0) -> OpenCall:
        """A context manager. `size` measures the request, which only the limit of a gRPC connection needs."""
        self._size = size
        return self

    def __enter__(self) -> None:
        self.began_at = self.now()
        if not self.is_parked:  # An HTTP listing executes once for each page.
            for calls in self.sets:
                calls.running[self] = None

    def __exit__(self, *_: object) -> None:
        for calls in self.sets:
            calls.running.pop(self, None)

    def park(self) -> None:
        self.is_parked, self.request_bytes = True, self._size()
        for calls in self.sets:
            del calls.running[self]
            calls.parked_bytes += self.request_bytes
