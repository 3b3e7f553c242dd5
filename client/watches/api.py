"""`Watch` and `AsyncWatch`: the iterators that a clerk's `watch` returns.

Events wait in a queue, and a call removes one only in its last step. So a call that times out, is cancelled or
is interrupted loses nothing. Both classes implement the generator protocol, on which programs rely.
"""

import asyncio
import dataclasses
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Generic, NoReturn, Self, TypeVar, cast

from shardkv.client.core.requests import seconds_to_wait
from shardkv.client.errors import ClerkClosed, DeadlineExceeded, DecodeError, ShardKVError
from shardkv.client.namespace.translation import Translator
from shardkv.client.watches.feeds import CHECK_SECONDS, Feed, WatchRequest
from shardkv.client.watches.manager import Change, Reset, ResumePoint, Synced, WatchBuffer, decode_token
from shardkv.wire.util import platform

E_co = TypeVar("E_co", covariant=True, default=Change | Reset)


class EventFeed(Feed):
    """A feed that queues the events."""

    def __init__(self, request: WatchRequest, previous: Self | None, synced: bool) -> None:
        super().__init__(request, previous)
        self.events: deque[Change | Reset | Synced] = deque()
        self._wants_synced = self._owes_synced = synced
        self.on_backlog: Callable[[int], None] | None = None if previous is None else previous.on_backlog
        self._backlog_bytes = 0  # The size of the events that have arrived since the queue was last empty.

    def resume(self) -> bool:
        """Resume polling if too many events were unconsumed, and return whether that was so."""
        if self.buffer is None or self.buffer.has_room:
            return False
        self._call_on_loop(self._resume_if_consumed)
        return True

    def _resume_if_consumed(self) -> None:
        if self.buffer is not None and not self.events:
            self.buffer.resume()

    def _receive(self, buffer: WatchBuffer) -> bool:
        if self.on_backlog is not None:
            self._backlog_bytes = buffer.untaken_bytes + (self._backlog_bytes if self.events else 0)
            self.on_backlog(self._backlog_bytes)
        events: list[Change | Reset | Synced] = [*buffer.take(is_consumed=False)]
        if self._wants_synced and buffer.error is None:
            self._owes_synced |= any(isinstance(event, Reset) for event in events)
            if self._owes_synced and buffer.is_complete and buffer.confirmed_at > -inf:
                self._owes_synced = False
                events.append(buffer.synced_event())
        self.events.extend(events)
        return bool(events)


class WatchBase(Generic[E_co]):
    """The common base of `Watch` and `AsyncWatch`, which differ only in how they wait."""

    def __init__(self, request: WatchRequest, resume_point: ResumePoint | None, synced: bool) -> None:
        self._request, self._resume_point, self._synced = request, resume_point, synced
        self._feed: EventFeed | None = None
        self._translator: Translator[Any, Any] | None = None  # Only a namespace's watch has a translator.
        self._last: Change | Reset | Synced | None = None  # The last delivered event.
        self._is_closed = False
        self._created_at = platform.boot_time()
        # `Stale` does not interrupt a wait until `max_age` after this time. So a new or resumed feed has time
        # for its first reply, and a loop that catches the error does not spin.
        self._grace_from = self._created_at
        with suppress(ShardKVError, RuntimeError):  # The first `next` tries again, and raises the error.
            self._current_feed()

    @property
    def age(self) -> float:
        """The seconds since the cluster last confirmed that this watch had received all changes.

        Until the first confirmation, it counts from the watch's creation. On a healthy cluster it stays below
        about 10 seconds, or a third of `max_age`.
        """
        return platform.boot_time() - self._created_at if self._feed is None else self._feed.age

    @property
    def token(self) -> str | None:
        """The current token of the last delivered event, or None before the first event.

        It keeps advancing while no key changes. Save it now and then, so that a quiet watch stays resumable.
        With `synced=True`, even a resumed watch of quiet keys has an event.
        """
        return None if self._last is None else self._last.token

    def close(self) -> None:
        """End the watch, and any loop over it. This may be called more than once."""
        self._is_closed = True
        if self._feed is not None:
            self._feed.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __del__(self) -> None:
        self.close()

    def __repr__(self) -> str:
        start, end = self._request.span
        name = "AsyncWatch" if self._request.is_async else "Watch"
        return f"<{name} from {start!r} to {end!r}{', closed' if self._is_closed else ''}>"

    def _current_feed(self, retry: bool = False) -> EventFeed:
        """Return a live feed. A new one continues after the last delivered event."""
        feed = self._feed
        if feed is None or feed.is_orphaned or (retry and feed.has_failed_to_start):
            last, span = self._last, self._request.span
            resume_point = self._resume_point if last is None else decode_token(last.token, span)
            feed = self._feed = EventFeed(self._request, feed, self._synced).start(feed, resume_point)
            self._grace_from = platform.boot_time()
            if self._is_closed:  # Another thread has closed the watch meanwhile.
                feed.close()
        return feed

    def _translate(self, event: object) -> tuple[Any, DecodeError | None]:
        """Return the event as the program gets it, or the error that it gets instead."""
        try:
            return event if self._translator is None else self._translator.event(event), None
        except DecodeError as error:
            return None, error

    def _is_ready(self, feed: EventFeed) -> bool:
        return bool(feed.events) or feed.error is not None or self._is_closed or feed is not self._feed

    def _seconds_to_wait(self, feed: EventFeed, remaining: float) -> float:
        """Return how long a call that found no event may wait. Raises the error that ends the call, if any."""
        if self._is_closed:
            return 0.0
        error = feed.error
        if error is not None:
            if feed.events:  # They arrived just before the error.
                return 0.0
            raise error.with_traceback(None)
        now = platform.boot_time()
        max_age = self._request.max_age or inf
        if feed.resume():
            self._grace_from = now
        until_stale = max(feed.confirmed_at, self._grace_from) + max_age - now
        if until_stale <= 0 or (remaining <= 0 and feed.age > max_age):
            self._grace_from = now
            raise self._request.stale_error("watch", feed.age)
        if remaining <= 0:
            raise DeadlineExceeded("no event arrived before the timeout; the watch remains open")
        return min(remaining, until_stale)

    def _throw(self, kind: Any, value: Any, traceback: Any) -> NoReturn:
        """Close the watch and raise an exception, as a generator that does not catch it would."""
        self.close()
        # As in a generator's `throw`, the arguments are an exception, or its class and an optional value.
        if not isinstance(kind, type):
            error = kind
        elif isinstance(value, kind):
            error = value
        elif value is None:
            error = kind()
        else:
            error = kind(value)
        raise error if traceback is None else error.with_traceback(traceback)


