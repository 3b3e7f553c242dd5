"""A read-only local cache of a key range that a watch keeps current, like a Kubernetes informer's store."""

from __future__ import annotations

import threading
from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Self, cast

from sortedcontainers import SortedList

from shardkv.client.coordination.feeds import Feed, WatchRequest, running_loop
from shardkv.client.coordination.watches import Reset, WatchBuffer
from shardkv.client.errors import ClerkClosed, DeadlineExceeded, ShardKVError, Stale
from shardkv.client.generics import KeyT, ValueT
from shardkv.client.namespaces import Translator
from shardkv.client.requests import Key, to_bytes
from shardkv.wire.util import platform

# Even a running mirror may lag by this much, so a mirror whose loop has stopped stays readable until it is this
# old.
NORMAL_LAG_SECONDS = 0.5


class PairFeed(Feed):
    """A feed that applies the events to a dict. Other threads see each reply applied entirely or not at all."""

    def __init__(self, request: WatchRequest, previous: Self | None) -> None:
        super().__init__(request, previous)
        self.pairs: dict[bytes, bytes | None] = {}  # None is a tombstone, which exists only during an update.
        # Each page of a listing has a `Reset`. With this index, its cost follows the keys in its own range.
        self._keys: SortedList[bytes] = SortedList()
        self.count = 0
        self.updates = 0  # The number of replies that had events.
        self.is_loaded = False

    def _receive(self, buffer: WatchBuffer) -> bool:
        events = buffer.take(is_consumed=True)
        pairs, keys, changes = self.pairs, self._keys, dict[bytes, bytes | None]()
        for event in events:
            if isinstance(event, Reset):
                stale = slice(keys.bisect_left(event.start), keys.bisect_left(event.end) if event.end else None)
                changes.update(dict.fromkeys(keys[stale]))
                del keys[stale]
                continue
            existed, changes[event.key] = changes.get(event.key, pairs.get(event.key)) is not None, event.value
            if existed and event.value is None:
                keys.remove(event.key)
            elif not existed and event.value is not None:
                keys.add(event.key)
        pairs.update(changes)  # Other threads see all changes in one atomic step.
        for key, value in changes.items():
            if value is None:
                del pairs[key]
        self.count = len(pairs)
        self.updates += bool(events)
        if buffer.error is None and buffer.is_complete and not self.is_loaded:
            self.confirmed_at = max(self.confirmed_at, buffer.confirmed_at)
            self.is_loaded = True
            return True
        return bool(events)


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
        if (pair := next(self._pairs, None)) is None:
            return None
        now = platform.boot_time()
        if pair[0] is not key or now - self._used_at > NORMAL_LAG_SECONDS:
            self.clear()
            return None
        self._used_at = now
        return pair[1]


class Mirror(Mapping[KeyT, ValueT]):
    """A read-only mapping of the keys in a range, which is normally less than a second behind the cluster.

    Get one from a clerk's `mirror`. Reading it contacts no server. It follows the changes until it is closed or
    dropped, its `with` block ends, or the clerk is closed. If it cannot continue, for example because the user
    has lost the permission to read the range, reading it raises that error.

    Each iteration, also over `keys()`, `values()` and `items()`, uses one consistent copy, in key order.
    So does `dict(mirror)`.

    While the cluster is unreachable, it serves the last known pairs and its `age` grows. With `max_age`,
    reading raises Stale instead. In a forked child, it reloads its pairs on the first read.

    The mirror of an AsyncShardClerk cannot wait for a reload. In a forked child or on a new event loop, it
    raises Stale until it has reloaded, which you can await with `begin`. While its loop is not running, it
    raises Stale once its `age` exceeds half a second. If the loop was shut down, it raises ClerkClosed.
    """

    def __init__(self, watch: WatchRequest) -> None:
        self._request = watch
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
        if (feed.is_orphaned or feed.has_failed_to_start) and not (request.is_async and running_loop() is None):
            feed = self._feed = PairFeed(request, feed).start(feed, None)
            if self._is_closed:  # Another thread has closed the mirror meanwhile.
                feed.close()
        return feed

    def _readable_feed(self) -> PairFeed:
        """Return the feed if its pairs may be served, and raise the reason otherwise."""
        feed, request = self._current_feed(), self._request
        if isinstance(feed.error, ClerkClosed) and feed.is_orphaned:
            raise ClerkClosed("the clerk was closed, or the event loop that updated this mirror has ended")
        if feed.error is not None:
            raise feed.error.with_traceback(None)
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
        if request.max_age is not None and (age := feed.age) > request.max_age:
            raise request.stale_error("mirror", age)
        return feed

    def _copy(self) -> dict[KeyT, bytes]:
        """Return the keys as the program sees them, in order, with their values as they are stored."""
        self._read_ahead.clear()
        pairs, translator = self._readable_feed().pairs.copy(), self._translator
        copy: dict[Any, bytes] = {key: value for key in sorted(pairs) if (value := pairs[key]) is not None}
        return copy if translator is None else {translator.key(key): value for key, value in copy.items()}

    def _decode(self, key: Key, data: bytes) -> ValueT:
        translator = self._translator
        return cast(ValueT, data) if translator is None else translator.decode(translator.full_key(key), data)

    def _pairs(self) -> Iterator[tuple[KeyT, ValueT]]:
        return ((key, self._decode(key, data)) for key, data in self._copy().items())

    def _stored_key(self, key: Any) -> bytes:
        return self._translator.full_key(key) if self._translator is not None and key else to_bytes(key)

    def __getitem__(self, key: Key) -> ValueT:
        pairs, name = self._readable_feed().pairs, self._stored_key(key)
        if (value := self._read_ahead.take(key)) is None and (value := pairs.get(name)) is None:
            raise KeyError(name if self._translator is None else key)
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


def translate_mirror(mirror: Mirror[Any, Any], translator: Translator[Any, Any]) -> None:
    """Make a new mirror show the keys and values of a namespace. Each read decodes its value anew."""
    mirror._translator = translator


async def _wait_until_loaded(feed: PairFeed, timeout: float) -> None:
    """Wait for the last page. The feed itself enforces the timeout of the servers' first reply."""

    def progress() -> tuple[object, ...]:
        return feed.buffer is None, feed.updates, feed.is_loaded, feed.error

    while True:
        before = progress()
        if feed.error is not None:
            raise feed.error.with_traceback(None)
        if feed.is_loaded:
            return
        await feed.wait(partial(lambda old: progress() != old, before), inf if before[0] else timeout)
        if progress() == before:
            raise DeadlineExceeded("the current pairs did not arrive before the timeout")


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
