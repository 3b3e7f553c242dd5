"""A local cache of a key range that a watch keeps current, like a Kubernetes informer's store.

Unlike an informer's store, it shows the conditional writes that are made through it at once
(`own_writes.py`). A program's code runs only on the program's own thread or task, and never under
a lock.
"""

import asyncio
import inspect
import threading
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Self, cast

from shardkv.client.core.requests import (
    Key,
    Ttl,
    check_seconds,
    quoted,
    seconds_to_wait,
    to_bytes,
    value_to_bytes,
)
from shardkv.client.entries import Entry
from shardkv.client.errors import ClerkClosed, DeadlineExceeded, OutcomeUnknown, ShardKVError, Stale
from shardkv.client.generics import KeyT, ValueT
from shardkv.client.mirrors.feed import PairFeed
from shardkv.client.mirrors.own_writes import OwnWrite
from shardkv.client.namespace.translation import Translator
from shardkv.client.watches.feeds import CHECK_SECONDS, WatchRequest
from shardkv.client.watches.manager import WatchMode
from shardkv.shardctrler.shard_map import inside
from shardkv.wire.util import platform
from shardkv.wire.util.tasks import running_loop

# Even a running mirror may lag by this much, so a mirror whose loop has stopped stays readable until it is this
# old.
NORMAL_LAG_SECONDS = 0.5


class ReadAhead(threading.local):
    """A read-ahead buffer per thread: the values of the keys that the thread is iterating over.

    `dict(mirror)` and `{key: mirror[key] for key in mirror}` first get the keys, and then look up each in turn,
    which would fail for a key that is deleted in between. So such sequential lookups are served from the copy
    that the keys came from. Any other read empties the buffer, and so does a pause, after which the copy may be
    out of date.
    """

    def __init__(self) -> None:
        self.fill({})

    def fill(self, pairs: Mapping[Any, bytes]) -> None:
        self._pairs, self._used_at = iter(pairs.items()), platform.boot_time()

    def clear(self) -> None:
        self._pairs = iter(())

    def take(self, key: object) -> bytes | None:
        """Return the value of `key` if this lookup continues the sequence, and None otherwise."""
        pair = next(self._pairs, None)
        if pair is None:
            return None
        next_key, value = pair
        now = platform.boot_time()
        # Only the very object that the iteration has yielded continues it. An equal key is another lookup.
        if next_key is not key or now - self._used_at > NORMAL_LAG_SECONDS:
            self.clear()
            return None
        self._used_at = now
        return value


