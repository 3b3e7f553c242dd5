"""Feeds: pass the events of a watch from the clerk's event loop to a consumer on any thread or loop.

A feed belongs to one event loop of one process. The objects that programs hold (`Watch`, `AsyncWatch` and
`Mirror`) replace their feed when it is *orphaned*, because the process has forked or the loop has stopped.

The loop refers to the feed but never to the program's object, so dropping that object ends the watch. Feeds use
no locks, which a fork or a signal could leave locked.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, Self

from shardkv.client.core.operations import READ_TRAFFIC, Operation
from shardkv.client.core.requests import Ttl
from shardkv.client.core.runtime import forks
from shardkv.client.core.runtime.waiting import Wakeup
from shardkv.client.errors import Busy, ClerkClosed, DeadlineExceeded, ShardKVError, Stale, Unavailable
from shardkv.client.extended_core import ExtendedCore
from shardkv.client.watches.manager import (
    DEFAULT_MODE,
    LONG_POLL_SECONDS,
    ResumePoint,
    WatchBuffer,
    WatchMode,
)
from shardkv.wire.kv.frames import KEYS_ONLY, RANGE, pack_range
from shardkv.wire.kv.watches import Span
from shardkv.wire.util import platform
from shardkv.wire.util.tasks import cancel, resolve, running_loop

CONFIRMATIONS_PER_MAX_AGE = 3  # One confirmation can then be late without an error.
MIN_MAX_AGE = 0.1  # A lower `max_age` would mean polling in a busy loop.
# No event announces that a feed has become stale or orphaned, so a waiting call checks that at this interval.
CHECK_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class WatchRequest:
    """What a program has asked to watch. It keeps the clerk alive."""

    find_core: Callable[[], ExtendedCore]  # A core belongs to one process and one event loop.
    check_caller: Callable[[], None]  # Raises ClerkClosed, or RuntimeError if this thread cannot use the clerk.
    # For a blocking clerk, this runs a coroutine on its loop, and waits for it.
    run_blocking: Callable[[Callable[[], Coroutine[Any, Any, None]]], object]
    # For a mirror, this is the clerk's `_write_if`. That of an async clerk returns a coroutine.
    write_if: Callable[[bytes, bytes | None, int | None, Ttl | None, float | None], Any]
    span: Span
    timeout: float  # The timeout of the servers' first reply.
    max_age: float | None
    is_async: bool
    mode: WatchMode = DEFAULT_MODE

    def __post_init__(self) -> None:
        if self.max_age is None:
            return
        if isinstance(self.max_age, bool) or not isinstance(self.max_age, int | float):
            raise TypeError(f"max_age must be a number of seconds, not {self.max_age!r}")
        if not self.max_age >= MIN_MAX_AGE:
            raise ValueError(f"max_age must be at least {MIN_MAX_AGE} seconds, not {self.max_age}")

    def stale_error(self, noun: str, age: float) -> Stale:
        return Stale(
            f"the cluster last confirmed this {noun} {age:.1f} s ago, and its max_age is {self.max_age:g} s: "
            "it recovers by itself once it has caught up with the cluster"
        )


class Feed:
    """One registration of a watch with a clerk's core. Subclasses store the events in `_receive`."""

    def __init__(self, request: WatchRequest, previous: Self | None) -> None:
        """Raises ClerkClosed, or RuntimeError if the clerk cannot be used here, as outside an event loop."""
        request.check_caller()
        self._core = request.find_core()
        self.loop = self._core.loop
        self._generation = forks.generation
        self._span, self._timeout, self._mode = request.span, request.timeout, request.mode
        self._confirm_seconds = min(LONG_POLL_SECONDS, (request.max_age or inf) / CONFIRMATIONS_PER_MAX_AGE)
        self.confirmed_at: float = platform.boot_time() if previous is None else previous.confirmed_at
        self.buffer: WatchBuffer | None = None  # There is no buffer until the servers' first reply.
        self.error: ShardKVError | None = None
        self._starting: asyncio.Future[None] | None = None
        self._is_closed = False
        self._waiters: dict[Callable[[], None], None] = {}
        self._successor: dict[None, Self] = {}

    # ---- For consumers, on any thread

    def start(self, previous: Self | None, resume_point: ResumePoint | None) -> Self:
        """Start this feed in place of `previous`, and return it.

        If another thread has already replaced `previous`, return that thread's feed instead.
        """
        if previous is not None:
            first = previous._successor.setdefault(None, self)  # This is atomic, so only one thread wins.
            if first is not self:
                return first
            previous.close()
        self._call_on_loop(lambda: self._begin(resume_point))
        return self

    @property
    def age(self) -> float:
        return max(0.0, platform.boot_time() - self.confirmed_at)

    @property
    def is_inherited(self) -> bool:
        """Whether the feed belongs to the parent of this process."""
        forks.detect()
        return self._generation != forks.generation

    @property
    def is_orphaned(self) -> bool:
        """Whether nothing updates the feed now."""
        return self.is_inherited or not self.loop.is_running()

    @property
    def has_failed_to_start(self) -> bool:
        """Whether the cluster did not reply at the start, so that a new feed may succeed."""
        return self.buffer is None and isinstance(self.error, Busy | DeadlineExceeded | Unavailable)

    def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        if self.is_inherited:
            forks.abandon(self)
        else:
            self._call_on_loop(self._end)
            self._wake()

    @contextmanager
    def waking(self, wake: Callable[[], None]) -> Iterator[None]:
        """Call `wake` after each change during the block. Check the awaited condition inside the block."""
        try:
            self._waiters[wake] = None
            yield
        finally:
            self._waiters.pop(wake, None)

    def block(self, is_ready: Callable[[], bool], seconds: float) -> None:
        """Like `wait`, for a thread or greenlet."""
        wakeup = Wakeup()
        with self.waking(wakeup.wake):
            if not is_ready():
                wakeup.block(seconds)

    async def wait(self, is_ready: Callable[[], bool], seconds: float) -> None:
        """Wait on the caller's loop up to `seconds` for a change. Return at once if `is_ready()` is true."""
        loop = asyncio.get_running_loop()
        woken: asyncio.Future[None] = loop.create_future()

        def wake() -> None:
            if running_loop() is loop:
                resolve(woken)
            else:
                with suppress(RuntimeError):  # The waiter's loop is closed.
                    loop.call_soon_threadsafe(resolve, woken)

        timer = None if seconds == inf else loop.call_later(seconds, resolve, woken)
        try:
            with self.waking(wake):
                if not is_ready():
                    await woken
        finally:
            cancel(timer)

    def _wake(self) -> None:
        for wake in list(self._waiters):
            wake()

    def _call_on_loop(self, callback: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # If the loop is closed, the feed is orphaned.
            self.loop.call_soon_threadsafe(callback)

    # ---- On the clerk's loop

    def _begin(self, resume_point: ResumePoint | None) -> None:
        if not self._is_closed:
            self._starting = self._core.keep_running(partial(self._register, resume_point))
            self._starting.add_done_callback(self._on_registration_ended)

    async def _register(self, resume_point: ResumePoint | None) -> None:
        """Register the watch, after a read that checks that the cluster replies and that this user may read."""
        start, end = self._span
        reply: asyncio.Future[tuple[int, bytes]] = self.loop.create_future()
        read = Operation(RANGE, start, pack_range(end, 1, KEYS_ONLY), self.loop.time() + self._timeout, reply)
        try:
            self._core.submit(read, READ_TRAFFIC)
            await reply
            buffer = await self._core.watch(self._span, resume_point, self._mode)
            buffer.confirm_seconds, buffer.on_reply = self._confirm_seconds, self._on_reply
            self.buffer, self.error = buffer, buffer.error
        except ShardKVError as error:
            self.error = error

    def _on_registration_ended(self, registration: asyncio.Future[None]) -> None:
        if registration.cancelled():
            self.error = self.error or ClerkClosed("the clerk was closed during the watch")
        self._wake()

    def _end(self) -> None:
        if self.buffer is not None:
            self.buffer.end(ClerkClosed("the watch is closed"))
            return
        cancel(self._starting)
        self.error = ClerkClosed("the watch is closed")
        self._wake()

    def _on_reply(self) -> None:
        buffer = self.buffer
        assert buffer is not None
        has_changed = self._receive(buffer)
        # The events are stored before `confirmed_at` advances, so that no consumer sees the old state as
        # confirmed.
        self._confirm(buffer)
        self.error = buffer.error
        if has_changed or self.error is not None:
            self._wake()

    def _confirm(self, buffer: WatchBuffer) -> None:
        self.confirmed_at = max(self.confirmed_at, buffer.confirmed_at)

    def _receive(self, buffer: WatchBuffer) -> bool:
        """Take the buffer's events, and return whether waiting consumers should be woken."""
        raise NotImplementedError
