"""Publish and subscribe: a broadcast is a key with a short TTL, and its subscribers watch for such keys.

This carries remote control commands, their replies, events, and tasks for a fanout exchange. As on Redis, a
broadcast reaches only those who are subscribed when it is sent.

A *folder* is the key prefix that the subscribers watch. `channel.py` chooses it. Their watch yields:

    Change  a key was written, or deleted, or is part of a *listing* of the keys that exist
    Reset   the watch may have missed changes in a range, and lists that range again
    Synced  the listing is complete; every watch begins with a listing

So a watch can show one broadcast several times, and `SeenKeys` filters the repetitions. Each subscription has a
thread that reads the watch. The connection's thread runs the callbacks, which it takes from `inbox.py`.
"""

import logging
import os
import threading
import time
from collections.abc import Callable
from functools import partial

from kombu import uuid

from shardkv import (
    Atomic,
    Batch,
    Change,
    ClerkClosed,
    Reset,
    ShardClerk,
    ShardKVError,
    Synced,
    ValueTooLarge,
    Watch,
)
from shardkv_addons.celery import messages
from shardkv_addons.celery.errors import TooLarge, too_large
from shardkv_addons.celery.inbox import Inbox
from shardkv_addons.celery.messages import Envelope
from shardkv_addons.celery.options import TUNING
from shardkv_addons.celery.outbox import Outbox
from shardkv_addons.celery.store import Store

log = logging.getLogger("shardkv.celery.broadcasts")


def add_broadcast(batch: Batch, folder: str, envelope: Envelope) -> None:
    """Add the write of a broadcast to the batch. Raises TooLarge."""
    try:
        batch.put(_new_key(folder), messages.encode(envelope), ttl=TUNING.broadcast_ttl_seconds)
    except ValueTooLarge as error:
        raise too_large(messages.describe(envelope), error) from None


def put_broadcast(
    clerk: ShardClerk,
    folder: str,
    envelope: Envelope,
    *,
    within: Atomic | None = None,
    timeout: float | None = None,
) -> None:
    """Write one broadcast. This is not safe to repeat (`publications.py`)."""
    key = _new_key(folder)
    value = messages.encode(envelope)
    if within is None:
        clerk.put(key, value, ttl=TUNING.broadcast_ttl_seconds, timeout=timeout)
    else:
        within.put(key, value, ttl=TUNING.broadcast_ttl_seconds)


def _new_key(folder: str) -> str:
    """The time keeps the messages in order when a watch has to list them."""
    return f"{folder}{time.time_ns():016x}{os.urandom(6).hex()}"


class BackgroundPublisher:
    """Sends events and replies without waiting. They are dropped during an outage, so that tasks go on."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._outbox = Outbox(self._send, max_items=TUNING.max_buffered)

    def publish(self, folder: str, envelope: Envelope) -> None:
        self._outbox.add((folder, envelope))

    def close(self) -> None:
        self._outbox.close()

    def _send(self, broadcasts: list[tuple[str, Envelope]]) -> list[tuple[str, Envelope]]:
        try:
            with self._store.clerk.batch() as batch:
                for folder, envelope in broadcasts:
                    try:
                        add_broadcast(batch, folder, envelope)
                    except TooLarge as error:
                        log.error("an event or a reply to a command is dropped: %s", error)
        except ShardKVError as error:
            log.warning("events or replies to commands are dropped: %s", error)
        return []  # The outbox would send the returned items again.


class SeenKeys:
    """Tells new keys from those that a watch lists again. It remembers only the keys that still exist."""

    def __init__(self) -> None:
        self._keys: set[bytes] = set()
        self._unconfirmed: set[bytes] = set()  # The known keys that the current listing has not shown yet.

    def is_new(self, event: Change | Reset | Synced) -> bool:
        """Record the event, and return whether it shows a key for the first time."""
        if isinstance(event, Reset):
            self._unconfirmed.update(key for key in self._keys if event.start <= key < event.end)
            return False
        if isinstance(event, Synced):
            self._keys -= self._unconfirmed  # These keys expired while the watch was interrupted.
            self._unconfirmed.clear()
            return False
        self._unconfirmed.discard(event.key)
        if event.is_deleted:
            self._keys.discard(event.key)
            return False
        is_known = event.key in self._keys
        self._keys.add(event.key)
        return not is_known


class Subscription:
    """Passes the broadcasts in `folder` to `callback`, through the inbox. It returns what a `Delivery` does."""

    def __init__(self, store: Store, folder: str, inbox: Inbox, callback: Callable[[Envelope], bool]) -> None:
        self._watch_folder = partial(store.clerk.watch, folder, synced=True)
        self._timeout = store.clerk.timeout
        self._folder = folder
        self._inbox = inbox
        self._callback = callback
        self._seen = SeenKeys()
        self._stopped = threading.Event()
        self._watch: Watch[Change | Reset | Synced] = self._watch_folder()

    def start(self, skip_existing: bool) -> None:
        """Start to deliver. With `skip_existing`, return only once every later broadcast is sure to arrive."""
        if skip_existing:
            try:
                self._skip_listing()
            except BaseException:
                self.stop()
                raise
        threading.Thread(target=self._listen, name="shardkv-celery-subscription", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()
        self._watch.close()

    def _skip_listing(self) -> None:
        """Mark the broadcasts that already exist as seen, so that they are never delivered."""
        while True:
            event = self._watch.next(self._timeout)
            self._seen.is_new(event)
            if isinstance(event, Synced):
                return

    def _listen(self) -> None:
        while not self._stopped.is_set():
            try:
                for event in self._watch:
                    if self._seen.is_new(event):
                        assert isinstance(event, Change) and event.value is not None
                        self._offer(event.value)
            except ClerkClosed:  # The program is exiting.
                return
            except ShardKVError as error:
                # A watch survives outages, but ends if its user or its certificate is rejected.
                log.warning("cannot watch %r, and will try again: %s", self._folder, error)
                self._stopped.wait(TUNING.retry_seconds)
                self._watch = self._watch_folder()
        self._watch.close()  # `stop` may have closed its predecessor.

    def _offer(self, payload: bytes) -> None:
        """Put the broadcast into the inbox. While that is full, wait until the subscription stops."""
        envelope = messages.decode(payload)
        if envelope is None:
            log.error("a key in %r is not a Celery message, and is ignored: %r", self._folder, payload[:200])
            return
        envelope["properties"]["delivery_tag"] = uuid()
        delivery = partial(self._deliver, envelope)
        while not self._stopped.is_set():
            if self._inbox.put_broadcast(delivery, TUNING.retry_seconds):
                return

    def _deliver(self, envelope: Envelope) -> bool:
        if self._stopped.is_set():
            return False
        return self._callback(envelope)
