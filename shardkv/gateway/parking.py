"""Parking: avoids head-of-line blocking behind gRPC calls and HTTP requests that wait.

A connection and a user may each run only so many calls (`open_calls.py`). If a new call finds no slot, the
oldest call is *parked*: it continues, but in a second pool, and gives up its slot. Only its age counts, so it
does not matter for what it waits, or in which process.

That pool is bounded too. While its calls get served, as in a large burst or after an election, a full pool is
backpressure, and ends no call. Once it is *stalled*, its oldest call fails to make room (drop from front). The
newest must not fail instead, because nothing shows yet that it will have to wait too.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable

from shardkv.gateway.dispatch import OPTIONS
from shardkv.gateway.errors import TEMPORARY, CallFailed, ErrorCode

# A call that ends with one of these reasons was not served. Any other, such as NOT_FOUND, is a result.
UNSERVED = (*TEMPORARY, ErrorCode.UNKNOWN, ErrorCode.BUSY, ErrorCode.CONFLICT)
EVICTED = "too many calls are waiting for unavailable keys, and this one has waited longest"


class CallSet:
    """The unary calls of one connection, or of one user."""

    def __init__(self) -> None:
        self.running = OrderedDict["OpenCall", None]()  # The calls that could be parked, oldest first.
        self.parked = OrderedDict["OpenCall", int]()  # Each has the value of `_parkings` when it was added.
        self.parked_bytes = 0
        self._parkings = 0
        self._progress_at = 0.0  # When a call in the older half of `parked` was last served.

    def park(self, call: OpenCall) -> None:
        if not self.parked:
            self._progress_at = call.began_at
        del self.running[call]
        self.parked[call] = self._parkings
        self._parkings += 1
        self.parked_bytes += call.request_bytes

    def remove_parked(self, call: OpenCall) -> None:
        # A healthy call that was parked for a moment says nothing about those that fill the pool.
        is_old = 2 * (self._parkings - self.parked[call]) > len(self.parked)
        if call.is_served and is_old:
            self._progress_at = call.now()
        del self.parked[call]
        self.parked_bytes -= call.request_bytes

    def eviction_candidate(self) -> OpenCall | None:
        """The call that may fail to make room, or None unless the parked calls are stalled."""
        if asyncio.get_running_loop().time() - self._progress_at < OPTIONS.election_seconds:
            return None
        return next((call for call in self.parked if call.is_executing), None)


class OpenCall:
    """The current task's call. It can be parked or evicted only within `with call.executing(...)`.

    So a client that is slow to send its requests or to read its replies gains no further slots.
    """

    began_at = 0.0  # When it began to execute.
    request_bytes = 0  # This is measured only if the call is parked.
    is_executing = is_parked = is_served = is_evicted = False

    def __init__(self, owner: str, sets: tuple[CallSet, ...]) -> None:  # Hot path: runs per call.
        task = asyncio.current_task()
        assert task is not None
        self.owner, self.sets, self.task = owner, sets, task
        self.now = task.get_loop().time

    def executing(self, is_write: Callable[[], bool], size: Callable[[], int] = lambda: 0) -> OpenCall:
        """A context manager that raises CallFailed if the call is evicted. The arguments describe its request,
        and are functions because few calls need them. Only a gRPC connection needs the size.
        """
        self._is_write, self._size = is_write, size
        return self

    def __enter__(self) -> None:
        self.is_executing, self.began_at = True, self.now()
        if not self.is_parked:  # An HTTP listing executes once for each page.
            for calls in self.sets:
                calls.running[self] = None

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.is_executing = False
        self.is_served = error is None or (isinstance(error, CallFailed) and error.code not in UNSERVED)
        for calls in self.sets:
            calls.running.pop(self, None)
        # As in `asyncio.timeout`, a cancellation that also has another cause is passed on.
        if self.is_evicted and not self.task.uncancel() and isinstance(error, asyncio.CancelledError):
            failure = CallFailed(ErrorCode.NOT_REACHABLE, EVICTED)
            raise (failure.as_unknown() if self._is_write() else failure) from None

    def park(self) -> None:
        self.is_parked, self.request_bytes = True, self._size()
        for calls in self.sets:
            calls.park(self)

    def evict(self) -> None:
        self.is_evicted = True
        self.task.cancel()