class Mirror(Mapping[KeyT, ValueT]):
    """A mapping of the keys in a range, which is normally less than a second behind the cluster.

    Get one from a clerk's `mirror`. Reading it contacts no server. It follows the changes until it is closed or
    dropped, its `with` block ends, or the clerk is closed. If it cannot continue, for example because the user
    has lost the permission to read the range, reading it raises that error.

    Each iteration, also over `keys()`, `values()` and `items()`, uses one consistent copy, in key order.
    So does `dict(mirror)`. A copy has all or none of the changes that a transaction has made in the range.
    Until all have arrived, the mirror holds them back, along with later changes of their keys. Groups have no
    common order, so it may show a write before an earlier, separate write to another key.

    The version that it shows for a key does not fall. Writes through its `put_if` and `delete_if` show when
    they return, and all others when the watch delivers them, even those of the same clerk.

    While the cluster is unreachable, it serves the last known pairs and its `age` grows. With `max_age`,
    reading raises Stale instead. In a forked child, it reloads its pairs on the first read.

    The mirror of an AsyncShardClerk cannot wait for a reload. In a forked child or on a new event loop, it
    raises Stale until it has reloaded, which you can await with `begin`. While its loop is not running, it
    raises Stale once its `age` exceeds half a second. If the loop was shut down, it raises ClerkClosed.
    """

    def __init__(self, watch: WatchRequest) -> None:
        self._request = watch = replace(watch, mode=WatchMode(is_mirror=True))
        self._translator: Translator[KeyT, ValueT] | None = None  # Only a namespace's mirror has a translator.
        self._is_closed = self._was_loaded = False
        self._read_ahead = ReadAhead()
        self._feed = PairFeed(watch, None).start(None, None)

    async def begin(self, timeout: float) -> Self:
        """Wait until the pairs are loaded. Raises DeadlineExceeded if a page takes longer than `timeout`.

        `mirror` does this itself. Call it only to wait for the reload on a new event loop.
        """
        try:
            await _wait_until_loaded(self._current_feed() if self._was_loaded else self._feed, timeout)
        except BaseException:
            if not self._was_loaded:
                self.close()
            raise
        self._was_loaded = True
        return self

    @property
    def age(self) -> float:
        """The seconds since the cluster last confirmed that this mirror was current.

        On a healthy cluster it stays below about 10 seconds, or a third of `max_age`. This never raises.
        """
        with suppress(ShardKVError, RuntimeError):
            self._current_feed()
        return self._feed.age

    def get_entry(self, key: Key) -> Entry[ValueT] | None:
        """Return the value and version of `key`, or None if the mirror lacks it. This contacts no server.

        A watch reports neither TTLs nor locks, so `ttl` is always None, and `is_lock` False.
        """
        self._read_ahead.clear()
        versioned = self._readable_feed().pairs.get(self._stored_key(key))
        if versioned is None:
            return None
        data, version = versioned
        return Entry(self._decode(key, data), None, version=version)

    def put_if(
        self,
        key: Key,
        value: ValueT | Key,
        version: int | None,
        *,
        ttl: Ttl | None = None,
        timeout: float | None = None,
    ) -> int | None:
        """Set `key` to `value` if the key has `version`. Return the new version, or None if it has another.

        This works like the clerk's `put_if`, so a stale mirror cannot cause a lost update. Once it has returned
        a version, the mirror shows this write or a later one. After OutcomeUnknown or an interruption, the
        write shows only when the watch delivers it. If the key has earlier changes that the mirror holds back,
        a successful write waits for them, and raises OutcomeUnknown if they take longer than `timeout`.

        After None, `wait` until the key has another version, because an immediate retry would repeat the stale
        one. Compare the versions themselves: two entries with the same value are equal.
        Raises ValueError if the key is outside the mirror's range.
        """
        return self._write_blocking(
            self._new_write(key, self._encode(key, value, version), version), ttl, timeout
        )

    def delete_if(self, key: Key, version: int | None, *, timeout: float | None = None) -> bool:
        """Delete `key` if it exists and has `version`, and return whether it was deleted. See `put_if`."""
        return self._write_blocking(self._new_write(key, None, version), None, timeout) is not None

    def wait(self, condition: Callable[[], object], timeout: float | None = None) -> bool:
        """Wait until `condition()` is true, and return True. Return False after `timeout` seconds, if given.

        The caller's own thread or task evaluates the condition at once, and again after each update. So no
        lasting state is missed, but one that is soon replaced may be. The mirror keeps changing while the
        condition runs: to compare several keys in one state, copy it with `dict(mirror)`.

        An exception of the condition reaches the caller. So do the errors of a read, such as ClerkClosed or
        Stale, even if they arise during the wait.
        """
        deadline = monotonic() + seconds_to_wait(timeout)
        self._request.check_caller()
        # The feed and its number of updates when the condition was last evaluated.
        evaluated: tuple[PairFeed, int] | None = None
        while True:
            feed = self._readable_feed()
            if evaluated is None or evaluated != (feed, feed.updates):
                evaluated = feed, feed.updates
                if self._evaluate(condition):
                    return True
            remaining = deadline - monotonic()
            if remaining <= 0:
                return False
            feed.block(partial(_has_changed, *evaluated), min(remaining, CHECK_SECONDS))

    def close(self) -> None:
        """Stop following the changes. From then on, reading raises ClerkClosed."""
        self._is_closed = True
        self._feed.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __del__(self) -> None:
        if hasattr(self, "_feed"):  # Without a feed, the constructor has failed.
            self.close()

    def _current_feed(self) -> PairFeed:
        """Return the feed, after replacing it if that is necessary and possible."""
        if self._is_closed:
            raise ClerkClosed("the mirror is closed")
        feed, request = self._feed, self._request
        needs_new_feed = feed.is_orphaned or feed.has_failed_to_start
        # An async clerk can start a feed only on a running loop.
        if needs_new_feed and (not request.is_async or running_loop() is not None):
            feed = self._feed = PairFeed(request, feed).start(feed, None)
            if self._is_closed:  # Another thread has closed the mirror meanwhile.
                feed.close()
        return feed

    def _working_feed(self) -> PairFeed:
        """Return the feed, or raise the error that has ended it."""
        feed = self._current_feed()
        if isinstance(feed.error, ClerkClosed) and feed.is_orphaned:
            raise ClerkClosed("the clerk was closed, or the event loop that updated this mirror has ended")
        if feed.error is not None:
            raise feed.error.with_traceback(None)
        return feed

    def _readable_feed(self) -> PairFeed:
        """Return the feed if its pairs may be served, and raise the reason otherwise."""
        feed, request = self._working_feed(), self._request
        if request.is_async and feed.is_orphaned and (feed.age > NORMAL_LAG_SECONDS or not feed.is_loaded):
            raise Stale(
                "the event loop that updated this mirror is not running in this process: read the mirror on a "
                "running loop, or use a mirror of a ShardClerk"
            )
        if not feed.is_loaded:
            if request.is_async:
                raise Stale(
                    "this mirror is reloading its pairs, because the event loop that updated it has ended: "
                    "`await mirror.begin(timeout)` waits for that"
                )
            request.run_blocking(partial(_wait_until_loaded, feed, request.timeout))
        if request.max_age is not None:
            age = feed.age
            if age > request.max_age:
                raise request.stale_error("mirror", age)
        return feed

    def _copy(self) -> dict[KeyT, bytes]:
        """Return the keys as the program sees them, in order, with their values as they are stored."""
        self._read_ahead.clear()
        pairs = self._readable_feed().pairs.copy()  # This is one atomic step, so it has no partial update.
        translator = self._translator
        copy: dict[Any, bytes] = {}
        for key in sorted(pairs):
            versioned = pairs[key]
            if versioned is not None:  # None is a tombstone.
                value, _ = versioned
                copy[key if translator is None else translator.key(key)] = value
        return copy

    def _decode(self, key: Key, data: bytes) -> ValueT:
        translator = self._translator
        return cast(ValueT, data) if translator is None else translator.decode(translator.full_key(key), data)

    def _pairs(self) -> Iterator[tuple[KeyT, ValueT]]:
        return ((key, self._decode(key, data)) for key, data in self._copy().items())

    def _stored_key(self, key: Any) -> bytes:
        return self._translator.full_key(key) if self._translator is not None and key else to_bytes(key)

    def _evaluate(self, condition: Callable[[], object]) -> bool:
        self._read_ahead.clear()
        result = condition()
        if inspect.iscoroutine(result):  # It would count as true.
            result.close()
            raise TypeError("the condition must be an ordinary function: reading a mirror needs no `await`")
        return bool(result)

    # ---- Writes

    def _encode(self, key: Key, value: Any, version: int | None) -> bytes:
        translator = self._translator
        if translator is None:
            return value_to_bytes(value)
        full_key = translator.full_key(key)
        if version and translator.was_read_partly(full_key):
            stored, its_version = self._working_feed().pairs.get(full_key) or (None, None)
            if its_version != version:
                return translator.encode_over(full_key, value)
            translator.check_replaceable(full_key, stored)
        return translator.encode(value)

    def _new_write(self, key: Key, value: bytes | None, expected: int | None) -> OwnWrite:
        """Raises ValueError for a key that the watch would never deliver, so that its write would stay."""
        name = to_bytes(key) if self._translator is None else self._translator.full_key(key)
        if not inside(name, *self._request.span):
            raise ValueError(f"key {quoted(name)} is outside the range of the mirror: write it with the clerk")
        return OwnWrite(name, value, expected, began_at=platform.boot_time())

    @contextmanager
    def _tracking(self, write: OwnWrite) -> Iterator[None]:
        """Record the events of the write's key during the block. A closed or failed mirror raises its error."""
        under_way = self._working_feed().own_writes.under_way
        try:
            under_way[write] = None
            yield
        finally:
            under_way.pop(write, None)
            self._read_ahead.clear()  # Its copy is older than the write.

    def _seconds_to_block(self, write: OwnWrite, timeout: float | None) -> float:
        """How long to wait next for a successful write to show. Raises OutcomeUnknown after the timeout."""
        if not write.is_deferred:
            return CHECK_SECONDS
        seconds = self._request.timeout if timeout is None else check_seconds(timeout)
        remaining = write.began_at + seconds - platform.boot_time()
        if remaining <= 0:
            raise OutcomeUnknown(
                f"key {quoted(write.key)} was written, but the mirror could not show that before the timeout, "
                "because it waits for earlier changes: it shows the write once it has caught up"
            )
        return min(remaining, CHECK_SECONDS)

    def _write_blocking(self, write: OwnWrite, ttl: Ttl | None, timeout: float | None) -> int | None:
        with self._tracking(write):
            version: int | None = self._request.write_if(write.key, write.value, write.expected, ttl, timeout)
            if version is not None:
                write.version = version
                feed = self._feed
                feed.show(write)
                while not _is_settled(feed, write):
                    feed.block(partial(_is_settled, feed, write), self._seconds_to_block(write, timeout))
            return version

    # ---- The methods of a mapping

    def __getitem__(self, key: Key) -> ValueT:
        pairs = self._readable_feed().pairs
        name = self._stored_key(key)
        value = self._read_ahead.take(key)
        if value is None:
            versioned = pairs.get(name)
            if versioned is None:
                raise KeyError(name if self._translator is None else key)
            value, _ = versioned
        return self._decode(key, value)

    def __contains__(self, key: object) -> bool:
        self._read_ahead.clear()
        return self._readable_feed().pairs.get(self._stored_key(key)) is not None

    def __iter__(self) -> Iterator[KeyT]:
        """Iterate over the keys in order."""
        pairs = self._copy()
        self._read_ahead.fill(pairs)
        return iter(pairs)

    def __len__(self) -> int:
        self._read_ahead.clear()
        return self._readable_feed().count

    def values(self) -> ValuesView[ValueT]:
        """Return a view of the values."""
        return _Values(self)

    def items(self) -> ItemsView[KeyT, ValueT]:
        """Return a view of the pairs."""
        return _Items(self)

    def __repr__(self) -> str:
        return f"<Mirror of {self._feed.count} keys>"