def translate_watch(watch: WatchBase[Any], translator: Translator[Any, Any]) -> None:
    """Make a new watch deliver the keys and values of a namespace."""
    watch._translator = translator


def meter_watch(watch: WatchBase[Any], on_backlog: Callable[[int], None]) -> None:
    """After each reply for a new watch, report an upper bound on the bytes of its unconsumed events."""
    watch._current_feed().on_backlog = on_backlog


class Watch(WatchBase[E_co], Generator[E_co]):
    """The events of a key range, from `ShardClerk.watch`. Iterate over it, or call `next` with a timeout.

    It ends when it is closed or dropped, or its `with` block ends. In a forked child, it continues after the
    last event that was delivered before the fork.
    """

    def next(self, timeout: float | None = None) -> E_co:
        """Return the next event. Without `timeout`, wait indefinitely; with 0, do not wait.

        Raises DeadlineExceeded after the timeout, and Stale if the watch is older than its `max_age`. The watch
        survives both, and Ctrl-C. Raises ClerkClosed if the watch or its clerk is closed.
        """
        deadline = time.monotonic() + seconds_to_wait(timeout)
        retry = True  # Each call replaces a feed that has failed to start only once.
        while not self._is_closed:
            feed = self._current_feed(retry)
            retry = False
            events: deque[Any] = feed.events
            if events:
                head = events[0]
                event: E_co
                event, error = self._translate(head)
                # There is no call from here on, so CPython runs neither signal handlers nor other threads.
                if not events or events[0] is not head:
                    continue  # Another thread has taken the event.
                self._last = head
                del events[0]
                if error is not None:
                    raise error
                return event
            self._wait(feed, self._seconds_to_wait(feed, deadline - time.monotonic()))
        raise ClerkClosed("the watch is closed")

    def _wait(self, feed: EventFeed, seconds: float) -> None:
        self._request.check_caller()
        feed.block(lambda: self._is_ready(feed), min(seconds, CHECK_SECONDS))

    def __next__(self) -> E_co:
        try:
            return self.next()
        except ClerkClosed:
            if self._is_closed:
                raise StopIteration from None
            raise

    def send(self, value: None, /) -> E_co:
        """Return the next event, as a generator does."""
        return self.__next__()

    def throw(self, kind: Any, value: Any = None, traceback: Any = None, /) -> E_co:
        """Close the watch and raise the exception, as a generator does."""
        self._throw(kind, value, traceback)


class AsyncWatch(WatchBase[E_co], AsyncGenerator[E_co]):
    """The events of a key range, from `AsyncShardClerk.watch`. Use `async for`, or `next` with a timeout.

    It ends when it is closed or dropped, or its `async with` block ends. If its event loop has ended, or in a
    forked child, it continues on the caller's loop after the last delivered event.
    """

    async def next(self, timeout: float | None = None) -> E_co:
        """Return the next event. Without `timeout`, wait indefinitely; with 0, do not wait.

        Raises DeadlineExceeded after the timeout, and Stale if the watch is older than its `max_age`. The watch
        survives both, and a cancellation. Raises ClerkClosed if the watch or its clerk is closed.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds_to_wait(timeout)
        retry = True  # Each call replaces a feed that has failed to start only once.
        while not self._is_closed:
            feed = self._current_feed(retry)
            retry = False
            if feed.events:
                self._last = feed.events.popleft()
                event, error = self._translate(self._last)
                if error is not None:
                    raise error
                return cast(E_co, event)
            if feed.on_backlog is not None and isinstance(self._last, Change):
                # Only its token is needed. Its values are not part of the backlog, so they must not stay.
                self._last = dataclasses.replace(self._last, value=None, previous=None)
            seconds = self._seconds_to_wait(feed, deadline - loop.time())
            await feed.wait(
                partial(self._is_ready, feed), seconds if feed.loop is loop else min(seconds, CHECK_SECONDS)
            )
        raise ClerkClosed("the watch is closed")

    async def __anext__(self) -> E_co:
        try:
            return await self.next()
        except ClerkClosed:
            if self._is_closed:
                raise StopAsyncIteration from None
            raise

    async def aclose(self) -> None:
        """End the watch, like `close`."""
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()

    async def asend(self, value: None, /) -> E_co:
        """Return the next event, as an asynchronous generator does."""
        return await self.__anext__()

    async def athrow(self, kind: Any, value: Any = None, traceback: Any = None, /) -> E_co:
        """Close the watch and raise the exception, as an asynchronous generator does."""
        self._throw(kind, value, traceback)
