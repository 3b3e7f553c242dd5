"""The open gRPC calls of a process: their limits, which bound their memory, and their end when it stops.

Streams, such as watches, last indefinitely. So they have limits of their own, and never delay a unary call.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from math import inf
from weakref import WeakValueDictionary

from shardkv.gateway.errors import CallFailed, ErrorCode
from shardkv.wire.rpc.fairness import FairSlots


@dataclass(frozen=True, slots=True)
class CallLimits:
    """The limits of open calls."""

    calls_per_connection: int = 128  # Further unary calls wait, before their requests are read.
    streams_per_connection: int = 1024  # Further streams are rejected, because they might wait forever.
    # The unary calls of one user, and separately its streams. Once a process has that many, the users get even
    # shares (`FairSlots`), so that none can lock out another.
    calls_per_owner: int = 4096
    retry_seconds: float = 0.1  # The retry-after of a rejected call.
    # When the process stops, streams end after this time. By then their clients have received GOAWAY, and
    # reopen them elsewhere.
    stream_grace_seconds: float = 0.1
    call_grace_seconds: float = 3.0  # Unary calls make no further attempt after this time.


LIMITS = CallLimits()


class _Connection:
    """The open calls of one connection."""

    def __init__(self) -> None:
        self.turns = asyncio.Semaphore(LIMITS.calls_per_connection)
        self.streams = 0


class OpenCalls:
    """Counts the calls of all gRPC servers of a process, or those of an HTTP proxy."""

    def __init__(self, streams_per_owner: int | None = None) -> None:
        self._connections = WeakValueDictionary[str, _Connection]()  # A connection's calls keep it alive.
        self._calls = FairSlots(2 * LIMITS.calls_per_owner)
        self._streams = FairSlots(2 * (streams_per_owner or LIMITS.calls_per_owner))
        self._stream_timeouts: set[asyncio.Timeout] = set()
        self._stopping_since = inf
        self._last_ended_at = -inf  # The last activity since the process began to stop.

    async def enter(self, peer: str, owner: str, is_stream: bool) -> None:
        """Like `admit`, for a connection that carries many calls at once and so has limits of its own."""
        connection = self._connections.get(peer) or self._connections.setdefault(peer, _Connection())
        if is_stream and connection.streams >= LIMITS.streams_per_connection:
            text = f"this connection already has {connection.streams} watches: close some, or open another one"
            raise CallFailed.busy(text, LIMITS.retry_seconds)
        if is_stream:
            connection.streams += 1
        else:
            await connection.turns.acquire()

        def leave(task: asyncio.Task[object]) -> None:
            if is_stream:
                connection.streams -= 1
            else:
                connection.turns.release()

        _current_task().add_done_callback(leave)
        self.admit(owner, is_stream)

    def admit(self, owner: str, is_stream: bool) -> None:
        """Count the current task's call until the task ends. Raises CallFailed.

        grpcio and aiohttp run each call in a task, which ends when the reply is sent.
        """
        slots = self._streams if is_stream else self._calls
        if not slots.try_acquire(owner):
            text = f"this process is busy with {slots.used} {'watches' if is_stream else 'calls'}"
            raise CallFailed.busy(text, LIMITS.retry_seconds)

        def leave(task: asyncio.Task[object]) -> None:
            slots.release(owner)
            self._last_ended_at = task.get_loop().time()

        _current_task().add_done_callback(leave)

    # ---- Stopping

    def begin_stop(self) -> None:
        """End the streams, and limit the time for which unary calls are retried."""
        self._stopping_since = self._last_ended_at = asyncio.get_running_loop().time()
        for timeout in self._stream_timeouts:
            timeout.reschedule(self._stopping_since + LIMITS.stream_grace_seconds)

    @property
    def idle_seconds(self) -> float:
        """For how long no call has been open."""
        is_idle = not self._calls.used and not self._streams.used
        return asyncio.get_running_loop().time() - self._last_ended_at if is_idle else 0.0

    def check_not_overdue(self) -> None:
        """Raise CallFailed if a call must make no further attempt, so that its error still arrives."""
        if asyncio.get_running_loop().time() >= self._stopping_since + LIMITS.call_grace_seconds:
            raise CallFailed(ErrorCode.LATE, "this process is stopping: call another one")

    @asynccontextmanager
    async def until_stop(self) -> AsyncIterator[None]:
        """Run a stream. Raises CallFailed when the process stops."""
        timeout = asyncio.timeout(None if self._stopping_since == inf else LIMITS.stream_grace_seconds)
        self._stream_timeouts.add(timeout)
        try:
            async with timeout:
                yield
        except TimeoutError:
            if not timeout.expired():
                raise
            raise CallFailed(ErrorCode.LATE, "this process is stopping: watch again at another one") from None
        finally:
            self._stream_timeouts.remove(timeout)


def _current_task() -> asyncio.Task[object]:
    task = asyncio.current_task()
    assert task is not None
    return task
