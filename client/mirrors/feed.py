"""The store of a mirror: a feed that applies its watch's events, and the mirror's own writes, to a dict.

A *mirror* (`client/mirrors/api.py`) is a local cache of a key range. A *feed* (`watches/feeds.py`) receives the
events of a watch on that range. The watch sometimes sends a *listing* instead of changes: a `Reset` for a
range, followed by all its current pairs. An *own write* is one that the program has made through the mirror. It
is *ahead* while the mirror shows it and the watch has not delivered it yet. `own_writes.py` has the rules for
those.

Between two updates, `pairs` has no None, and `_keys` has exactly its keys.

Only the clerk's event loop changes the dict. Readers on other threads take no lock, so they can block neither
that loop nor a forked child.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import partial
from typing import Self

from sortedcontainers import SortedList

from shardkv.client.core.operations import READ_TRAFFIC, Operation
from shardkv.client.errors import ShardKVError
from shardkv.client.mirrors.own_writes import OwnWrite, OwnWrites
from shardkv.client.watches.feeds import Feed, WatchRequest
from shardkv.client.watches.manager import OPTIONS, Reset, WatchBuffer
from shardkv.wire.kv.frames import TTL, Status
from shardkv.wire.util.tasks import running_loop

Versioned = tuple[bytes, int | None]  # A value and its version, which is None if it is unknown.
Changes = dict[bytes, Versioned | None]  # None is a deletion.


class PairFeed(Feed):
    """A feed that applies the events to a dict. Other threads see each reply applied entirely or not at all."""

    def __init__(self, request: WatchRequest, previous: Self | None) -> None:
        super().__init__(request, previous)
        self.pairs: Changes = {}  # None is a tombstone, which exists only during an update.
        # Each page of a listing has a `Reset`. With this index, its cost follows the keys in its own range.
        self._keys: SortedList[bytes] = SortedList()
        self.own_writes: OwnWrites = OwnWrites(None if previous is None else previous.own_writes)
        # The puts that are shown although a listing lacks them. Their keys may have been deleted without an
        # event, so the watch's confirmations do not cover them.
        self._unlisted: set[OwnWrite] = set()
        self.count = 0
        self.updates = 0  # The number of own writes, and of replies that had events.
        self.is_loaded = False

    def show(self, write: OwnWrite) -> None:
        """Show a successful write, unless the watch was faster, and then set its `is_recorded`.

        Any thread may call this. On the feed's own loop, it takes effect at once.
        """
        if running_loop() is self.loop:
            self._record(write)
        else:
            self._call_on_loop(partial(self._record, write))

    # ---- On the clerk's loop

    def _receive(self, buffer: WatchBuffer) -> bool:
        events = buffer.take(is_consumed=True)
        pairs, keys = self.pairs, self._keys
        changes: Changes = {}
        for event in events:
            if isinstance(event, Reset):
                # All keys of the range count as deleted, unless the events that follow list them again.
                first = keys.bisect_left(event.start)
                after = keys.bisect_left(event.end) if event.end else None
                changes.update(dict.fromkeys(keys[first:after]))
                del keys[first:after]
                continue
            existed = changes.get(event.key, pairs.get(event.key)) is not None
            changes[event.key] = None if event.value is None else (event.value, event.version)
            if existed and event.value is None:
                keys.remove(event.key)
            elif not existed and event.value is not None:
                keys.add(event.key)
        if events:
            self.own_writes.on_events(events)
            self._keep_own_writes(changes, self.own_writes.ahead.values())
            self._publish(changes)
        self._unlisted = set(filter(self.own_writes.is_ahead, self._unlisted))
        if buffer.error is None and buffer.is_complete and not self.is_loaded:
            self._confirm(buffer)
            self.is_loaded = True
            return True
        return bool(events)

    def _confirm(self, buffer: WatchBuffer) -> None:
        if not self._unlisted:
            super()._confirm(buffer)

    def _record(self, write: OwnWrite) -> None:
        if self.own_writes.on_success(write):
            self._check_if_unlisted(write)
            self._publish_own(write)
        write.is_recorded = True
        self._wake()

    def _keep_own_writes(self, changes: Changes, ahead: Iterable[OwnWrite]) -> None:
        """Remove the changes that are older than the own writes, which `pairs` has already."""
        for write in ahead:
            if write.key in changes:
                del changes[write.key]
                self._index(write)
            self._check_if_unlisted(write)

    def _publish_own(self, write: OwnWrite) -> None:
        self._index(write)
        self._publish({write.key: None if write.value is None else (write.value, write.version)})

    def _index(self, write: OwnWrite) -> None:
        """Make the index have the write's key, unless the write is a delete."""
        self._keys.discard(write.key)
        if write.value is not None:
            self._keys.add(write.key)

    def _publish(self, changes: Changes) -> None:
        pairs = self.pairs
        pairs.update(changes)  # Other threads see all changes in one atomic step.
        for key, versioned in changes.items():
            if versioned is None:
                del pairs[key]
        self.count = len(pairs)
        self.updates += 1  # This comes last, so that a waiter that has seen this number has seen the changes.

    # ---- Own writes that a listing lacks

    def _check_if_unlisted(self, write: OwnWrite) -> None:
        if write.is_unlisted and write.value is not None:
            write.is_unlisted = False  # A listing that arrives during the read sets this again.
            self._unlisted.add(write)
            # The listing may have been confirmed before the write's reply arrived.
            self.confirmed_at = min(self.confirmed_at, write.began_at)
            self._read_key(write)

    def _read_key(self, write: OwnWrite) -> None:
        """Find out whether the key of a write still exists, unless that no longer matters."""
        if self._is_closed or self.error is not None or not self.own_writes.is_ahead(write):
            return
        reply: asyncio.Future[tuple[int, bytes]] = self.loop.create_future()
        reply.add_done_callback(partial(self._on_key_read, write))
        # Unlike a get, a read of the TTL does not transfer the value.
        read = Operation(TTL, write.key, b"", self.loop.time() + self._timeout, reply)
        try:
            self._core.submit(read, READ_TRAFFIC)
        except ShardKVError as error:
            reply.set_exception(error)

    def _on_key_read(self, write: OwnWrite, reply: asyncio.Future[tuple[int, bytes]]) -> None:
        """If the key exists, it was written after the listing, so the watch will deliver it."""
        if reply.cancelled() or reply.exception() is not None:
            self.loop.call_later(max(OPTIONS.backoff_seconds), self._read_key, write)
        elif reply.result()[0] == Status.NOT_FOUND and self.own_writes.is_ahead(write):
            # The write becomes the deletion that has followed it, whose version is at least this high.
            write.value = None
            write.version += 1
            self._publish_own(write)
            self._unlisted.discard(write)
            if self.buffer is not None:
                self._confirm(self.buffer)
            self._wake()