class AsyncMirror(Mirror[KeyT, ValueT]):
    """The mirror of an `AsyncShardClerk`. Reads contact no server, so only writes and `wait` are awaited."""

    # Earlier releases returned a `Mirror` to both clerks, so this is a subclass although its methods differ.

    async def put_if(  # type: ignore[override]
        self,
        key: Key,
        value: ValueT | Key,
        version: int | None,
        *,
        ttl: Ttl | None = None,
        timeout: float | None = None,
    ) -> int | None:
        """Set `key` to `value` if the key has `version`, and show that. See `Mirror.put_if`."""
        return await self._write(self._new_write(key, self._encode(key, value, version), version), ttl, timeout)

    async def delete_if(self, key: Key, version: int | None, *, timeout: float | None = None) -> bool:  # type: ignore[override]
        """Delete `key` if it exists and has `version`, and return whether it was deleted. See `put_if`."""
        return await self._write(self._new_write(key, None, version), None, timeout) is not None

    async def wait(self, condition: Callable[[], object], timeout: float | None = None) -> bool:  # type: ignore[override]
        """Wait until `condition()` is true, or return False after `timeout` seconds. See `Mirror.wait`."""
        now = asyncio.get_running_loop().time
        deadline = now() + seconds_to_wait(timeout)
        evaluated: tuple[PairFeed, int] | None = None
        while True:
            await _wait_until_loaded(self._working_feed(), self._request.timeout)  # A new loop reloads it.
            feed = self._readable_feed()
            if evaluated is None or evaluated != (feed, feed.updates):
                evaluated = feed, feed.updates
                if self._evaluate(condition):
                    return True
            remaining = deadline - now()
            if remaining <= 0:
                return False
            await feed.wait(partial(_has_changed, *evaluated), min(remaining, CHECK_SECONDS))

    async def _write(self, write: OwnWrite, ttl: Ttl | None, timeout: float | None) -> int | None:
        with self._tracking(write):
            version: int | None = await self._request.write_if(
                write.key, write.value, write.expected, ttl, timeout
            )
            if version is not None:
                write.version = version
                feed = self._feed
                feed.show(write)
                while not _is_settled(feed, write):  # The feed may belong to the loop of another thread.
                    await feed.wait(partial(_is_settled, feed, write), self._seconds_to_block(write, timeout))
            return version


def _has_changed(feed: PairFeed, updates: int) -> bool:
    return feed.updates != updates or feed.error is not None


def _is_settled(feed: PairFeed, write: OwnWrite) -> bool:
    """Whether a successful write may return. The successor of an orphaned feed lists the write by itself."""
    return write.is_recorded or feed.is_orphaned or (write.is_deferred and feed.error is not None)


def translate_mirror(mirror: Mirror[Any, Any], translator: Translator[Any, Any]) -> None:
    """Make a new mirror show the keys and values of a namespace. Each read decodes its value anew."""
    mirror._translator = translator


async def _wait_until_loaded(feed: PairFeed, timeout: float) -> None:
    """Wait for the last page. The feed itself enforces the timeout of the servers' first reply."""

    def progress() -> tuple[object, ...]:
        return feed.buffer is None, feed.listing_replies, feed.is_loaded, feed.error

    def has_progressed(before: tuple[object, ...]) -> bool:
        return progress() != before

    now = asyncio.get_running_loop().time
    while True:
        # The feed's thread may change it at any time. So this is read first, and no later change is missed.
        before = progress()
        awaits_first_reply, *_ = before
        if feed.error is not None:
            raise feed.error.with_traceback(None)
        if feed.is_loaded:
            return
        deadline = inf if awaits_first_reply else now() + timeout
        while not has_progressed(before):  # The feed also wakes its waiters for other reasons.
            if now() >= deadline:
                raise DeadlineExceeded("the current pairs did not arrive before the timeout")
            await feed.wait(partial(has_progressed, before), deadline - now())


class _Values(ValuesView[Any]):
    _mapping: Mirror[Any, Any]

    def __iter__(self) -> Iterator[Any]:
        return (value for _, value in self._mapping._pairs())

    def __contains__(self, value: object) -> bool:
        return value in iter(self)


class _Items(ItemsView[Any, Any]):
    _mapping: Mirror[Any, Any]

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        return self._mapping._pairs()
